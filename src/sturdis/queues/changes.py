"""Changes jobs by the script `change.lua`, in small steps, and saves them first."""

from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Literal

from msgspec import Struct

from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.jobs import history, lists, reader, scripts
from sturdis.jobs.lists import WINDOW, ListCursor
from sturdis.queues.export import Export
from sturdis.redis.client import Link, ask
from sturdis.replies import Reply, count, strings

AT_ONCE = 100
"""Jobs that one run of the script changes, since other clients wait for it: about 1 ms."""

CLEANED_AT_ONCE = 250
"""The same for `clean`, which writes no event for each job."""

COMPARISONS = 100_000
"""Length from which a list loses twice as many jobs in a step, since each step searches it once."""

SLACK = 64
"""Jobs that workers may take between our look at a list and the step that changes it, at first."""

Action = Literal["clean", "remove", "retry", "promote"]
"""Calls of BullMQ: Queue.clean, Job.remove, Job.retry, Job.promote."""


class Step(Struct, frozen=True):
    """What one run of the script did."""

    changed: Sequence[bytes]
    """Ids of jobs."""
    others: Sequence[bytes]
    """Entries of the state whose keys are not those of a job."""
    absent: Sequence[bytes] = ()
    """Ids that were not found in the state."""
    stayed: int = 0
    """Jobs that must stay, for their parent or their scheduler."""


def change(
    link: Link,
    action: Action,
    queue: Queue,
    state: str,
    places: Mapping[bytes, bytes],
    *,
    export: Export,
    release: int = 0,
) -> Generator[Step, None, None]:
    """Save jobs, then change those that are still in a state, and yield each step.

    Args:
        link: The connection, with the queue's database selected.
        action: What to do.
        queue: The queue.
        state: The name of the state.
        places: The jobs with their places in it.
        export: Where they are saved.
        release: The major release of the queue's BullMQ; 0: not known.

    Raises:
        FormatError: `format.newer`: a newer Sturdis keeps the queue's record of removed jobs.
        OutputError: The jobs could not be saved; none was changed.
        TargetError: `target.not_allowed`: the server refused it.
    """
    part, file = lists.BY_NAME[state].part, ""
    if export.path is not None and action == "remove" and state not in FINISHED:
        history.require_readable(link, queue)
        file = export.name
        scripts.run(link, "change", queue, release, action, part, file, 0, 0)
    task = _Change(link, action, queue, state, export, release, file)
    try:
        if lists.BY_NAME[state].count == "LLEN":
            yield from task.in_list(places)
        else:
            yield from task.in_sorted_set(places)
    finally:
        task.keep([*task.saved])


def clean_oldest(link: Link, queue: Queue, state: str, before_ms: int, skipped: int) -> Step:
    """Delete the oldest finished jobs in one step, without saving them.

    The script selects them itself, which spares the server sending and receiving their ids.

    Args:
        link: The connection, with the queue's database selected.
        queue: The queue.
        state: `completed` or `failed`.
        before_ms: Only jobs that finished before this Unix time.
        skipped: How many of the oldest are known to stay.

    Raises:
        TargetError: `target.not_allowed`: the server refused it.
    """
    ranks = (skipped, skipped + CLEANED_AT_ONCE - 1)
    reply = scripts.run(link, "change", queue, 0, "clean", state, f"({before_ms}", *ranks)
    step, error = _step(reply)
    if error and not step.changed:  # else the next step meets it again, once this one is counted
        raise scripts.refused(link, f"clean jobs of {queue}", queue, error[0])
    return step


def _step(reply: Reply) -> tuple[Step, list[Reply]]:
    """Return what the script did, and the error that ended it, if any."""
    if not isinstance(reply, tuple):
        return Step((), ()), [reply]
    changed, others, absent, stayed, *error = reply
    return Step(strings(changed), strings(others), strings(absent), count(stayed)), error


@dataclass
class _Change:
    """One change to the jobs of a state."""

    link: Link
    action: Action
    queue: Queue
    state: str
    export: Export
    release: int
    file: str
    saved: set[bytes] = field(default_factory=set)
    """Jobs that are in the export, and certainly not changed so far."""

    def in_sorted_set(self, places: Mapping[bytes, bytes]) -> Generator[Step, None, None]:
        self._save(places)
        ids, at_once = iter(places), CLEANED_AT_ONCE if self.action == "clean" else AT_ONCE
        while some := [*islice(ids, at_once)]:
            step, error = self._run(some)
            self.keep(some)
            yield step
            self._raise(error)

    def in_list(self, places: Mapping[bytes, bytes]) -> Generator[Step, None, None]:
        """Walk the list once, the next job first: so a restore finds the job ahead of each."""
        key = self.queue.key(lists.BY_NAME[self.state].part)
        (length,) = ask(self.link, [("LLEN", key)])
        at_once = 2 * AT_ONCE if count(length) >= COMPARISONS else AT_ONCE
        cursor, pending, slack = ListCursor(self.link, key), set(places), SLACK
        while pending:
            if not (found := cursor.read(pending, at_once)):
                step = Step((), ())
            else:
                self._save({job: places[job] for job in found if job not in self.saved})
                first, last = min(found.values()), max(found.values())
                step, error = self._run([*found], max(0, first - slack), last + slack)
                settled = found.keys() - set(step.absent)
                pending -= settled
                self.keep(settled)
                yield step
                self._raise(error)
            if step.absent:  # taken by workers, or moved further than expected: look again
                slack = min(4 * slack, WINDOW)
            elif cursor.is_at_end:
                return
            else:
                cursor.advance(set(step.changed))

    def keep(self, ids: Iterable[bytes]) -> None:
        """Note in the export which of these jobs were saved, but stay unchanged."""
        kept = self.saved.intersection(ids)
        self.saved -= kept
        self.export.keep(self.queue, self.state, kept)

    def _save(self, places: Mapping[bytes, bytes]) -> None:
        """Write the jobs that still exist to the export, durably."""
        if self.export.path is None or not places:
            return
        written: list[bytes] = []
        for read in reader.read(self.link, self.queue, places):
            self.export.save(self.queue, self.state, read, self.release)
            written += (job.id for job in read)
        self.export.sync()
        self.saved.update(written)

    def _run(self, ids: Sequence[bytes], first: int = 0, last: int = 0) -> tuple[Step, list[Reply]]:
        sent = self.saved.intersection(ids)
        self.saved -= sent  # without a reply, nobody knows whether they were changed
        task = (self.action, lists.BY_NAME[self.state].part, self.file)
        reply = scripts.run(self.link, "change", self.queue, self.release, *task, first, last, *ids)
        step, error = _step(reply)
        self.saved |= sent.difference(step.changed)
        return step, error

    def _raise(self, error: Sequence[Reply]) -> None:
        if error:
            what = f"{self.action} jobs of {self.queue}"
            raise scripts.refused(self.link, what, self.queue, error[0])
