"""Judges a queue's missing jobs, and groups them by what has probably deleted them.

A job is in at most one group. Its verdict says whether it may have run, and its group says whether
it raises an alert.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, RestoreCaveat, is_in_flow
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.data.ledger import causes, lines, successors
from sturdis.data.ledger.causes import DATA_LOSS_KINDS, UNKNOWN, DeletionKind, SilentLoss
from sturdis.data.ledger.edits import MAX_DELETION_LAG_MS
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.rollbacks import identify_job
from sturdis.data.ledger.table import IS_UNFINISHED, SUPERSEDED, Ledger
from sturdis.data.ledger.verdict import (
    Hole,
    MissingJob,
    Verdict,
    Wipe,
    find_wipe,
    is_cancellable,
    judge,
)
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes
from sturdis.text.logs import Logger

logger = Logger(__name__)

SAME_ACTION_MS = 2_000
"""Obliterates that are noticed within this time were probably done by one script."""

MAX_TEMP_QUEUE_AGE_MS = 600_000

CAVEATS: Mapping[Verdict, RestoreCaveat] = {
    "finished": "removed",
    "lost": "",
    "unsure": "may_have_run",
    "presumed": "vanished",
}
"""How a verdict is stored in a loss's file. A job that has completed is not stored."""


class Circumstances(NamedTuple):
    """The facts about the server from which a queue's losses get their causes."""

    reset: DeletionKind
    """What has deleted the queue, if it was deleted."""
    has_restarted: bool = False
    events: int | None = None
    """The number of events that the queue has published since the first census, if known."""
    removals: int | None = None
    """The number of single-job list removals that no recorded end explains, if known."""
    has_reset_statistics: bool = False
    """Whether `removals` only counts since a CONFIG RESETSTAT."""
    loss_times: Collection[int] = ()
    """When obliterates of other queues deleted unfinished jobs."""
    hides_cancellations: bool = False
    """Whether jobs can have been removed without the backup recording it."""


class Member(Struct, gc=False):
    """A job of a loss, with the flags of its `JobLine`."""

    doubt: RestoreCaveat = ""
    is_back: bool = False
    """Whether a restore has already undone its loss."""
    is_untraced: bool = False
    may_be_cancelled: bool = False
    was_restored: bool = False
    was_orphaned: bool = False
    restored_ms: int = 0


@dataclass
class JobGroup:
    """The jobs that one kind of deletion has taken from a queue."""

    members: dict[int, Member] = field(default_factory=dict)
    """By serial number."""
    lost: int = 0
    """The number of jobs that somebody should look at, including those that are back."""
    offered: int = 0
    """The number of further jobs that can be restored, but had failed or have probably run."""
    back: int = 0
    unsaved: int = 0
    """The number of further lost jobs whose data was never read."""
    noticed_ms: int = 0


class _Row(NamedTuple):
    serial: int
    state: str
    presence: str
    scheduler: bytes | None
    has_line: bool
    changed: int
    seen: int
    unseen_until_ms: int
    was_unsure: bool
    is_removed: bool
    is_displaced: bool
    other_timestamp: bytes | None
    restored_ms: int
    restored: int
    seen_before_restore: int | None
    is_deduplicated: bool
    deleted: int
    cause: DeletionKind | None

    @property
    def is_absent(self) -> bool:
        return self.presence != "present" and self.state not in (ORPHANED, SUPERSEDED)

    def get_cause_before(self, wipe: Hole | None) -> DeletionKind | None:
        """Return the kind of a deliberate deletion that took the job before a wipe could."""
        return self.cause if wipe and self.deleted < wipe.step else None


_EXPRESSIONS = {
    "has_line": "line IS NOT NULL",
    "is_deduplicated": "deduplication IS NOT NULL",
    "cause": "CASE WHEN state = deleted_state THEN cause END",
}
_COLUMNS = ", ".join(_EXPRESSIONS.get(name, name) for name in _Row._fields)


