"""Groups a queue's missing jobs by cause of deletion.

The invariant: a missing job ends up in at most one group. If it may have run or been removed on
purpose, it is flagged with a `RestoreCaveat`, which determines whether it is restored by default.

Classification has two steps. First, each job is assigned a `MissingCause` based on its own events.
Then queue-wide evidence is used to map each cause to a `DeletionKind`. For example, a single job
that vanished without an event is inconclusive, but many such jobs with no older job remaining
indicate a drain.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sturdis.access.bullmq.export_format import ORPHANED, JobLine, RestoreCaveat
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.data.archive.exports.ledger import identity, verdicts
from sturdis.data.archive.exports.ledger.job_table import SUPERSEDED, TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.verdicts import (
    UNKNOWN,
    AbsentJob,
    DeletionKind,
    MissingCause,
    QueueEventGap,
    SilentLossEvidence,
)
from sturdis.data.archive.exports.records import QueueCounters
from sturdis.data.archive.rollbacks import JobSurvival, identify_job
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import as_int
from sturdis.text.logs import Logger

logger = Logger(__name__)

SAME_ACTION_MS = 250
"""Queues that are obliterated within this time were probably deleted by one script."""

MAX_TEMP_QUEUE_AGE_MS = 600_000
"""The maximum age at which a queue may be considered temporary."""


class ServerEvidence(NamedTuple):
    """Facts about the server that help to classify a queue's missing jobs."""

    now_ms: int
    reset: DeletionKind
    """The kind of bulk deletion to report if this queue was deleted."""
    progress: QueueCounters | None
    """The queue's current counters, or None if it no longer exists."""
    removals: int | None = 0
    """Single-job list removals not explained by finished jobs, or None if INFO lacks the data."""
    loss_times: Collection[int] = ()
    """When obliterates of other queues deleted unfinished jobs."""
    has_reset_statistics: bool = False
    """Whether `removals` only counts since a CONFIG RESETSTAT."""


@dataclass
class MissingJobGroup:
    """The jobs removed from one queue by a single bulk deletion."""

    doubts: dict[int, RestoreCaveat] = field(default_factory=dict)
    """Maps each job's serial number to the reason it may not need restoring."""
    untraced: set[int] = field(default_factory=set)
    """The serial numbers of jobs to flag with `JobLine.is_untraced`."""
    maybe_done: set[int] = field(default_factory=set)
    """The serial numbers of jobs to flag with `JobLine.was_restored`."""
    orphaned: set[int] = field(default_factory=set)
    """The serial numbers of jobs to flag with `JobLine.was_orphaned`."""
    lost: int = 0
    """The number of unfinished jobs that did not run or were definitely deleted."""
    restored: set[int] = field(default_factory=set)
    """The serial numbers of the lost jobs that have already been restored."""
    parents: int = 0
    """The number of lost jobs that were waiting for children, which `clean` does not count."""
    delayed: int = 0
    """The number of lost jobs that were delayed."""
    offered: int = 0
    """Additional restorable jobs that trigger no alert because they failed or may have run."""
    unsaved: int = 0
    """The number of additional lost jobs whose content was never read."""
    noticed_ms: int = 0

    def merge(self, other: "MissingJobGroup") -> None:
        """Merge another group into this group."""
        self.doubts |= other.doubts
        self.untraced |= other.untraced
        self.maybe_done |= other.maybe_done
        self.orphaned |= other.orphaned
        self.lost += other.lost
        self.restored |= other.restored
        self.parents += other.parents
        self.offered += other.offered
        self.unsaved += other.unsaved
        self.noticed_ms = self.noticed_ms or other.noticed_ms


class _JobRow(NamedTuple):
    serial: int
    state: str
    step: int
    scheduler: bytes | None
    is_exported: bool
    is_removed: bool
    is_displaced: int
    presence: str
    mark: str

    @property
    def is_gone_after_restore(self) -> bool:
        return self.mark == "restored" and self.presence == ""


