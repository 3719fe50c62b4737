"""Enters the jobs of open losses into the ledger, and settles those that have been seen since.

An open loss is a file of jobs, and the set of those that are settled. A settled job is the concern
of later exports. If it is lost again, that is a new loss.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueLine, QueueRecord
from sturdis.access.bullmq.restore import stuck
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports import retention, storage
from sturdis.data.archive.exports.records import ExportListing, ExportRecord, RecordedLoss
from sturdis.data.archive.exports.review.period import Period, QueueChangedError
from sturdis.data.archive.exports.settled import SettledJobs, get_settled_jobs
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.successors import is_replaced
from sturdis.data.ledger.table import TERMINAL_STATES, LostLine, decode_job
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.identity import get_scheduler_prefix, list_job_ids
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

_URGENCY_BY_DOUBT = {"": 3, "may_have_run": 3, "vanished": 2}
_FAILED_URGENCY = 1
"""A queue's part of a loss is open while any of its most urgent jobs is missing."""


@dataclass
class _Part:
    """One queue's jobs in one loss, by their numbers in its file."""

    settled: set[int] = field(default_factory=set)
    replaced: set[int] = field(default_factory=set)
    urgencies: dict[int, int] = field(default_factory=dict)
    top_urgency: int = 0
    last_id: int = 0
    has_ended_restore: bool = False
    is_eviction: bool = False
    """Whether a job in an export can still lack its scheduler, or its set of children."""


