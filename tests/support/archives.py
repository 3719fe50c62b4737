"""Run an archiver in a background thread and collect its notices."""

import contextlib
import queue
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.layout import SegmentObject, StreamPosition, StreamSegmentHeader
from sturdis.data.archive.notices import MaintenanceFailed, Notice, SegmentStored
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import run as archive
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.writer import succession
from sturdis.data.archive.stream.writer.archiver import Archiver
from sturdis.data.archive.stream.writer.merging import SegmentMerger
from sturdis.data.restore import plan, run
from sturdis.data.restore.run import RestoreRequest, RestoreResult
from sturdis.errors import SturdisError
from sturdis.model import liveness
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

SETTINGS = ("--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0")


POLL_SECONDS = 0.5

MAX_LOSS = 5
BOUNDED = (
    *SETTINGS, "--min-replicas-to-write", "1",
    "--min-replicas-max-lag", str(liveness.compute_max_replica_lag(MAX_LOSS)),
    "--repl-timeout", "5",
)  # fmt: skip


class RunningArchiver:
    """An archiver that runs, its notices, and the error that it ended with."""

    def __init__(self, port: int, store: Store, kept_seconds: float, **options: Any) -> None:
        self.notices: queue.SimpleQueue[Notice] = queue.SimpleQueue()
        self.stop = threading.Event()
        self.error: SturdisError | None = None
        self.stored = -1
        merging = SegmentMerger(store, at_once=4, kept_seconds=kept_seconds)
        address = Address(LOOPBACK, port)
        self._archiver = Archiver(address, store, self._on_notice, merging=merging, **options)
        self.thread = threading.Thread(target=self._run)

    def _on_notice(self, notice: Notice) -> None:
        if isinstance(notice, SegmentStored):
            self.stored = notice.position.offset
        self.notices.put(notice)

    def _run(self) -> None:
        try:
            self._archiver.run(self.stop)
        except SturdisError as error:
            self.error = error

    @property
    def is_healthy(self) -> bool:
        """What its metric says."""
        return self._archiver.is_healthy

    def next(self, *kinds: type[Notice]) -> Any:
        """Return the next notice of these kinds."""
        while True:
            try:
                notice = self.notices.get(timeout=POLL_SECONDS)
            except queue.Empty:
                assert self.thread.is_alive(), self.error
                continue
            if isinstance(notice, kinds):
                return notice

    def end(self) -> None:
        self.stop.set()
        self.thread.join()


@contextlib.contextmanager
def archiving(
    server: Server | int,
    store: Store,
    *,
    every: float = 0.05,
    kept_seconds: float = 600,
    known: bool = False,
    claimed: bool = False,
    **others: Any,
) -> Iterator[RunningArchiver]:
    """Archive a server until the block ends; four segments become one.

    What was archived before is known to be of this server, or claimed to be. `others` are
    options of the archiver.
    """
    complete_chains = [chain.name for chain in segments.open_for_writing(store) if chain.snapshots]
    last = complete_chains[-1] if complete_chains else ""
    port = server if isinstance(server, int) else server.port
    others.setdefault("watch", 600)  # tests remove objects, and look before it is repaired
    others.setdefault("resync_delay", 0)  # tests force one resync after another
    names = {"known": last if known else "", "claimed": last if claimed else ""}
    archiver = RunningArchiver(port, store, kept_seconds, every=every, **names, **others)
    archiver.thread.start()
    try:
        yield archiver
    finally:
        archiver.end()


@contextlib.contextmanager
def maintained(url, store, policy):
    """Run `archive run`, and yield a function that returns the next notice of a kind."""
    notices = queue.SimpleQueue()
    stop = threading.Event()
    arguments = (url, str(store), notices.put, stop)
    thread = threading.Thread(target=archive.run, args=arguments, kwargs={"maintenance": policy})

    def next_notice(kind, *, despite_failures=False):
        while not isinstance(notice := notices.get(), kind):
            assert despite_failures or not isinstance(notice, MaintenanceFailed), notice
        return notice

    thread.start()
    try:
        yield next_notice
    finally:
        stop.set()
        thread.join()


def end_with_clock_ahead(store: Store) -> int:
    """Store the last segment that an idle archiver writes with its clock two hours ahead."""
    position = succession.find_resume_position(store, segments.load_chains(store))
    time_ms = clock.now_ms() + 7_200_000
    body = wire.encode_select(position.db)
    head = StreamSegmentHeader(
        number=position.number,
        history=position.history,
        start=position.offset,
        end=position.offset,
        db=position.db,
        time_ms=time_ms,
        previous=position.previous,
        size=len(body),
    )
    name = (
        f"{position.chain}/"
        f"{SegmentObject(StreamPosition(position.number, position.offset, position.time_ms))}"
    )
    store.create(name, segments.pack_segment(head, body)[0])
    return time_ms


def wait_until_stored(server: Server) -> int:
    """Wait until all of the server's writes are backed up, and return the offset."""
    end = int(server.info("replication")["master_repl_offset"])

    def is_acknowledged() -> bool:
        followers = [
            value for name, value in server.info("replication").items() if name.startswith("slave")
        ]
        return any(int(follower.split("offset=")[1].split(",")[0]) >= end for follower in followers)

    wait_until(is_acknowledged, f"offset {end} is stored")
    return end


def digest(server: Server) -> object:
    return server.call("DEBUG", "DIGEST")


def restore(store: Store, to: str, folder: Path, **options: Any) -> RestoreResult:
    return run.restore(RestoreRequest(str(store), plan.parse_moment(to), **options), folder)


@contextlib.contextmanager
def restored(
    store: Store, to: str, folder: Path, program: str | None = None, **options: Any
) -> Iterator[Server]:
    """Run a server on a moment that was restored."""
    restore(store, to, folder, server=program, **options)
    with start_server(folder, "--appendonly", "yes", *SETTINGS, server=program) as server:
        yield server


def read_id_counters(server: Server) -> dict[bytes, int]:
    """Return the job ID counters, which a restore increases."""
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        keys = conn.call("KEYS", "*:id")
        assert isinstance(keys, tuple)
        return {key: int(conn.call("GET", key)) for key in keys}  # type: ignore[arg-type]
