"""Tests for the contents and row order of the queue table."""

from collections.abc import Mapping, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.bullmq.failures import build_failed_job, group_failures
from sturdis.model.bullmq.queues import Queue, QueueStats
from sturdis.model.replies import Reply, as_int, as_text
from sturdis.queues import table
from sturdis.queues.detail import Failure
from sturdis.queues.table import QueueStatsSnapshot

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")


def make_stats(queue: Queue = MAILS, **overrides) -> QueueStats:
    counts = {"waiting": overrides.pop("waiting", 0), "active": overrides.pop("active", 0)}
    defaults = {
        "is_paused": False,
        "events": 0,
        "due": 0,
        "added_ms": 0,
        "failed": 0,
        "completed": 0,
        "counter": 0,
    }
    return QueueStats(queue, **{**defaults, **overrides}, counts=counts)


def make_sample(*queue_stats: QueueStats, at: float = 0, workers=None) -> QueueStatsSnapshot:
    return QueueStatsSnapshot(at, 1_000_000, {stats.queue: stats for stats in queue_stats}, workers)


def test_rates_come_from_two_samples():
    before = make_sample(make_stats(counter=100, waiting=50))
    after = make_sample(make_stats(counter=120, waiting=30), at=10)
    (row,) = table.build_rows(after, before)
    assert row.added == 2.0
    assert row.finished == 4.0
    (first,) = table.build_rows(after)
    assert first.added is None
    assert first.finished is None


@given(st.integers(0, 9), st.integers(0, 9), st.integers(0, 9), st.integers(0, 9))
def test_rates_are_never_negative(one, two, three, four):
    before = make_sample(make_stats(counter=one, waiting=two))
    (row,) = table.build_rows(make_sample(make_stats(counter=three, waiting=four), at=1), before)
    assert row.added is not None
    assert row.finished is not None
    assert min(row.added, row.finished) >= 0


def test_queues_with_problems_come_first():
    names = {
        "idle": make_stats,
        "late": lambda queue: make_stats(queue, waiting=1, added_ms=1, active=1),
        "held": lambda queue: make_stats(queue, waiting=9, is_paused=True),
        "ill": lambda queue: make_stats(queue, failed=3),
        "alone": lambda queue: make_stats(queue, waiting=1),
    }
    queue_stats = [make(Queue("bull", name)) for name, make in names.items()]
    rows = table.build_rows(make_sample(*queue_stats, workers={}))
    assert [(row.queue.name, row.state) for row in rows] == [
        ("alone", "no workers"),
        ("ill", "failing"),
        ("held", "paused"),
        ("late", "behind"),
        ("idle", ""),
    ]


def test_invisible_workers_are_not_reported_as_missing():
    waiting = make_stats(waiting=1)
    for workers in (None, {("", 0): 1}):  # refused, or some have no name, as those of Bull 3
        (row,) = table.build_rows(make_sample(waiting, workers=workers))
        assert row.workers is None
        assert row.state == ""
    (row,) = table.build_rows(
        make_sample(waiting, workers={("bull:bWFpbHM=", 0): 2, ("bull:mails", 1): 1})
    )
    assert row.workers == 2, "that of another database does not count"


def test_groups_failures_that_differ_only_in_numbers():
    jobs = {
        "9": (b"connect 10.0.0.7:80\nmore", b"900000"),
        "8": (b"connect 10.0.0.12:80\nless", b"800000"),
        "7": (None, None),
    }
    grouped_failure, single_failure = group_failed_jobs(jobs, 1_000_000)
    assert grouped_failure.jobs == 2
    assert grouped_failure.newest == "9"
    assert grouped_failure.seconds == 100.0
    assert single_failure.jobs == 1


def group_failed_jobs(jobs: Mapping[str, Sequence[Reply]], now_ms: int) -> tuple[Failure, ...]:
    """Group failed jobs by error. `jobs` maps each id to its error and finish time in ms."""
    return group_failures(
        build_failed_job(job, (now_ms - as_int(failed_ms)) / 1000, as_text(error or b""))
        for job, (error, failed_ms) in jobs.items()
    )
