"""The live trial checker finds every fault and allows only documented exceptions."""

import pytest

from tests.data.restore.live import ledger
from tests.data.restore.live.ledger import Facts, StoredJob

pytestmark = pytest.mark.pure

EARLY = 1_000
RECENT = 9_000
LOSS = 10_000
BETWEEN = 12_000
RESTORE = 15_000
LATE = 20_000

NEXT_JOBS = [StoredJob("q", name, "delayed", scheduler=name) for name in ledger.SCHEDULERS]


def make_add_events(time):
    return [{"event": "added", "uid": "a", "sent": time, "time": time}]


def make_run_events(began, ended=None, *, is_confirmed=True, missing=()):
    run = {"uid": "a", "run": began, "time": ended or began}
    return [
        {**run, "event": "started", "time": began, "fetched": began, "queue": "q", "id": "1"},
        {**run, "event": "finished", "missing": missing},
        *([{**run, "event": "confirmed"}] if is_confirmed else []),
    ]


def make_remaining_jobs(state):
    return [*NEXT_JOBS, StoredJob("q", "1", state, "a")]


def evaluate(events, **changes):
    """Return the faults and the excuses, after a restart in replication mode by default."""
    facts = {
        "mode": "stream",
        "loss": "restart",
        "stored_until": LOSS,
        "loss_began": LOSS,
        "loss_ended": LOSS,
        "restore_began": RESTORE,
        "restore_ended": RESTORE + 1_000,
        "remaining": NEXT_JOBS,
    }
    verdict = ledger.judge(events, Facts(**facts | changes))
    return [*verdict.faults], [*verdict.excused]


def test_accepts_job_that_ran_once():
    assert evaluate(make_add_events(EARLY) + make_run_events(LATE)) == ([], [])


def test_only_a_job_that_the_backup_may_have_missed_may_be_lost():
    assert evaluate(make_add_events(RECENT)) == ([], [ledger.RECENT_LOST])
    assert evaluate(make_add_events(EARLY), stored_until=EARLY) == ([], [ledger.RECENT_LOST])
    assert evaluate(make_add_events(EARLY)) == (["never ran"], [])
    assert evaluate(make_add_events(BETWEEN)) == (["never ran"], [])
    assert evaluate(make_add_events(RECENT), loss="none") == (["never ran"], [])


def test_finished_job_runs_again_only_if_the_backup_may_have_missed_its_run():
    recent = make_add_events(EARLY) + make_run_events(RECENT) + make_run_events(LATE)
    assert evaluate(recent) == ([], [ledger.RECENT_REPEATED])
    assert evaluate(recent, loss="flushall") == (["ran twice"], [])
    assert evaluate(recent, loss="flushall", mode="exports") == ([], [ledger.RECENT_REPEATED])
    assert evaluate(make_add_events(EARLY) + make_run_events(EARLY) + make_run_events(LATE)) == (
        ["ran twice"],
        [],
    )
    assert evaluate(make_add_events(EARLY) + make_run_events(BETWEEN) + make_run_events(LATE)) == (
        ["ran twice"],
        [],
    )


def test_after_rollback_only_jobs_in_snapshot_may_run_twice():
    events = make_add_events(EARLY) + make_run_events(EARLY + 500) + make_run_events(BETWEEN)
    assert evaluate(events, snapshot=(EARLY + 1, EARLY + 2)) == ([], [ledger.ROLLED_BACK])
    assert evaluate(events, snapshot=(EARLY - 2, EARLY - 1)) == (["ran twice"], [])


