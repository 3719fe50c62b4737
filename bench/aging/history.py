"""Builds a backup that has run for some days, and ends now.

Each day starts with a restart of the server and the backup process. The real writer stores its
first and last moments, and the real pruner ends it. The hours between are fast-forwarded.
"""

# ruff: noqa: SLF001  skipping time needs access to the background work

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial

from msgspec.structs import replace
from tests.support.archives import archiving, wait_until_stored
from tests.support.servers import wait_until

from bench.aging.bucket import ADDRESS, BucketRequest
from bench.aging.deployment import JOBS, LOST_JOBS, RETENTION_DAYS, SCALE, BenchDeployment
from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.exports import chains as export_chains
from sturdis.data.archive.exports import export_creation, records, restore_testing, storage
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.layout import SegmentObject, StreamPosition
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.writer import indexer, session, succession
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceRequest
from sturdis.data.archive.stream.writer.merging import SegmentMerger
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.model import formats

DAY_SECONDS = 86_400
EXPORT_SECONDS = 600
LOSS_DAYS = 10
SAMPLE_DAYS = 45
"""How often jobs are lost and restored, and the day's last hour is stored second by second."""

PING = b"*1\r\n$4\r\nping\r\n"
TICK = b"*3\r\n$3\r\nSET\r\n$4\r\ntick\r\n$1\r\n1\r\n"


class SimulatedClock:
    """Shifts this process's clocks. They keep running, and jump only while no backup runs."""

    def __init__(self, days_ago: int) -> None:
        self._shift = -days_ago * DAY_SECONDS

    def advance(self, seconds: int) -> None:
        self._shift += seconds

    @contextmanager
    def installed(self) -> Iterator[None]:
        time_ns = time.time_ns
        monotonic = time.monotonic
        start = self._shift
        time.time_ns = lambda: time_ns() + self._shift * 10**9
        time.monotonic = lambda: monotonic() + self._shift - start
        try:
            yield
        finally:
            time.time_ns = time_ns
            time.monotonic = monotonic


class BackupHistory(ABC):
    title: str
    options: tuple[str, ...]

    def __init__(self, deployment: BenchDeployment, days: int) -> None:
        self.deployment = deployment
        self.days = days
        self.clock = SimulatedClock(days)
        self.points: dict[int, int] = {}
        """For each day, a time at which the queue `days` had that many jobs."""
        self.redeployment: list[BucketRequest] = []
        """The requests that the last restart of the server has added to a startup."""

    def build(self) -> None:
        with self.clock.installed():
            for day in range(1, self.days + 1):
                self.deployment.restart_server()
                self._simulate_day(day)
                passed = layout.RestoreTestResult(
                    time_ms=clock.now_ms(), position="", keys=0, jobs=0, queues=0, differences=()
                )
                segments.save_restore_test(self.deployment.store, passed)
                self._prune(RETENTION_DAYS)

    def _prune(self, days: float) -> None:
        open_backup(ADDRESS).prune(days, lambda _plan: None, dry_run=False)

    def _run_application(self, day: int, save: Callable[[], object]) -> None:
        call = self.deployment.call
        call("add", "days", 1)
        call("process", "mails", 40, JOBS)
        call("process", f"import-{day}", 2, 2)
        call("obliterate", f"import-{day - 1}")
        if day == 1 or day % LOSS_DAYS == LOSS_DAYS // 2:
            queue = "forgotten" if day == 1 else "orders"
            call("add", queue, LOST_JOBS)
            save()
            call("obliterate", queue)
            if day > 1:
                save()
                restore_loss(self.deployment, find_loss(queue))
                assert self.deployment.count_waiting_jobs(queue) == LOST_JOBS
                call("finish", queue, LOST_JOBS)
        save()
        self.points[day] = clock.now_ms()

    @abstractmethod
    def _simulate_day(self, day: int) -> None: ...

    @abstractmethod
    def restore_point(self, time_ms: int, url: str) -> None: ...

    @abstractmethod
    def maintain(self) -> None:
        """Run a restore test, and prune a day."""


def find_loss(queue: str) -> str:
    """Return the ID of a queue's open loss, or an empty string."""
    losses = open_backup(ADDRESS).status().losses
    return next((loss.short_id for loss in losses if queue in (q.name for q in loss.queues)), "")


def restore_loss(deployment: BenchDeployment, loss: str) -> None:
    deployment.run("restore", ADDRESS, "--into", deployment.url, "--loss", loss, "--yes")


