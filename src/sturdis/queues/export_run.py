"""`queues export`: saves whole queues from all databases and masters, with read commands only."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, events
from sturdis.access.bullmq.export_file import ExportFile, LineSink
from sturdis.access.bullmq.export_format import ExportSource, KeyLine, QueueLine, SchedulerLine
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.bullmq.reader import read_keys, scan_members, to_fields, ttl_to_expiry_ms
from sturdis.access.bullmq.schedulers import read_due_times
from sturdis.access.bullmq.search import KEYS_PER_SCAN
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    check_reply,
    execute_batches,
    execute_pipeline,
)
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.keys import QUEUE_KEYS, KeyRole
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.bullmq.text import to_text
from sturdis.model.replies import Reply
from sturdis.queues import export_index
from sturdis.queues.export_jobs import JobExporter, QueueExportStats
from sturdis.text.units import pluralize

MAX_SCHEDULER_READS = 50
"""How many times to read a scheduler that has no next job. Older versions add that job in a second
command."""

MAX_CONCURRENT_QUEUES = 8
"""How many queues `export` reads at once. Each of them holds one batch of jobs in memory."""

_METRICS_KEYS = {key: kind for key, kind in QUEUE_KEYS.items() if kind.role is KeyRole.METRICS}

_SETTINGS_READS = (("HGETALL", "meta"), ("GET", "meta-paused"), ("GET", "id"))

UnwrittenNameFilter = Callable[[Queue, KeyRole, Sequence[bytes]], Sequence[bytes]]
"""Filters scheduler or deduplication names down to those that must be read from the server."""


class QueueExportResult(Struct, frozen=True):
    """The result of an export."""

    queues: Sequence[Queue]
    tally: QueueExportStats
    coverage: SearchCoverage
    size: int
    """File size in bytes."""


def export(
    conn: RedisConnection,
    path: Path,
    names: Sequence[Queue] = (),
    *,
    server: str = "",
    progress: Callable[[int], None] = lambda _jobs: None,
    skips_large: bool = False,
) -> QueueExportResult:
    """Export queues to a new file, recording any master, database or job that was skipped.

    Args:
        conn: The connection. If its URL specifies a database, others are skipped.
        path: The output file, which only appears once the export finishes.
        names: The queues to export. If empty, all queues are exported.
        server: The server name for the header, without credentials.
        progress: Called after each batch with the number of jobs written.
        skips_large: Skip jobs too large for the server to send instead of failing.

    Raises:
        UsageError: `usage` if a specified queue does not exist.
        OutputError: `output.file` if the file cannot be written.
        RefusedError: The user lacks permission to read a queue.
        TargetError: A server stopped responding.
    """
    with ExportFile(path, ExportSource(server, conn.db)) as file, Masters(conn) as masters:
        snapshots, coverage = discovery.find_queues(masters, names)
        majors = {snapshot.queue: get_major_version(snapshot) for snapshot in snapshots}
        stats = write_queues(
            masters,
            majors,
            file,
            progress=progress,
            tally=QueueExportStats(unread=set() if skips_large else None),
            checks_json=True,
            last_events=_read_last_events(masters, majors),
            concurrent_queues=MAX_CONCURRENT_QUEUES,
        )
        if stats.unread:
            jobs = pluralize(len(stats.unread), "job")
            gap = (
                f"could not read {jobs}: too large for the server's free memory or reply size limit"
            )
            coverage = replace(coverage, failures=(*coverage.failures, gap))
        displaced = map(describe_displaced_jobs, stats.displaced)
        coverage = replace(coverage, failures=(*coverage.failures, *displaced))
        size = file.finish(coverage.gaps)
    return QueueExportResult([snapshot.queue for snapshot in snapshots], stats, coverage, size)


def _read_last_events(masters: Masters, majors: Mapping[Queue, int]) -> dict[Queue, str]:
    """Return the point from which a restore can tell by the events which jobs have finished."""
    last_events: dict[Queue, str] = {}
    for conn, db, group in masters.group_by_location(majors):
        names = [queue for queue, major in group.items() if major != LEGACY_BULL_VERSION]
        with suppress(RefusedError), keyspace.using_database(conn, db):
            last_events |= dict(zip(names, events.read_last_ids(conn, names), strict=True))
    return last_events


def describe_displaced_jobs(queue: Queue) -> str:
    """Explain why an export has left out jobs of a queue in `QueueExportStats.displaced`."""
    return (
        f"{queue} has jobs under another prefix, because a client uses the ioredis keyPrefix option"
    )


def get_major_version(found: QueueSnapshot) -> int:
    """Return the major version to record in the export for a queue."""
    return LEGACY_BULL_VERSION if found.is_bull else found.major


def write_queues(
    masters: Masters,
    majors: Mapping[Queue, int],
    file: LineSink,
    progress: Callable[[int], None],
    tally: QueueExportStats | None = None,
    *,
    checks_json: bool = False,
    last_events: Mapping[Queue, str] = MappingProxyType({}),
    concurrent_queues: int = 1,
) -> QueueExportStats:
    """Write the queues in `majors`, which maps each queue to its major version.

    See `export` for `progress` and the errors raised.
    """
    tally = tally or QueueExportStats()
    for master, db, group in masters.group_by_location(majors):
        with (
            keyspace.using_database(master, db),
            temporary_database(export_index.SCHEMA) as database,
        ):
            index = export_index.ExportJobIndex(database, group)
            exporter = JobExporter(
                conn=master,
                majors=group,
                index=index,
                file=file,
                tally=tally,
                checks_json=checks_json,
                progress=lambda: progress(tally.jobs.total()),
            )
            exporter.scan(at_once=KEYS_PER_SCAN)
            write_jobs(exporter, concurrent_queues)
            write = partial(write_references, exporter, last_events=last_events)
            map_interleaved(master, write, group, concurrent_queues)
    return tally


def write_jobs(exporter: JobExporter, concurrent_queues: int = 1) -> None:
    """Write the jobs from all scanned queues, with children before their parents."""
    map_interleaved(exporter.conn, exporter.write_queue, exporter.majors, concurrent_queues)
    for queue in exporter.majors:
        for parents in exporter.index.iter_postponed_parents(queue):
            exporter.write_after_children(queue, parents)


def write_references(
    exporter: JobExporter,
    queue: Queue,
    unwritten: UnwrittenNameFilter = lambda _queue, _role, names: names,
    *,
    last_events: Mapping[Queue, str] = MappingProxyType({}),
) -> None:
    """Write a queue's schedulers, deduplication keys, metrics and settings.

    These are read last so that a reference is never older than the job it points to.
    """
    probes = [("EXISTS", queue.key(suffix)) for suffix in (b"repeat", *_METRICS_KEYS)]
    settings_reads = [(command_name, queue.key(key)) for command_name, key in _SETTINGS_READS]
    (has_schedulers, *has_metrics), settings = execute_batches(
        exporter.conn, [probes, settings_reads]
    )
    if has_schedulers:
        for members in scan_members(exporter.conn, queue.key(b"repeat")):
            exporter.index.add_names(queue, KeyRole.SCHEDULER.value, members)
    has_read_references = False
    writers = {KeyRole.SCHEDULER: _write_schedulers, KeyRole.DEDUPLICATION: _write_deduplication}
    for role, write in writers.items():
        for names in exporter.index.iter_name_batches(queue, role.value):
            if remaining := unwritten(queue, role, names):
                write(exporter, queue, remaining)
                has_read_references = True
    _write_metrics(exporter, queue, has_metrics)
    if has_read_references:  # they may point to jobs that are newer than the ID counter
        settings = execute_pipeline(exporter.conn, settings_reads)
    _write_settings(exporter, queue, settings, last_events.get(queue, ""))


def _write_schedulers(exporter: JobExporter, queue: Queue, names: Sequence[bytes]) -> None:
    """Write each scheduler along with its next job, which it needs to keep running."""
    conn = exporter.conn
    common = exporter.common_fields(queue)
    finder = NextJobFinder(conn, queue)
    for attempts_left in reversed(range(MAX_SCHEDULER_READS)):
        before = read_due_times(conn, queue, names)
        ids = finder.find_ids(before)
        exporter.write_after_children(
            queue, [job for candidates in ids.values() for job in candidates]
        )
        reads = {
            name: ("HGETALL", queue.key(layout.SCHEDULED_JOB_PREFIX + name)) for name in before
        }
        templates = budget.call_all(conn, [*reads.values()])
        after = read_due_times(conn, queue, names)
        names = []
        lines = []
        for (name, due), template in zip(before.items(), templates, strict=True):
            if template is budget.REPLY_TOO_LARGE and exporter.tally.unread is not None:
                exporter.tally.unread.add(reads[name][1])
                continue
            has_job = any(exporter.index.is_written(queue, job) for job in ids[name])
            if attempts_left and not (has_job and after.get(name) == due):
                names.append(name)
                continue
            exporter.tally.idle_schedulers += not has_job
            fields = to_fields(check_reply(reads[name], template))
            values = {"id": to_text(name), "next": str(due), "fields": fields}
            lines.append(SchedulerLine(kind="scheduler", **(common | values)))
        exporter.file.write(lines)
        exporter.tally.schedulers += len(lines)
        if not names:
            return


def _write_deduplication(exporter: JobExporter, queue: Queue, suffixes: Sequence[bytes]) -> None:
    """Write deduplication keys as separate lines, since keys with a TTL outlive their jobs."""
    commands = [
        (command_name, queue.key(suffix)) for suffix in suffixes for command_name in ("PTTL", "GET")
    ]
    replies = iter(execute_pipeline(exporter.conn, commands))
    common = exporter.common_fields(queue)
    exporter.file.write(
        [
            KeyLine(
                kind="key",
                key=to_text(key),
                values=[to_text(job)],
                expires=ttl_to_expiry_ms(ttl),
                **common,
            )
            for key, ttl, job in zip(suffixes, replies, replies, strict=True)
            if isinstance(job, bytes)
        ]
    )


def _write_metrics(exporter: JobExporter, queue: Queue, existing: Sequence[Reply]) -> None:
    for (suffix, kind), exists in zip(_METRICS_KEYS.items(), existing, strict=True):
        if exists and kind.type:
            for values in filter(None, read_keys(exporter.conn, kind.type, [queue.key(suffix)])):
                common = exporter.common_fields(queue)
                line = KeyLine(kind="key", key=to_text(suffix), values=values, **common)
                exporter.file.write([line])


def _write_settings(
    exporter: JobExporter, queue: Queue, replies: Sequence[Reply], last_event: str
) -> None:
    meta, is_bull_paused, counter = replies
    settings = to_fields(meta)
    if exporter.majors[queue] == LEGACY_BULL_VERSION and not isinstance(is_bull_paused, bytes):
        settings.pop("paused", None)  # Bull before 3.18 leaves it when it resumes
    line = QueueLine(
        kind="queue",
        major=exporter.majors[queue],
        settings=settings,
        is_paused="paused" in settings or isinstance(is_bull_paused, bytes),
        last_id=_parse_counter(counter),
        last_event=last_event,
        **exporter.common_fields(queue),
    )
    exporter.file.write([line])


def _parse_counter(reply: Reply) -> int:
    is_number = isinstance(reply, bytes) and reply.isdigit() and int(reply[:20]) < 1 << 62
    return int(reply) if is_number and isinstance(reply, bytes) else 0
