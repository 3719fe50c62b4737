"""Compares a restarted server's queues with their state before the restart."""

from collections.abc import Iterator, Mapping
from itertools import chain

from msgspec.structs import replace

from sturdis.access.bullmq import events, history, reader, rules
from sturdis.access.bullmq.export_format import (
    JobLine,
    QueueLine,
    get_held_fields,
)
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live
from sturdis.data.archive.outdated import checking, reports
from sturdis.data.archive.outdated.differences import (
    Difference,
    DifferenceKind,
    JobVersion,
    QueueItem,
)
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.records import losses
from sturdis.data.archive.status.interface import Backup
from sturdis.data.ledger import rollbacks
from sturdis.data.restore.outdated import sources
from sturdis.data.restore.outdated.queue_set import QueueSet, open_queue_set
from sturdis.data.restore.outdated.sources import BackupEnd, ComparisonRequest
from sturdis.data.restore.outdated.verdicts import LaterEvents, QueueJudge, check_against_snapshot
from sturdis.data.restore.plan import AtOffset
from sturdis.model import formats, replies
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text

MAX_DIFFERENCES = 20_000
MAX_CONTENT_BYTES = 16 << 20
"""Limits on one report. Jobs that had ended can only fill half of it."""

MAX_EARLY_JOBS = 1_000

_SETTINGS_KINDS: tuple[DifferenceKind, ...] = ("pause", "settings")

_Finding = tuple[Difference | None, QueueItem]