class ReplicationHistory(BackupHistory):
    title = "replication mode"
    options = ("--snapshot-every", "2d")  # maintenance is measured separately

    def _simulate_day(self, day: int) -> None:
        indexer.POLL_SECONDS = session.READ_TIMEOUT_SECONDS = 0.02
        with self.deployment.bucket.recording() as self.redeployment, self._archiving():
            pass
        self._fast_forward(is_sample=day % SAMPLE_DAYS == 0 or day == self.days)
        with self._archiving():
            self._run_application(day, partial(wait_until_stored, self.deployment.server))
        if day == self.days:
            with self._archiving():  # reviews the day's deletions
                pass

    @contextmanager
    def _archiving(self) -> Iterator[None]:
        server = self.deployment.server
        with archiving(server, self.deployment.store, known=True, kept_seconds=3600) as running:
            running.next(InSync)
            yield
            server.call("SET", "tick", 1)
            end = wait_until_stored(server)
            # A process that has run for hours has finished its background work.
            archiver = running._archiver
            wait_until(lambda: archiver.indexer._part.end >= end, "the stream is indexed")
            wait_until(lambda: archiver.losses._request is not None, "the review has started")
            archiver.losses._request.result()

    def _fast_forward(self, *, is_sample: bool) -> None:
        """Store 24 hours as 23 merged hours, 30 merged minutes and 30 single seconds."""
        bucket = self.deployment.bucket
        chains = layout.group_chains(bucket.objects())
        self._position = succession.find_resume_position(bucket, chains)
        server = self.deployment.server
        unstored = int(server.info("replication")["master_repl_offset"]) - self._position.offset
        place, content = self._create_segment(0, PING * (unstored // len(PING)))
        bucket.create(f"{self._position.chain}/{SegmentObject(place)}", content)
        first_number = self._position.number
        merger = SegmentMerger(bucket)
        self.clock.advance(1770)
        for seconds in [3600] * 22 if is_sample else [3600] * 23 + [60] * 30:
            place, first = self._create_segment(seconds // 2)
            merged = segments.merge_compressed((first, self._create_segment(seconds // 2)[1]))
            bucket.create(f"{self._position.chain}/{SegmentObject(place, 2)}", merged)
        for second in range(5430 if is_sample else 30):
            place, content = self._create_segment(1)
            bucket.create(f"{self._position.chain}/{SegmentObject(place)}", content)
            if second == 0:
                merger.resume_deletions(dict(bucket.objects()))
            merger.add(self._position.chain, place, content)
        # The skipped uploads would each have deleted some of the previous day's merged segments.
        for _upload in range(1000):
            merger._leftovers.remove_some()
        server.call_all([("SET", "tick", 1)] * (self._position.number - first_number))
        offset = int(server.info("replication")["master_repl_offset"])
        assert offset == self._position.offset, (offset, self._position)

    def _create_segment(self, seconds: int, commands: bytes = TICK) -> tuple[StreamPosition, bytes]:
        self.clock.advance(seconds)
        start = self._position
        body = wire.encode_select(0) + commands
        head = layout.StreamSegmentHeader(
            number=start.number,
            history=start.history,
            start=start.offset,
            end=start.offset + len(commands),
            db=0,
            time_ms=clock.now_ms(),
            previous=start.previous,
            size=len(body),
        )
        content, digest = segments.pack_segment(head, body)
        self._position = replace(
            start, number=start.number + 1, offset=head.end, time_ms=head.time_ms, previous=digest
        )
        return StreamPosition(start.number, start.offset, start.time_ms), content

    def restore_point(self, time_ms: int, url: str) -> None:
        point = layout.format_time_ms(time_ms)
        self.deployment.run("restore", ADDRESS, "--to", point, "--into", url, "--yes")

    def maintain(self) -> None:
        policy = MaintenancePolicy(keep=(RETENTION_DAYS - 1) * DAY_SECONDS)
        request = MaintenanceRequest(ADDRESS, self.deployment.connected.address, policy)
        result = run_maintenance(request)
        assert not result.should_retry, result


class ExportHistory(BackupHistory):
    title = "export mode"
    options = ("--exports",)
    _record: records.ExportRecord | None = None

    def __init__(self, deployment: BenchDeployment, days: int) -> None:
        super().__init__(deployment, days)
        # Each history has its own process.
        export_chains.MAX_WHOLE_BYTES_PER_MONTH //= SCALE

    def _simulate_day(self, day: int) -> None:
        with self.exporting() as export:
            export()
        self._fast_forward()
        with self.exporting() as export:
            self._run_application(day, export)
        self.points[day] = self._record.time_ms

    @contextmanager
    def exporting(self, seconds: int = EXPORT_SECONDS) -> Iterator[Callable[[], None]]:
        """Yield a function that takes the next export of one backup process."""

        def export() -> None:
            self._record = export_creation.create_export(
                self.deployment.connected,
                self.deployment.store,
                1000 * seconds,
                previous=self._record,
                baseline=baseline,
            )

        with closing(ExportBaseline(3_600_000)) as baseline:
            yield export

    def _fast_forward(self) -> None:
        """Store a day's exports as copies of its first one."""
        bucket = self.deployment.bucket
        (name,) = self._record.data_names
        for _export in range(DAY_SECONDS // EXPORT_SECONDS - 1):
            self.clock.advance(EXPORT_SECONDS)
            copy = self._record = replace(self._record, time_ms=clock.now_ms())
            bucket.create(copy.data_names[0], bucket.contents[name])
            record_name = records.object_name(copy.time_ms, records.RECORD_SUFFIX)
            bucket.create(record_name, formats.encode(copy))
        self.clock.advance(EXPORT_SECONDS)

    def restore_point(self, time_ms: int, url: str) -> None:
        # `restore --to` would bring back the jobs that were lost since, from the newest export.
        store = self.deployment.store
        path = self.deployment.folder / f"{time_ms}.jsonl"
        storage.write_file(path, storage.read(store, storage.read_record(store, time_ms)))
        self.deployment.run("queues", "restore", url, str(path), "--yes", "--no-pause")

    def maintain(self) -> None:
        assert not restore_testing.run_restore_test(self.deployment.store, self._record).differences
        self._prune(RETENTION_DAYS - 1)