def test_active_job_comes_back_as_failed_unless_the_restore_is_automatic():
    active = make_add_events(EARLY) + make_run_events(EARLY, BETWEEN, is_confirmed=False)
    failed = make_remaining_jobs("failed")
    assert evaluate(active, remaining=failed) == ([], [ledger.ACTIVE_FAILED])
    assert evaluate(active, remaining=failed, auto=True) == (["ran, but is in failed"], [])
    assert evaluate(make_add_events(EARLY), remaining=failed) == (["never ran, is in failed"], [])

    assert evaluate(active + make_run_events(LATE)) == (["ran twice"], [])
    assert evaluate(active + make_run_events(LATE), auto=True) == ([], [ledger.ACTIVE_REPEATED])
    assert evaluate(active + make_run_events(LATE), retried=["a"]) == ([], [ledger.ACTIVE_REPEATED])


def test_parent_must_run_with_all_results_unless_the_loss_released_it():
    fault = (["parent ran without all results"], [])
    early = make_add_events(EARLY) + make_run_events(BETWEEN, missing=["child"])
    assert evaluate(early, loss="drain") == ([], [ledger.RELEASED_PARENT])
    assert evaluate(early) == fault
    assert (
        evaluate(
            make_add_events(EARLY) + make_run_events(RESTORE + 1, missing=["child"]), loss="drain"
        )
        == fault
    )
    assert evaluate(make_add_events(RECENT), remaining=make_remaining_jobs("waiting-children")) == (
        ["parent hangs"],
        [],
    )


def make_parent_events(fetched, finished, added=EARLY):
    started, *ended = make_run_events(finished, missing=["child"], is_confirmed=False)
    return [*make_add_events(added), started | {"fetched": fetched}, *ended]


@pytest.mark.parametrize("loss", ["flushall", "unseen-flush", "restart", "rollback", "obliterate"])
def test_parent_may_miss_results_if_it_was_active_during_the_loss(loss):
    events = make_parent_events(LOSS - 1, LOSS + 1)
    assert evaluate(events, loss=loss) == ([], [ledger.ACTIVE_PARENT])


@pytest.mark.parametrize(
    ("fetched", "finished", "changes"),
    [
        pytest.param(RECENT, LOSS - 1, {}, id="finished before the loss"),
        pytest.param(LOSS + 1, BETWEEN, {}, id="fetched after the loss"),
        pytest.param(RECENT, RESTORE, {}, id="active during the restore"),
        pytest.param(LATE, LATE, {}, id="restored"),
        pytest.param(RECENT, BETWEEN, {"loss": "none"}, id="no loss"),
        pytest.param(RECENT, BETWEEN, {"auto": True}, id="not repeated automatically"),
    ],
)
def test_missing_child_results_fail_for_unaffected_parents(fetched, finished, changes):
    events = make_parent_events(fetched, finished)
    assert evaluate(events, **changes) == (["parent ran without all results"], [])


def test_automatic_restore_cannot_repeat_a_parent_that_the_backup_missed():
    events = make_parent_events(RECENT, BETWEEN, added=RECENT)
    assert evaluate(events, auto=True, restore_began=0) == ([], [ledger.ACTIVE_PARENT])


@pytest.mark.parametrize("auto", [False, True])
def test_rerun_parent_must_have_its_child_results(auto):
    events = make_parent_events(RECENT, BETWEEN, added=RECENT)
    assert evaluate(events + make_run_events(LATE), auto=auto)[0] == []
    faults, _excused = evaluate(events + make_run_events(LATE, missing=["child"]), auto=auto)
    assert faults == ["parent ran without all results"]


def test_held_job_may_be_lost_only_if_it_or_its_key_was_evicted():
    started, *ended = make_run_events(EARLY)
    events = [started | {"followUp": "b"}, *ended, make_add_events(EARLY)[0] | {"uid": "b"}]
    held = "bull:syncs:dn:a"
    assert evaluate(events, evicted=[held]) == ([], [ledger.EVICTED_HELD_JOB])
    assert evaluate(events, evicted=["bull:q:1"]) == (["never ran"], [])
    assert evaluate(events) == (["never ran"], [])


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"remaining": NEXT_JOBS[1:]}, "scheduler dead"),
        ({"remaining": [job._replace(state="failed") for job in NEXT_JOBS]}, "scheduler dead"),
        ({"remaining": NEXT_JOBS * 2}, "scheduler doubled"),
        ({"paused": ["q"]}, "queue left paused"),
        ({"alerts": {"before": True}}, "false alert"),
        ({"alerts": {"after": False}}, "no alert"),
        ({"alerts": {"after": True}, "loss": "none"}, "false alert"),
        ({"alerts": {"end": True}}, "alert remains"),
        ({"failures": ["restore exited with 1"]}, "step failed"),
    ],
)
def test_detects_scheduler_queue_and_command_failures(changes, fault):
    assert evaluate([], **changes) == ([fault], [])


