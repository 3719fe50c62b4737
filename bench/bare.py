"""The benchmark baseline: a plain server with the redis.conf that `sturdis up` writes."""

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers import wait_until

from sturdis.access.local import ports
from sturdis.model.address import Address
from sturdis.model.render.redis_conf import ServerSetup, render_redis_conf
from sturdis.model.spec import Spec

POLL_SECONDS = 0.001
"""The polling interval in seconds while waiting for the first PONG."""


@dataclass(frozen=True)
class BareServer:
    """An unsupervised server with its own data directory."""

    port: int
    pid: int
    folder: Path

    @property
    def address(self) -> Address:
        """The server's address."""
        return Address(ports.LOOPBACK, self.port)


@contextlib.contextmanager
def run_server(path: str, spec: Spec | None = None) -> Iterator[BareServer]:
    """Start the server binary at `path`, and yield once it responds to PING."""
    with tempfile.TemporaryDirectory() as folder:
        port = ports.ensure_available(0, option="")
        conf = Path(folder) / "redis.conf"
        conf.write_text(
            render_redis_conf(spec or Spec(), ServerSetup(folder, ports.LOOPBACK, port))
        )
        command = [path, str(conf)]
        # Use a new session like `sturdis up` does, because the kernel divides CPU time by session.
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as server:
            try:
                wait_until(lambda: responds_to_ping(port), "PONG", seconds=60, every=POLL_SECONDS)
                yield BareServer(port, server.pid, Path(folder))
            finally:
                server.terminate()


def responds_to_ping(port: int) -> bool:
    """Return whether a server on this machine answers PONG."""
    try:
        return ports.ping_port(ports.LOOPBACK, port) == "+PONG"
    except OSError:
        return False
