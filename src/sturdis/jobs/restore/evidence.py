"""Tells whether a saved job that is gone was deleted, or was taken by a worker.

A script that fails halfway has deleted jobs without a record of it, and earlier releases then wrote
into the file that those jobs were unchanged.
"""

from collections.abc import Iterator

from sturdis.jobs import history
from sturdis.jobs.export_format import SCORED, JobLine, to_bytes
from sturdis.jobs.restore.destination import Destination, Entry
from sturdis.redis import queues
from sturdis.redis.client import ask
from sturdis.replies import strings

PAGE = 1_000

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
    """What a queue shows of jobs that are gone. It reads the events stream once."""

    def __init__(self, to: Destination) -> None:
        self._to = to
        with queues.selected(to.link, to.queue.db):
            self._last_events = dict(self._events())

    def was_deleted(self, job: JobLine) -> bool | None:
        """Return whether a job was deleted in its saved state; None: nothing shows it."""
        if job.id.startswith("repeat:"):  # it stayed for its scheduler, which has replaced it
            return False
        link, queue, name = self._to.link, self._to.queue, to_bytes(job.id)
        with queues.selected(link, queue.db):
            state = queue.key(job.state if job.state in SCORED else "delayed")
            marked = ("HGET", queue.key(history.KEY), Entry(job, job.id).mark)
            progress, score = ask(link, [marked, ("ZSCORE", state, name)])
        if progress == b"removed" or score is not None:  # a worker leaves no id behind
            return True
        # Streams are trimmed at their beginning, so a job that has any event has its last one.
        last = self._last_events.get(name)
        return None if last is None else job.state in _STATES[last]

    def _events(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the job and kind of each event that moved one, the oldest first."""
        start = b"-"
        while True:
            command = ("XRANGE", self._to.queue.key("events"), start, "+", "COUNT", PAGE)
            (reply,) = ask(self._to.link, [command])
            entries = reply if isinstance(reply, tuple) else ()
            for entry in entries:
                match entry:
                    case (bytes(event), values):
                        start, flat = b"(" + event, strings(values)
                        fields = dict(zip(flat[::2], flat[1::2], strict=True))
                        if fields.get(b"event") in _STATES and b"jobId" in fields:
                            yield fields[b"jobId"], fields[b"event"]
            if len(entries) < PAGE:
                return
