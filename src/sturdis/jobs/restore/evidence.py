"""Determines whether a missing saved job was deleted, or was taken by a worker.

A script that fails halfway deletes jobs without recording it. Earlier releases then wrote into the
file that those jobs were unchanged.
"""

from sturdis.bullmq.events import MOVES
from sturdis.jobs import history
from sturdis.jobs.export_format import SCORED, JobLine, to_bytes
from sturdis.jobs.restore.destination import Destination, Entry
from sturdis.redis import events, queues
from sturdis.redis.client import ask

_STATES = {
    b"waiting": ("waiting", "paused", "prioritized"),
    b"delayed": ("delayed",),
    b"failed": ("failed",),
    b"completed": ("completed",),
    b"active": (),
    b"removed": (),
    b"waiting-children": (),
}
"""The events that move a job, with the states that it is in afterwards and can be removed from."""


class Witness:
    """Evidence about a queue's missing jobs. It reads the event stream once."""

    def __init__(self, to: Destination) -> None:
        self._to = to
        with queues.selected(to.link, to.queue.db):
            self._last_events = {
                event.job: event.kind.encode()
                for event in events.read(to.link, to.queue)
                if event.kind in MOVES
            }

    def was_deleted(self, job: JobLine) -> bool | None:
        """Return whether a job was deleted in its saved state; None if there is no evidence."""
        if job.id.startswith("repeat:"):  # its scheduler has replaced it
            return False
        link, queue, name = self._to.link, self._to.queue, to_bytes(job.id)
        with queues.selected(link, queue.db):
            state = queue.key(job.state if job.state in SCORED else "delayed")
            marked = ("HGET", queue.key(history.KEY), Entry(job, job.id).mark)
            progress, score = ask(link, [marked, ("ZSCORE", state, name)])
        if progress == b"removed" or score is not None:  # a worker would have removed the id
            return True
        # Streams are trimmed at their beginning, so a job that has any event has its last one.
        last = self._last_events.get(name)
        return None if last is None else job.state in _STATES[last]
