"""`restore --queue`, second step: compares an export file with the live server, and restores it."""

import json
import pkgutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from pathlib import Path

from msgspec import Struct, field

from sturdis.bullmq.queues import Queue
from sturdis.jobs import restore_file, scripts
from sturdis.jobs.export_format import JobLine, to_bytes
from sturdis.jobs.lists import ListWalk
from sturdis.jobs.restore.conflicts import Conflict, JobKey, Renames, flow_members, key_of
from sturdis.jobs.restore.destination import BATCH, Destination, Entry, batches
from sturdis.jobs.restore_file import queue_of
from sturdis.queues import restore
from sturdis.queues.restore import Restored, Saved
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.replies import ErrorReply

_Step = tuple[str, str, str | bytes, str | bytes, str, str]
"""The arguments of put_back.lua for one job."""


class Plan(Struct):
    """What restoring a file would do to the server now."""

    saved: Saved
    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """The jobs that return, by queue and state."""
    present: int = 0
    """Jobs that the server has."""
    before: int = 0
    """Jobs that an earlier run has restored, and that may have run since."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Jobs whose ids other jobs have. Only with new ids are they among `jobs`."""
    left_out: set[JobKey] = field(default_factory=set)
    """Without new ids: the conflicts, and the other jobs of their flows."""
    again: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether nothing is to be restored; settings count only in a file without jobs."""
        settings = not self.saved.jobs and any(one.settings for one in self.saved.settings.values())
        return not (self.jobs or self.saved.schedulers or settings)


def plan(
    link: Link,
    path: Path,
    *,
    new_ids: bool = False,
    unlinked: Collection[JobKey] = (),
    again: bool = False,
) -> Plan:
    """Return what `apply` would do; it changes nothing.

    Args:
        link: The connection to the live server.
        path: An export file.
        new_ids: Whether jobs whose ids are in use get new ones.
        unlinked: Jobs whose hash is on the server, but in no state.
        again: Whether jobs return although the server remembers that it got them back before.

    Raises:
        SturdisError: As for `queues.restore.read` and `restore`.
    """
    found = Plan(restore.read(path), again=again)
    for job, verdict in _verdicts(link, path, found.saved, again=again):
        if verdict == "conflict":
            found.conflicts.append(Conflict.of(job))
        if verdict == "before":
            found.before += 1
        elif verdict == "present" and key_of(job) not in unlinked:
            found.present += 1
        else:
            found.jobs[queue_of(job), job.state] += 1
    if found.conflicts and not new_ids:
        found.left_out = {one.key for one in found.conflicts}
        found.left_out |= flow_members(found.conflicts, _jobs(path))
        left = (job for job in _jobs(path) if key_of(job) in found.left_out)
        found.jobs -= Counter((queue_of(job), job.state) for job in left)
    return found


def apply(
    link: Link,
    path: Path,
    planned: Plan,
    done: Callable[[int], None],
    *,
    new_ids: bool = False,
    release: int = 0,
) -> Restored:
    """Restore the file as `queues restore` does; arguments and errors as there."""
    return restore.restore(
        link, path, planned.saved, done, again=planned.again, new_ids=new_ids, release=release
    )


def clear_remnants(link: Link, path: Path, planned: Plan, unlinked: Collection[JobKey]) -> int:
    """Prepare the server for `apply` where a deletion took only parts of jobs or of flows.

    Returns:
        The number of parents that have run or are gone, and no longer wait for their children.

    Raises:
        TargetError: `target.not_allowed`.
    """
    where = restore.destinations(link, planned.saved)
    in_file = {key_of(job) for job in _jobs(path) if job.dependencies}
    renames = Renames({} if planned.left_out else {one.key: one for one in planned.conflicts})
    went_on: set[str | bytes] = set()
    for source, pairs in groupby(_verdicts(link, path, planned.saved), lambda p: queue_of(p[0])):
        queue = where[source]
        listed = _listed(link, queue)
        steps = chain.from_iterable(
            _steps(renames.apply(job), verdict, listed.get(to_bytes(job.id)), in_file, unlinked)
            for job, verdict in pairs
            if key_of(job) not in planned.left_out
        )
        while some := [*islice(steps, BATCH)]:
            results = zip(some, _run(link, queue, some), strict=True)
            went_on.update(step[2] for step, result in results if result == -1)
    return len(went_on)


def _steps(
    job: JobLine,
    verdict: str,
    list_name: str | None,
    parents_in_file: Collection[JobKey],
    unlinked: Collection[JobKey],
) -> Iterator[_Step]:
    if verdict == "back" and list_name:
        yield "unlist", job.id, list_name, "", "", ""
    if verdict == "present" and not list_name and key_of(job) in unlinked:
        identity = f"{job.fields['timestamp']}@{job.fields.get('processedOn', '')}"
        yield "adopt", job.id, identity, Entry(job, job.id).mark, job.state, job.place
    parent = job.fields.get("parentKey", "")
    is_awaited = parent and "finishedOn" not in job.fields and verdict in ("back", "conflict")
    if is_awaited and (queue_of(job).db, parent) not in parents_in_file:
        yield "link", job.id, to_bytes(parent), to_bytes(_parent_base(job)), "", ""


def _parent_base(job: JobLine) -> str:
    """Return the key prefix of the parent's queue; the parent's id may have colons."""
    try:
        return f"{json.loads(job.fields['parent'])['queueKey']}:"
    except (KeyError, TypeError, ValueError):
        return job.fields["parentKey"].rpartition(":")[0] + ":"


def _listed(link: Link, queue: Queue) -> dict[bytes, str]:
    """Return the list that names each id."""
    with queues.selected(link, queue.db):
        lists = ("wait", "paused", "active")
        return {job: name for name in lists for job in chain(*ListWalk(link, queue.key(name)))}


def _run(link: Link, queue: Queue, steps: Sequence[_Step]) -> Sequence[object]:
    script = pkgutil.get_data("sturdis.restore", "put_back.lua") or b""
    words = [to_bytes(word) if isinstance(word, str) else word for word in chain(*steps)]
    with queues.selected(link, queue.db):
        reply = link.call("EVAL", script, 0, queue.key(""), *words)
    if isinstance(reply, ErrorReply) or not isinstance(reply, tuple):
        raise scripts.refused(link, f"put back jobs of {queue}", queue, reply)
    return reply


def _jobs(path: Path) -> Iterator[JobLine]:
    return (line for _offset, line in restore_file.lines(path) if isinstance(line, JobLine))


def _verdicts(
    link: Link, path: Path, saved: Saved, *, again: bool = False
) -> Iterable[tuple[JobLine, str]]:
    """Yield each job with what restore.lua would do with it."""
    where = restore.destinations(link, saved)
    with Masters(link) as masters:
        for source, same in groupby(_jobs(path), queue_of):
            queue = where[source]
            to = Destination(masters.link_of(queue), queue, saved.releases[source], again)
            for some in batches((Entry(job, job.id) for job in same), 2 * BATCH):
                yield from zip((entry.line for entry in some), to.check(some), strict=True)