@dataclass
class _JobsByCause:
    """The missing jobs of a queue, grouped by how each one disappeared."""

    groups: dict[MissingCause, MissingJobGroup] = field(
        default_factory=lambda: defaultdict(MissingJobGroup)
    )
    finished_gone: int = 0
    """The number of finished jobs removed by retention or by `clean`."""
    newest_silent: int = 0
    """The serial number of the newest job that vanished without an event."""

    def get_group(self, cause: MissingCause) -> MissingJobGroup:
        """Return the group for a cause, or an empty group if there is none."""
        return self.groups.get(cause, MissingJobGroup())


def classify_missing_jobs(
    table: JobTable, entry: QueueEntry, server: ServerEvidence
) -> Mapping[DeletionKind, MissingJobGroup]:
    """Group a queue's missing, uncompleted jobs by deletion kind."""
    causes = _group_by_cause(table, entry, server)
    kinds = _classify_causes(table, entry, server, causes)
    logger.debug("%s: gaps in the events: %s", entry.name, entry.gaps or "none")
    for cause, group in causes.groups.items():
        logger.debug(
            "%s: missing=%d lost=%d restored=%d without_data=%d cause=%s kind=%s",
            entry.name,
            len(group.doubts),
            group.lost,
            len(group.restored),
            group.unsaved,
            cause,
            kinds[cause] or "unknown",
        )
    return _group_by_kind(causes.groups, kinds)


def _group_by_cause(table: JobTable, entry: QueueEntry, server: ServerEvidence) -> _JobsByCause:
    causes = _JobsByCause(finished_gone=entry.passed)
    harmless_deletions = _find_harmless_deletions(table, entry, server)
    for row in _iter_absent_jobs(table, entry):
        if row.state in FINISHED_STATES:
            causes.finished_gone += 1
            _add_finished_job(causes, table, row, entry)
            continue
        job = table.get_job(entry, row.serial)

        cause, may_have_run = _diagnose_unfinished_job(row, job, entry, server.now_ms)
        group = causes.groups[cause]
        deletion = verdicts.find_deletion_after(row.step, entry.gaps)
        if deletion:
            group.noticed_ms = deletion.time_ms

        if job and _has_deleted_unread_job(row, job, entry):
            group.unsaved += 1
        if job is None:
            # Its data was never read, so it can only be counted.
            if cause not in ("removed", "unseen"):
                group.unsaved += 1
        elif cause == "reset" and deletion in harmless_deletions:
            # It has probably run. It can be restored on request, but raises no alert.
            group.doubts[row.serial] = "vanished"
            group.offered += 1
        elif cause != "removed" and _is_added_again(table, entry, row, job):
            group.doubts[row.serial] = "reused"
        else:
            _add_unfinished_job(
                group, row, job, entry=entry, cause=cause, may_have_run=may_have_run
            )
            if cause == "silent":
                causes.newest_silent = max(causes.newest_silent, row.serial)
    return causes


def _has_deleted_unread_job(row: _JobRow, job: JobLine, entry: QueueEntry) -> bool:
    """Return whether completing this job deleted the new job that had overwritten it."""
    was_completed = row.is_displaced and job.id in entry.completed_before_read
    return bool(was_completed and job.state == "active" and _is_set(job, "removeOnComplete"))


