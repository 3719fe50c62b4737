"""Enters a restore into the ledger, as a sighting of each job that it has written."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from msgspec import Struct

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine
from sturdis.data.ledger import lines
from sturdis.data.ledger.queues import QueueHistory, RestoreSighting
from sturdis.data.ledger.table import (
    IS_UNFINISHED,
    NOT_DELETED,
    SUPERSEDED,
    Ledger,
    build_id_condition,
)
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.identity import get_original_id, list_job_ids
from sturdis.model.bullmq.text import to_bytes

_SIGHTING_SQL = "seen = ?1, restored = ?1, restored_ms = ?2, unseen_until_ms = ?3, event = ?4"


class RestoredJob(NamedTuple):
    """A job as a restore has written it."""

    id: bytes
    timestamp: bytes
    state: str = ""
    """Its state after the restore, or an empty string if that is unknown."""
    due_ms: int | None = 0
    """For an orphan that a repair has requeued, the argument of `rules.as_queued`."""


class Restore(Struct, kw_only=True):
    """One write of lost jobs to a queue."""

    time_ms: int
    jobs: Sequence[RestoredJob] = ()
    may_include: Callable[[bytes, bytes], bool] | None = None
    """Selects the jobs by ID and timestamp, if they are not listed."""
    shows_empty_runs: bool = False
    """Whether a completed job is only among these if the restore found that it had no data."""
    event: str = ""
    """The queue's last event at that time. It shows which events and holes came later."""
    counter: int = 0
    losses: Collection[int] = ()
    """The open losses that the jobs can be from."""
    is_of_new_loss: bool = False
    """Whether they can also be from a loss since the first census."""
    is_recent: bool = False
    """Whether it followed the start of the first census. Any copy of a job can then be its source,
    because an export that is stored during a restore can put the job into another loss."""
    is_in_census: bool = False
    """Whether the first census may have read the jobs after this write, and not before it."""
    knows_ids: bool = False
    """Whether `jobs` have the IDs that they got. Otherwise, each may have been renamed."""
    has_found_deletion: bool = False
    """Whether the restore had proof of a deletion since the first census."""
    is_repair: bool = False
    """Whether orphans were put back into a state."""
    is_erased: bool = False
    """See `RestoreSighting`."""
    unseen_until_ms: int = 0
    """If the record after the restore is incomplete, the end of that hole."""

    @property
    def position(self) -> tuple[int, ...]:
        """The place of the restore among the events of its queue."""
        return event_sort_key(self.event) or (self.time_ms, 0)


class _Row(NamedTuple):
    serial: int
    id: bytes
    state: str
    event: str
    loss: int | None
    is_lost: bool
    is_parent: bool


def enter_restore(ledger: Ledger, queue: QueueHistory, restore: Restore) -> set[int]:
    """Record a restore at the current step, and return the open losses that it has jobs of."""
    ledger.advance()  # for a deletion that is only proven later
    step = ledger.advance()
    reopen_empty_runs(ledger, queue, restore)
    jobs = restore.jobs
    if restore.may_include:
        # Without a hole, nothing shows which of the jobs were already lost.
        last_step = queue.holes[-1].step if queue.holes else step
        condition = f"timestamp NOT NULL AND (is_lost OR ({IS_UNFINISHED} AND seen < ?))"
        known = ledger.select(queue, "id, timestamp", condition, last_step)
        jobs = [RestoredJob(*job) for job in known if restore.may_include(*job)]
    rows = [row for job in jobs if (row := _enter_job(ledger, queue, restore, job, step))]
    if len(rows) < len(jobs):  # a held job can be written, and run, before the job that held it
        listed = {(get_original_id(*job[:2]), job.timestamp) for job in jobs}
        for held in _list_held_jobs(ledger, queue, restore.time_ms):
            if _identify(held) in listed:
                _enter_held_job(ledger, queue, restore, held, step)
    queue.was_found_deleted |= restore.has_found_deletion
    if restore.has_found_deletion and queue.holes:
        queue.holes[-1].wipe = queue.holes[-1].wipe or "drain"
    if rows:
        sighting = RestoreSighting(step, restore.counter, restore.is_erased, restore.knows_ids)
        queue.restores.append(sighting)
    return {row.loss for row in rows if row.loss is not None}


def reopen_empty_runs(ledger: Ledger, queue: QueueHistory, restore: Restore) -> None:
    """Take back the end of each job that a restore has found to have run without its data.

    The restore has overwritten the stub, so nothing else shows this.
    """
    if queue.is_bull or not restore.shows_empty_runs:
        return
    has_ended = "state = 'completed' AND changed AND line NOT NULL AND NOT restored_ms"
    unfinished = (job for job in restore.jobs if job.state != "completed")
    written = {(job_id, job.timestamp) for job in unfinished for job_id in list_job_ids(*job[:2])}
    if not restore.may_include:
        has_ended += f" AND {build_id_condition(job for job, _timestamp in written)}"
    rows = ledger.select(queue, "serial, event, id, timestamp", has_ended).fetchall()
    for serial, event, *job in rows:
        is_written = restore.may_include(*job) if restore.may_include else (*job,) in written
        if is_written and event_sort_key(event) <= restore.position:
            ledger.update(queue, "state = 'waiting', was_unsure = 1", "serial = ?", serial)
            queue.has_empty_runs = True


