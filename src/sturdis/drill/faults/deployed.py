"""A `sturdis up` with topology: sentinel of a drill's own: three servers and three sentinels."""

import os
import signal
from contextlib import suppress
from dataclasses import replace

from sturdis import replies
from sturdis.address import Address, Sentinels
from sturdis.drill.faults.rig_fault import require
from sturdis.drill.local.bare import Workshop
from sturdis.errors import SturdisError
from sturdis.local import files, ports, survey
from sturdis.local.process import RUN_MODULE
from sturdis.redis.client import Link
from sturdis.redis.sentinels import SentinelLinks
from sturdis.up.sentinel import layout
from sturdis.up.sentinel.layout import Parts

WITHIN = 90.0
"""Longest wait in seconds for what takes a moment, or a failover."""


class Deployed:
    """A running deployment, which ends with its workshop.

    Raises:
        DrillError: `drill.not_served`: it did not get ready.
    """

    def __init__(self, workshop: Workshop) -> None:
        self.workshop = workshop
        self.data = workshop.folder / "up/data"
        workshop.folder.mkdir(parents=True, exist_ok=True)
        spec = workshop.folder / "sturdis.yaml"
        spec.write_text("topology: sentinel\n")
        options = {"--spec": spec, "--data": self.data, "--server": workshop.program}
        words = [str(word) for option in options.items() for word in option]
        free = ["--port", "0", "--metrics-port", "0", "--json"]
        hidden = ["env", f"XDG_STATE_HOME={workshop.folder}"]  # else the user's commands find it
        self._up = workshop.start([*hidden, *RUN_MODULE, "sturdis", "up", *words, *free], "up")
        said = workshop.folder / "up/process.log"
        require(lambda: b'"ready"' in said.read_bytes(), WITHIN, "sturdis up")
        parts = files.read_value(self.data / layout.RECORD, Parts)
        assert parts is not None  # noqa: S101  written before the servers started
        password = (self.data / layout.PASSWORD).read_text().strip()
        at = Address(ports.LOOPBACK, password=password)
        self.servers = [replace(at, port=port) for port in parts.servers]
        self.sentinels = [replace(at, port=peer.port) for peer in parts.sentinels]
        workshop.stack.callback(self._end)
        self._links = SentinelLinks(parts.master_name, self.sentinels)
        workshop.stack.callback(self._links.close)
        self.named = Sentinels(
            parts.master_name, tuple(at.without_login() for at in self.sentinels)
        )
        """What clients are told of the sentinels."""

    def call(self, address: Address, *words: str | int) -> str:
        """Return a reply as text."""
        with Link(address) as link:
            return replies.text(link.call(*words))

    def info(self, address: Address, section: str) -> dict[str, str]:
        """Return the fields of a section of INFO."""
        return replies.parse(self.call(address, "INFO", section))

    def master(self) -> Address:
        """Return the master that the sentinels name; its port is 0 if none of them answers."""
        host, port = self._links.master() or ("", 0)
        return replace(self.servers[0], host=host, port=port)

    def is_whole(self) -> bool:
        """Return whether each server but the master has all data, and may be promoted."""
        try:
            infos = [self.info(at, "replication") for at in self.servers]
        except SturdisError:
            return False
        linked = [info for info in infos if info.get("master_link_status") == "up"]
        fit = [info for info in linked if info["slave_priority"] != "0"]
        return len(fit) == len(self.servers) - 1

    def kill(self, *addresses: Address) -> None:
        """Kill servers or sentinels at the same time."""
        infos = [self.info(at, "server") for at in addresses]
        for info in infos:
            os.kill(int(info["process_id"]), signal.SIGKILL)

    def _end(self) -> None:
        """Kill `up`, and then each server that is left.

        They end with it, but for one that writes its first append-only file: it ignores SIGTERM.
        """
        self._up.kill()
        self._up.wait()
        for address in (*self.servers, *self.sentinels):
            with suppress(SturdisError, ProcessLookupError):
                self.kill(address)
        for number in range(len(self.servers)):  # one may not listen yet, or has lost its address
            left, _hidden = survey.servers_on(layout.server_folder(self.data, number))
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
