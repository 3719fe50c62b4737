"""Every acknowledged job has one fate, and what is lost is a number."""

import itertools
from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.drill import events, ledger
from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    AddOutcomeUnknown,
    AddRejected,
    JobProcessed,
    JobState,
    ScannedJob,
)
from sturdis.drill.ledger import STALLED_REASON, JobLedger, JobOutcome, UnacknowledgedCounts
from tests.support.drills import (
    Drill,
    acknowledged,
    any_event,
    done,
    drills,
    killed,
    make_drill,
    started,
)

pytestmark = pytest.mark.pure


def account(left: Drill) -> JobLedger:
    return ledger.build_ledger(left.events, left.survey)


def collect_uuids(
    left: Drill, kind: type[AddAcknowledged | JobProcessed | AddAttempted]
) -> set[str]:
    return {event.uuid for event in left.events if isinstance(event, kind)}


@pytest.mark.slow
@given(drills)
def test_every_acknowledged_job_has_exactly_one_outcome(left):
    entries = account(left).entries
    assert Counter(entry.uuid for entry in entries) == Counter(collect_uuids(left, AddAcknowledged))
    assert {entry.fate for entry in entries} == account(left).outcome_counts.keys()
    assert sum(account(left).outcome_counts.values()) == len(entries)


@pytest.mark.slow
@given(drills)
def test_every_add_is_acknowledged_refused_or_in_doubt(left):
    accounting = account(left)
    assert accounting.asked == len(collect_uuids(left, AddAttempted))
    assert (
        accounting.asked
        == len(accounting.entries) + accounting.unpromised.in_doubt + accounting.unpromised.rejected
    )


@pytest.mark.slow
@given(drills)
def test_job_is_lost_if_neither_done_nor_in_redis(left):
    there = collect_uuids(left, JobProcessed) | {job.uuid for job in left.survey.jobs}
    lost = {entry.uuid for entry in account(left).filter_by_outcome(JobOutcome.LOST)}
    assert lost == collect_uuids(left, AddAcknowledged) - there


@pytest.mark.slow
@given(drills, st.randoms(use_true_random=False))
def test_ledger_ignores_event_order_and_repeats(left, random):
    duplicated = [*left.events, *left.events]
    random.shuffle(duplicated)
    assert ledger.build_ledger(duplicated, left.survey) == account(left)


@pytest.mark.slow
@given(drills)
def test_job_without_any_trace_is_lost(left):
    for entry in account(left).entries:
        events_left = [
            event
            for event in left.events
            if not (isinstance(event, JobProcessed) and event.uuid == entry.uuid)
        ]
        jobs_left = tuple(job for job in left.survey.jobs if job.uuid != entry.uuid)
        now = ledger.build_ledger(events_left, msgspec.structs.replace(left.survey, jobs=jobs_left))
        others = [(job.uuid, job.fate) for job in account(left).entries if job.uuid != entry.uuid]
        assert [(job.uuid, job.fate) for job in now.entries if job.uuid != entry.uuid] == others
        assert entry.uuid in {job.uuid for job in now.filter_by_outcome(JobOutcome.LOST)}


@pytest.mark.slow
@given(drills)
def test_done_event_marks_a_job_processed(left):
    for entry in account(left).entries:
        now = ledger.build_ledger([*left.events, done(entry.uuid)], left.survey)
        assert entry.uuid in {job.uuid for job in now.filter_by_outcome(JobOutcome.PROCESSED)}


@pytest.mark.parametrize(
    ("state", "reason", "fate", "detail"),
    [
        (JobState.WAIT, "", JobOutcome.PENDING, "wait"),
        (JobState.PAUSED, "", JobOutcome.PENDING, "paused"),
        (JobState.ACTIVE, "", JobOutcome.PENDING, "active"),
        (JobState.DELAYED, "", JobOutcome.PENDING, "delayed"),
        (JobState.PRIORITIZED, "", JobOutcome.PENDING, "prioritized"),
        (JobState.WAITING_CHILDREN, "", JobOutcome.PENDING, "waiting-children"),
        (JobState.COMPLETED, "", JobOutcome.UNLOGGED, ""),
        (JobState.FAILED, "no such file", JobOutcome.FAILED, "no such file"),
        (JobState.FAILED, STALLED_REASON, JobOutcome.STALLED, STALLED_REASON),
        (JobState.ORPHAN, "", JobOutcome.ORPHAN, ""),
    ],
)
def test_outcome_of_unprocessed_job_comes_from_redis_state(state, reason, fate, detail):
    left = make_drill(*acknowledged("a"), ScannedJob("a", "1", state, reason))
    (entry,) = account(left).entries
    assert entry.fate == fate
    assert entry.detail == detail


def test_prefers_runnable_copy_of_duplicated_job():
    copies = ScannedJob("a", "1", JobState.ORPHAN), ScannedJob("a", "2", JobState.WAIT)
    assert account(make_drill(*acknowledged("a"), *copies)).outcome_counts == {
        JobOutcome.PENDING: 1
    }