def _find_harmless_deletions(
    table: JobTable, entry: QueueEntry, server: ServerEvidence
) -> set[QueueEventGap]:
    """Return the obliterates that may have happened after workers emptied the queue."""
    if server.reset != "obliterate" or entry.is_bull or entry.may_have_lost_events:
        return set()
    deletions = set()
    previous_step = -1
    condition = (
        f"NOT is_removed AND state NOT IN {TERMINAL_STATES} AND step BETWEEN ? AND ? GROUP BY state"
    )
    for gap in entry.gaps:
        if not gap.is_data_loss:
            continue
        counts = table.select(entry, "state, count(*)", condition, previous_step, gap.step)
        # The server's count includes retries in all queues, so only trust it for temporary queues.
        unseen_ends = 0
        was_deleted_before = previous_step > 0
        if was_deleted_before or gap.time_ms - entry.created_ms < MAX_TEMP_QUEUE_AGE_MS:
            unseen_ends = server.removals or 0
        is_part_of_loss = any(
            abs(gap.time_ms - time_ms) <= SAME_ACTION_MS for time_ms in server.loss_times
        )
        if not is_part_of_loss and verdicts.may_have_finished(dict(counts), gap, unseen_ends):
            deletions.add(gap)
        previous_step = gap.step
    return deletions


def _iter_absent_jobs(table: JobTable, entry: QueueEntry) -> Iterator[_JobRow]:
    """Yield the jobs missing from the server's state lists, plus unfinished restored jobs."""
    is_restored = f"mark != '' AND state NOT IN {FINISHED_STATES}"
    is_job = f"is_early AND state NOT IN {(ORPHANED, SUPERSEDED)}"
    condition = f"{is_job} AND (presence != 'present' OR {is_restored})"
    return map(_JobRow._make, table.select(entry, ", ".join(_JobRow._fields), condition))


def _add_finished_job(
    causes: _JobsByCause, table: JobTable, row: _JobRow, entry: QueueEntry
) -> None:
    job = None
    if row.step:
        # A job that completed after the export is never restored.
        job = None if row.state == "completed" else table.get_job(entry, row.serial)
        if job is None:
            return
    cause = _diagnose_finished_job(row, job, entry)
    if cause is None:
        return
    group = causes.groups[cause]
    group.doubts[row.serial] = "removed" if row.is_removed else ""
    # Somebody may still want to retry failed jobs that were deleted in bulk.
    if row.state == "failed" and cause in ("reset", "rollback", "cleaned"):
        group.offered += 1


def _diagnose_finished_job(
    row: _JobRow, job: JobLine | None, entry: QueueEntry
) -> MissingCause | None:
    """Return why a finished job is missing, or None if normal retention removed it."""
    if row.is_removed:
        return "removed"
    if row.presence == "unplaced":
        return "unplaced"
    # The job failed after the export and BullMQ deleted it immediately.
    if job and _is_set(job, "removeOnFail"):
        return None
    if deletion := verdicts.find_deletion_after(row.step, entry.gaps):
        return deletion.cause
    if entry.cleaned:
        return "cleaned"
    if any(gap.step > row.step for gap in entry.gaps):
        return "unseen"
    return None


def _is_set(job: JobLine, option: str) -> bool:
    try:
        return json.loads(job.fields.get("opts", "{}")).get(option) is True
    except (ValueError, AttributeError):
        return False


def _diagnose_unfinished_job(
    row: _JobRow, job: JobLine | None, entry: QueueEntry, now_ms: int
) -> tuple[MissingCause, bool]:
    """Return how an unfinished job disappeared, and whether it may have run first."""
    is_lost_again = row.is_gone_after_restore and job and job.id not in entry.changed_after_reuse
    if row.serial in entry.overwritten and not is_lost_again:
        return "overwritten", False
    is_still_delayed = (
        job and job.state == "delayed" and float(job.place) / DELAY_SCORE_MULTIPLIER > now_ms
    )
    absence = AbsentJob(
        row.step,
        is_due=not is_still_delayed,
        has_hash=row.presence == "unplaced",
        is_removed=row.is_removed,
    )
    cause, may_have_run = verdicts.diagnose_missing_job(absence, entry.gaps)
    may_have_run |= entry.may_have_lost_events and absence.is_due
    if cause in ("reset", "rollback"):
        side = _compare_to_cutoff(row, job, entry)
        # The job survived the restart, so the application has since run or removed it.
        if side == "kept":
            return "removed", False
        if side == "unknown" and absence.is_due and not entry.is_paused:
            return cause, True
    # Either the restart lost this Bull job, or the application has cancelled it.
    is_older = any(gap.step > row.step for gap in entry.gaps)
    if cause == "silent" and is_older and _compare_to_cutoff(row, job, entry) == "unknown":
        return "unseen", False
    if row.presence == "traceless" or row.serial in entry.doubted:
        return "traceless", may_have_run
    # The job was already treated as lost and restored.
    if row.mark and cause == "unseen":
        return "silent", may_have_run
    return cause, may_have_run


