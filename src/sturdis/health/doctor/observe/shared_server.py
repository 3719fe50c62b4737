"""Checks all queue keys on a server where a sample holds mostly other applications' keys."""

import re
from os.path import commonprefix

from msgspec.structs import replace

from sturdis.access.bullmq.search import QueueSearchResult
from sturdis.access.redis.client import RedisConnection
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.check.run import QueueCheckReport, check

MAX_KEYS = 500_000
"""On a larger server, another scan would take too long."""


def complete_check(
    conn: RedisConnection, search: QueueSearchResult, budget: CheckBudget, sample: QueueCheckReport
) -> QueueCheckReport:
    """Repeat a sampled check for only the queues' keys, if they are likely to fit the budget."""
    jobs = sum(sum(snapshot.counts.values()) for snapshot in search.queues)
    if not sample.keys_checked < sample.keys <= MAX_KEYS or 2 * jobs > min(
        budget.keys, sample.keys
    ):
        return sample
    prefix = commonprefix([f"{snapshot.queue.prefix}:" for snapshot in search.queues])  # noqa: RUF071  not paths
    if not prefix:
        return sample
    # With ioredis' keyPrefix, some of a queue's keys have a longer or a shorter prefix.
    last_part = prefix.rstrip(":").rpartition(":")[2]
    pattern = "*" + re.sub(r"[^\w{}-]", "*", last_part) + "*"
    report = check(conn, replace(budget, key_pattern=pattern), found=search, one_node=True)
    if not report.is_complete:
        return sample
    kinds = {(problem.queue, problem.kind) for problem in report.problems}
    others = (problem for problem in sample.problems if (problem.queue, problem.kind) not in kinds)
    return replace(report, problems=(*report.problems, *others), shares=sample.shares)
