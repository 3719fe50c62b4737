"""Finds stranded jobs: new jobs that BullMQ deleted in place of an older job with the same ID.

This follows the loss of the ID counter. The older job's worker finishes and removes the ID, or
retention does. The ID stays in the wait list, so a worker later runs it without data.
"""

from sturdis.access.bullmq import export_format, rules
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.exports.ledger import parents
from sturdis.data.archive.exports.ledger.job_table import JobTable
from sturdis.data.archive.exports.ledger.partial import is_stub
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import STARTED_STATES
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue


def mark_stranded_jobs(
    table: JobTable, entry: QueueEntry, conn: RedisConnection, queue: Queue
) -> None:
    """Mark the stranded jobs as overwritten, in the state in which they were added."""
    if table.restart:
        return
    is_missing = "presence = '' AND is_early AND NOT is_removed AND NOT is_displaced AND mark = ''"
    suspects = []
    for serial in entry.inheritors:
        condition = f"serial = ? AND {is_missing}"
        for state, content in table.select(entry, "state, line", condition, serial):
            if (job := parents.decode_job(content)) and has_generated_id(job):
                suspects.append((serial, state, job))
    reads = [("HMGET", queue.key(job.id), "timestamp", "processedOn") for *_, job in suspects]
    for (serial, state, job), values in zip(suspects, execute_pipeline(conn, reads), strict=True):
        if entry.cleaned and state not in STARTED_STATES and _is_finished_id(conn, queue, job.id):
            continue  # the older job is still listed, so `clean` was meant for the new one
        presence = ""
        if is_stub(values) or (state not in STARTED_STATES and not entry.gaps):
            entry.overwritten.add(serial)
        elif state in STARTED_STATES and not identity.has_inherited(job.fields, "finishedOn"):
            presence = "traceless"  # it is unknown whether the job had its data when it ran
        else:
            continue
        reset = rules.as_unstarted(job)
        changes = "line = ?, state = ?, place = ?, presence = ?"
        columns = (export_format.encode(reset), reset.state, reset.place, presence)
        table.update(entry, changes, "serial = ?", *columns, serial)


def _is_finished_id(conn: RedisConnection, queue: Queue, job: str) -> bool:
    reads = [("ZSCORE", queue.key(state), job) for state in FINISHED_STATES]
    return any(isinstance(score, bytes) for score in execute_pipeline(conn, reads))
