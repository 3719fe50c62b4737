"""How the change log folds events and classifies missing jobs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive.exports.ledger.verdicts import (
    AbsentJob,
    QueueEventGap,
    SilentLossEvidence,
    classify_silent_loss,
    diagnose_missing_job,
)
from sturdis.model.bullmq.changes import merge_events
from sturdis.model.bullmq.events import STATE_CHANGE_EVENTS, Event

pytestmark = pytest.mark.pure

SEEN_RESET = QueueEventGap("reset", 5, 0, is_blind=False)
BLIND_RESET = QueueEventGap("reset", 5, 0, is_blind=True)
TRIMMED = QueueEventGap("trimmed", 3, 0, is_blind=True)


@pytest.mark.parametrize(
    ("job", "gaps", "expected"),
    [
        (AbsentJob(1, is_due=True), [], ("silent", False)),
        (AbsentJob(1, is_due=True, is_removed=True), [SEEN_RESET], ("removed", False)),
        (AbsentJob(1, is_due=True), [SEEN_RESET], ("reset", False)),
        (AbsentJob(1, is_due=True), [BLIND_RESET], ("reset", True)),
        (AbsentJob(1, is_due=False), [BLIND_RESET], ("reset", False)),
        (AbsentJob(6, is_due=True), [BLIND_RESET], ("silent", False)),
        (AbsentJob(1, is_due=True), [TRIMMED], ("unseen", True)),
        (AbsentJob(1, is_due=True), [TRIMMED, SEEN_RESET], ("reset", True)),
        (AbsentJob(4, is_due=True), [TRIMMED, SEEN_RESET], ("reset", False)),
    ],
)
def test_outcome_is_unknown_only_for_gap_after_last_event(job, gaps, expected):
    assert diagnose_missing_job(job, gaps) == expected


@pytest.mark.parametrize(
    ("signs", "kind"),
    [
        ({}, "drain"),
        ({"has_evictions": True}, "eviction"),
        ({"cleaned": 4, "finished_gone": 9}, "clean"),
        ({"cleaned": 9, "finished_gone": 9}, ""),
        ({"cleaned": 3}, "drain"),
        ({"hides_removals": True}, ""),
        ({"hides_removals": True, "jobs": 10}, "drain"),
        ({"hides_removals": True, "jobs": 10, "has_older_survivor": True}, "remove"),
        ({"hides_removals": True, "outnumber_events": True}, "drain"),
    ],
)
def test_classifies_jobs_removed_without_event(signs, kind):
    usual = {"jobs": 4, "has_older_survivor": False, "hides_removals": False}
    assert classify_silent_loss(SilentLossEvidence(**usual | signs)) == kind


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["added", *sorted(STATE_CHANGE_EVENTS - {"removed"})]),
            st.sampled_from("abc"),
        )
    )
)
def test_merging_events_keeps_new_jobs_and_final_states(history):
    events = [Event(f"{n}-0", kind, job.encode(), {}) for n, (kind, job) in enumerate(history, 1)]
    changes = merge_events(events)
    assert sorted(change.added for change in changes if change.added) == sorted(
        event.id for event in events if event.kind == "added"
    )
    last_events = [int(change.event.removesuffix("-0")) for change in changes]
    assert last_events == sorted(last_events)
    last_states = {job: kind.replace("added", "waiting") for kind, job in history}
    assert {change.id: change.state for change in changes} == last_states
