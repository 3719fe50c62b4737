"""Finds flow parents that are stuck in `waiting-children`, as no child will release them."""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from sturdis.access.redis.client import Connection, ask
from sturdis.model.bullmq.invariants import ChildFacts, judge_child
from sturdis.model.bullmq.problems import Kind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply, strings

PAGE = 100
"""Number of child jobs to read per round trip."""

PARENTS_AT_ONCE = 25


class DeadEnd(NamedTuple):
    """A parent in `waiting-children`, and one reason why it stays there."""

    parent: bytes
    """The parent's job id."""
    child: bytes
    """The child's key, or empty if no child is pending."""
    kind: Kind


def dead_ends(
    link: Connection, queue: Queue, parents: Sequence[bytes], *, first_page_only: bool = False
) -> Iterator[DeadEnd]:
    """Yield the reasons why the given parents are stuck. Unreadable children are skipped.

    Raises:
        RefusedError: The user may not read the parents.
    """
    for start in range(0, len(parents), PARENTS_AT_ONCE):
        cursors = dict.fromkeys(parents[start : start + PARENTS_AT_ONCE], b"0")
        while cursors:
            commands = [
                ("SSCAN", _awaited(queue, job), position, "COUNT", PAGE)
                for job, position in cursors.items()
            ]
            pairs: list[tuple[bytes, bytes]] = []
            for job, reply in zip([*cursors], ask(link, commands), strict=True):
                was_first = cursors.pop(job) == b"0"
                match reply:
                    case (b"0", ()) if was_first:
                        pairs.append((job, b""))
                    case (bytes() as cursor, children):
                        pairs += ((job, child) for child in strings(children))
                        if cursor != b"0" and not first_page_only:
                            cursors[job] = cursor
            for first in range(0, len(pairs), PAGE):
                yield from _judge(link, queue, pairs[first : first + PAGE])


def _judge(
    link: Connection, queue: Queue, pairs: Sequence[tuple[bytes, bytes]]
) -> Iterator[DeadEnd]:
    """Check (parent id, child key) pairs, and yield those in which the parent is stuck.

    A child is read before its parent, in case it finishes meanwhile.
    """
    commands: list[Command] = []
    for job, child in pairs:
        key, dependencies_key = child or queue.key(job), _awaited(queue, job)
        commands += [
            ("HMGET", key, "timestamp", "finishedOn", "parentKey"),
            ("HEXISTS", key, "failedReason"),
            ("HEXISTS", key, "returnvalue"),
            ("SISMEMBER", dependencies_key, child) if child else ("SCARD", dependencies_key),
            ("ZSCORE", queue.key("waiting-children"), job),
        ]
    # Not `ask`: this user may be unable to read a child's queue.
    replies = iter(link.call_all(commands))
    with_errors = []
    for (job, child), fields, has_error, has_result, pending, score in zip(
        pairs, replies, replies, replies, replies, replies, strict=True
    ):
        if not (isinstance(fields, tuple) and isinstance(score, bytes)):
            continue
        if not child:
            if pending == 0 and fields[0]:
                yield DeadEnd(job, child, Kind.NO_CHILDREN)
        elif pending == 1 and (kind := judge_child(_facts(fields, has_result, queue.key(job)))):
            yield DeadEnd(job, child, kind)
        elif pending == 1 and has_error == 1:
            with_errors.append((job, child))
    yield from _restored_as_failed(link, queue, with_errors)


def _restored_as_failed(
    link: Connection, queue: Queue, pairs: Sequence[tuple[bytes, bytes]]
) -> Iterator[DeadEnd]:
    """Yield the children that are in `failed` without a `finishedOn`, as a restore leaves them."""
    batches = [
        [*_failed_scores(child), ("SISMEMBER", _awaited(queue, job), child)] for job, child in pairs
    ]
    replies = iter(link.call_all([*chain.from_iterable(batches)]) if batches else ())
    for (job, child), commands in zip(pairs, batches, strict=True):
        *scores, pending = islice(replies, len(commands))
        if pending == 1 and any(isinstance(score, bytes) for score in scores):
            yield DeadEnd(job, child, Kind.CHILD_FAILED)


def _failed_scores(job: bytes) -> Iterator[Command]:
    """Yield a ZSCORE for each way to split a job key, as prefixes and IDs may contain colons."""
    parts = job.split(b":")
    for index in range(2, len(parts)):
        yield "ZSCORE", b":".join((*parts[:index], b"failed")), b":".join(parts[index:])


def _facts(fields: Sequence[Reply], has_result: Reply, parent: bytes) -> ChildFacts:
    added, finished, parent_key = fields
    return ChildFacts(bool(added), bool(finished), has_result == 1, parent_key != parent)


def _awaited(queue: Queue, parent: bytes) -> bytes:
    return queue.key(parent + b":dependencies")


def count_stuck_parents(link: Connection, queue: Queue, most: int = 200) -> int:
    """Count the stuck parents among the oldest `most`, checking up to 100 children each.

    Raises:
        RefusedError: The user may not read the parents.
    """
    (oldest,) = ask(link, [("ZRANGE", queue.key("waiting-children"), 0, most - 1)])
    stuck = dead_ends(link, queue, strings(oldest), first_page_only=True)
    return len({stuck_parent.parent for stuck_parent in stuck})