def test_jobs_are_identified_by_uuid():
    taken_over = make_drill(*acknowledged("a", 10), *acknowledged("b", 20), done("b"))
    assert [entry.uuid for entry in account(taken_over).filter_by_outcome(JobOutcome.LOST)] == ["a"]


def test_unacknowledged_jobs_are_never_counted_as_lost():
    left = make_drill(
        AddAttempted(1, "doubt", "queue", "plain"),
        AddOutcomeUnknown(2, "doubt", "Connection closed"),
        AddAttempted(1, "doubt-there", "queue", "plain"),
        AddOutcomeUnknown(2, "doubt-there", "timeout"),
        AddAttempted(1, "no-answer", "queue", "plain"),
        AddAttempted(1, "refused", "queue", "plain"),
        AddRejected(2, "refused", "OOM command not allowed"),
        AddAttempted(1, "refused-there", "queue", "plain"),
        AddRejected(2, "refused-there", "OOM command"),
        started("doubt-there"),
        ScannedJob("refused-there", "2", JobState.WAIT),
    )
    accounting = account(left)
    assert accounting.unpromised == UnacknowledgedCounts(
        in_doubt=3, in_doubt_there=1, rejected=2, rejected_there=1
    )
    assert accounting.entries == ()
    assert accounting.asked == 5


def test_reports_parent_started_before_its_children():
    family = (
        *acknowledged("parent"),
        AddAttempted(9, "child", "queue", "child", parent="parent"),
        AddAcknowledged(10, "child", "2"),
        started("parent", 50),
    )
    assert account(make_drill(*family, done("child", 50))).parents_early == ()
    assert account(make_drill(*family, done("child", 51))).parents_early == ("parent",)
    assert account(make_drill(*family)).parents_early == ("parent",)


def test_reports_delayed_job_started_early():
    add_events = (
        AddAttempted(at=1000, uuid="a", queue="queue", kind="delayed", delay=500),
        AddAcknowledged(1001, "a", "1"),
    )
    assert account(make_drill(*add_events, started("a", 1499))).delayed_early == ()  # clients round
    assert account(make_drill(*add_events, started("a", 1498))).delayed_early == ("a",)
    assert account(make_drill(*add_events)).last_due == 1500


def test_reports_unexpected_job():
    assert account(
        make_drill(done("ghost"), ScannedJob("ghost", "1", JobState.COMPLETED))
    ).strangers == ("ghost",)


@given(any_event)
def test_event_round_trips_through_the_log(event):
    assert events.decode(events.encode(event)) == event


@given(any_event, st.data())
def test_partial_line_is_not_an_event(event, data):
    line = events.encode(event)
    assert events.decode(line[: data.draw(st.integers(0, len(line) - 2))]) is None


@pytest.mark.parametrize(
    ("state", "fate"), [(JobState.FAILED, JobOutcome.HELD), (JobState.ACTIVE, JobOutcome.PENDING)]
)
def test_only_a_failed_child_blocks_its_parent(state, fate):
    child = AddAttempted(9, "child", "queue", "child", parent="parent")
    left = make_drill(
        *acknowledged("parent"),
        child,
        AddAcknowledged(10, "child", "2"),
        done("child", job_id="2"),
        ScannedJob("parent", "1", JobState.WAITING_CHILDREN),
        ScannedJob("child", "2", state, "Missing lock"),
    )
    assert {job.uuid: job.fate for job in account(left).entries} == {
        "parent": fate,
        "child": JobOutcome.PROCESSED,
    }


def test_records_older_job_confused_by_id_reuse_after_a_kill():
    left = make_drill(
        *acknowledged("old", 10), *killed(1, 50), *acknowledged("new", 200), started("old", 220)
    )
    account = ledger.build_ledger(left.events, left.survey)
    assert {entry.uuid: entry.taken_for for entry in account.entries} == {"old": "", "new": "old"}


@pytest.mark.parametrize(
    ("hanging", "seconds", "idle"),
    [((), 20, 0), ((("a", "one"),), 20, 1), ((("a", "one"),), 5, None)],
)
def test_counts_workers_stuck_after_a_kill(hanging, seconds, idle):
    workers = set(itertools.product("ab", ("one", "two")))
    served = (
        *((who, 10) for who in workers),
        *((who, 1000) for who in workers),  # one that hangs still works off what had gathered
        *((who, 1000 * seconds) for who in workers - {*hanging}),
    )
    left = make_drill(
        *killed(1, 50),
        *(
            event
            for number, ((worker, queue), time_ms) in enumerate(served)
            for event in (
                AddAttempted(time_ms, str(number), queue, "plain"),
                AddAcknowledged(time_ms, str(number), str(number)),
                JobProcessed(
                    at=time_ms, uuid=str(number), job_id=str(number), worker=worker, starts=1
                ),
            )
        ),
    )
    assert ledger.compute_metrics(account(left), left.events)["idle_workers"] == idle
