"""Groups the jobs that are missing from the server by the accident that took them."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from sturdis.access.bullmq.export_format import ORPHANED, Doubt, JobLine
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.data.archive.exports.ledger import verdicts
from sturdis.data.archive.exports.ledger.job_table import OVER, SUPERSEDED, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.verdicts import Absence, Cause, Gap, Kind, Silence
from sturdis.data.archive.exports.records import Progress
from sturdis.model.bullmq.queues import DELAY_UNIT, FINISHED

TEMPORARY_MS = 600_000
"""The age up to which a queue may be a temporary one."""


class ServerEvidence(NamedTuple):
    """Facts about the server that help to classify a queue's missing jobs."""

    now_ms: int
    reset: Kind
    """The kind of accident to report if this queue was deleted."""
    progress: Progress | None
    """The queue's current counters; None if it no longer exists."""
    removals: int | None = 0
    """Jobs that left a list one by one, besides those seen to end; None if INFO does not say."""


@dataclass
class MissingJobs:
    """The jobs that one accident took from one queue."""

    doubts: dict[int, Doubt] = field(default_factory=dict)
    """For each job's serial number in the table, the reason to doubt that it needs a restore."""
    lost: int = 0
    """Unfinished jobs that did not run, or that the accident certainly took."""
    restored: int = 0
    """How many of `lost` have been restored already."""
    parents: int = 0
    """How many of `lost` waited for children. `clean` removes such jobs without counting them."""
    delayed: int = 0
    """How many of `lost` were delayed."""
    offered: int = 0
    """Further jobs that had not completed, and raise no alarm: they had failed, or may have run."""
    unsaved: int = 0
    """Further lost jobs, whose content was never read."""
    noticed_ms: int = 0

    def merge(self, other: "MissingJobs") -> None:
        """Add the jobs of another share."""
        self.doubts |= other.doubts
        self.lost += other.lost
        self.restored += other.restored
        self.parents += other.parents
        self.offered += other.offered
        self.unsaved += other.unsaved
        self.noticed_ms = self.noticed_ms or other.noticed_ms


class _Row(NamedTuple):
    serial: int
    state: str
    step: int
    scheduler: bytes | None
    is_exported: bool
    is_removed: bool
    is_displaced: bool
    presence: str
    mark: str


def missing_jobs(
    table: JobTable, entry: QueueEntry, context: ServerEvidence
) -> Mapping[Kind, MissingJobs]:
    """Return the jobs of a queue that are gone without having completed, by accident."""
    by_cause: dict[Cause, MissingJobs] = defaultdict(MissingJobs)
    finished_gone, youngest = entry.passed, 0
    worked_off = _worked_off(table, entry, context) if context.reset == "obliterate" else set()
    for row in _absent(table, entry):
        accident = verdicts.accident_after(row.step, entry.gaps)
        job = table.job(entry, row.serial) if row.state != "completed" or not row.step else None
        if row.state in FINISHED:
            finished_gone += 1
            if job and (cause := _cause_of_finished(row, job, entry)):
                by_cause[cause].doubts[row.serial] = "removed" if row.is_removed else ""
                is_in_bulk = cause in ("reset", "rollback", "cleaned")
                by_cause[cause].offered += is_in_bulk and row.state == "failed"
            continue
        is_due = not (
            job and job.state == "delayed" and float(job.place) / DELAY_UNIT > context.now_ms
        )
        absence = Absence(row.step, is_due, row.presence == "unplaced", row.is_removed)
        cause, may_have_run = verdicts.judge(absence, entry.gaps)
        if row.presence == "traceless":
            cause = "traceless"
        elif row.mark and cause == "unseen":  # somebody has taken it for lost, and restored it
            cause = "silent"
        share = by_cause[cause]
        if accident:
            share.noticed_ms = accident.time_ms
        if job is None:
            share.unsaved += cause not in ("removed", "unseen")
        elif cause == "reset" and accident in worked_off:
            share.doubts[row.serial] = "vanished"
            share.offered += 1
        else:
            _add_unfinished(share, row, job, entry, cause, may_have_run=may_have_run)
            youngest = max(youngest, row.serial) if cause == "silent" else youngest
    return _by_kind(table, entry, context, by_cause, finished_gone=finished_gone, youngest=youngest)


def _worked_off(table: JobTable, entry: QueueEntry, context: ServerEvidence) -> set[Gap]:
    """Return the deletions of a queue before which all its jobs may have ended unseen."""
    deletions, since = set(), -1
    condition = f"NOT is_removed AND state NOT IN {OVER} AND step BETWEEN ? AND ? GROUP BY state"
    for gap in (gap for gap in entry.gaps if gap.took_jobs and not entry.is_bull):
        unfinished = dict(table.select(entry, "state, count(*)", condition, since, gap.step))
        # The server's count includes retries in all queues, so it must not excuse a lasting one.
        is_new = since > 0 or gap.time_ms - entry.created_ms < TEMPORARY_MS
        if verdicts.may_have_finished(unfinished, gap, (context.removals or 0) if is_new else 0):
            deletions.add(gap)
        since = gap.step
    return deletions


def _absent(table: JobTable, entry: QueueEntry) -> Iterator[_Row]:
    """Yield the jobs that are in no state on the server, and the unfinished restored ones."""
    is_restored = f"mark != '' AND state NOT IN {FINISHED}"
    is_job = f"is_early AND state NOT IN {(ORPHANED, SUPERSEDED)}"
    condition = f"{is_job} AND (presence != 'present' OR {is_restored})"
    return map(_Row._make, table.select(entry, ", ".join(_Row._fields), condition))


