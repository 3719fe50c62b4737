"""The rules for counting jobs as lost or restored."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive.records import losses
from sturdis.data.archive.records.losses import EventStreamSummary, LostQueue, QueueGapComparison
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")
OTHER = Queue("bull", "other")

NOW = 1_800_000_000_000


@pytest.mark.slow
@given(st.lists(st.integers(0, 3), min_size=1, max_size=20), st.data())
def test_queue_is_restored_only_when_every_lost_job_is(delays, data):
    jobs = [(b"%d" % number, NOW + delay) for number, delay in enumerate(delays)]
    lost = LostQueue(Queue("bull", "caf\udce9"))
    restored_ids = set()
    for job in jobs:
        lost.add(*job)
    ways = st.sampled_from(("same id", "new id", "mark", "reused id"))
    for (job, timestamp), way in data.draw(st.lists(st.tuples(st.sampled_from(jobs), ways))):
        if way == "mark":
            lost.apply_restore_markers([(b"%b@%d@0123456789ab" % (job, timestamp), b"restored")])
        elif way == "new id":
            lost.mark_present(b"%b-%d" % (job, timestamp), timestamp)
        else:
            lost.mark_present(job, timestamp + (1000 if way == "reused id" else 0))
        restored_ids |= set() if way == "reused id" else {job}
        lost = formats.decode(formats.encode(lost), LostQueue)
        assert lost.jobs == len(jobs) - len(restored_ids)


def test_staged_job_counts_as_restored_only_once_listed():
    lost = LostQueue(MAILS)
    mark = b"7@%d" % NOW
    lost.add(b"7", NOW)
    for value in (b"staged", b"merging abc"):
        lost.apply_restore_markers([(mark, value), (b"format", b"1")])
        lost.mark_present(b"7", NOW)
        assert lost.jobs == 1
    lost.apply_restore_markers([(b"abc", b"1")])
    assert lost.jobs == 0


def test_new_scheduler_job_resolves_lost_scheduler_job():
    lost = LostQueue(MAILS)
    lost.add(b"repeat:nightly:100", NOW)
    lost.mark_present(b"repeat:hourly:200", NOW)
    assert lost.jobs == 1
    lost.mark_present(b"repeat:nightly:200", NOW + 5)
    assert lost.jobs == 0


@pytest.mark.parametrize("job", [b"7", b"ann@example.org", b"a@1", b"a@%d" % NOW])
@pytest.mark.parametrize("file", [b"", b"@0123456789ab", b"@012345678901"])
def test_parses_job_id_and_time_from_a_mark(job, file):
    assert losses.parse_restore_marker(b"%b@%d%b" % (job, NOW, file)) == (job, NOW)


def make_comparison(**seen):
    return QueueGapComparison(
        **{"exists": True, "counter_fell": False, "events": None, "gone": 3} | seen
    )


TRIMMED = EventStreamSummary(is_complete=False)


@pytest.mark.parametrize(
    ("mails", "other", "verdict"),
    [
        (
            make_comparison(events=EventStreamSummary(has_entry=True)),
            make_comparison(exists=False),
            "intact",
        ),
        (make_comparison(exists=False), make_comparison(survivors=1000), "lost"),
        (make_comparison(counter_fell=True, survivors=5), make_comparison(), "lost"),
        (make_comparison(has_reused_id=True, events=TRIMMED), make_comparison(), "lost"),
        (make_comparison(events=EventStreamSummary()), make_comparison(survivors=1), "lost"),
        (make_comparison(events=TRIMMED), make_comparison(survivors=1), "intact"),
        (make_comparison(events=TRIMMED), make_comparison(exists=False), "lost"),
        (make_comparison(events=TRIMMED), make_comparison(), "unknown"),
        (make_comparison(lacks_job_not_due=True), make_comparison(), "lost"),
        (make_comparison(survivors=1), make_comparison(counter_fell=True), "unknown"),
    ],
)
def test_loss_after_a_restart_requires_evidence(mails, other, verdict):
    assert (
        losses.evaluate_queues({MAILS: mails, OTHER: other}, is_same_history=False)[MAILS]
        == verdict
    )


def test_reused_id_does_not_resolve_a_lost_job():
    events = [(b"completed", b"1"), (b"added", b"2"), (b"completed", b"2"), (b"active", b"3")]
    entries = [
        ((9, index), {b"event": kind, b"jobId": job}) for index, (kind, job) in enumerate(events)
    ]
    assert losses.summarize_events_since((5, 0), entries, is_untrimmed=True).ran == {b"1"}
    assert losses.summarize_events_since((5, 0), entries, is_untrimmed=False).ran == set()


@pytest.mark.parametrize("is_renamed", [False, True])
def test_counts_each_job_whose_id_ends_in_its_timestamp(is_renamed):
    jobs = [(b"sync", NOW), *((b"sync-%d" % time_ms, time_ms) for time_ms in (NOW + 1, NOW + 2))]
    lost = LostQueue(MAILS)
    for job in jobs:
        lost.add_by_id(*job)
    while jobs:
        assert lost.jobs == len(jobs)
        job, timestamp = jobs.pop()
        lost.mark_present(b"%b-%d" % (job, timestamp) if is_renamed else job, timestamp)
    assert lost.jobs == 0


@pytest.mark.pure
def test_new_job_with_the_same_timestamp_does_not_replace_a_lost_custom_id():
    lost = LostQueue(Queue("bull", "mails"))
    lost.add(b"ann", 5)
    lost.mark_present(b"bob", 5)
    assert lost.jobs == 1
    lost.mark_present(b"ann-5", 5)
    assert lost.jobs == 0