class _Comparison:
    """Collects the differences of all queues."""

    def __init__(
        self, before: QueueSet, loaded: QueueSet, current: QueueSet, end: BackupEnd
    ) -> None:
        self._before = before
        self._current = current
        self._loaded = loaded
        """The snapshot that the server has loaded. It is empty if the backup cannot rebuild it."""
        self._next_jobs: set[tuple[Queue, str]] = set()
        self._end = end
        self._size = 0
        self.items: dict[Difference, QueueItem] = {}
        self.omitted = 0
        self.repeated: dict[tuple[Queue, str], None] = {}
        self.early_jobs: list[str] = []
        self.is_rollback = False
        self.has_common_job = False
        self.has_paused_bull_queue = False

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
        self.has_paused_bull_queue |= judge.is_bull and current.is_paused != bool(
            before and before.is_paused
        )
        major = current.major or (before.major if before else 0)
        findings = chain(
            self._compare_settings(judge),
            self._compare_current_jobs(judge),
            self._compare_backed_up_jobs(judge),
        )
        for difference, item in findings:
            if difference is None or self._is_unknown_to_backup(difference):
                continue
            # A restore writes old jobs, without events.
            may_be_restored = difference.kind == "removed" and difference.id in restored_ids
            is_certain = difference.is_certain and is_reliable and not may_be_restored
            settled: Difference | None = replace(difference, is_certain=is_certain)
            if self._loaded.settings:
                loaded = self._loaded.get_item(queue, difference.kind, difference.id)
                settled = check_against_snapshot(difference, loaded, judge.now_ms)
            if settled:
                settled = replace(settled, last_event=judge.events.snapshot_event)
                self._add(settled, replace(item, major=major))
        started_ids = filter(
            judge.events.has_old_job_started, judge.events.kinds.keys() - restored_ids
        )
        removed_ids = (job for job in started_ids if self._before.get_job(queue, job) is None)
        self.repeated |= dict.fromkeys((queue, job) for job in sorted(removed_ids))

    def _is_unknown_to_backup(self, difference: Difference) -> bool:
        """Return whether the backup lacks an item only because it was lost, or never read."""
        queue = difference.queue
        parts = [lost for lost in self._end.lost_queues if lost.queue == queue]
        if parts and difference.kind in ("removed", "scheduler"):
            job = self._current.get_item(queue, difference.kind, difference.id).job
            timestamp = replies.as_int(to_bytes(job.fields["timestamp"])) if job else 0
            return any(job and lost.is_missing(to_bytes(job.id), timestamp) for lost in parts)
        return (queue, difference.id) in self._end.unread_jobs

    def _add(self, difference: Difference, item: QueueItem) -> None:
        self.is_rollback |= difference.is_certain and not difference.is_harmless
        is_due = difference.version is not None and difference.version.state == "waiting"
        is_repeat = is_due and difference.kind in ("finished", "removed")
        share = 0.5 if is_repeat or difference.is_harmless else 1
        if len(self.items) < share * MAX_DIFFERENCES and self._size < share * MAX_CONTENT_BYTES:
            self.items[difference] = item
            self._size += len(formats.encode(item))
        # The jobs of a paused queue have not run again yet, so they can still be corrected.
        elif is_repeat and not self._current.settings[difference.queue].is_paused:
            self.repeated[difference.queue, difference.id] = None
        elif not difference.is_harmless:
            self.omitted += 1

    def _compare_settings(self, judge: QueueJudge) -> Iterator[_Finding]:
        queue = judge.queue
        sides = (self._current, self._before)
        for name in self._current.schedulers.get(queue, ()):
            current, before = (side.get_item(queue, "scheduler", name) for side in sides)
            difference = judge.compare_scheduler(current, before)
            if job := current.job:
                self._next_jobs.add((queue, job.id))
                is_next_in_both = before.job is not None and before.job.id == job.id
                if difference and not is_next_in_both and self._before.get_same_job(queue, job):
                    difference = replace(difference, kept_id=job.id)
            yield difference, before
        for name in self._before.schedulers.get(queue, ()):
            if name not in self._current.schedulers.get(queue, ()):
                before = self._before.get_item(queue, "scheduler", name)
                yield from ((item, QueueItem()) for item in judge.check_cancelled_scheduler(before))
        for kind in _SETTINGS_KINDS if queue in self._before.settings else ():
            current, before = (side.get_item(queue, kind) for side in sides)
            yield judge.compare_settings(kind, current, before), before

    def _compare_current_jobs(self, judge: QueueJudge) -> Iterator[_Finding]:
        """Compare the jobs that only the server has."""
        queue = judge.queue
        successor_ids: set[str] = set()
        for job in self._current.iter_jobs(queue):
            if self._before.get_same_job(queue, job) or (queue, job.id) in self._next_jobs:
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
            if judge.has_started_since(current, before):
                state = JobVersion.from_job(before).advance_to(judge.now_ms).state
                if state == "completed":
                    self.repeated[queue, before.id] = None
                elif state == "delayed":
                    self.early_jobs.append(f"{queue.short_name} {before.id}")
            if get_held_fields(before):
                owners = self._current.iter_jobs(
                    queue, "deduplication = ?", before.deduplication[0]
                )
                is_key_held = any(map(get_held_fields, owners))
                difference = judge.compare_held_job(current, before, is_key_held=is_key_held)
                yield difference, QueueItem(job=before)
            if current:
                item = QueueItem(job=replace(before, id=current.id))
                yield judge.compare_same_job(current, before), item
            elif (
                has_generated_id(before) or _is_scheduled(before) or before.state in FINISHED_STATES
            ):
                continue
            elif self._current.get_job(queue, before.id) is None:
                yield judge.check_missing_job(before), QueueItem(job=before)
                if loaded := self._loaded.get_job(queue, before.id):
                    yield judge.check_cancelled_job(loaded, before), QueueItem()


def _is_scheduled(job: JobLine) -> bool:
    return identity.find_scheduled_run(job.id, job.fields) is not None


