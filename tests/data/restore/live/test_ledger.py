"""The live trial checker finds every fault and allows only documented exceptions."""

import pytest

from tests.data.restore.live import ledger
from tests.data.restore.live.ledger import Facts, Stored

pytestmark = pytest.mark.pure

EARLY, RECENT, LOSS, BETWEEN, RESTORE, LATE = 1_000, 9_000, 10_000, 12_000, 15_000, 20_000

NEXT_JOBS = [Stored("q", name, "delayed", scheduler=name) for name in ledger.SCHEDULERS]


def added(time):
    return [{"event": "added", "uid": "a", "sent": time, "time": time}]


def ran(began, ended=None, *, is_confirmed=True, missing=()):
    run = {"uid": "a", "run": began, "time": ended or began}
    return [
        {**run, "event": "started", "time": began, "fetched": began, "queue": "q", "id": "1"},
        {**run, "event": "finished", "missing": missing},
        *[{**run, "event": "confirmed"}] * is_confirmed,
    ]


def left_in(state):
    return [*NEXT_JOBS, Stored("q", "1", state, "a")]


def judged(events, **changes):
    """Return the faults and the excuses, after a restart in replication mode by default."""
    facts = {
        "mode": "stream", "loss": "restart", "stored_until": LOSS, "loss_began": LOSS,
        "loss_ended": LOSS, "restore_began": RESTORE, "restore_ended": RESTORE + 1_000,
        "remaining": NEXT_JOBS,
    }  # fmt: skip
    verdict = ledger.judge(events, Facts(**facts | changes))
    return [*verdict.faults], [*verdict.excused]


def test_a_job_that_ran_once_is_fine():
    assert judged(added(EARLY) + ran(LATE)) == ([], [])


def test_only_a_job_that_the_backup_may_have_missed_may_be_lost():
    assert judged(added(RECENT)) == ([], [ledger.RECENT_LOST])
    assert judged(added(EARLY), stored_until=EARLY) == ([], [ledger.RECENT_LOST])
    assert judged(added(EARLY)) == (["never ran"], [])
    assert judged(added(BETWEEN)) == (["never ran"], [])
    assert judged(added(RECENT), loss="none") == (["never ran"], [])


def test_a_finished_job_runs_again_only_if_the_backup_may_have_missed_its_run():
    recent = added(EARLY) + ran(RECENT) + ran(LATE)
    assert judged(recent) == ([], [ledger.RECENT_REPEATED])
    assert judged(recent, loss="flushall") == (["ran twice"], [])
    assert judged(recent, loss="flushall", mode="exports") == ([], [ledger.RECENT_REPEATED])
    assert judged(added(EARLY) + ran(EARLY) + ran(LATE)) == (["ran twice"], [])
    assert judged(added(EARLY) + ran(BETWEEN) + ran(LATE)) == (["ran twice"], [])


def test_a_rollback_excuses_only_the_jobs_in_its_snapshot():
    events = added(EARLY) + ran(EARLY + 500) + ran(BETWEEN)
    assert judged(events, snapshot=(EARLY + 1, EARLY + 2)) == ([], [ledger.ROLLED_BACK])
    assert judged(events, snapshot=(EARLY - 2, EARLY - 1)) == (["ran twice"], [])


def test_an_active_job_comes_back_as_failed_unless_the_restore_is_automatic():
    active = added(EARLY) + ran(EARLY, BETWEEN, is_confirmed=False)
    failed = left_in("failed")
    assert judged(active, remaining=failed) == ([], [ledger.ACTIVE_FAILED])
    assert judged(active, remaining=failed, auto=True) == (["ran, but is in failed"], [])
    assert judged(added(EARLY), remaining=failed) == (["never ran, is in failed"], [])

    assert judged(active + ran(LATE)) == (["ran twice"], [])
    assert judged(active + ran(LATE), auto=True) == ([], [ledger.ACTIVE_REPEATED])
    assert judged(active + ran(LATE), retried=["a"]) == ([], [ledger.ACTIVE_REPEATED])


def test_a_parent_must_run_with_all_results_unless_the_loss_released_it():
    fault = (["parent ran without all results"], [])
    early = added(EARLY) + ran(BETWEEN, missing=["child"])
    assert judged(early, loss="drain") == ([], [ledger.RELEASED_PARENT])
    assert judged(early) == fault
    assert judged(added(EARLY) + ran(RESTORE + 1, missing=["child"]), loss="drain") == fault
    assert judged(added(RECENT), remaining=left_in("waiting-children")) == (["parent hangs"], [])


def test_a_held_job_may_be_lost_only_if_it_or_its_key_was_evicted():
    started, *ended = ran(EARLY)
    events = [started | {"followUp": "b"}, *ended, added(EARLY)[0] | {"uid": "b"}]
    held = "bull:syncs:dn:a"
    assert judged(events, evicted=[held]) == ([], [ledger.EVICTED_HELD_JOB])
    assert judged(events, evicted=["bull:q:1"]) == (["never ran"], [])
    assert judged(events) == (["never ran"], [])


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
def test_faults_of_schedulers_queues_and_commands_are_found(changes, fault):
    assert judged([], **changes) == ([fault], [])


ALL_NEXT_JOBS = [
    *NEXT_JOBS,
    *(Stored("q", name, "delayed", scheduler=name) for name in ledger.SLOW_SCHEDULERS),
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
    return judged(events, **facts | changes)


def test_a_restart_excuses_nothing_that_the_backup_had_stored():
    assert judge_restart(added(RECENT)) == ([], [ledger.RECENT_LOST])
    assert judge_restart(added(RECENT - 1)) == (["never ran"], [])
    assert judge_restart(added(EARLY) + ran(RECENT) + ran(LATE)) == ([], [ledger.RECENT_REPEATED])
    assert judge_restart(added(EARLY) + ran(RECENT - 1) + ran(LATE)) == RAN_TWICE


def test_only_a_manual_restore_repeats_jobs_after_a_long_unobserved_period():
    events = added(EARLY) + ran(RECENT) + ran(LATE)
    excused = ([], [ledger.UNOBSERVED_REPEATED])
    long_period = {"loss_began": EARLY, "backup_stopped": EARLY}
    assert judge_restart(events, loss_began=RECENT, backup_stopped=RECENT) == excused
    assert judge_restart(events, **long_period) == RAN_TWICE
    assert judge_restart(events, **long_period, restore_began=RESTORE) == excused


def test_a_job_of_the_snapshot_runs_only_once_on_the_new_server():
    events = added(EARLY) + ran(BETWEEN) + ran(LATE)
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
def test_a_job_that_is_not_due_comes_back_automatically(states, faults):
    events = [event | {"uid": "reminder-1"} for event in added(EARLY) + ran(LATE)]
    jobs = [Stored("q", "1", state, "reminder-1") for state in states]
    assert judge_restart(events, after_auto_restore=ALL_NEXT_JOBS + jobs) == (faults, [])


def test_an_observed_restart_leaves_no_open_loss():
    assert judge_restart([], may_have_run=1) == (["left open although observed"], [])
    assert judge_restart([], may_have_run=1, backup_stopped=RECENT) == ([], [])