def _enter_job(
    ledger: Ledger, queue: QueueHistory, restore: Restore, job: RestoredJob, step: int
) -> _Row | None:
    # A job that has completed stays finished, whatever was done with its copy.
    condition = "id IN (?, ?) AND timestamp = ? AND state != 'completed' AND (restored_ms < ?"
    condition += " OR is_lost)" if job.state == SUPERSEDED else ")"  # a replacement has no time
    ids = list_job_ids(job.id, job.timestamp)
    found = ledger.select(
        queue, ", ".join(_Row._fields), condition, *ids, job.timestamp, restore.time_ms
    )
    rows = [*map(_Row._make, found.fetchall())]
    sources = [row for row in rows if _is_source(row, restore)]
    if not (sources or (rows and restore.is_recent)):
        return None
    row = (sources or rows)[0]

    # A restore keeps a job's ID if that is free.
    is_other = "id = ? AND holds_id AND serial != ?"
    holds_id = row.id == job.id and job.state != SUPERSEDED
    if holds_id and not restore.knows_ids:
        # During a hole, a job that the ledger has never seen can have taken it.
        is_newer = f"{is_other} AND {IS_UNFINISHED} AND seen > ?"
        holds_id = not (
            (restore.is_erased and restore.unseen_until_ms)
            or ledger.has(queue, is_newer, row.id, row.serial, queue.last_wipe_step)
        )
    if holds_id and queue.is_bull:  # the end of the job that had the ID can be read late
        values = (restore.time_ms, row.id, row.serial, queue.last_wipe_step)
        ledger.update(queue, "unseen_until_ms = ?", f"{is_other} AND seen > ?", *values)
    if holds_id:
        ledger.update(queue, "holds_id = 0", is_other, row.id, row.serial)

    if held := _apply_state(ledger, queue, restore, job, row):
        _enter_held_job(ledger, queue, restore, held, step)
    ledger.update(
        queue,
        f"{_SIGHTING_SQL}, holds_id = ?5, is_lost = 0, is_early = 1, is_removed = 0,"
        " seen_before_restore = coalesce(seen_before_restore, CASE WHEN ?6 THEN seen END),"
        f" is_displaced = 0, other_timestamp = NULL, {NOT_DELETED}",
        "serial = ?7",
        step,
        restore.time_ms,
        restore.unseen_until_ms,
        max(row.event, restore.event, key=event_sort_key),
        holds_id,
        _was_expected(row) and not restore.is_in_census,
        row.serial,
    )
    return row


def _list_held_jobs(ledger: Ledger, queue: QueueHistory, time_ms: int) -> list[JobLine]:
    """Return the jobs that `keepLastIfActive` held back behind the jobs that were active."""
    owners = ledger.select(queue, "serial", "state = 'active' AND instr(line, ?)", b'"deid"')
    owner_lines = filter(None, (lines.get_job(ledger, queue, serial) for (serial,) in owners))
    return [held for line in owner_lines if (held := rules.extract_deferred_job(line, time_ms))]


def _enter_held_job(
    ledger: Ledger, queue: QueueHistory, restore: Restore, held: JobLine, step: int
) -> None:
    """Give a row to a held job that a restore has added, unless it has one."""
    job, timestamp = _identify(held)
    if ledger.has(queue, "id = ? AND timestamp = ?", job, timestamp):
        return
    _original_id, new_id = list_job_ids(job, timestamp)
    holds_id = all(written.id != new_id for written in restore.jobs)
    if holds_id:
        ledger.update(queue, "holds_id = 0", "id = ? AND (state = 'completed' OR is_removed)", job)
    values = (step, restore.time_ms, restore.unseen_until_ms, restore.event, holds_id)
    serial = ledger.add_job(queue, held)
    ledger.update(queue, f"{_SIGHTING_SQL}, holds_id = ?5", "serial = ?6", *values, serial)


def _was_expected(row: _Row) -> bool:
    """Return whether the ledger had a job as being on the server."""
    return not row.is_lost and row.state != ORPHANED


def _is_source(row: _Row, restore: Restore) -> bool:
    """Return whether a restore can have written this copy of a job."""
    if restore.is_repair:
        return row.state == ORPHANED or (row.is_lost and not row.is_parent)
    return row.loss in restore.losses or (restore.is_of_new_loss and not row.is_lost)


def _apply_state(
    ledger: Ledger, queue: QueueHistory, restore: Restore, job: RestoredJob, row: _Row
) -> JobLine | None:
    """Change the state of a job that a restore does not write as it was saved.

    Return the job that it has held back, if the restore has added that one too.
    """
    if job.state == SUPERSEDED:
        ledger.update(queue, "state = ?", "serial = ?", SUPERSEDED, row.serial)
        return None
    line = lines.get_job(ledger, queue, row.serial) if row.state in ("active", ORPHANED) else None
    if line is None or job.state == "active":
        return None
    held = rules.extract_deferred_job(line, restore.time_ms)
    has_released = held and restore.may_include and restore.may_include(*_identify(held))
    if job.state == "failed" or has_released:
        line = rules.prepare_for_restore(line, "interrupted", restore.time_ms)
    elif job.state:
        line, held = rules.as_queued(line, job.due_ms), None
    else:
        return None
    changes = "line = ?, state = ?, place = NULL, changed = 0"
    ledger.update(queue, changes, "serial = ?", export_format.encode(line), line.state, row.serial)
    return held


def _identify(job: JobLine) -> tuple[bytes, bytes]:
    return to_bytes(job.id), to_bytes(job.fields["timestamp"])
