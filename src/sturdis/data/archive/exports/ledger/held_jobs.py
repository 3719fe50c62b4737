"""Handles jobs that `keepLastIfActive` released just before a loss.

The change log may have such a job's events without its data, but it saved the data while the job
was still held. It may also have missed the release, so that the job still seems to be held.
"""

from msgspec.structs import replace

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.exports.ledger import parents
from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

_IS_UNREAD_SQL = (
    f"line IS NULL AND presence = '' AND NOT is_removed AND state NOT IN {TERMINAL_STATES}"
)


def fill_released_jobs(table: JobTable, entry: QueueEntry) -> None:
    """Give each lost job that was never read the data that was saved while it was held."""
    deletion_step = table.get_last_deletion_step(entry)
    is_unread = f"{_IS_UNREAD_SQL} AND step < {deletion_step}"
    if deletion_step < 0 or not table.select(entry, "1", is_unread).fetchone():
        return
    has_finished = f"step AND state IN {tuple(FINISHED_STATES)} AND instr(line, ?)"
    for serial, content, event, step in table.select(
        entry, "serial, line, event, step", has_finished, b'"deid"'
    ).fetchall():
        owner = parents.decode_job(content)
        if owner is None or "deid" not in owner.fields:
            continue
        name = owner.fields["deid"]
        if held := entry.get_held_fields(name, owner.id, serial):
            owner = replace(owner, deduplication=[name, "-1", *held])
        if job := rules.extract_deferred_job(owner, event_sort_key(event)[0]):
            # A deletion resets the IDs, so both jobs must be from between the same two deletions.
            first_step, last_step = _find_period(entry, step)
            # A custom ID can be used again, so only its next job is the released one.
            (released,) = table.select(
                entry, "min(serial)", "id = ? AND serial > ?", to_bytes(job.id), serial
            ).fetchone()
            table.update(
                entry,
                "line = ?, timestamp = ?, is_parent = 0",
                f"serial = ? AND {is_unread} AND step BETWEEN {first_step} AND {last_step}",
                export_format.encode(job),
                to_bytes(job.fields["timestamp"]),
                released,
            )


def find_unseen_releases(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue, *, may_reuse_ids: bool
) -> None:
    """Record the lost jobs whose held job exists or has run, so that it is not added again."""
    if not entry.gaps:
        return
    is_lost = f"presence != 'present' AND state NOT IN {TERMINAL_STATES} AND instr(line, ?)"
    holders = []
    for serial, step in table.select(entry, "serial, step", is_lost, b'"deid"').fetchall():
        owner = table.get_job(entry, serial)
        held_id = export_format.get_held_fields(owner).get("jid")
        if owner and held_id:
            holders.append((serial, step, owner, held_id))
    # Otherwise, events without an `added` event may belong to a new job with the held job's ID.
    trusts_ids = not (may_reuse_ids and entry.was_trimmed)
    reads = [("HMGET", queue.key(held_id), "deid", "timestamp") for *_, held_id in holders]
    for (serial, step, owner, held_id), reply in zip(
        holders, execute_pipeline(conn, reads), strict=True
    ):
        has_appeared = trusts_ids and entry.added_in_gaps.get(held_id, 0) > step
        if _is_released_job(owner, reply) or (
            has_appeared and not _is_lost_unread(table, entry, held_id)
        ):
            entry.releasers.add(serial)


def _is_released_job(owner: JobLine, reply: object) -> bool:
    match reply:
        case (bytes(name), bytes(timestamp)) if name == to_bytes(owner.deduplication[0]):
            return rules.is_added_later(timestamp, to_bytes(owner.fields["timestamp"]))
    return False


def _is_lost_unread(table: JobTable, entry: QueueEntry, job: str) -> bool:
    """Return whether a job is lost, and its data is only known from the time when it was held."""
    condition = f"id = ? AND {_IS_UNREAD_SQL}"
    return bool(table.select(entry, "1", condition, to_bytes(job)).fetchone())


def _find_period(entry: QueueEntry, step: int) -> tuple[int, int]:
    """Return the steps of the deletions before and after a step."""
    deletions = [gap.step for gap in entry.gaps if gap.is_data_loss]
    before = max((other for other in deletions if other < step), default=0)
    return before, min((other for other in deletions if other > step), default=before)