class OpenLosses:
    """The losses that the export at the start of a period has recorded."""

    def __init__(
        self, period: Period, losses: Sequence[RecordedLoss], listing: ExportListing
    ) -> None:
        self._period = period
        self._losses = losses
        self._listing = listing
        self._parts: dict[tuple[int, Queue], _Part] = {}
        self._loaded: dict[Queue, list[RecordedLoss]] = defaultdict(list)
        self._base_times: dict[int, int] = {}

    def load(
        self,
        store: Store,
        may_be_back: Callable[[RecordedLoss, Queue], bool],
        checkpoint: Callable[[], None],
    ) -> None:
        """Enter the lost jobs of the queues in which any can have come back.

        Raises:
            ArchiveError: `archive.store`.
            QueueChangedError: Not all jobs of such a queue were loaded.
        """
        for loss in sorted(self._losses, key=lambda loss: loss.export_ms):
            unrestored = retention.get_missing_queues(loss, self._listing)
            names = {
                name
                for name in (*unrestored, *retention.get_unverified_queues(loss))
                if self._period.is_in_scope(name) and may_be_back(loss, name)
            }
            # A later loss is found again, if its export is damaged.
            if not names or loss.export_ms >= self._period.base.time_ms:
                continue
            with suppress_codes(*UNREADABLE_ERROR_CODES):  # the loss stays open
                record = storage.read_loss_record(store, loss)
                lines = (line for line, _raw in storage.read_lines(store, record, checkpoint))
                self._load_file(loss, record, names, lines)

    def _load_file(
        self,
        loss: RecordedLoss,
        record: ExportRecord,
        names: Collection[Queue],
        lines: Iterable[QueueRecord],
    ) -> None:
        ledger = self._period.ledger
        queues = map(ledger.get_queue, names)
        if any(queue.is_unchanged or queue.omitted is not None for queue in queues):
            raise QueueChangedError
        parts = {name: _Part(is_eviction=loss.kind == "eviction") for name in names}
        settled = {name: get_settled_jobs(loss.settled, name) for name in names}
        numbers: Counter[Queue] = Counter()
        for line in lines:
            loss = loss if loss.file else replace(loss, file=line.file)
            if (name := get_line_queue(line)) not in names:
                continue
            queue, part = ledger.get_queue(name), parts[name]
            if isinstance(line, JobLine):
                lost = LostLine(loss.export_ms, numbers[name], line)
                numbers[name] += 1
                is_settled = lost.number in settled[name]
                self._load_job(
                    queue, part, lost, is_settled=is_settled, was_closed=name in loss.back
                )
                continue
            self._period.feeds[name].lost_metadata.setdefault(loss.export_ms, []).append(line)
            if isinstance(line, QueueLine):
                queue.major, part.last_id = queue.major or line.major, line.last_id

        self._base_times[loss.export_ms] = (
            record.accident.base_ms if record.accident else record.time_ms
        )
        for name, part in parts.items():
            self._parts[loss.export_ms, name] = part
            self._loaded[name].append(loss)
            self._period.feeds[name].has_open_eviction |= part.is_eviction
            if not (feed := self._period.feeds[name]).exported:
                feed.earlier_export_ms = self._base_times[loss.export_ms]

    def _load_job(
        self,
        queue: QueueHistory,
        part: _Part,
        lost: LostLine,
        *,
        is_settled: bool,
        was_closed: bool,
    ) -> None:
        job, ledger = lost.job, self._period.ledger
        if job.state in ("completed", ORPHANED):
            return
        urgency = _URGENCY_BY_DOUBT.get(job.doubt, 0)
        urgency = min(urgency, _FAILED_URGENCY) if job.state == "failed" else urgency
        job_id, timestamp = to_bytes(job.id), to_bytes(job.fields["timestamp"])
        if not (scheduler := get_scheduler_prefix(job_id, job.fields)):
            part.top_urgency = max(part.top_urgency, urgency)

        is_same = "id IN (?, ?) AND timestamp = ?"
        identity = (*list_job_ids(job_id, timestamp), timestamp)
        found = ledger.select(queue, "serial, line, loss, number, holds_id", is_same, *identity)
        serial, content, earlier_loss, number, has_hash = found.fetchone() or (0, b"", 0, 0, 0)
        exported = None if earlier_loss else decode_job(content)
        is_orphan = exported is not None and (
            exported.state == ORPHANED
            or stuck.has_unknown_children(exported)
            or (part.is_eviction and bool(scheduler or (job.was_orphaned and job.dependencies)))
        )
        if earlier_loss:  # 0.7.0 has recorded it twice, so it was back in between
            self._parts.get((earlier_loss, queue.name), part).settled.add(number)
            ledger.database.execute("DELETE FROM jobs WHERE serial = ?", (serial,))
            is_orphan = bool(has_hash)
        # Up to 0.7.0, a queue could be closed and still have orphans.
        if is_settled or ((exported or was_closed) and not is_orphan):
            part.settled.add(lost.number)
            return
        ledger.database.execute("DELETE FROM jobs WHERE serial = ?", (serial,))
        part.urgencies[lost.number] = urgency
        # A repair puts a parent back without its children, which only a restore can link.
        ledger.add_lost_job(queue, lost, has_hash=is_orphan and not job.dependencies)

    def list_loaded(self, name: Queue) -> Sequence[RecordedLoss]:
        """Return the losses whose jobs in a queue are in the ledger."""
        return self._loaded.get(name, ())

    def get_base_ms(self, loss: RecordedLoss) -> int:
        """Return the time of the last export before a loss that is in the ledger."""
        return self._base_times[loss.export_ms]

    def get_counter(self, queue: QueueHistory, losses: Collection[int]) -> int:
        """Return the ID counter that a restore of these losses, or of a new one, brings back."""
        counters = (self._parts[loss, queue.name].last_id for loss in losses)
        return min(counters, default=queue.last_id)

    def record_finished_restore(self, name: Queue, losses: Iterable[int]) -> None:
        """Note that a restore of these losses has run to its end."""
        for loss in losses:
            self._parts[loss, name].has_ended_restore = True

    def settle(self, may_have_run: Callable[[Queue], bool]) -> tuple[RecordedLoss, ...]:
        """Return the losses, without the jobs that the ledger has seen since.

        `may_have_run` tells whether a queue's lost jobs can have been back without a trace.
        """
        losses = []
        for loss in map(self._settle_loss, self._losses):
            unrestored = (name for name in loss.queues if name not in loss.back)
            doubted = tuple(
                name for name in unrestored if name in (loss.in_doubt or ()) or may_have_run(name)
            )
            losses.append(loss if loss.in_doubt is None else replace(loss, in_doubt=doubted))
        return tuple(losses)

    def _settle_loss(self, loss: RecordedLoss) -> RecordedLoss:
        missing = {
            name: self._count_missing(loss, name)
            for name in loss.queues
            if (loss.export_ms, name) in self._parts
        }
        back = {*loss.restored_queues, *missing} - {name for name in missing if missing[name]}
        settled = {jobs.queue: jobs for jobs in loss.settled or ()}
        replaced = {jobs.queue: jobs for jobs in loss.replaced}
        for name in missing:
            part = self._parts[loss.export_ms, name]
            settled[name] = SettledJobs.from_numbers(name, sorted(part.settled))
            earlier = (number for number in part.settled if number in replaced.get(name, ()))
            replaced[name] = SettledJobs.from_numbers(name, sorted({*earlier, *part.replaced}))
        counts = zip(loss.queues, loss.counts, strict=False)
        loss = replace(
            loss,
            back=tuple(name for name in loss.queues if name in back),
            counts=tuple(min(jobs, missing.get(name) or jobs) for name, jobs in counts),
            reopened=(),
            unconfirmed=(),
            replaced=tuple(filter(None, replaced.values())),
            settled=tuple(jobs for name, jobs in settled.items() if jobs and name not in back),
        )
        return replace(loss, is_made_up=not retention.get_missing_queues(loss, self._listing))

    def _count_missing(self, loss: RecordedLoss, name: Queue) -> int:
        part = self._parts[loss.export_ms, name]
        missing = {*self._iter_missing_jobs(loss, name, part)}
        # 0.2.0 named a whole export as the loss, including the jobs that have run since.
        if part.has_ended_restore and not loss.noticed_ms:
            return 0
        return len(missing)

    def _find_replaced_jobs(self, loss: RecordedLoss, queue: QueueHistory, part: _Part) -> None:
        """Find the lost jobs whose deduplication ID the application has used since the loss."""
        ledger = self._period.ledger
        condition = f"loss = ? AND is_lost AND presence = '' AND state NOT IN {TERMINAL_STATES}"
        condition += " AND deduplication IS NOT NULL"
        is_later = "CAST(new.timestamp AS INTEGER) >= ?"
        part.replaced.update(
            number
            for serial, number in ledger.select(queue, "serial, number", condition, loss.export_ms)
            if is_replaced(ledger, queue, serial, is_later, loss.noticed_ms)
        )

    def _iter_missing_jobs(self, loss: RecordedLoss, name: Queue, part: _Part) -> Iterator[int]:
        """Yield the jobs that keep a queue's part open, and settle those that were seen."""
        ledger = self._period.ledger
        queue = ledger.get_queue(name)
        self._find_replaced_jobs(loss, queue, part)
        columns = "number, is_lost, presence, scheduler, restored_ms, restored"
        rows = ledger.select(queue, columns, "loss = ?", loss.export_ms)
        for number, is_lost, presence, scheduler, restored_ms, restored_step in rows:
            urgency = part.urgencies[number]
            is_seen = not is_lost or presence == "present" or number in part.replaced
            # A restore skips a job that its scheduler no longer needs, and marks no failed job.
            is_optional = (scheduler and not presence) or urgency == _FAILED_URGENCY
            is_waived = is_optional and part.has_ended_restore and not restored_ms
            is_waived = is_waived or scheduler in queue.running_schedulers
            is_stopped = part.is_eviction and scheduler in queue.stopped_schedulers
            if is_stopped and not (restored_step or part.has_ended_restore):
                is_seen = is_waived = False
            # A correction can bring back all unfinished jobs, but only a restore the failed ones.
            is_urgent = urgency >= part.top_urgency or (
                urgency == _FAILED_URGENCY and loss.kind == "rollback"
            )
            if is_seen:
                part.settled.add(number)
            elif urgency and is_urgent and not is_waived:
                yield number
