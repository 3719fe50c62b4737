"""Only the deletion of a queue without unfinished jobs may wait for the next export."""

# ruff: noqa: S311  seeded test data

import random

import pytest
from msgspec.structs import asdict, replace

from sturdis.data.archive.exports.journal.finished_queues import FinishedQueueTracker
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.records import (
    ExportQueueState,
    ExportRecord,
    QueueCounters,
    ServerCounters,
)
from sturdis.model.bullmq.changes import JobChange

pytestmark = pytest.mark.pure

COUNTERS = ServerCounters(("run",), flushes=0, evictions=0)
BLOCK = JournalBlock("bull", "mails", 0, 0)
DELETION = replace(BLOCK, gap="reset")


def build_record(waiting):
    state = ExportQueueState(
        "bull", "mails", 0, "", {"waiting": waiting}, QueueCounters(), QueueCounters()
    )
    return ExportRecord(
        time_ms=0,
        took_ms=0,
        every_ms=0,
        sources=(),
        masters=1,
        size=0,
        sha256="",
        queues=(state,),
        **asdict(COUNTERS),
    )


@pytest.fixture
def tracker():
    tracker = FinishedQueueTracker()
    tracker.track(BLOCK.name)
    tracker.finish_export(build_record(0))
    return tracker


def test_postpones_export_only_if_queue_has_no_unfinished_jobs(tracker):
    rng = random.Random(1)
    states = {}
    for number in range(1000):
        job = rng.choice("abc")
        states[job] = rng.choice(("waiting", "delayed", "completed", "failed", "removed"))
        tracker.apply(replace(BLOCK, changes=[JobChange(job, f"{number}-0", states[job])]))
        left = sum(state in ("waiting", "delayed") for state in states.values())
        if rng.random() < 0.2:
            tracker.start_export()
            tracker.finish_export(build_record(left))
        assert tracker.can_postpone(DELETION, COUNTERS, 0) == (left == 0)


@pytest.mark.parametrize(
    "change", [{"run_ids": ("new",)}, {"flushes": 1}, {"flushes": None}, {"evictions": 1}]
)
def test_does_not_postpone_a_possible_server_wide_loss(tracker, change):
    assert not tracker.can_postpone(DELETION, replace(COUNTERS, **change), 0)


def test_does_not_postpone_after_missed_events(tracker):
    assert not tracker.can_postpone(replace(DELETION, is_blind=True), COUNTERS, 0)
    tracker.apply(replace(BLOCK, gap="trimmed"))
    assert not tracker.can_postpone(DELETION, COUNTERS, 0)


def test_does_not_postpone_if_jobs_had_no_events(tracker):
    assert not tracker.can_postpone(DELETION, COUNTERS, 1)
    tracker.finish_export(build_record(1))
    assert not tracker.can_postpone(DELETION, COUNTERS, 0)


def test_requests_an_export_if_a_running_export_had_unknown_jobs(tracker):
    assert not tracker.apply(replace(DELETION, is_obliterate=True))
    assert tracker.finish_export(build_record(1))


def test_requests_an_export_if_the_queue_is_created_again(tracker):
    tracker.apply(replace(DELETION, is_obliterate=True))
    assert tracker.apply(BLOCK)