def _compare_to_cutoff(row: _JobRow, job: JobLine | None, entry: QueueEntry) -> JobSurvival | None:
    """Return whether a Bull job survived a server restart, or None if not applicable."""
    if job is None or entry.cutoff is None or row.scheduler or row.mark:
        return None
    number, timestamp = identify_job(job)
    side = entry.cutoff.locate(number, timestamp)
    # A job with this ID has run since, and the ID cannot have been reassigned.
    if side == "unknown" and row.is_displaced and 0 < number < entry.kept_number:
        return "kept"
    return side


def _is_added_again(table: JobTable, entry: QueueEntry, row: _JobRow, job: JobLine) -> bool:
    """Return whether a newer job has the same custom ID, which makes it a duplicate."""
    if not row.is_displaced or row.scheduler or row.mark or has_generated_id(job):
        return False
    if row.is_displaced == identity.ID_OF_OUTDATED_JOB:
        return False
    # The counter can reach a numeric custom ID.
    return not table.has_generated_job(
        entry, "id = ? AND NOT is_displaced AND serial > ?", to_bytes(job.id), row.serial
    )


def _add_unfinished_job(
    group: MissingJobGroup,
    row: _JobRow,
    job: JobLine,
    entry: QueueEntry,
    cause: MissingCause,
    *,
    may_have_run: bool,
) -> None:
    if _may_be_rescheduled(row, entry, cause):
        return
    if cause == "removed":
        group.doubts[row.serial] = "removed"
        return

    group.doubts[row.serial] = "may_have_run" if may_have_run else ""
    if row.presence == "unplaced":
        group.orphaned.add(row.serial)
    side = _compare_to_cutoff(row, job, entry)
    if may_have_run and side == "unknown" and not entry.is_paused:
        group.untraced.add(row.serial)
    may_be_done = _may_have_run_since_restore(row, job, entry, may_have_run=may_have_run)
    job_identity = (to_bytes(job.id), as_int(to_bytes(job.fields["timestamp"])))
    was_restored_before = may_have_run and job_identity in entry.restored_unobserved
    if was_restored_before or (row.is_gone_after_restore and may_be_done):
        group.maybe_done.add(row.serial)
    # Without a sign of a rollback, this ends up as a possible loss, which raises no alert.
    may_be_rolled_back = cause == "unseen" and side in ("unknown", "lost")
    if not (may_be_rolled_back or _counts_as_lost(row, entry, cause)):
        return
    group.lost += 1
    if job.state == "delayed":
        group.delayed += 1
    if job.state == "waiting-children":
        group.parents += 1
    if row.presence == "present" or row.mark == "replaced" or (row.mark and may_be_done):
        group.restored.add(row.serial)


def _may_be_rescheduled(row: _JobRow, entry: QueueEntry, cause: MissingCause) -> bool:
    """Return whether a scheduler may have replaced this job, which BullMQ does without an event."""
    if not row.scheduler or row.scheduler not in entry.present_schedulers:
        return False
    # Something else is known to have deleted it.
    if cause in ("reset", "rollback", "unplaced"):
        return False
    # A complete journal would have recorded the replacement.
    is_journal_complete = not entry.gaps and not entry.is_bull
    return not (cause == "silent" and is_journal_complete)


