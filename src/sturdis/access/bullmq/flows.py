"""Finds flow parents that are stuck in `waiting-children`, as no child will release them."""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

from sturdis.access.redis.client import Connection, execute_pipeline
from sturdis.model.bullmq.invariants import ChildFacts, diagnose_child
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply, as_byte_strings

PAGE_SIZE = 100
"""Number of child jobs to read per round trip."""

PARENT_BATCH_SIZE = 25


BLOCKING_KINDS = (ProblemKind.CHILD_GONE, ProblemKind.CHILD_COMPLETED, ProblemKind.NO_CHILDREN)
"""Problems that leave a parent stuck. Excludes failed children, which can be retried."""


class StuckParent(NamedTuple):
    """A parent job stuck in `waiting-children`, with one of the causes."""

    parent: bytes
    """The parent's job ID."""
    child: bytes
    """The child's key, or empty if no child is pending."""
    kind: ProblemKind


def find_stuck_parents(
    conn: Connection, queue: Queue, parents: Sequence[bytes], *, first_page_only: bool = False
) -> Iterator[StuckParent]:
    """Yield the reasons why the given parents are stuck. Unreadable children are skipped.

    Raises:
        RefusedError: The user lacks permission to read the parent jobs.
    """
    for start in range(0, len(parents), PARENT_BATCH_SIZE):
        cursors = dict.fromkeys(parents[start : start + PARENT_BATCH_SIZE], b"0")
        while cursors:
            commands = [
                ("SSCAN", _dependencies_key(queue, job), position, "COUNT", PAGE_SIZE)
                for job, position in cursors.items()
            ]
            pairs: list[tuple[bytes, bytes]] = []
            for job, reply in zip([*cursors], execute_pipeline(conn, commands), strict=True):
                was_first = cursors.pop(job) == b"0"
                match reply:
                    case (b"0", ()) if was_first:
                        pairs.append((job, b""))
                    case (bytes() as cursor, children):
                        pairs += ((job, child) for child in as_byte_strings(children))
                        if cursor != b"0" and not first_page_only:
                            cursors[job] = cursor
            for first in range(0, len(pairs), PAGE_SIZE):
                yield from _diagnose_dependencies(conn, queue, pairs[first : first + PAGE_SIZE])


def select_blocked_parents(conn: Connection, queue: Queue, parents: Sequence[bytes]) -> set[bytes]:
    """Return the parents that can never run. Raises the same errors as `find_stuck_parents`."""
    causes = find_stuck_parents(conn, queue, parents)
    return {cause.parent for cause in causes if cause.kind in BLOCKING_KINDS}


def _diagnose_dependencies(
    conn: Connection, queue: Queue, pairs: Sequence[tuple[bytes, bytes]]
) -> Iterator[StuckParent]:
    """Check (parent id, child key) pairs, and yield those in which the parent is stuck.

    A child is read before its parent, in case it finishes meanwhile.
    """
    commands: list[Command] = []
    for job, child in pairs:
        key = child or queue.key(job)
        dependencies_key = _dependencies_key(queue, job)
        commands += [
            ("HMGET", key, "timestamp", "finishedOn", "parentKey"),
            ("HEXISTS", key, "failedReason"),
            ("HEXISTS", key, "returnvalue"),
            ("SISMEMBER", dependencies_key, child) if child else ("SCARD", dependencies_key),
            ("ZSCORE", queue.key("waiting-children"), job),
        ]
    # Avoid `execute_pipeline`, because the user might lack access to a child's queue.
    replies = iter(conn.call_all(commands))
    with_errors = []
    for (job, child), fields, has_error, has_result, pending, score in zip(
        pairs, replies, replies, replies, replies, replies, strict=True
    ):
        if not (isinstance(fields, tuple) and isinstance(score, bytes)):
            continue
        if not child:
            if pending == 0 and fields[0]:
                yield StuckParent(job, child, ProblemKind.NO_CHILDREN)
        elif pending == 1 and (
            kind := diagnose_child(_parse_child_facts(fields, has_result, queue.key(job)))
        ):
            yield StuckParent(job, child, kind)
        elif pending == 1 and has_error == 1:
            with_errors.append((job, child))
    yield from _find_restored_failures(conn, queue, with_errors)


def _find_restored_failures(
    conn: Connection, queue: Queue, pairs: Sequence[tuple[bytes, bytes]]
) -> Iterator[StuckParent]:
    """Yield children that were restored into `failed` and so have no `finishedOn`."""
    batches = [
        [*_build_failed_lookups(child), ("SISMEMBER", _dependencies_key(queue, job), child)]
        for job, child in pairs
    ]
    replies = iter(conn.call_all([*chain.from_iterable(batches)]) if batches else ())
    for (job, child), commands in zip(pairs, batches, strict=True):
        *scores, pending = islice(replies, len(commands))
        if pending == 1 and any(isinstance(score, bytes) for score in scores):
            yield StuckParent(job, child, ProblemKind.CHILD_FAILED)


def _build_failed_lookups(job: bytes) -> Iterator[Command]:
    """Yield a ZSCORE for each way to split a job key, as prefixes and IDs may contain colons."""
    parts = job.split(b":")
    for index in range(2, len(parts)):
        yield "ZSCORE", b":".join((*parts[:index], b"failed")), b":".join(parts[index:])


def _parse_child_facts(fields: Sequence[Reply], has_result: Reply, parent: bytes) -> ChildFacts:
    added, finished, parent_key = fields
    return ChildFacts(bool(added), bool(finished), has_result == 1, parent_key != parent)


def _dependencies_key(queue: Queue, parent: bytes) -> bytes:
    return queue.key(parent + b":dependencies")


def count_stuck_parents(conn: Connection, queue: Queue, limit: int = 200) -> int:
    """Count the stuck parents among the oldest `limit`, checking up to 100 children each.

    Raises:
        RefusedError: The user lacks permission to read the parent jobs.
    """
    (oldest,) = execute_pipeline(conn, [("ZRANGE", queue.key("waiting-children"), 0, limit - 1)])
    stuck = find_stuck_parents(conn, queue, as_byte_strings(oldest), first_page_only=True)
    return len({stuck_parent.parent for stuck_parent in stuck})
