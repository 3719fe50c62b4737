"""Finds the parents that a repair has left stuck, by failing or deleting their children."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from sturdis.access.redis import keyspace
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.problems import Kind, Problem
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.queues.check import job_references as check_links
from sturdis.queues.check.index import BATCH, Finding
from sturdis.queues.check.keys import EXAMPLES
from sturdis.queues.check.report import to_problem
from sturdis.queues.check.run import Checked
from sturdis.queues.check.states import CheckedQueue
from sturdis.queues.repair.run import Outcome


def stuck_parents(checked: Checked, outcomes: Sequence[Outcome]) -> Iterator[Problem]:
    """Yield the current problems of parents whose children the repair failed or deleted."""
    for db in {outcome.step.problem.queue.db for outcome in outcomes if outcome.parents}:
        owners = layout.Owners(queue for queue in checked.known if queue.db == db)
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
            yield from _problems(checked, queue, ids, owners)


def _problems(
    checked: Checked, queue: Queue, ids: Sequence[bytes], owners: layout.Owners
) -> Iterator[Problem]:
    link = checked.masters.get_connection(queue)
    checked_queue = CheckedQueue(link, checked.index, QueueSnapshot(queue))
    by_kind: dict[Kind, list[Finding]] = defaultdict(list)
    with keyspace.selected(link, queue.db):
        for start in range(0, len(ids), BATCH):
            batch = ids[start : start + BATCH]
            for finding in check_links.inspect_parents(
                checked_queue, batch, owners, is_sample=False
            ):
                by_kind[finding.kind].append(finding)
    for findings in by_kind.values():
        yield to_problem(queue, findings[:EXAMPLES], len(findings))