def _counts_as_lost(row: _JobRow, entry: QueueEntry, cause: MissingCause) -> bool:
    # It was due during a gap, so it has probably run.
    if cause == "unseen":
        return False
    if not row.scheduler:
        return True
    # A scheduler's job is lost with its queue, unless the application added the scheduler again.
    if cause in ("reset", "rollback"):
        return row.scheduler not in entry.present_schedulers
    # Otherwise its absence is normal, unless the server has evicted keys.
    return entry.has_evictions


def _may_have_run_since_restore(
    row: _JobRow, job: JobLine, entry: QueueEntry, *, may_have_run: bool
) -> bool:
    """Return whether a run can explain that a restored job is gone again."""
    if entry.is_bull:
        return True
    # Its events were attributed to the job that took its ID.
    if row.serial in entry.overwritten:
        return job.id in entry.changed_after_reuse
    return may_have_run and any(gap.is_blind for gap in entry.gaps if not gap.is_data_loss)


def _classify_causes(
    table: JobTable, entry: QueueEntry, server: ServerEvidence, causes: _JobsByCause
) -> dict[MissingCause, DeletionKind]:
    """Map each cause to a kind of deletion. After a drain, jobs due in a gap count as lost."""
    unseen = causes.get_group("unseen")
    due_in_gap = Counter(unseen.doubts.values())["may_have_run"]
    kinds: dict[MissingCause, DeletionKind] = {
        "reset": server.reset,
        "rollback": "rollback",
        "unplaced": "del",
        "cleaned": "clean",
        "removed": "remove",
        "silent": _classify_silent_loss(table, entry, server, causes=causes, due_in_gap=due_in_gap),
        "unseen": UNKNOWN,
        "traceless": UNKNOWN,
        "overwritten": "eviction",
    }

    if entry.has_evictions:
        kinds["unplaced"] = "eviction"
        # An obliterate leaves no job behind, so only the stream of events was deleted.
        if server.reset == "obliterate" and _has_job_before_reset(table, entry):
            kinds["reset"] = "eviction"

    # Bull's `empty` leaves the hashes of delayed jobs behind.
    if entry.is_bull and causes.get_group("unplaced").lost:
        kinds["silent"] = "drain"

    # A drain also removes the jobs that were due during a gap, unless they had already run.
    if kinds["silent"] == "drain":
        kinds["unplaced"] = "drain"
        kinds["unseen"] = "drain"
        unseen.lost = due_in_gap
    # A reset of the server's statistics can go unnoticed, so this is only a possible loss.
    elif entry.is_bull and not table.restart and _were_emptied(entry, due_in_gap, server):
        unseen.lost = due_in_gap

    # Bull's messages do not say whether they were published before or after a deletion.
    # So the deletion explains every job that has no better explanation.
    first_deletion = verdicts.find_deletion_after(-1, entry.gaps)
    if entry.is_bull and first_deletion:
        kind = kinds[first_deletion.cause]
        kinds["silent"] = kind
        kinds["unplaced"] = kind
        kinds["unseen"] = kind
    return kinds


def _were_emptied(entry: QueueEntry, due_in_gap: int, server: ServerEvidence) -> bool:
    """Return whether too few jobs ran on the server to explain those that vanished in a gap."""
    was_deleted = any(gap.is_data_loss for gap in entry.gaps)
    if was_deleted or server.has_reset_statistics:
        return False
    return verdicts.outnumber_removals(due_in_gap, server.removals)


def _has_job_before_reset(table: JobTable, entry: QueueEntry) -> bool:
    """Return whether the server has a job from before the queue's events were deleted."""
    deletion = verdicts.find_deletion_after(-1, entry.gaps)
    condition = "presence != '' AND mark = '' AND step < ? LIMIT 1"
    return bool(deletion and table.select(entry, "1", condition, deletion.step).fetchone())


