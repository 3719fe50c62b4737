"""Handles jobs that `keepLastIfActive` released just before a loss.

The change log may have such a job's events without its data, but it saved the data while the job
was still held. It may also have missed the release, so that the job still seems to be held.
"""

from msgspec.structs import replace

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.ledger import lines
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import IS_UNFINISHED, Ledger, decode_job
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

_IS_UNREAD_SQL = f"line IS NULL AND presence = '' AND {IS_UNFINISHED}"


def fill_released_jobs(ledger: Ledger, queue: QueueHistory) -> None:
    """Give each lost job that was never read the data that was saved while it was held."""
    deletion_step = queue.last_wipe_step
    is_unread = f"{_IS_UNREAD_SQL} AND seen < {deletion_step}"
    if deletion_step < 0 or not ledger.has(queue, is_unread):
        return
    has_finished = f"changed AND state IN {tuple(FINISHED_STATES)} AND instr(line, ?)"
    for serial, content, event, step in ledger.select(
        queue, "serial, line, event, seen", has_finished, b'"deid"'
    ).fetchall():
        owner = decode_job(content)
        if owner is None or "deid" not in owner.fields:
            continue
        name = owner.fields["deid"]
        if held := queue.get_held_fields(name, owner.id, serial):
            owner = replace(owner, deduplication=[name, "-1", *held])
        if job := rules.extract_deferred_job(owner, event_sort_key(event)[0]):
            # A deletion resets the IDs, so both jobs must be from between the same two deletions.
            first_step, last_step = _find_period(queue, step)
            # A custom ID can be used again, so only its next job is the released one.
            (released,) = ledger.select(
                queue, "min(serial)", "id = ? AND serial > ?", to_bytes(job.id), serial
            ).fetchone()
            ledger.update(
                queue,
                "line = ?, timestamp = ?, is_parent = 0",
                f"serial = ? AND {is_unread} AND seen BETWEEN {first_step} AND {last_step}",
                export_format.encode(job),
                to_bytes(job.fields["timestamp"]),
                released,
            )


def find_unseen_releases(
    ledger: Ledger, queue: QueueHistory, conn: RedisConnection, live_queue: Queue
) -> None:
    """Record the lost jobs whose held job exists or has run, so that it is not added again."""
    if not queue.holes:
        return
    is_lost = f"presence != 'present' AND {IS_UNFINISHED} AND instr(line, ?)"
    holders = []
    for serial, step in ledger.select(queue, "serial, seen", is_lost, b'"deid"').fetchall():
        owner = lines.get_job(ledger, queue, serial)
        held_id = export_format.get_held_fields(owner).get("jid")
        if owner and held_id:
            holders.append((serial, step, owner, held_id))
    # Otherwise, events without an `added` event may belong to a new job with the held job's ID.
    trusts_ids = not any(hole.may_reuse_ids for hole in queue.holes)
    reads = [("HMGET", live_queue.key(held_id), "deid", "timestamp") for *_, held_id in holders]
    for (serial, step, owner, held_id), reply in zip(
        holders, execute_pipeline(conn, reads), strict=True
    ):
        has_appeared = trusts_ids and queue.added_in_holes.get(held_id, 0) > step
        if _is_released_job(owner, reply) or (
            has_appeared and not _is_lost_unread(ledger, queue, held_id)
        ):
            queue.releasers.add(serial)


def _is_released_job(owner: JobLine, reply: object) -> bool:
    match reply:
        case (bytes(name), bytes(timestamp)) if name == to_bytes(owner.deduplication[0]):
            return rules.is_added_later(timestamp, to_bytes(owner.fields["timestamp"]))
    return False


def _is_lost_unread(ledger: Ledger, queue: QueueHistory, job: str) -> bool:
    """Return whether a job is lost, and its data is only known from the time when it was held."""
    condition = f"id = ? AND {_IS_UNREAD_SQL}"
    return ledger.has(queue, condition, to_bytes(job))


def _find_period(queue: QueueHistory, step: int) -> tuple[int, int]:
    """Return the steps of the deletions before and after a step."""
    deletions = [hole.step for hole in queue.wipes]
    before = max((other for other in deletions if other < step), default=0)
    return before, min((other for other in deletions if other > step), default=before)
