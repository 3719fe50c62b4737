"""Two servers and an address that can be moved between them."""

import contextlib
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sturdis.access.redis.client import Link
from sturdis.data.migrate import run
from sturdis.data.migrate.plan import Goal
from sturdis.data.migrate.run import Moved
from sturdis.data.migrate.server import MovingServer
from sturdis.model.address import Address
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, Server, TcpProxy, start_server

AT_ONCE = ("--repl-diskless-sync-delay", "0")
"""The source does not wait for more replicas."""


GRACE = ("--grace", "3")
"""On a busy machine a client may stand still for longer than usual."""


class Service(TcpProxy):
    """A proxy with a switchable backend, like a Kubernetes Service."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.port)
        self.at_hold: Callable[[], None] = lambda: None

    @property
    def address(self) -> Address:
        return Address(LOOPBACK, self.port)

    def prepare(self, _leader: MovingServer) -> None:
        pass

    def hold(self, _leader: MovingServer) -> None:
        self.target = 1  # where nothing listens
        self.at_hold()

    def send_to(self, server: MovingServer) -> None:
        self.target = server.address.port

    def see_off(self, _server: MovingServer) -> tuple[str, ...]:
        return ()


@contextlib.contextmanager
def two_servers(
    folder: Path, source: str | None = None, target: str | None = None
) -> Iterator[tuple[Server, Server]]:
    with (
        start_server(folder / "source", *AT_ONCE, server=source) as old,
        start_server(folder / "target", *AT_ONCE, server=target) as new,
    ):
        yield old, new


def url(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


def migrate(
    old: Server, new: Server, *options: str, user: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run `sturdis migrate`, logging in to the old server as `user`."""
    source = url(old).replace("//", f"//{user}@") if user else url(old)
    return sturdis("migrate", "--from", source, "--to", url(new), "--yes", *GRACE, *options)


def moved(old: Server, new: Server, service: Service, goal: Goal = Goal.MOVE) -> Moved:
    return run.migrate(
        url(old), url(new), goal, agree=lambda _plan: True, clients_of=service, grace=3
    )


@contextlib.contextmanager
def writing(server: Server) -> Iterator[None]:
    """Write all the time until the block ends."""
    ended = threading.Event()

    def write() -> None:
        with Link(Address(LOOPBACK, server.port)) as conn:
            while not ended.wait(0.001):
                conn.call("SET", "busy", "x" * 1000)

    with ThreadPoolExecutor() as background:
        background.submit(write)
        try:
            yield
        finally:
            ended.set()
