"""Checks the live server to see whether lost jobs have been restored."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import events, history, reader
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueRecord, SchedulerLine
from sturdis.access.bullmq.restore import stuck
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import execute_pipeline
from sturdis.data.archive import losses
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES
from sturdis.data.archive.exports.ledger.partial import (
    find_childless_parents,
    find_completed_jobs,
    is_stub,
)
from sturdis.data.archive.exports.ledger.verdicts import SERVER_WIDE_KINDS, may_leave_orphans
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.orphans import OrphanIndex
from sturdis.data.archive.exports.records import (
    ExportListing,
    ExportQueueState,
    ExportRecord,
    RecordedLoss,
    event_order,
)
from sturdis.data.archive.exports.settled import SettledJobs, get_settled_jobs
from sturdis.data.archive.losses import RESTORE_MARKERS_SUFFIX, RestoreMarkers
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.changes import find_finished_jobs
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

BATCH_SIZE = 500

MAX_REMEMBERED_QUEUES = 5000

_JobIdentity = tuple[bytes, bytes]
"""A job's ID and timestamp."""


class _MissingSample(NamedTuple):
    """A job or scheduler that was missing. While it is, the loss's file need not be read again."""

    line: JobLine | SchedulerLine
    exported: ExportQueueState
    marked: int
    """The number of jobs with the marker of a restore or a repair."""
    missing: int
    settled: SettledJobs


_samples: dict[tuple[int, str, Queue], _MissingSample] = {}
"""By loss and queue. They belong to the process, since each check opens its store again."""

_unrelated_orphans: dict[tuple[int, str, Queue], int] = {}
"""By loss and restored queue, the number of orphans of which none was found to be the loss's."""


def mark_restored_queues(
    store: Store,
    listing: ExportListing,
    newest: ExportRecord,
    server: PairedServer,
    checkpoint: Callable[[], None] = lambda: None,
    *,
    on_restored: Callable[[ExportQueueState], None] = lambda _state: None,
) -> tuple[RecordedLoss, ...]:
    """Return an export's unacknowledged losses, with `back` set to the restored queues.

    `on_restored` is called with each restored queue's state from before the check.

    Raises:
        ArchiveError: `archive.store`.
        RefusedError: The user lacks permission to read a queue.
    """
    checked = []
    for loss in retention.list_recorded_losses(newest, listing):
        orphans = _count_new_orphans(loss, newest)
        names = (
            *retention.get_missing_queues(loss, listing),
            *retention.get_unverified_queues(loss),
            *orphans,
        )
        states = [*_iter_live_states(server, [*dict.fromkeys(names)], loss)]
        checks = (
            _check_queues(store, loss, server, states=states, checkpoint=checkpoint)
            if states
            else []
        )
        restored = [check.name for check in checks if check.is_restored]
        for name in orphans.keys() & restored:
            _unrelated_orphans[loss.export_ms, loss.file, name] = orphans[name]
        for state in states:
            if state.name in restored:
                on_restored(state)
        remaining = {check.name: check.missing for check in checks if check.is_partly_restored}
        counts = tuple(
            min(jobs, remaining.get(name) or jobs)
            for name, jobs in zip(loss.queues, loss.counts, strict=False)
        )
        updated = replace(loss, back=tuple(dict.fromkeys((*loss.back, *restored))), counts=counts)
        if checks or not states:  # otherwise the file is unreadable
            settled = {jobs.queue: jobs for jobs in loss.settled or ()}
            settled |= {check.name: check.settled for check in checks}
            reopened = {*(loss.reopened or ()), *(check.name for check in checks)} - {*restored}
            updated = replace(
                updated,
                reopened=tuple(name for name in loss.back if name in reopened),
                settled=tuple(filter(None, settled.values())),
            )
        checked.append(
            replace(updated, is_made_up=not retention.get_missing_queues(updated, listing))
        )
    return tuple(checked)


