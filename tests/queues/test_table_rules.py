"""Tests for the contents and row order of the queue table."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.bullmq.queues import Queue, QueueFigures
from sturdis.queues import detail, table
from sturdis.queues.table import Sight

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")


def figures(queue: Queue = MAILS, **overrides) -> QueueFigures:
    counts = {"waiting": overrides.pop("waiting", 0), "active": overrides.pop("active", 0)}
    defaults = {
        "is_paused": False, "events": 0, "due": 0, "added_ms": 0, "failed": 0, "completed": 0,
        "counter": 0,
    }  # fmt: skip
    return QueueFigures(queue, **{**defaults, **overrides}, counts=counts)


def sight(*queue_stats: QueueFigures, at: float = 0, workers=None) -> Sight:
    return Sight(at, 1_000_000, {stats.queue: stats for stats in queue_stats}, workers)


def test_rates_come_from_two_samples():
    before = sight(figures(counter=100, waiting=50))
    after = sight(figures(counter=120, waiting=30), at=10)
    (row,) = table.rows(after, before)
    assert (row.added, row.finished) == (2.0, 4.0)
    (first,) = table.rows(after)
    assert (first.added, first.finished) == (None, None)


@given(st.integers(0, 9), st.integers(0, 9), st.integers(0, 9), st.integers(0, 9))
def test_rates_are_never_negative(one, two, three, four):
    before = sight(figures(counter=one, waiting=two))
    (row,) = table.rows(sight(figures(counter=three, waiting=four), at=1), before)
    assert row.added is not None
    assert row.finished is not None
    assert min(row.added, row.finished) >= 0


def test_queues_with_problems_come_first():
    names = {
        "idle": figures,
        "late": lambda queue: figures(queue, waiting=1, added_ms=1, active=1),
        "held": lambda queue: figures(queue, waiting=9, is_paused=True),
        "ill": lambda queue: figures(queue, failed=3),
        "alone": lambda queue: figures(queue, waiting=1),
    }
    queue_stats = [make(Queue("bull", name)) for name, make in names.items()]
    rows = table.rows(sight(*queue_stats, workers={}))
    assert [(row.queue.name, row.state) for row in rows] == [
        ("alone", "no workers"), ("ill", "failing"), ("held", "paused"), ("late", "behind"),
        ("idle", ""),
    ]  # fmt: skip


def test_workers_that_cannot_be_seen_are_not_missing():
    waiting = figures(waiting=1)
    for workers in (None, {("", 0): 1}):  # refused, or some have no name, as those of Bull 3
        (row,) = table.rows(sight(waiting, workers=workers))
        assert (row.workers, row.state) == (None, "")
    (row,) = table.rows(sight(waiting, workers={("bull:bWFpbHM=", 0): 2, ("bull:mails", 1): 1}))
    assert row.workers == 2, "that of another database does not count"


def test_failures_that_differ_in_numbers_have_one_cause():
    jobs = {
        "9": (b"connect 10.0.0.7:80\nmore", b"900000"),
        "8": (b"connect 10.0.0.12:80\nless", b"800000"),
        "7": (None, None),
    }
    grouped_failure, single_failure = detail.failures(jobs, 1_000_000)
    assert (grouped_failure.jobs, grouped_failure.newest, grouped_failure.seconds) == (
        2,
        "9",
        100.0,
    )
    assert single_failure.jobs == 1