def compare(
    backup: Backup, report: RestartReport, conn: RedisConnection, request: ComparisonRequest
) -> RestartReport:
    """Fill a report with the current differences, and store it. The server is only read.

    Raises:
        SturdisError: The backup or the server cannot be read.
        RefusedError: The user lacks permission to read the queues.
    """
    with (
        open_queue_set() as before,
        open_queue_set() as loaded,
        open_queue_set() as current,
        Masters(conn) as masters,
    ):
        if backup.kind == "stream":
            end = sources.read_from_stream(backup.store, report, request, before.add)
        else:
            end = sources.read_from_exports(backup.store, report, request, before.add)
        # The last writes can be stored, and so dated, after the new server has started.
        latest_start_ms = report.restart_ms + 2 * rollbacks.UPTIME_ERROR_MS
        if latest_start_ms > end.since_ms:
            observed_ms = max(report.restart_ms, before.newest_ms, end.newest_ms)
            end = replace(end, time_ms=min(end.time_ms, observed_ms))
        offset = _find_loaded_offset(live.read_master_info(masters)[0], end)
        is_behind = offset is not None and offset < end.offsets.stop
        if offset is not None and offset in end.offsets:
            sources.read_position(AtOffset(offset, end.replication_id), request, loaded.add)
        export = sources.read_server(conn, lambda _jobs: request.checkpoint(), current.add)
        comparison = _Comparison(before, loaded, current, end)
        for queue, settings in current.settings.items():
            request.checkpoint()
            with keyspace.using_database(master := masters.get_connection(queue), queue.db or 0):
                # The events are read last, so that they cover every change that was exported.
                judge = _create_judge(master, settings, end, report)
                comparison.add_queue(judge, _read_restored_ids(master, queue))
    is_rollback = comparison.is_rollback or is_behind
    unknown = [*export.coverage.gaps]
    if is_rollback and backup.kind == "exports":
        unknown.append(sources.UNTRACKED_LIMIT if end.is_untracked else sources.EXPORT_MODE_LIMIT)
    if is_rollback and comparison.has_paused_bull_queue:
        unknown.append(sources.BULL_PAUSE_LIMIT)
    has_overlapped = report.restart_ms < end.time_ms - rules.MAX_CLOCK_SKEW_MS
    report = replace(report, is_pending=False, has_failed=False)
    # A server that was already running, and has none of the jobs, is another server.
    is_related = comparison.has_common_job or not has_overlapped
    if is_behind or (is_related and offset is None):
        report = replace(
            report,
            is_rollback=is_rollback,
            differences=tuple(comparison.items),
            omitted=comparison.omitted,
            repeated=len(comparison.repeated) if is_rollback else 0,
            repeated_jobs=tuple(comparison.repeated) if is_rollback else (),
            early_jobs=tuple(comparison.early_jobs[:MAX_EARLY_JOBS]) if is_rollback else (),
            unknown="; ".join(unknown),
        )
    items = {difference.key: comparison.items[difference] for difference in report.differences}
    report = checking.apply_later_events(conn, report)
    reports.save(backup.store, report, items)
    return report


def _create_judge(
    conn: RedisConnection, settings: QueueLine, end: BackupEnd, report: RestartReport
) -> QueueJudge:
    queue = get_line_queue(settings)
    last_event = end.last_events.get(queue, "")
    newest_event = events.read_last_id(conn, queue)
    first_event = events.read_last_id(conn, queue, last_event) if last_event else ""
    later_events = LaterEvents.from_events(events.read(conn, queue, "", newest_event), last_event)
    is_untrimmed = events.has_events(conn, queue, first_event)
    return QueueJudge(
        queue=queue,
        events=later_events if is_untrimmed else LaterEvents(),
        backup_end_ms=end.time_ms,
        restart_ms=report.restart_ms,
        now_ms=clock.now_ms(),
        has_all_writes=end.followed_queues is None,
        is_untracked=end.is_untracked,
        is_bull=settings.major == LEGACY_BULL_VERSION and not last_event,
        file=end.file,
    )


def _read_restored_ids(conn: RedisConnection, queue: Queue) -> set[str]:
    (fields,) = reader.read_keys(conn, "hash", [queue.key(to_bytes(history.HISTORY_KEY))])
    jobs = filter(None, (losses.parse_restore_marker(to_bytes(mark)) for mark in fields[::2]))
    return {name for job, time in jobs for name in (to_text(job), f"{to_text(job)}-{time}")}


def _find_loaded_offset(info: Mapping[str, str], end: BackupEnd) -> int | None:
    """Return the point of the backed-up stream that the server started from, if it reports one."""
    has_history = bool(end.replication_id) and info.get("master_replid2") == end.replication_id
    return replies.get_int_field(info, "second_repl_offset") - 1 if has_history else None