def _count_new_orphans(loss: RecordedLoss, newest: ExportRecord) -> dict[Queue, int]:
    """Return the number of orphans in each restored queue whose repair may have been undone."""
    if not (loss.is_major and may_leave_orphans(loss.kind)):
        return {}
    later_losses = (other for other in newest.losses if other.export_ms > loss.export_ms)
    names = loss.restored_queues.difference(
        *(other.queues for other in later_losses if other.is_major)
    )
    changed = {}
    for state in (state for state in newest.queues if state.name in names):
        key = (loss.export_ms, loss.file, state.name)
        orphans = state.counts.get(ORPHANED, 0)
        if orphans != _unrelated_orphans.get(key):
            _unrelated_orphans.pop(key, None)
            changed[state.name] = orphans
    return {name: orphans for name, orphans in changed.items() if orphans}


def _iter_live_states(
    server: PairedServer, names: Sequence[Queue], loss: RecordedLoss
) -> Iterator[ExportQueueState]:
    for name in names:
        with server.select(name) as (conn, queue):
            # Some applications delete queues all day: read their files only after a restore.
            if name in loss.quiet:
                may_be_restored = history.is_file_restored(conn, queue, loss.file)
            else:
                may_be_restored = loss.is_major or execute_pipeline(
                    conn, [("EXISTS", queue.key(RESTORE_MARKERS_SUFFIX))]
                ) == [1]
            if may_be_restored:
                for state in live.read_states(conn, [queue]).values():
                    yield replace(state, db=name.db or 0)


def _check_queues(
    store: Store,
    loss: RecordedLoss,
    server: PairedServer,
    states: Sequence[ExportQueueState],
    checkpoint: Callable[[], None],
) -> "list[_QueueRestoreCheck]":
    """Check which lost jobs have been restored to the queues in `states`."""
    unchanged = []
    others = []
    for state in states:
        sample = _samples.get((loss.export_ms, loss.file, state.name))
        # A sample from before the queue was restored may have run since.
        if sample and state.name not in loss.restored_queues:
            check = _QueueRestoreCheck(server, state, sample.exported, loss)
            if check.confirm(sample):
                unchanged.append(check)
                continue
        others.append(state)
    checks = (
        _compare_with_file(store, loss, server, states=others, checkpoint=checkpoint)
        if others
        else []
    )
    for cache in (_samples, _unrelated_orphans):
        if len(cache) > MAX_REMEMBERED_QUEUES:
            cache.clear()
    for check in checks:
        key = (loss.export_ms, loss.file, check.name)
        _samples.pop(key, None)
        if sample := check.build_sample():
            _samples[key] = sample
    return [*unchanged, *checks]


def _compare_with_file(
    store: Store,
    loss: RecordedLoss,
    server: PairedServer,
    states: Sequence[ExportQueueState],
    checkpoint: Callable[[], None],
) -> "list[_QueueRestoreCheck]":
    with suppress_codes(*UNREADABLE_ERROR_CODES):  # the loss stays open
        record = storage.read_loss_record(store, loss)
        exported = {state.name: state for state in record.queues}
        checks = {
            (state.prefix, state.queue, state.db): _QueueRestoreCheck(
                server, state, exported[state.name], loss
            )
            for state in states
        }
        pending = set(checks)
        orphans = OrphanIndex(store, record, checkpoint)
        for line, _content in storage.read_lines(store, record, checkpoint):
            if (name := (line.prefix, line.queue, line.db or 0)) in pending:
                checks[name].add(line, orphans)
                if checks[name].lacks_one and not checks[name].is_partly_restored:
                    pending.discard(name)
            if not pending:
                break
        for check in checks.values():
            check.finish()
        return [*checks.values()]
    return []


