"""Finds orphaned parents that still have children, even if their sets of children were deleted."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from sturdis.access.bullmq import reader
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RefusedError, execute_batches, execute_pipeline
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.queues.check.index import BATCH_SIZE
from sturdis.queues.check.run import CheckSession


def find_parents_lacking_results(
    checked: CheckSession, queue: Queue, jobs: Collection[bytes]
) -> set[bytes]:
    """Return the jobs that have a child on the server, but not that child's result.

    This reads one field of every job in the database, because only a child names its parent.
    """
    if not jobs:
        return set()
    ids_by_key = {queue.key(job): job for job in jobs}
    links = [
        (parent, child)
        for other in checked.known
        if other.db == queue.db
        for parent, child in _iter_links(checked, other)
        if parent in ids_by_key
    ]
    lookups = ([("HEXISTS", parent + b":processed", child)] for parent, child in links)
    with keyspace.using_database(conn := checked.masters.get_connection(queue), queue.db):
        replies = zip(links, execute_batches(conn, lookups), strict=True)
        return {ids_by_key[parent] for (parent, _child), (has_result,) in replies if not has_result}


def _iter_links(checked: CheckSession, queue: Queue) -> Iterator[tuple[bytes, bytes]]:
    """Yield the parent's key and the child's key for each child in a queue that has not failed."""
    conn = checked.masters.get_connection(queue)
    # The user may be allowed to read only the parent's queue.
    with keyspace.using_database(conn, queue.db), suppress(RefusedError):
        for ids in _iter_id_pages(checked, queue):
            keys = [queue.key(job) for job in ids]
            parents = execute_pipeline(conn, [("HGET", key, "parentKey") for key in keys])
            for parent, key in zip(parents, keys, strict=True):
                if isinstance(parent, bytes):
                    yield parent, key


def _iter_id_pages(checked: CheckSession, queue: Queue) -> Iterator[Sequence[bytes]]:
    yield from reader.scan_state_ids(checked.masters.get_connection(queue), queue, ("failed",))
    for problem in checked.report.problems:
        if problem.queue == queue and problem.kind is ProblemKind.JOB_LOST:
            orphans = (finding.name for finding in checked.findings(problem))
            while ids := [*islice(orphans, BATCH_SIZE)]:
                yield ids
