"""An isolated local deployment of three servers and three sentinels, used by drills."""

import os
import signal
from contextlib import suppress
from dataclasses import replace

from sturdis.access.local import files, folder_scan, ports
from sturdis.access.local.process import RUN_MODULE
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.sentinels import SentinelConnections
from sturdis.deploy.up.sentinel import layout
from sturdis.deploy.up.sentinel.layout import GroupLayout
from sturdis.drill.faults.rig_fault import wait_or_raise
from sturdis.drill.local.bare import ProcessLauncher
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels

TIMEOUT_SECONDS = 90.0
"""Timeout in seconds for startup, sync and failover."""


class DrillSentinelDeployment:
    """A running Sentinel deployment. It is stopped when its `ProcessLauncher` closes.

    Raises:
        DrillError: `drill.not_served` if the deployment does not become ready.
    """

    def __init__(self, workshop: ProcessLauncher) -> None:
        self.workshop = workshop
        self.data = workshop.folder / "up/data"
        workshop.folder.mkdir(parents=True, exist_ok=True)
        spec = workshop.folder / "sturdis.yaml"
        spec.write_text("topology: sentinel\n")
        options = {"--spec": spec, "--data": self.data, "--server": workshop.program}
        args = [str(arg) for option in options.items() for arg in option]
        port_args = ["--port", "0", "--metrics-port", "0", "--json"]
        # Keeps it out of the user's registry of running servers.
        env_prefix = ["env", f"XDG_STATE_HOME={workshop.folder}"]
        self._process = workshop.start(
            [*env_prefix, *RUN_MODULE, "sturdis", "up", *args, *port_args], "up"
        )
        log = workshop.folder / "up/process.log"
        wait_or_raise(
            lambda: b'"ready"' in log.read_bytes(), TIMEOUT_SECONDS, "the local server to start"
        )
        group_layout = files.read_json(self.data / layout.RECORD_FILENAME, GroupLayout)
        assert group_layout is not None  # noqa: S101  written before the servers started
        password = (self.data / layout.PASSWORD_FILENAME).read_text().strip()
        loopback = Address(ports.LOOPBACK, password=password)
        self.servers = [replace(loopback, port=port) for port in group_layout.servers]
        self.sentinels = [replace(loopback, port=peer.port) for peer in group_layout.sentinels]
        workshop.stack.callback(self._shutdown)
        self._links = SentinelConnections(group_layout.master_name, self.sentinels)
        workshop.stack.callback(self._links.close)
        self.named = Sentinels(
            group_layout.master_name, tuple(loopback.without_login() for loopback in self.sentinels)
        )
        """The master name and sentinel addresses that clients are configured with."""

    def call(self, address: Address, *words: str | int) -> str:
        """Send a command and return the reply as text."""
        with RedisConnection(address) as conn:
            return replies.as_text(conn.call(*words))

    def info(self, address: Address, section: str) -> dict[str, str]:
        """Return a parsed INFO section."""
        return replies.parse(self.call(address, "INFO", section))

    def master(self) -> Address:
        """Return the master's address according to the sentinels, with port 0 if none responds."""
        host, port = self._links.master() or ("", 0)
        return replace(self.servers[0], host=host, port=port)

    def is_fully_synced(self) -> bool:
        """Return whether every replica is in sync with the master and eligible for promotion."""
        try:
            infos = [self.info(address, "replication") for address in self.servers]
        except SturdisError:
            return False
        linked = [info for info in infos if info.get("master_link_status") == "up"]
        eligible = [info for info in linked if info["slave_priority"] != "0"]
        return len(eligible) == len(self.servers) - 1

    def kill(self, *addresses: Address) -> None:
        """Kill servers or sentinels at the same time."""
        infos = [self.info(address, "server") for address in addresses]
        for info in infos:
            os.kill(int(info["process_id"]), signal.SIGKILL)

    def _shutdown(self) -> None:
        """Kill the `sturdis up` process, and then any surviving server.

        Servers normally stop with `up`, but one that is writing its first AOF ignores SIGTERM.
        """
        self._process.kill()
        self._process.wait()
        for address in (*self.servers, *self.sentinels):
            with suppress(SturdisError, ProcessLookupError):
                self.kill(address)
        # A server may not be listening yet, or may have lost its port.
        for number in range(len(self.servers)):
            pids, _hidden = folder_scan.find_server_pids(layout.server_folder(self.data, number))
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
