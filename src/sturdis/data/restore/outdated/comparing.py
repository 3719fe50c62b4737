"""Compares a restarted server's queues with their state before the restart."""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from msgspec.structs import replace

from sturdis.access.bullmq import events, export_format, history, reader, restore_file, rules
from sturdis.access.bullmq.export_format import (
    ORPHANED,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local import clock
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import losses
from sturdis.data.archive.exports import live
from sturdis.data.archive.interface import Backup
from sturdis.data.archive.outdated import reports
from sturdis.data.archive.outdated.differences import Difference, QueueItem, select_settings
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.restore.outdated import sources
from sturdis.data.restore.outdated.sources import BackupEnd, ComparisonRequest
from sturdis.data.restore.outdated.verdicts import LaterEvents, QueueJudge
from sturdis.model import formats, replies
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.queues import export_run

MAX_DIFFERENCES = 20_000
MAX_CONTENT_BYTES = 16 << 20
"""Limits on one report. Jobs that had ended can only fill half of it."""

_SCHEMA = """
CREATE TABLE jobs (queue, id, deduplication, line, UNIQUE (queue, id));
CREATE INDEX deduplicated ON jobs (queue, deduplication) WHERE deduplication NOT NULL;
"""

_Finding = tuple[Difference | None, QueueItem]


class _QueueSet:
    """The contents of one side's queues. The jobs are kept on disk."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._execute = database.execute
        self._numbers: dict[Queue, int] = {}
        self._next_jobs = identity.NextJobIndex()
        self.settings: dict[Queue, QueueLine] = {}
        self.schedulers: dict[Queue, dict[str, SchedulerLine]] = {}

    def add(self, lines: Iterable[QueueRecord]) -> None:
        for line in lines:
            queue = get_line_queue(line)
            number = self._numbers.setdefault(queue, len(self._numbers))
            if isinstance(line, QueueLine):
                self.settings[queue] = line
            elif isinstance(line, SchedulerLine):
                self.schedulers.setdefault(queue, {})[line.id] = line
            elif isinstance(line, JobLine) and line.state != ORPHANED:
                self._next_jobs.add(line.id, line.fields)
                name = "" if line.state in FINISHED_STATES else line.fields.get("deid", "")
                row = (
                    number,
                    to_bytes(line.id),
                    to_bytes(name) or None,
                    export_format.encode(line),
                )
                self._execute("INSERT OR REPLACE INTO jobs VALUES (?, ?, ?, ?)", row)

    def iter_jobs(self, queue: Queue, condition: str = "1", *values: str) -> Iterator[JobLine]:
        query = f"SELECT line FROM jobs WHERE queue = ? AND {condition} ORDER BY rowid"  # noqa: S608
        for (content,) in self._execute(query, (self._numbers.get(queue), *map(to_bytes, values))):
            if isinstance(line := export_format.decode(content, "the backup"), JobLine):
                yield line

    def get_job(self, queue: Queue, job_id: str) -> JobLine | None:
        return next(self.iter_jobs(queue, "id = ?", job_id), None)

    def get_same_job(self, queue: Queue, job: JobLine) -> JobLine | None:
        """Return this side's version of a job, which a restore may have renamed."""
        timestamp = job.fields["timestamp"]
        original_id = job.id.removesuffix(f"-{timestamp}")
        jobs = self.iter_jobs(queue, "id IN (?, ?)", original_id, f"{original_id}-{timestamp}")
        return next((other for other in jobs if other.fields["timestamp"] == timestamp), None)

    def get_scheduler(self, queue: Queue, name: str) -> QueueItem:
        if (line := self.schedulers.get(queue, {}).get(name)) is None:
            return QueueItem()
        ids = self._next_jobs.get_ids(to_bytes(name), line.due_ms)
        jobs = filter(None, (self.get_job(queue, to_text(job_id)) for job_id in ids))
        return QueueItem(scheduler=line, job=next(jobs, None))


class _Comparison:
    """Collects the differences of all queues."""

    def __init__(self, before: _QueueSet, current: _QueueSet, end: BackupEnd) -> None:
        self._before = before
        self._current = current
        self._end = end
        self._size = 0
        self.items: dict[Difference, QueueItem] = {}
        self.omitted = 0
        self.repeated = 0
        self.is_rollback = False
        self.has_common_job = False

    def add_queue(self, judge: QueueJudge, restored_ids: set[str]) -> None:
        queue = judge.queue
        current = self._current.settings[queue]
        before = self._before.settings.get(queue)
        followed = self._end.followed_queues
        # A change log can miss changes, and then it is the backup that is out of date.
        has_continued = bool(judge.events.snapshot_ms) and not judge.events.is_rollback
        is_reliable = followed is None or (queue in followed and not has_continued)
        self.is_rollback |= judge.events.is_rollback
        self.is_rollback |= before is not None and 0 < current.last_id < before.last_id
        major = current.major or (before.major if before else 0)
        findings = chain(
            self._compare_settings(judge),
            self._compare_current_jobs(judge),
            self._compare_backed_up_jobs(judge),
        )
        for difference, item in findings:
            if difference is None or (queue, difference.id) in self._end.unread_jobs:
                continue
            # A restore writes old jobs, without events.
            may_be_restored = difference.kind == "removed" and difference.id in restored_ids
            is_certain = difference.is_certain and is_reliable and not may_be_restored
            self._add(replace(difference, is_certain=is_certain), replace(item, major=major))

    def _add(self, difference: Difference, item: QueueItem) -> None:
        self.is_rollback |= difference.is_certain and not difference.is_harmless
        is_due = difference.version is not None and difference.version.state == "waiting"
        is_repeat = is_due and difference.kind in ("finished", "removed")
        share = 0.5 if is_repeat or difference.is_harmless else 1
        if len(self.items) < share * MAX_DIFFERENCES and self._size < share * MAX_CONTENT_BYTES:
            self.items[difference] = item
            self._size += len(formats.encode(item))
        elif is_repeat:
            self.repeated += 1
        elif not difference.is_harmless:
            self.omitted += 1

    def _compare_settings(self, judge: QueueJudge) -> Iterator[_Finding]:
        queue = judge.queue
        for name in self._current.schedulers.get(queue, ()):
            before = self._before.get_scheduler(queue, name)
            yield judge.compare_scheduler(self._current.get_scheduler(queue, name), before), before
        if queue not in self._before.settings:
            return
        for kind in ("pause", "settings"):
            current, before = (
                QueueItem(settings=select_settings(kind, line.settings, is_paused=line.is_paused))
                for line in (self._current.settings[queue], self._before.settings[queue])
            )
            yield judge.compare_settings(kind, current, before), before

    def _compare_current_jobs(self, judge: QueueJudge) -> Iterator[_Finding]:
        """Compare the jobs that only the server has."""
        queue = judge.queue
        successor_ids: set[str] = set()
        for job in self._current.iter_jobs(queue):
            if self._before.get_same_job(queue, job) or _is_scheduled(job):
                continue
            successor = self._find_successor(queue, job)
            if successor and successor.id not in successor_ids:
                successor_ids.add(successor.id)
                yield judge.compare_with_successor(job, successor), QueueItem(job=successor)
            # Export mode does not read the jobs that finish quickly.
            elif self._end.followed_queues is None or job.state != "completed":
                yield judge.check_surplus_job(job), QueueItem()

    def _find_successor(self, queue: Queue, job: JobLine) -> JobLine | None:
        """Return a missing job of the backup with this job's custom ID or deduplication ID."""
        other = self._before.get_job(queue, job.id)
        candidates = []
        if other and not (has_generated_id(job) or has_generated_id(other)):
            candidates = [other]
        elif "deid" in job.fields and job.state not in FINISHED_STATES:
            others = self._before.iter_jobs(queue, "deduplication = ?", job.fields["deid"])
            candidates = [other for other in others if self._is_id_usable(queue, other)]
        return next((c for c in candidates if not self._current.get_same_job(queue, c)), None)

    def _is_id_usable(self, queue: Queue, job: JobLine) -> bool:
        return has_generated_id(job) or self._current.get_job(queue, job.id) is None

    def _compare_backed_up_jobs(self, judge: QueueJudge) -> Iterator[_Finding]:
        queue = judge.queue
        for before in self._before.iter_jobs(queue):
            current = self._current.get_same_job(queue, before)
            self.has_common_job |= current is not None
            self.repeated += judge.has_run_again(current, before)
            yield judge.compare_held_job(current, before), QueueItem(job=before)
            # Ending a scheduler's next job would stop the scheduler.
            if _is_scheduled(before) and (current is None or current.state not in FINISHED_STATES):
                continue
            if current:
                item = QueueItem(job=replace(before, id=current.id))
                yield judge.compare_same_job(current, before), item
            elif has_generated_id(before) or before.state in FINISHED_STATES:
                continue
            elif self._current.get_job(queue, before.id) is None:
                yield judge.check_missing_job(before), QueueItem(job=before)


def _is_scheduled(job: JobLine) -> bool:
    return identity.find_scheduled_run(job.id, job.fields) is not None


def compare(
    backup: Backup, report: RestartReport, link: RedisConnection, request: ComparisonRequest
) -> RestartReport:
    """Fill a report with the current differences, and store it. The server is only read.

    Raises:
        SturdisError: The backup or the server cannot be read.
        RefusedError: The user lacks permission to read the queues.
    """
    with (
        temporary_folder("compare") as folder,
        temporary_database(_SCHEMA) as before_database,
        temporary_database(_SCHEMA) as current_database,
        Masters(link) as masters,
    ):
        before, current = _QueueSet(before_database), _QueueSet(current_database)
        if backup.kind == "stream":
            end = sources.read_from_stream(backup.store, report, request, folder, before.add)
        else:
            end = sources.read_from_exports(backup.store, report, request, before.add)
        path = folder / "current.jsonl"
        export = export_run.export(
            link, path, progress=lambda _jobs: request.checkpoint(), skips_large=True
        )
        current.add(line for _offset, line in restore_file.iter_queue_lines(path))
        comparison = _Comparison(before, current, end)
        for queue in current.settings:
            request.checkpoint()
            with keyspace.using_database(master := masters.get_connection(queue), queue.db or 0):
                # The events are read last, so that they cover every change that was exported.
                judge = _create_judge(master, queue, end, report)
                comparison.add_queue(judge, _read_restored_ids(master, queue))
        infos = live.read_master_info(masters)
    is_behind = any(_is_behind(info, end) for info in infos)
    is_rollback = comparison.is_rollback or is_behind
    unknown = [*export.coverage.gaps]
    if is_rollback and backup.kind == "exports":
        unknown.append(sources.EXPORT_MODE_LIMIT)
    has_overlapped = report.restart_ms < end.time_ms - rules.MAX_CLOCK_SKEW_MS
    report = replace(report, is_pending=False, has_failed=False)
    # A server that was already running, and has none of the jobs, is another server.
    if is_behind or comparison.has_common_job or not has_overlapped:
        report = replace(
            report,
            is_rollback=is_rollback,
            differences=tuple(comparison.items),
            omitted=comparison.omitted,
            repeated=comparison.repeated,
            unknown="; ".join(unknown),
        )
    reports.save(backup.store, report, {d.key: comparison.items[d] for d in report.differences})
    return report


def _create_judge(
    link: RedisConnection, queue: Queue, end: BackupEnd, report: RestartReport
) -> QueueJudge:
    last_event = end.last_events.get(queue, "")
    newest_event = events.read_last_id(link, queue)
    first_event = events.read_last_id(link, queue, last_event) if last_event else ""
    later_events = LaterEvents.from_events(events.read(link, queue, "", newest_event), last_event)
    is_untrimmed = events.has_events(link, queue, first_event)
    return QueueJudge(
        queue=queue,
        events=later_events if is_untrimmed else LaterEvents(),
        backup_end_ms=end.time_ms,
        restart_ms=report.restart_ms,
        now_ms=clock.now_ms(),
        file=end.file,
    )


def _read_restored_ids(link: RedisConnection, queue: Queue) -> set[str]:
    (fields,) = reader.read_keys(link, "hash", [queue.key(to_bytes(history.HISTORY_KEY))])
    jobs = filter(None, (losses.parse_restore_marker(to_bytes(mark)) for mark in fields[::2]))
    return {name for job, time in jobs for name in (to_text(job), f"{to_text(job)}-{time}")}


def _is_behind(info: Mapping[str, str], end: BackupEnd) -> bool:
    """Return whether the server started from an earlier point of the backed-up stream."""
    has_history = bool(end.replication_id) and info.get("master_replid2") == end.replication_id
    return has_history and replies.get_int_field(info, "second_repl_offset") <= end.offset