class _QueueRestoreCheck:
    """Checks whether a live queue contains the jobs from an export.

    An unfinished job counts as restored if the queue has it, has run it, or has a restore's mark
    for it. Finished jobs leave no trace when they are trimmed, so they count only if the export has
    no unfinished jobs, and then one is enough. In a queue that is already recorded as restored,
    only orphans count, since the evidence for its other jobs may have expired.
    """

    def __init__(
        self,
        server: PairedServer,
        now: ExportQueueState,
        exported: ExportQueueState,
        loss: RecordedLoss,
    ) -> None:
        self.name = now.name
        self._live = now
        self._exported = exported
        self._missing_line: JobLine | SchedulerLine | None = None
        self._file = loss.file
        self._noticed_ms = loss.noticed_ms
        self._may_have_orphans = may_leave_orphans(loss.kind)
        self._is_eviction = loss.kind == "eviction"
        self._was_closed = now.name in loss.back
        self._is_reopened = now.name in (loss.reopened or ())
        self._presumed_run: set[_JobIdentity] = set()
        """The jobs that were back earlier, and so are not missed if their hashes are gone."""
        self._settled_before = get_settled_jobs(loss.settled, now.name)
        self._settled_jobs: set[_JobIdentity] = set()
        self._job_order: list[_JobIdentity] = []
        self.settled = SettledJobs(now.name)
        """The jobs that need no restore, if others still do."""
        # Events do not show that these jobs ran: a new job may have the ID of a lost one, and the
        # ID of an evicted job stays in its list.
        has_foreign_events = loss.kind in ("eviction", "obliterate", *SERVER_WIDE_KINDS)
        self._trusts_events = bool(exported.before.last_event) and not has_foreign_events
        with server.select(now.name) as (conn, queue):
            self._conn = conn
            self._queue = queue
        self._batch: list[JobLine | SchedulerLine] = []
        self._next_jobs = NextJobIndex()
        self._scheduled: dict[bytes, JobLine] = {}
        """Unfinished scheduler jobs, which precede their schedulers in the export file."""
        self._marks = RestoreMarkers()
        self._restored: set[tuple[bytes, int]] | None = None
        self._orphans: dict[bytes, JobLine] = {}
        """The possible orphans: jobs that have their hashes, and that no restore has marked."""
        self._had_finished = self._has_restored_job = self.lacks_one = False
        self.missing = 0
        """The number of unfinished jobs found to be missing so far."""

    @property
    def is_restored(self) -> bool:
        """Whether nothing is left to restore."""
        return not self.lacks_one and (self._has_restored_job or not self._had_finished)

    @property
    def is_partly_restored(self) -> bool:
        """Whether some, but not all, of the jobs have been restored."""
        has_settled_jobs = self._restored or self._requeued or self._settled_before
        return self.lacks_one and (self._was_closed or bool(has_settled_jobs))

    def build_sample(self) -> _MissingSample | None:
        """Return what `confirm` needs to repeat this result, or None if it cannot."""
        if (line := self._missing_line) is None:
            return None
        if isinstance(line, JobLine):
            line = _drop_content(line)
        marked = self._count_marked_jobs(line.file)
        return _MissingSample(line, self._exported, marked, self.missing, self.settled)

    def confirm(self, sample: _MissingSample) -> bool:
        """Return whether the sample is still missing, and no job was restored since."""
        marked = self._count_marked_jobs(sample.line.file)
        self._batch = [sample.line]
        self._check_batch()
        self._check_orphans()
        self.missing = sample.missing
        self.settled = sample.settled
        return self.lacks_one and marked == sample.marked

    def _count_marked_jobs(self, file: str) -> int:
        with keyspace.using_database(self._conn, self._queue.db):
            return len(self._read_history(file)) + len(self._requeued)

    def add(self, line: QueueRecord, orphans: OrphanIndex) -> None:
        if isinstance(line, JobLine):
            if len(self._job_order) in self._settled_before:
                self._settled_jobs.add(_identify(line))
                self._presumed_run.add(_identify(line))
            self._job_order.append(_identify(line))
            was_orphaned = orphans.was_orphaned(line)
            line = replace(line, was_orphaned=bool(was_orphaned))
            if self._was_closed and not (self._is_reopened and was_orphaned is not False):
                self._presumed_run.add(_identify(line))
        if self._was_closed and (not isinstance(line, JobLine) or line.state in TERMINAL_STATES):
            return
        if isinstance(line, SchedulerLine) or (  # a scheduler stands in for its jobs
            isinstance(line, JobLine)
            and line.doubt not in ("removed", "reused")
            and not losses.get_scheduler_prefix(to_bytes(line.id), line.fields)
        ):
            self._batch.append(line)
        elif isinstance(line, JobLine) and not line.doubt and line.state not in FINISHED_STATES:
            self._scheduled[to_bytes(line.id)] = line
            self._next_jobs.add(line.id, line.fields)
        if len(self._batch) >= BATCH_SIZE:
            self._check_batch()

    def finish(self) -> None:
        """Check the last batch."""
        if self._batch:
            self._check_batch()
        self._check_orphans()
        if not self.is_restored:
            jobs = enumerate(self._job_order)
            numbers = (number for number, job in jobs if job in self._settled_jobs)
            self.settled = SettledJobs.from_numbers(self.name, numbers)
        # Retention may have removed the finished jobs again.
        if not self.lacks_one and not self.is_restored:
            with keyspace.using_database(self._conn, self._queue.db):
                self._has_restored_job = history.is_file_restored(
                    self._conn, self._queue, self._file
                )

    def _check_batch(self) -> None:
        batch = self._batch
        self._batch = []
        conn = self._conn
        queue = self._queue
        jobs = [line for line in batch if isinstance(line, JobLine)]
        finished = [job for job in jobs if job.state in TERMINAL_STATES]
        unfinished = [job for job in jobs if job.state not in TERMINAL_STATES]
        schedulers = [line for line in batch if isinstance(line, SchedulerLine)]
        with keyspace.using_database(conn, queue.db):
            due_times = stuck.read_due_times(conn, queue, schedulers)
            unfinished += self._iter_scheduled_jobs(schedulers, due_times)
            unsettled = self._drop_settled_jobs(unfinished)
            self._record_settled_jobs(job for job in unfinished if _identify(job) not in unsettled)
            missing_jobs = self._find_missing_jobs(unsettled)
            self._orphans |= {
                job: _drop_content(line)
                for (job, timestamp), line in unsettled.items()
                if self._may_have_orphans or line.was_orphaned
                if (job, timestamp) not in missing_jobs
            }
            missing_jobs = missing_jobs - self._presumed_run
            self.missing += due_times.count(None) + len(missing_jobs)
            missing_ids = {job for job, _timestamp in missing_jobs}
            missing_lines: list[JobLine | SchedulerLine] = [
                *(job for job in jobs if to_bytes(job.id) in missing_ids),
                *(line for line, due in zip(schedulers, due_times, strict=True) if due is None),
            ]
            self._missing_line = next(iter(missing_lines), self._missing_line)
            self.lacks_one |= self.missing > 0
            # A parent can keep its hash, and lose only its set of children.
            if self._is_eviction and not self._was_closed:
                parents = [to_bytes(job.id) for job in unfinished if job.dependencies]
                self.lacks_one |= bool(find_childless_parents(conn, queue, parents))
            self._had_finished |= bool(finished)
            self._has_restored_job |= bool(unfinished)
            if not self._has_restored_job:
                missing_finished = self._find_missing_jobs(self._drop_settled_jobs(finished))
                self._has_restored_job = len(missing_finished) < len(finished)

    def _record_settled_jobs(self, jobs: Iterable[JobLine]) -> None:
        for job in jobs:
            is_restored = _to_marker_key(_identify(job)) in self._read_history(job.file)
            # A repair puts a parent back without its children, which only a restore can link.
            if is_restored or not job.dependencies:
                self._settled_jobs.add(_identify(job))

    def _check_orphans(self) -> None:
        """Count the orphaned jobs that are still in no state as missing."""
        if not self._orphans:
            return
        original_ids = {b"-".join(_identify(line)): job for job, line in self._orphans.items()}
        with keyspace.using_database(self._conn, self._queue.db):
            for job in chain.from_iterable(reader.scan_state_ids(self._conn, self._queue, ())):
                self._orphans.pop(original_ids.get(job, job), None)
                if not self._orphans:
                    break
            for job in find_completed_jobs(self._conn, self._queue, [*self._orphans]):
                del self._orphans[job]
        self._settled_jobs.difference_update(map(_identify, self._orphans.values()))
        self.missing += len(self._orphans)
        self.lacks_one |= bool(self._orphans)
        self._missing_line = self._missing_line or next(iter(self._orphans.values()), None)

    def _iter_scheduled_jobs(
        self, schedulers: Sequence[SchedulerLine], due_times: Sequence[int | None]
    ) -> Iterator[JobLine]:
        """Yield the lost jobs that the schedulers on the server still point to."""
        for scheduler, due in zip(schedulers, due_times, strict=True):
            ids = self._next_jobs.get_ids(to_bytes(scheduler.id), due) if due else ()
            for job in filter(None, map(self._scheduled.get, ids)):
                key = self._queue.key(to_bytes(job.id))
                (timestamp,) = execute_pipeline(self._conn, [("HGET", key, "timestamp")])
                # Registering a scheduler again adds a job with the same ID and a new timestamp.
                if timestamp in (None, to_bytes(job.fields["timestamp"])):
                    yield job

    def _exclude_stubs(self, jobs: Sequence[bytes]) -> set[bytes]:
        """Drop the jobs that a worker ran without their data."""
        fields = [("HMGET", self._queue.key(job), "timestamp", "processedOn") for job in jobs]
        hashes = zip(jobs, execute_pipeline(self._conn, fields), strict=True)
        return {job for job, values in hashes if not is_stub(values)}

    def _drop_settled_jobs(self, lines: Sequence[JobLine]) -> dict[_JobIdentity, JobLine]:
        """Return the jobs that are not known to be restored or requeued, or to have run."""
        restored = self._read_history(lines[0].file) if lines else set()
        jobs = {
            job: line
            for line in lines
            if _to_marker_key(job := _identify(line)) not in restored
            and (line.id, line.fields["timestamp"]) not in self._requeued
        }
        # An orphan keeps its ID and its data, so it runs normally once it is back in its queue.
        traceable = (
            job
            for (job, _timestamp), line in jobs.items()
            if self._trusts_events or line.was_orphaned
        )
        ran = self._exclude_stubs([job for job in traceable if job in self._finished_jobs])
        return {job: line for job, line in jobs.items() if job[0] not in ran}

    def _find_missing_jobs(self, jobs: Collection[_JobIdentity]) -> set[_JobIdentity]:
        """Return the jobs that have no hash, or that a restore has only staged."""
        missing = [*jobs]
        for new_id in (False, True) if jobs else ():
            keys = (self._queue.key(b"-".join(job) if new_id else job[0]) for job in missing)
            stored = execute_pipeline(self._conn, [("HGET", key, "timestamp") for key in keys])
            missing = [job for job, found in zip(missing, stored, strict=True) if found != job[1]]
        return {*missing, *(job for job in jobs if _to_marker_key(job) in self._marks.staged)}

    def _read_history(self, file: str) -> set[tuple[bytes, int]]:
        """Read and cache which jobs were restored from the export."""
        if self._restored is None:
            fields = history.read_restore_markers(self._conn, self._queue, file, with_staged=True)
            self._restored = set(self._marks.read(fields.items()))
        return self._restored

    @cached_property
    def _requeued(self) -> Collection[tuple[str, str]]:
        if not self._may_have_orphans:
            return set()
        return history.read_requeued_jobs(self._conn, self._queue, self._noticed_ms)

    @cached_property
    def _finished_jobs(self) -> frozenset[bytes]:
        """The jobs that have finished since the loss, if the queue has all events since then."""
        since = self._exported.before.last_event
        now = self._live.progress
        # After an eviction, a stream without trimmed events may have been deleted and recreated.
        is_untrimmed = self._trusts_events and now.is_untrimmed
        is_complete = is_untrimmed or event_order(now.first_event) <= event_order(since)
        if not (is_complete and since and now.last_event):
            return frozenset()
        return find_finished_jobs(events.read(self._conn, self._queue, since, now.last_event))


def _identify(job: JobLine) -> _JobIdentity:
    return to_bytes(job.id), to_bytes(job.fields["timestamp"])


def _to_marker_key(job: _JobIdentity) -> tuple[bytes, int]:
    job_id, timestamp = job
    return job_id, int(timestamp) if timestamp.isdigit() else 0


def _drop_content(job: JobLine) -> JobLine:
    """Return only what identifies a job, since its data can be large."""
    fields = {"timestamp": job.fields["timestamp"]}
    return replace(job, fields=fields, logs=(), dependencies=(), processed=())
