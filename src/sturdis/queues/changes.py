"""Changes jobs by the script `change.lua`, in small steps, and saves them first."""

from collections.abc import Generator, Mapping, Sequence
from typing import Literal

from msgspec import Struct

from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.queues import history, jobs, scripts
from sturdis.queues.export import Export
from sturdis.redis.client import Link, ask
from sturdis.replies import count, strings

AT_ONCE = 100
"""Jobs that one run of the script changes, since other clients wait for it: about 1 ms."""

COMPARISONS = 100_000
"""Entries of lists that one run of the script compares twice: about 2 ms."""

Action = Literal["clean", "remove", "retry", "promote"]
"""Calls of BullMQ: Queue.clean, Job.remove, Job.retry, Job.promote."""


class Step(Struct, frozen=True):
    """What one run of the script did."""

    changed: Sequence[bytes]
    """Ids of jobs."""
    others: Sequence[bytes]
    """Entries of the state whose keys are not those of a job."""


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
    part, file = jobs.BY_NAME[state].part, ""
    if export.path is not None and action == "remove" and state not in FINISHED:
        history.require_readable(link, queue)
        file = export.name
        scripts.run(link, "change", queue, release, action, part, file)
    saved = (
        set() if export.path is None else _save(link, queue, state, places, export, release=release)
    )
    at_once = _at_once(link, queue, state)
    unsent = [*places]
    try:
        while unsent:
            some, unsent = unsent[:at_once], unsent[at_once:]
            reply = scripts.run(link, "change", queue, release, action, part, file, *some)
            changed, others, *error = reply if isinstance(reply, tuple) else ((), (), reply)
            step = Step(strings(changed), strings(others))
            export.keep(queue, state, saved.intersection(some).difference(step.changed))
            yield step
            if error:
                raise scripts.refused(link, f"{action} jobs of {queue}", queue, error[0])
    finally:
        export.keep(queue, state, saved.intersection(unsent))


def _save(
    link: Link,
    queue: Queue,
    state: str,
    places: Mapping[bytes, bytes],
    export: Export,
    *,
    release: int,
) -> set[bytes]:
    """Write jobs to the export, durably; return the ids of those that still existed."""
    saved: set[bytes] = set()
    for read in jobs.read(link, queue, places):
        export.save(queue, state, read, release)
        saved |= {job.id for job in read}
    export.sync()
    return saved


def _at_once(link: Link, queue: Queue, state: str) -> int:
    one = jobs.BY_NAME[state]
    if one.count == "ZCARD":
        return AT_ONCE
    (length,) = ask(link, [("LLEN", queue.key(one.part))])  # which is searched for each job
    return max(1, min(AT_ONCE, COMPARISONS // max(1, count(length))))