ALL_NEXT_JOBS = [
    *NEXT_JOBS,
    *(StoredJob("q", name, "delayed", scheduler=name) for name in ledger.SLOW_SCHEDULERS),
]

RAN_TWICE = (["ran twice"], [])


def judge_restart(events, **changes):
    facts = {
        "loss": "stack",
        "auto": True,
        "stored_until": RECENT,
        "restore_began": 0,
        "restart_ended": LOSS,
        "after_auto_restore": ALL_NEXT_JOBS,
        "remaining": ALL_NEXT_JOBS,
    }
    return evaluate(events, **facts | changes)


def test_restart_does_not_excuse_loss_of_backed_up_jobs():
    assert judge_restart(make_add_events(RECENT)) == ([], [ledger.RECENT_LOST])
    assert judge_restart(make_add_events(RECENT - 1)) == (["never ran"], [])
    assert judge_restart(
        make_add_events(EARLY) + make_run_events(RECENT) + make_run_events(LATE)
    ) == ([], [ledger.RECENT_REPEATED])
    assert (
        judge_restart(make_add_events(EARLY) + make_run_events(RECENT - 1) + make_run_events(LATE))
        == RAN_TWICE
    )


def test_only_a_manual_restore_repeats_jobs_after_a_long_unobserved_period():
    events = make_add_events(EARLY) + make_run_events(RECENT) + make_run_events(LATE)
    excused = ([], [ledger.UNOBSERVED_REPEATED])
    long_period = {"loss_began": EARLY, "backup_stopped": EARLY}
    assert judge_restart(events, loss_began=RECENT, backup_stopped=RECENT) == excused
    assert judge_restart(events, **long_period) == RAN_TWICE
    assert judge_restart(events, **long_period, restore_began=RESTORE) == excused


def test_job_of_the_snapshot_runs_only_once_on_the_new_server():
    events = make_add_events(EARLY) + make_run_events(BETWEEN) + make_run_events(LATE)
    rollback = {"loss": "snapshot", "snapshot": (EARLY + 1, EARLY + 2)}
    assert judge_restart(events, **rollback, library="bull") == RAN_TWICE
    manual = rollback | {"restore_began": RESTORE}
    assert judge_restart(events, **manual) == RAN_TWICE
    assert judge_restart(events, **manual, library="bull") == ([], [ledger.UNKNOWN_REPEATED])


@pytest.mark.parametrize(
    ("states", "faults"),
    [
        (["delayed"], []),
        ([], ["missing after the automatic restore"]),
        (["wait"], ["restored as wait"]),
        (["delayed", "delayed"], ["restored as delayed and delayed"]),
    ],
)
def test_job_that_is_not_due_comes_back_automatically(states, faults):
    events = [
        event | {"uid": "reminder-1"} for event in make_add_events(EARLY) + make_run_events(LATE)
    ]
    jobs = [StoredJob("q", "1", state, "reminder-1") for state in states]
    assert judge_restart(events, after_auto_restore=ALL_NEXT_JOBS + jobs) == (faults, [])


def test_observed_restart_leaves_no_unresolved_loss():
    assert judge_restart([], may_have_run=1) == (["left open although observed"], [])
    assert judge_restart([], may_have_run=1, backup_stopped=RECENT) == ([], [])
