"""Determines whether a missing saved job was deleted, or was taken by a worker.

A script that fails halfway deletes jobs without recording it. Earlier releases then wrote into the
file that those jobs were unchanged.
"""

from sturdis.access.bullmq import events, history
from sturdis.access.bullmq.export_format import SORTED_SET_STATES, JobLine
from sturdis.access.bullmq.restore.destination import DestinationQueue, RestoreEntry
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import execute_pipeline
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.changes import merge_events
from sturdis.model.bullmq.text import to_bytes

_STATES_BY_EVENT = {
    "waiting": ("waiting", "paused", "prioritized"),
    "delayed": ("delayed",),
    "failed": ("failed",),
    "completed": ("completed",),
}
"""Maps each event after which a job can be removed to the job's possible states."""


class RemovalEvidence:
    """Determines whether missing jobs were deleted, reading the event stream only once."""

    def __init__(self, to: DestinationQueue) -> None:
        self._destination = to
        with keyspace.using_database(to.conn, to.queue.db):
            changes = merge_events(events.read(to.conn, to.queue), details=False)
        self._last_events = {change.id: change.state for change in changes}

    def was_deleted(self, job: JobLine) -> bool | None:
        """Return whether a job was deleted in its saved state; None if there is no evidence."""
        if identity.find_scheduled_run(job.id, job.fields):  # its scheduler has replaced it
            return False
        conn = self._destination.conn
        queue = self._destination.queue
        name = to_bytes(job.id)
        with keyspace.using_database(conn, queue.db):
            state = queue.key(job.state if job.state in SORTED_SET_STATES else "delayed")
            read_marker = ("HGET", queue.key(history.HISTORY_KEY), RestoreEntry(job, job.id).mark)
            progress, score = execute_pipeline(conn, [read_marker, ("ZSCORE", state, name)])
        if progress == b"removed" or score is not None:  # a worker would have removed the id
            return True
        # Trimming drops the oldest events, so if any event for a job remains, its latest does too.
        last = self._last_events.get(job.id)
        return None if last is None else job.state in _STATES_BY_EVENT.get(last, ())
