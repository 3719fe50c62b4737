"""Runs and queries a local Sentinel deployment."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from sturdis.access.local import binaries, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels, parse
from tests.support.running import UpProcess, run_local_server
from tests.support.servers import LOOPBACK, Server, is_responding, wait_until


class Deployment:
    """A running deployment. `master` is the most recently reported master address."""

    def __init__(self, up: UpProcess, data: Path) -> None:
        self.up = up
        self.data = data
        self.environ = {**os.environ}
        """The environment needed to find the deployment, since later tests change HOME."""
        self.password = (data / "password").read_text().strip()
        self.master = self.with_password(Address(LOOPBACK, up.ready["port"]))

    def with_password(self, address: Address) -> Address:
        return replace(address, password=self.password)

    @property
    def sentinels(self) -> Sentinels:
        details = self.up.ready["sentinels"]
        ports = (int(address.rpartition(":")[2]) for address in details["addresses"])
        return Sentinels(details["master_name"], tuple(Address(LOOPBACK, port) for port in ports))

    def call(self, *args: str | int, at: Address | None = None) -> str:
        with RedisConnection(at or self.master) as conn:
            return replies.as_text(conn.call(*args))

    def info(self, section: str, at: Address | None = None) -> dict[str, str]:
        return replies.parse(self.call("INFO", section, at=at))

    def wait_for_replicas(self, count: int) -> None:
        """Return when that many replicas have all that the master has."""
        with RedisConnection(self.master, reply_seconds=None) as conn:
            # WAIT covers the stream up to the last write of its own connection.
            conn.call("PUBLISH", "replicated", "")
            assert conn.call("WAIT", count, 0) >= count

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the master."""
        os.kill(int(self.info("server")["process_id"]), number)

    def wait_for_promotion(self) -> None:
        url = self.up.next_event("promoted")["url"]
        self.master = self.with_password(parse(url))


@contextlib.contextmanager
def deployment(data: Path, *arguments: str, more_spec: str = "") -> Iterator[Deployment]:
    """Run a deployment on `data` until the block ends."""
    spec = data.with_suffix(".yaml")
    spec.write_text(f"topology: sentinel\n{more_spec}")
    with run_local_server("--spec", str(spec), "--data", str(data), *arguments) as up:
        yield Deployment(up, data)


def shell(command: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)


@contextlib.contextmanager
def sentinel(folder: Path, *lines: str, **masters: int) -> Iterator[Server]:
    """Run one sentinel without Sturdis, for the masters at these ports; `lines` are its own."""
    folder.mkdir()
    port = ports.free_port()
    conf = folder / "sentinel.conf"
    monitors = (
        f"sentinel monitor {name} {LOOPBACK} {master_port} 1"
        for name, master_port in masters.items()
    )
    conf.write_text("\n".join((f"port {port}", f"bind {LOOPBACK}", *monitors, *lines, "")))
    command = [binaries.find_embedded(), conf, "--sentinel"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: is_responding(port, process, ""), "the sentinel answers")
            yield Server(port, process)
        finally:
            process.kill()


LONG_SCRIPT = """
local function now()
  return tonumber(redis.call('INFO', 'cpu'):match('used_cpu_user:([%d.]+)'))
end
local runs, stop = redis.call('INCR', KEYS[1]), now() + ARGV[1]
while now() < stop do for _ = 1, 1e5 do end end
return runs
"""
"""Counts its runs, then spins for ARGV[1] CPU seconds, as TIME may be frozen in scripts."""
