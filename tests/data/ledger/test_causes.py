"""How the change log folds events, and how a loss without proof gets its cause."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.ledger.causes import SilentLoss, name_silent_loss
from sturdis.model.bullmq.changes import merge_events
from sturdis.model.bullmq.events import STATE_CHANGE_EVENTS, Event

pytestmark = pytest.mark.pure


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
    ],
)
def test_classifies_jobs_removed_without_event(signs, kind):
    usual = {"jobs": 4, "has_older_survivor": False, "hides_removals": False}
    assert name_silent_loss(SilentLoss(**usual | signs)) == kind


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
