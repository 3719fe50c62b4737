"""Find parent jobs left stuck after a repair requeued them, or failed or deleted their children."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from sturdis.access.redis import keyspace
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.queues.check import job_references
from sturdis.queues.check.index import BATCH_SIZE, QueueFinding
from sturdis.queues.check.keys import MAX_EXAMPLES
from sturdis.queues.check.report import to_problem
from sturdis.queues.check.run import CheckSession
from sturdis.queues.check.states import CheckedQueue
from sturdis.queues.repair.run import RepairStepResult


def find_stuck_parents(
    checked: CheckSession, outcomes: Sequence[RepairStepResult]
) -> Iterator[QueueProblem]:
    """Yield the current problems of the parents that the repair has affected."""
    for db in {outcome.step.problem.queue.db for outcome in outcomes if outcome.parents}:
        owners = layout.KeyOwnerIndex(queue for queue in checked.known if queue.db == db)
        keys = {
            key
            for outcome in outcomes
            if outcome.step.problem.queue.db == db
            for key in outcome.parents
        }
        parents: dict[Queue, list[bytes]] = defaultdict(list)
        for queue, job in filter(None, map(owners.locate, sorted(keys))):
            parents[queue].append(job)
        for queue, ids in parents.items():
            yield from _iter_parent_problems(checked, queue, ids, owners)


def _iter_parent_problems(
    checked: CheckSession, queue: Queue, ids: Sequence[bytes], owners: layout.KeyOwnerIndex
) -> Iterator[QueueProblem]:
    conn = checked.masters.get_connection(queue)
    checked_queue = CheckedQueue(conn, checked.index, QueueSnapshot(queue))
    by_kind: dict[ProblemKind, list[QueueFinding]] = defaultdict(list)
    with keyspace.using_database(conn, queue.db):
        for start in range(0, len(ids), BATCH_SIZE):
            batch = ids[start : start + BATCH_SIZE]
            for finding in job_references.inspect_parents(
                checked_queue, batch, owners, is_sample=False
            ):
                by_kind[finding.kind].append(finding)
    for findings in by_kind.values():
        yield to_problem(queue, findings[:MAX_EXAMPLES], len(findings))
