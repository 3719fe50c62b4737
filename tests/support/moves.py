"""Two servers and an address that can be moved between them."""

import contextlib
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate import run
from sturdis.data.migrate.plan import MigrationGoal
from sturdis.data.migrate.run import MigrationResult
from sturdis.data.migrate.server import MigrationServer
from sturdis.model.address import Address
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, Server, TcpProxy, start_server

NO_SYNC_DELAY = ("--repl-diskless-sync-delay", "0")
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

    def prepare(self, _leader: MigrationServer) -> None:
        pass

    def hold(self, _leader: MigrationServer) -> None:
        self.target = 1  # where nothing listens
        self.at_hold()

    def send_to(self, server: MigrationServer) -> None:
        self.target = server.address.port

    def see_off(self, _server: MigrationServer) -> tuple[str, ...]:
        return ()


@contextlib.contextmanager
def two_servers(
    folder: Path, source: str | None = None, target: str | None = None
) -> Iterator[tuple[Server, Server]]:
    with (
        start_server(folder / "source", *NO_SYNC_DELAY, server=source) as old,
        start_server(folder / "target", *NO_SYNC_DELAY, server=target) as new,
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


def run_migration(
    old: Server, new: Server, service: Service, goal: MigrationGoal = MigrationGoal.MOVE
) -> MigrationResult:
    return run.migrate(
        url(old), url(new), goal, confirm=lambda _plan: True, clients_of=service, grace=3
    )


@contextlib.contextmanager
def background_writes(server: Server) -> Iterator[None]:
    """Write all the time until the block ends."""
    ended = threading.Event()

    def write() -> None:
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            while not ended.wait(0.001):
                conn.call("SET", "busy", "x" * 1000)

    with ThreadPoolExecutor() as background:
        background.submit(write)
        try:
            yield
        finally:
            ended.set()
