"""Finds jobs by their ids, and reads one with all that `queues show QUEUE ID` prints."""

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.bullmq.keys import STATES
from sturdis.bullmq.queues import Queue
from sturdis.errors import UsageError
from sturdis.invocation import sturdis
from sturdis.jobs import discovery, lists, reader
from sturdis.jobs.reader import Job
from sturdis.redis.client import Link, ask
from sturdis.replies import text
from sturdis.units import printable

AT_ONCE = 2_000
"""Entries of a list that are read in one step. LPOS would block the server for the whole list."""

ATTEMPTS = 3
"""Looks at all states, since a job may move from one that comes later to one that came earlier."""


def places_of(link: Link, queue: Queue, state: str, ids: Collection[bytes]) -> dict[bytes, bytes]:
    """Return those of some jobs that are in a state, with their places as `Job.place`.

    Raises:
        RefusedError: The user may not read the queue.
    """
    one = lists.BY_NAME[state]
    if one.count == "ZCARD":
        scores = ask(link, (("ZSCORE", queue.key(one.part), job) for job in ids))
        pairs = zip(ids, scores, strict=True)
        return {job: score for job, score in pairs if isinstance(score, bytes)}
    wanted, found = set(ids), dict[bytes, bytes]()
    for places in lists.places(link, queue, state, AT_ONCE) if ids else ():
        found |= {job: place for job, place in places.items() if job in wanted}
        if len(found) == len(wanted):
            break
    return found


def states_of(link: Link, queue: Queue, ids: Collection[bytes]) -> dict[bytes, tuple[str, bytes]]:
    """Return state and place of those of some jobs that are in a state; errors as `places_of`."""
    found: dict[bytes, tuple[str, bytes]] = {}
    for state in sorted(STATES, key=lambda one: one.count == "LLEN") * ATTEMPTS:
        places = places_of(link, queue, state.name, [job for job in ids if job not in found])
        found |= {job: (state.name, place) for job, place in places.items()}
    return found


def existing_ids(link: Link, queue: Queue, ids: Sequence[bytes]) -> set[bytes]:
    """Return the ids that are those of jobs; errors as `places_of`."""
    read = reader.read_fields(link, queue, ids, (b"timestamp",))
    return {job.id for some in read for job in some if job.is_genuine}


class Child(Struct, frozen=True):
    """A child of a job in a flow."""

    key: bytes
    status: str
    """One of `CHILDREN`."""
    result: bytes = b""
    """Its return value, or its error."""


CHILDREN: Mapping[str, str] = {
    "dependencies": "pending",
    "unsuccessful": "failed",
    "failed": "ignored",
    "processed": "completed",
}
"""The status of a child, by the key of its parent that names it."""


class JobDetail(Struct, frozen=True):
    """One job at one moment."""

    queue: Queue
    state: str | None
    """None: it was found in no state."""
    job: Job

    @property
    def children(self) -> list[Child]:
        """Its children, first those that it waits for."""
        found: list[Child] = []
        for part, status in CHILDREN.items():
            entries = self.job.more.get(part, ())
            if part in {"failed", "processed"}:
                pairs = sorted(zip(entries[::2], entries[1::2], strict=True))
                found += (Child(key, status, result) for key, result in pairs)
            else:
                keys = entries if part == "dependencies" else entries[::2]
                found += (Child(key, status) for key in sorted(keys))
        return found


def look(link: Link, queue: Queue, job: bytes) -> JobDetail:
    """Return a job with its state, logs and children.

    Raises:
        UsageError: `usage`: there is no such queue or job.
        RefusedError: The user may not read it.
    """
    discovery.existing(link, queue)
    if existing_ids(link, queue, [job]):
        state, place = states_of(link, queue, [job]).get(job, (None, b""))
        for some in reader.read(link, queue, {job: place}):
            if some:
                return JobDetail(queue, state, replace(some[0], place=place))
    raise UsageError(
        "usage",
        f"there is no job {printable(text(job))} in {queue}",
        why="it was never added, or was removed, as removeOnComplete and removeOnFail do",
        do=f"`{sturdis()} queues find` with the same queue and target lists its jobs",
    )