def _classify_silent_loss(
    table: JobTable,
    entry: QueueEntry,
    server: ServerEvidence,
    causes: _JobsByCause,
    due_in_gap: int,
) -> DeletionKind:
    """Determine the deletion kind for jobs that vanished without an event."""
    silent = causes.get_group("silent")
    jobs = silent.lost

    # Every run writes events. If there were too few, the jobs of a gap cannot all have run.
    outnumber_events = _has_fewer_events(entry, server.progress, silent.lost + due_in_gap)
    if outnumber_events:
        jobs += due_in_gap
    elif not jobs:
        return UNKNOWN

    # `clean` removes parents too, but leaves them out of its count.
    cleaned = entry.cleaned
    if cleaned:
        cleaned += silent.parents

    # An obliterate pauses the queue, and trims its lists in batches that an export can interrupt.
    is_trimmed = entry.is_paused and server.removals is not None and jobs > server.removals
    is_blind = any(gap.is_blind for gap in entry.gaps)
    has_batches = entry.is_bull and is_trimmed and not (table.restart or entry.cleaned)

    silence = SilentLossEvidence(
        jobs=jobs,
        has_older_survivor=_has_older_survivor(table, entry, causes.newest_silent),
        hides_removals=(entry.is_bull or is_blind) and not has_batches,
        cleaned=cleaned,
        finished_gone=causes.finished_gone,
        has_evictions=entry.has_evictions,
        outnumber_events=outnumber_events,
        may_be_clean=entry.is_bull and _could_be_bull_clean(silent, server),
    )
    logger.debug("%s: jobs vanished without an event: %s", entry.name, silence)
    return verdicts.classify_silent_loss(silence)


def _has_older_survivor(table: JobTable, entry: QueueEntry, serial: int) -> bool:
    """Return whether the server still has an older job in the same state as this one."""
    is_older = (
        f"presence = 'present' AND mark = '' AND state NOT IN {TERMINAL_STATES} AND serial < ?"
    )
    has_same_state = "state IN (SELECT state FROM jobs WHERE serial = ?)"
    condition = f"{is_older} AND scheduler IS NULL AND {has_same_state} LIMIT 1"
    return table.select(entry, "1", condition, serial, serial).fetchone() is not None


def _could_be_bull_clean(silent: MissingJobGroup, server: ServerEvidence) -> bool:
    """Distinguish Bull's `clean`, which removes single jobs, from `empty`, which deletes lists."""
    if server.removals is None:
        return True
    return silent.lost - silent.delayed <= server.removals


def _has_fewer_events(
    entry: QueueEntry, progress: QueueCounters | None, missing_count: int
) -> bool:
    """Return whether more jobs vanished in a gap than there were events since the export."""
    if not entry.gaps or entry.exported is None or progress is None:
        return False
    # A deletion or rollback resets the event counter.
    if any(gap.is_data_loss for gap in entry.gaps):
        return False
    events_before = entry.exported.before.events_added
    if events_before is None or progress.events_added is None:
        return False
    return missing_count > progress.events_added - events_before


def _group_by_kind(
    groups: Mapping[MissingCause, MissingJobGroup], kinds: Mapping[MissingCause, DeletionKind]
) -> dict[DeletionKind, MissingJobGroup]:
    """Merge the groups whose causes map to the same kind of deletion."""
    by_kind: dict[DeletionKind, MissingJobGroup] = defaultdict(MissingJobGroup)
    for cause, group in groups.items():
        kind = kinds[cause]
        # Without evidence of a bulk deletion, jobs are restored only on request.
        if kind == UNKNOWN:
            _mark_all_uncertain(group, "vanished")
        elif kind == "remove":
            _mark_all_uncertain(group, "removed")
        by_kind[kind].merge(group)
    return {kind: group for kind, group in by_kind.items() if group.doubts}


def _mark_all_uncertain(group: MissingJobGroup, doubt: RestoreCaveat) -> None:
    for serial, earlier_doubt in group.doubts.items():
        if earlier_doubt != "reused":
            group.doubts[serial] = doubt
