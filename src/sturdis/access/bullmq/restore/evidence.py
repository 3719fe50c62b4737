"""Determines whether a missing saved job was deleted, or was taken by a worker.

A script that fails halfway deletes jobs without recording it. Earlier releases then wrote into the
file that those jobs were unchanged.
"""

from sturdis.access.bullmq import events, history
from sturdis.access.bullmq.export_format import SCORED, JobLine, to_bytes
from sturdis.access.bullmq.restore.destination import Destination, Entry
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import ask
from sturdis.model.bullmq.changes import fold

_STATES = {
    "waiting": ("waiting", "paused", "prioritized"),
    "delayed": ("delayed",),
    "failed": ("failed",),
    "completed": ("completed",),
}
"""Maps each event after which a job can be removed to the job's possible states."""


class Witness:
    """Determines whether missing jobs were deleted, reading the event stream only once."""

    def __init__(self, to: Destination) -> None:
        self._destination = to
        with keyspace.selected(to.link, to.queue.db):
            changes = fold(events.read(to.link, to.queue), details=False)
        self._last_events = {change.id: change.state for change in changes}

    def was_deleted(self, job: JobLine) -> bool | None:
        """Return whether a job was deleted in its saved state; None if there is no evidence."""
        if job.id.startswith("repeat:"):  # its scheduler has replaced it
            return False
        link = self._destination.link
        queue = self._destination.queue
        name = to_bytes(job.id)
        with keyspace.selected(link, queue.db):
            state = queue.key(job.state if job.state in SCORED else "delayed")
            read_marker = ("HGET", queue.key(history.KEY), Entry(job, job.id).mark)
            progress, score = ask(link, [read_marker, ("ZSCORE", state, name)])
        if progress == b"removed" or score is not None:  # a worker would have removed the id
            return True
        # Trimming drops the oldest events, so if any event for a job remains, its latest does too.
        last = self._last_events.get(job.id)
        return None if last is None else job.state in _STATES.get(last, ())
