"""Finds orphaned parents that still have children, although their sets of children were deleted."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
    info,
    scan_batches,
)
from sturdis.model.bullmq.layout import KeyOwnerIndex
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply, as_int, get_int_field
from sturdis.queues.check.run import CheckSession


class ChildIndex:
    """The children of the orphans in one database.

    Only a child names its parent, so the first lookup reads one field of every job there.
    """

    def __init__(self, checked: CheckSession, db: int | None) -> None:
        self._checked = checked
        self._db = db
        self._children: dict[bytes, list[tuple[Queue, bytes]]] | None = None
        self._is_complete = not checked.report.coverage.gaps

    def find_parents_lacking_results(self, queue: Queue, jobs: Collection[bytes]) -> set[bytes]:
        """Return the jobs that have no set of children, and may still need a child's result."""
        # This is read first: without the set, no child can add its result any more.
        reads = [("EXISTS", queue.key(job) + b":dependencies") for job in jobs]
        has_sets = self._checked.masters.execute_per_queue({queue: reads})[queue]
        candidates = [job for job, has_set in zip(jobs, has_sets, strict=True) if not has_set]
        if not candidates:
            return set()
        if self._children is None:
            self._children = self._read_children()
        links = [
            (job, child_queue, child)
            for job in candidates
            for child_queue, child in self._children.get(queue.key(job), ())
        ]
        lacking = {*self._iter_parents_with_pending_children(queue, links)}
        if self._is_complete and not self._may_have_evicted_sets(queue):
            return lacking
        # A job with results is a parent. Its other children may be unreadable, or may have
        # completed and been removed after its set was evicted.
        reads = [("EXISTS", queue.key(job) + b":processed") for job in candidates]
        results = self._checked.masters.execute_per_queue({queue: reads})[queue]
        return lacking | {job for job, exists in zip(candidates, results, strict=True) if exists}

    def _may_have_evicted_sets(self, queue: Queue) -> bool:
        stats = info(self._checked.masters.get_connection(queue), "stats")
        # One eviction is explained by the state that the orphans have lost.
        return isinstance(stats, Mapping) and get_int_field(stats, "evicted_keys") > 1

    def _iter_parents_with_pending_children(
        self, queue: Queue, links: list[tuple[bytes, Queue, bytes]]
    ) -> Iterator[bytes]:
        by_queue: dict[Queue, list[tuple[bytes, bytes]]] = defaultdict(list)
        for job, child_queue, child in links:
            by_queue[child_queue].append((job, child))
        for child_queue, pairs in by_queue.items():
            reads = [("HMGET", key, "timestamp", "finishedOn", "returnvalue") for _, key in pairs]
            children = self._checked.masters.execute_per_queue({child_queue: reads})[child_queue]
            lookups: Iterator[list[Command]] = (
                [
                    ("HGET", queue.key(job), "timestamp"),
                    ("HEXISTS", queue.key(job) + b":processed", child),
                ]
                for job, child in pairs
            )
            conn = self._checked.masters.get_connection(queue)
            with keyspace.using_database(conn, self._db):
                parents = execute_batches(conn, lookups)
            for (job, _key), fields, (added, has_result) in zip(
                pairs, children, parents, strict=True
            ):
                if not has_result and _is_awaited(fields, as_int(added)):
                    yield job

    def _read_children(self) -> dict[bytes, list[tuple[Queue, bytes]]]:
        checked = self._checked
        orphans = {
            problem.queue.key(finding.name)
            for problem in checked.report.problems
            if problem.kind is ProblemKind.JOB_LOST and problem.queue.db == self._db
            for finding in checked.findings(problem)
        }
        children = defaultdict(list)
        queues_in_db = (queue for queue in checked.known if queue.db == self._db)
        for _name, conn, queues in checked.masters.iter_queue_owners(queues_in_db):
            with keyspace.using_database(conn, self._db):
                for parent, queue, child in self._iter_links(conn, KeyOwnerIndex(queues)):
                    if parent in orphans:
                        children[parent].append((queue, child))
        return children

    def _iter_links(
        self, conn: RedisConnection, owners: KeyOwnerIndex
    ) -> Iterator[tuple[bytes, Queue, bytes]]:
        """Yield the parent's key, the queue and the key of each child, even if it is an orphan."""
        refused = set()
        for page in scan_batches(conn, "TYPE", "hash"):
            by_queue = defaultdict(list)
            for key in page:
                if (located := owners.locate(key)) and located[0] not in refused:
                    by_queue[located[0]].append(key)
            for queue, keys in by_queue.items():
                try:
                    parents = execute_pipeline(conn, [("HGET", key, "parentKey") for key in keys])
                except RefusedError:
                    refused.add(queue)
                    self._is_complete = False
                    continue
                for parent, key in zip(parents, keys, strict=True):
                    if isinstance(parent, bytes):
                        yield parent, queue, key


def _is_awaited(child: Reply, parent_added_ms: int) -> bool:
    """Return whether a child owes a result. It may have failed, or be an earlier parent's."""
    match child:
        case (bytes(), None, _):
            return True
        case (bytes(), bytes(finished), bytes()):
            return as_int(finished) >= parent_added_ms
    return False