class _Absence(Struct, gc=False):
    """A period in which an unfinished job was missing."""

    row: _Row
    job: MissingJob
    is_over: bool = False
    """Whether a restore has ended it."""
    is_added_again: bool = False
    verdict: Verdict = "lost"
    wipe: Hole | None = None


def group_missing_jobs(
    ledger: Ledger, queue: QueueHistory, server: Circumstances
) -> Mapping[DeletionKind, JobGroup]:
    """Return the jobs that are gone and have not completed, by kind of deletion."""
    return _Grouping(ledger, queue, server).group()


class _Grouping:
    def __init__(self, ledger: Ledger, queue: QueueHistory, server: Circumstances) -> None:
        self._ledger = ledger
        self._queue = queue
        self._server = server
        self._groups: dict[DeletionKind, JobGroup] = defaultdict(JobGroup)
        self._has_cutoff = any(hole.cutoff for hole in queue.holes)
        self._finished_gone = queue.passed
        self._proof: Wipe = ""

    def group(self) -> Mapping[DeletionKind, JobGroup]:
        queue = self._queue
        absences = [*self._iter_absences()]
        self._judge(absences)
        self._proof = self._find_proof(absences)
        blind_holes = [hole for hole in queue.holes if hole.is_blind]
        if self._proof and blind_holes:
            blind_holes[-1].wipe = blind_holes[-1].wipe or self._proof
            self._judge(absences)

        silent_kind = self._name_silent_loss(absences)
        quiet_steps = {*self._find_harmless_obliterates()}
        presumed = sum(absence.verdict == "presumed" for absence in absences)
        are_too_many = self._are_too_many_to_have_run(presumed)
        batch_sizes = Counter(absence.row.deleted for absence in absences)
        for absence in absences:
            kind = self._name_cause(absence, silent_kind)
            if self._is_removal_seen(absence, kind, batch_sizes[absence.row.deleted]):
                kind = absence.row.cause or kind
            absence.is_added_again |= self._is_replaced(absence, kind)
            is_quiet = absence.wipe is not None and absence.wipe.step in quiet_steps
            if absence.verdict == "presumed":
                is_quiet = not (are_too_many or self._is_suspect(absence))
            self._add_unfinished_job(absence, kind, is_quiet=is_quiet)

        if logger.is_enabled:
            verdicts = Counter(absence.verdict for absence in absences)
            logger.debug("%s: gaps in the events: %s", queue.name, queue.holes or "none")
            logger.debug("%s: verdicts: %s", queue.name, dict(verdicts))
            for kind, group in self._groups.items():
                counts = (group.lost, group.back, group.unsaved)
                template = "%s: lost=%d restored=%d without_data=%d kind=%s"
                logger.debug(template, queue.name, *counts, kind or "unknown")
        return {kind: group for kind, group in self._groups.items() if group.members or group.lost}

    def _iter_absences(self) -> Iterator[_Absence]:
        """Yield the absences of unfinished jobs, and add the missing finished jobs to a group."""
        condition = "is_early AND (presence != 'present' OR seen_before_restore IS NOT NULL)"
        for row in map(_Row._make, self._ledger.select(self._queue, _COLUMNS, condition)):
            is_unfinished = row.is_absent and row.state not in FINISHED_STATES
            needs_line = self._has_cutoff or row.state == "delayed" or row.is_displaced
            line = lines.get_job(self._ledger, self._queue, row.serial) if needs_line else None
            was_unsure = row.was_unsure
            if row.seen_before_restore is not None:
                earlier = _Absence(row, self._describe(row, line, is_over=True), is_over=True)
                self._judge([earlier])
                was_unsure |= earlier.verdict != "lost"
                yield earlier
            if is_unfinished:
                job = self._describe(row._replace(was_unsure=was_unsure), line, is_over=False)
                yield _Absence(row, job, is_added_again=self._is_added_again(row, line))
            elif row.is_absent:
                self._add_finished_job(row)

    def _describe(self, row: _Row, line: JobLine | None, *, is_over: bool) -> MissingJob:
        # A flow that was restored before is restored again as a whole, or not at all.
        is_delayed = line and line.state == "delayed" and not (row.restored_ms and is_in_flow(line))
        due_ms = int(float(line.place)) // DELAY_SCORE_MULTIPLIER if line and is_delayed else 0
        # A restore or a scheduler adds jobs that are older than their place in the queue.
        has_age = not row.scheduler and (is_over or not row.restored_ms)
        age = identify_job(line) if line and has_age else None
        if is_over:
            return MissingJob(seen=row.seen_before_restore or 0, due_ms=due_ms, age=age)
        return MissingJob(
            seen=row.seen,
            due_ms=due_ms,
            has_ended=row.is_removed,
            has_hash=row.presence == "unplaced",
            was_unsure=row.was_unsure,
            unseen_until_ms=row.unseen_until_ms,
            may_be_cancelled=self._server.hides_cancellations and not row.scheduler,
            age=age,
        )

    def _judge(self, absences: Sequence[_Absence]) -> None:
        for absence in absences:
            holes = self._queue.holes
            if absence.is_over:
                holes = [hole for hole in holes if hole.step < absence.row.restored]
            absence.verdict = judge(absence.job, holes)
            absence.wipe = find_wipe(absence.job, holes)

    def _is_replaced(self, absence: _Absence, kind: DeletionKind) -> bool:
        """Return whether a job's deduplication ID was used again after a deletion had freed it."""
        row, wipe = absence.row, absence.wipe
        if absence.is_over or not (row.is_deduplicated and (wipe or kind == "drain")):
            return False
        if wipe:
            is_later = "(CAST(new.timestamp AS INTEGER) >= ? OR (? AND new.seen > ?))"
            values = [wipe.until_ms, wipe.wipe == "reset", wipe.step]
        else:  # a drain publishes no event, but key tracking shows when it took the job
            is_later = "CAST(new.timestamp AS INTEGER) >= old.deleted_ms - ?"
            is_later += " AND old.deleted NOT IN (0, new.deleted)"
            values = [MAX_DELETION_LAG_MS]
        return successors.is_replaced(self._ledger, self._queue, row.serial, is_later, *values)

    def _is_added_again(self, row: _Row, job: JobLine | None) -> bool:
        """Return whether a newer job has the same custom ID, and so does the same work."""
        if not (row.is_displaced and job) or row.scheduler or has_generated_id(job):
            return False
        job_id, timestamp = to_bytes(job.id), to_bytes(job.fields["timestamp"])
        if identity.get_original_id(job_id, timestamp) != job_id:
            return False  # a restore has renamed it, so the newer job only has its former ID
        other = row.other_timestamp if self._server.has_restarted else None  # may be a snapshot's
        if other and not rules.is_added_later(other, timestamp):
            return False
        # The counter can reach a numeric custom ID.
        is_successor = "id = ? AND holds_id AND serial > ?"
        return not any(
            self._ledger.iter_generated_jobs(self._queue, is_successor, job_id, row.serial)
        )

    def _is_silent(self, absence: _Absence) -> bool:
        """Return whether a job that has not run is gone without any trace of what took it."""
        row = absence.row
        is_explained = absence.wipe or absence.job.has_hash or absence.is_added_again
        if is_explained or absence.verdict not in ("lost", "unsure") or not row.has_line:
            return False
        # A scheduler replaces its next job without an event.
        is_ordinary = not row.scheduler or self._queue.has_evictions
        is_replaced = row.scheduler in self._queue.running_schedulers and not absence.is_over
        return is_ordinary and not is_replaced and row.serial not in self._queue.reuse.overwritten

    def _find_proof(self, absences: Sequence[_Absence]) -> Wipe:
        """Return the deletion that the missing jobs themselves prove, if any."""
        queue = self._queue
        current = [absence for absence in absences if not absence.is_over]
        # Only an eviction and Bull's `empty` leave hashes behind.
        has_orphans = any(absence.job.has_hash for absence in current)
        if has_orphans and (queue.has_evictions or queue.is_bull):
            return "eviction" if queue.has_evictions else "drain"
        if queue.is_bull or queue.cleaned or not queue.is_blind_after(0):
            return ""
        # In BullMQ, every run and every removal publishes an event.
        silent = [absence for absence in current if self._is_silent(absence)]
        gone = len(silent) + sum(absence.verdict == "presumed" for absence in current)
        has_too_few_events = self._server.events is not None and gone > self._server.events
        if has_too_few_events or any(not queue.is_blind_after(lost.job.seen) for lost in silent):
            return "eviction" if queue.has_evictions else "drain"
        return ""

    def _name_silent_loss(self, absences: Sequence[_Absence]) -> DeletionKind:
        queue, server = self._queue, self._server
        # Bull's messages do not say whether they were published before or after a deletion.
        if queue.is_bull and queue.wipes:
            return self._name_wipe(queue.wipes[0])
        if self._proof or queue.was_found_deleted:
            return "eviction" if queue.has_evictions else "drain"
        silent = [absence for absence in absences if self._is_silent(absence)]
        if not silent:
            return UNKNOWN
        states = Counter(absence.row.state for absence in silent)
        # An obliterate pauses the queue, and trims its lists in batches that an export can see.
        is_trimmed = queue.is_paused and not server.has_restarted and not queue.cleaned
        is_trimmed = is_trimmed and server.removals is not None and len(silent) > server.removals
        # Bull's `clean` removes single jobs, while `empty` deletes whole lists.
        waiting = len(silent) - states["delayed"]
        loss = SilentLoss(
            jobs=len(silent),
            has_older_survivor=self._has_older_survivor(silent[-1]),
            hides_removals=not is_trimmed if queue.is_bull else queue.is_blind_after(0),
            # `clean` removes parents too, but leaves them out of its count.
            cleaned=queue.cleaned and queue.cleaned + states["waiting-children"],
            finished_gone=self._finished_gone,
            has_evictions=queue.has_evictions,
            may_be_clean=queue.is_bull and (server.removals is None or waiting <= server.removals),
        )
        logger.debug("%s: jobs vanished without an event: %s", queue.name, loss)
        return causes.name_silent_loss(loss)

    def _has_older_survivor(self, absence: _Absence) -> bool:
        """Return whether the server still has a job that was ahead of this one."""
        condition = f"{IS_UNFINISHED} AND presence = 'present' AND scheduler IS NULL"
        condition += " AND state = ? AND serial < ? AND restored <= ?"
        row = absence.row
        return self._ledger.has(self._queue, condition, row.state, row.serial, absence.job.seen)

    def _name_wipe(self, hole: Hole) -> DeletionKind:
        # Without a restart, Bull's counter only falls on its own if it is evicted.
        queue = self._queue
        is_evicted = queue.is_bull and queue.has_evictions and not self._server.has_restarted
        if hole.wipe == "rollback" and is_evicted:
            return "eviction"
        return self._server.reset if hole.wipe == "reset" else hole.wipe

    def _name_cause(self, absence: _Absence, silent_kind: DeletionKind) -> DeletionKind:
        queue = self._queue
        if absence.verdict == "finished":
            return "remove"
        cause = absence.row.get_cause_before(absence.wipe)
        if cause is not None and not absence.is_over:
            return cause
        if absence.verdict == "presumed":
            return UNKNOWN
        if absence.row.serial in queue.reuse.overwritten or absence.row.serial in queue.evicted:
            return "eviction"
        if absence.job.has_hash and queue.has_evictions:
            return "eviction"
        if absence.wipe and not (absence.job.has_hash and absence.wipe.wipe == "reset"):
            return self._name_wipe(absence.wipe)
        if absence.job.has_hash:
            return silent_kind if silent_kind in DATA_LOSS_KINDS else "del"
        # It survived the restart, so the application has cancelled it since.
        is_kept = any(hole.wipe and hole.locate(absence.job) == "kept" for hole in queue.holes)
        if is_kept and not self._proof:
            return "remove"
        return UNKNOWN if self._is_suspect(absence) else silent_kind

    def _is_removal_seen(self, absence: _Absence, kind: DeletionKind, batch_size: int) -> bool:
        """Return whether what key tracking has shown outweighs the estimate for a job's queue."""
        queue = self._queue
        if absence.is_over:
            return False
        if kind == UNKNOWN:  # Bull's `clean` can be a mistake, and stays listed
            return queue.is_bull and batch_size < causes.MIN_DRAINED_JOBS
        # The batches of Bull's obliterate look like removals.
        may_be_trimmed = queue.is_bull and queue.is_paused and not self._proof
        return kind in ("drain", "eviction", "del") and not may_be_trimmed

    def _is_suspect(self, absence: _Absence) -> bool:
        """Return whether there is a sign of a deletion, although none is proven."""
        job = absence.job
        if job.unseen_until_ms and (self._queue.has_evictions or not absence.row.restored):
            return True
        return any(
            hole.locate(job) != "kept" if hole.cutoff else hole.may_reuse_ids and not hole.wipe
            for hole in self._queue.holes
            if hole.step > job.seen
        )

    def _are_too_many_to_have_run(self, jobs: int) -> bool:
        """Compare with the server's statistics, whose reset can go unnoticed."""
        server = self._server
        is_comparable = not (server.has_restarted or server.has_reset_statistics)
        return (
            self._queue.is_bull
            and is_comparable
            and causes.outnumber_removals(jobs, server.removals)
        )

    def _find_harmless_obliterates(self) -> Iterator[int]:
        """Yield the step of each obliterate that workers may have emptied the queue for."""
        queue, server = self._queue, self._server
        if server.reset != "obliterate" or queue.is_bull:
            return
        previous_step = -1
        for hole in queue.wipes:
            condition = f"{IS_UNFINISHED} AND seen BETWEEN ? AND ?"
            period = (previous_step, hole.step)
            query = f"{condition} GROUP BY state"
            counts = dict(self._ledger.select(queue, "state, count(*)", query, *period))
            # The server's count includes retries in all queues, so only temporary queues use it.
            is_temporary = (
                previous_step > 0 or hole.until_ms - queue.created_ms < MAX_TEMP_QUEUE_AGE_MS
            )
            unseen_ends = (server.removals or 0) if is_temporary else 0
            pace = -1 if hole.is_blind else queue.paces.get(hole.step, 0)
            is_part_of_loss = self._ledger.has(queue, f"{condition} AND restored", *period) or any(
                abs(hole.until_ms - time_ms) <= SAME_ACTION_MS for time_ms in server.loss_times
            )
            if not is_part_of_loss and causes.may_have_finished(counts, pace, unseen_ends):
                yield hole.step
            previous_step = hole.step

    def _add_unfinished_job(self, absence: _Absence, kind: DeletionKind, *, is_quiet: bool) -> None:
        row, queue = absence.row, self._queue
        is_replaced = row.scheduler in queue.running_schedulers and not absence.is_over
        is_deleted = kind in (*DATA_LOSS_KINDS, "del") and (
            absence.wipe or absence.job.has_hash or not (queue.holes or queue.is_bull)
        )
        if is_replaced and not is_deleted and absence.verdict != "finished":
            return
        group = self._groups[kind]
        if absence.wipe and absence.wipe.reason:
            group.noticed_ms = absence.wipe.until_ms
        if not absence.is_over:
            group.unsaved += self._has_deleted_unread_job(row)
        if not row.has_line:
            group.unsaved += absence.verdict in ("lost", "unsure")
            return
        if earlier := group.members.get(row.serial):  # it was restored, and is lost again
            if absence.is_over:  # it has finished in between
                return
            group.lost -= earlier.is_back
            group.back -= earlier.is_back

        group.members[row.serial] = member = self._build_member(absence, kind, is_quiet=is_quiet)
        # Without a deletion, a scheduler that is gone was most likely removed on purpose.
        is_abandoned = row.scheduler and kind not in (*DATA_LOSS_KINDS, "del")
        may_be_obliterate = queue.is_bull and queue.has_new_pause
        is_abandoned = is_abandoned and not (is_quiet or absence.is_over or may_be_obliterate)
        if member.doubt in ("removed", "reused") or is_replaced or is_abandoned:
            return
        if is_quiet and not absence.is_over:
            group.offered += 1
            return
        group.lost += 1
        group.back += absence.is_over
        # An earlier loss still counts the job, but its copy would show the job as restored.
        for other in () if absence.is_over else self._groups.values():
            if other is not group:
                other.members.pop(row.serial, None)

    def _build_member(self, absence: _Absence, kind: DeletionKind, *, is_quiet: bool) -> Member:
        doubt = CAVEATS[absence.verdict]
        # A loss that raises no alert is only restored on request, and then with a pause.
        if kind == "remove":
            doubt = "removed"
        elif absence.is_added_again:
            doubt = "reused"
        elif kind == UNKNOWN or is_quiet:
            doubt = "vanished"
        wipe = absence.wipe
        may_have_survived = wipe and wipe.hides_survivors and wipe.locate(absence.job) != "lost"
        since_restore = replace(absence.job, was_unsure=False, may_be_cancelled=False)
        was_restored = (
            absence.row.restored_ms and judge(since_restore, self._queue.holes) == "unsure"
        )
        return Member(
            doubt=doubt,
            was_restored=bool(was_restored) and not absence.is_over,
            is_back=absence.is_over,
            is_untraced=doubt == "may_have_run" and bool(may_have_survived),
            may_be_cancelled=doubt == "may_have_run" and is_cancellable(absence.job, wipe),
            was_orphaned=absence.job.has_hash,
            restored_ms=absence.row.restored_ms,
        )

    def _has_deleted_unread_job(self, row: _Row) -> bool:
        """Return whether completing this job deleted the new job that had overwritten it."""
        if not (row.is_displaced and row.state == "active"):
            return False
        job = lines.get_job(self._ledger, self._queue, row.serial)
        was_completed = job is not None and job.id in self._queue.reuse.completed_unread
        return was_completed and _has_option(job, "removeOnComplete")

    def _add_finished_job(self, row: _Row) -> None:
        """Keep a finished job, unless the queue's own retention has removed it."""
        queue = self._queue
        self._finished_gone += 1
        if not row.has_line or (row.changed and row.state == "completed"):
            return
        holes = [hole for hole in queue.holes if hole.step > row.seen]
        wipe = next((hole for hole in queue.wipes if hole.step > row.seen), None)
        kind: DeletionKind
        if row.is_removed:
            kind = "remove"
        elif (cause := row.get_cause_before(wipe)) is not None:
            kind, wipe = cause or "remove", None
        elif row.presence == "unplaced" or row.serial in queue.evicted:
            kind = "eviction" if queue.has_evictions else "del"
        elif row.changed and _has_option(
            lines.get_job(self._ledger, queue, row.serial), "removeOnFail"
        ):
            return
        elif wipe:
            kind = self._name_wipe(wipe)
        elif holes and queue.has_evictions and row.state == "failed":
            kind = "eviction"
        elif queue.cleaned or holes:
            kind = "clean" if queue.cleaned else UNKNOWN
        else:
            return

        group = self._groups[kind]
        # Somebody may still want to retry the failed jobs that were deleted in bulk.
        is_evicted = queue.has_evictions and kind != "remove"
        group.offered += row.state == "failed" and bool(wipe or kind == "clean" or is_evicted)
        doubts: dict[DeletionKind, RestoreCaveat] = {"remove": "removed", UNKNOWN: "vanished"}
        group.members[row.serial] = Member(doubts.get(kind, ""), restored_ms=row.restored_ms)


def _has_option(job: JobLine | None, option: str) -> bool:
    return job is not None and identity.parse_options(job.fields.get("opts")).get(option) is True