def _cause_of_finished(row: _Row, job: JobLine, entry: QueueEntry) -> Cause | None:
    """Return why a finished job is gone; None if the queue's retention removed it."""
    if row.is_removed:
        return "removed"
    if row.presence == "unplaced":
        return "unplaced"
    with suppress(ValueError, AttributeError):
        if row.step and json.loads(job.fields.get("opts", "{}")).get("removeOnFail") is True:
            return None
    if accident := verdicts.accident_after(row.step, entry.gaps):
        return "reset" if accident.kind == "reset" else "rollback"
    if entry.cleaned:
        return "cleaned"
    return "unseen" if any(gap.step > row.step for gap in entry.gaps) else None


def _add_unfinished(
    share: MissingJobs,
    row: _Row,
    job: JobLine,
    entry: QueueEntry,
    cause: Cause,
    *,
    may_have_run: bool,
) -> None:
    took_queue = cause in ("reset", "rollback")
    has_successor = row.scheduler in entry.present_schedulers
    # A scheduler's job can be replaced without an event, which only the journal then records.
    is_followed = cause == "silent" and not (entry.gaps or entry.is_bull)
    if row.scheduler and has_successor and not (took_queue or is_followed or cause == "unplaced"):
        return
    is_reused = row.is_displaced and not row.scheduler and not has_generated_id(job)
    if cause == "removed":
        share.doubts[row.serial] = "removed"
    elif is_reused and not row.mark:
        share.doubts[row.serial] = "reused"
    else:
        share.doubts[row.serial] = "may_have_run" if may_have_run else ""
        # So its absence alone is no loss.
        is_lost = not has_successor if took_queue else entry.has_evictions
        if cause != "unseen" and (is_lost or not row.scheduler):
            share.lost += 1
            share.delayed += job.state == "delayed"
            share.parents += job.state == "waiting-children"
            is_back = row.presence == "present" or row.mark == "replaced"
            was_unseen = any(gap.is_blind for gap in entry.gaps if not gap.took_jobs)
            share.restored += is_back or bool(row.mark and (was_unseen or entry.is_bull))


def _by_kind(
    table: JobTable,
    entry: QueueEntry,
    context: ServerEvidence,
    by_cause: Mapping[Cause, MissingJobs],
    *,
    finished_gone: int,
    youngest: int,
) -> Mapping[Kind, MissingJobs]:
    kinds: dict[Cause, Kind] = {
        "reset": context.reset, "rollback": "rollback", "unplaced": "del", "cleaned": "clean",
        "removed": "remove", "unseen": "", "silent": "", "traceless": "",
    }  # fmt: skip
    silent, unseen = by_cause.get("silent", MissingJobs()), by_cause.get("unseen", MissingJobs())
    vanished = Counter(unseen.doubts.values())["may_have_run"]
    outnumber_events = _has_fewer_events(entry, context.progress, silent.lost + vanished)
    if silent.lost or outnumber_events:
        older = f"presence = 'present' AND mark = '' AND state NOT IN {OVER} AND serial < ?"
        states = "SELECT state FROM jobs WHERE serial = ?"
        condition = f"{older} AND scheduler IS NULL AND state IN ({states}) LIMIT 1"
        silence = Silence(
            jobs=silent.lost + vanished * outnumber_events,
            has_older_survivor=bool(
                table.select(entry, "1", condition, youngest, youngest).fetchone()
            ),
            hides_removals=entry.is_bull or any(gap.is_blind for gap in entry.gaps),
            cleaned=entry.cleaned and entry.cleaned + silent.parents,
            finished_gone=finished_gone,
            has_evictions=entry.has_evictions,
            outnumber_events=outnumber_events,
            # `empty` leaves the hashes of delayed jobs, and deletes its lists whole.
            may_be_clean=entry.is_bull
            and (context.removals is None or silent.lost - silent.delayed <= context.removals),
        )
        kinds["silent"] = verdicts.explain(silence)
    if entry.is_bull and by_cause.get("unplaced", MissingJobs()).lost:
        kinds["unplaced"] = kinds["silent"] = "drain"  # `empty` leaves the hashes of delayed jobs
    if kinds["silent"] == "drain":  # which also takes the jobs that were due, unless they had run
        kinds["unplaced"] = kinds["unseen"] = "drain"
        unseen.lost = vanished
    # Bull's messages do not say on which side of a deletion they were published.
    if entry.is_bull and (accident := verdicts.accident_after(-1, entry.gaps)):
        kinds["silent"] = kinds["unplaced"] = kinds["unseen"] = (
            context.reset if accident.kind == "reset" else "rollback"
        )
    return _regrouped(by_cause, kinds)


def _regrouped(
    by_cause: Mapping[Cause, MissingJobs], kinds: Mapping[Cause, Kind]
) -> dict[Kind, MissingJobs]:
    """Merge the shares of the causes that turned out to be of one kind."""
    by_kind: dict[Kind, MissingJobs] = defaultdict(MissingJobs)
    for cause, share in by_cause.items():
        if kinds[cause] in ("", "remove") and cause != "removed":
            doubt: Doubt = "removed" if kinds[cause] else "vanished"
            share.doubts = {
                serial: "reused" if was == "reused" else doubt
                for serial, was in share.doubts.items()
            }
        by_kind[kinds[cause]].merge(share)
    return {kind: share for kind, share in by_kind.items() if share.doubts}


def _has_fewer_events(entry: QueueEntry, now: Progress | None, gone: int) -> bool:
    """Return whether more jobs vanished in a gap than there were events since the export."""
    before = entry.exported.before.events_added if entry.exported else None
    if not entry.gaps or now is None or now.events_added is None or before is None:
        return False
    return not any(gap.took_jobs for gap in entry.gaps) and gone > now.events_added - before
