"""An outage counts as a restart only with evidence that the old server process stopped soon."""

import random

import pytest

from sturdis.data.archive.process.downtime import MAX_RESTART_SECONDS, MAX_UNSEEN_SECONDS, Downtime


def build_failure(cause):
    error = RuntimeError("cannot connect")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("seed", range(5))
def test_restart_is_assumed_only_if_the_old_process_ran_briefly(seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    verdicts = set()
    for _trial in range(200):
        stopped_at = rng.uniform(0, 3 * MAX_UNSEEN_SECONDS)
        started_at = stopped_at + rng.uniform(0, 2 * MAX_RESTART_SECONDS)
        healed_at = rng.choice([0, rng.uniform(0, MAX_RESTART_SECONDS)])
        downtime = Downtime("old", 0)
        now = 0.0
        while now < max(healed_at, started_at):
            is_refused = now >= max(healed_at, stopped_at)
            cause = ConnectionRefusedError() if is_refused else TimeoutError()
            downtime.record_failure(build_failure(cause), now)
            now += 0.5
        downtime.record_answer("new", now)
        is_restart = downtime.was_only_restart("new")
        verdicts.add(is_restart)
        if is_restart:
            assert stopped_at <= MAX_UNSEEN_SECONDS
            assert started_at < MAX_RESTART_SECONDS
        else:
            is_late = max(healed_at, stopped_at) > MAX_UNSEEN_SECONDS - 0.5
            assert is_late or now >= MAX_RESTART_SECONDS
    assert verdicts == {False, True}


def test_new_server_can_run_jobs_during_a_network_cut():
    downtime = Downtime("old", 0)
    downtime.record_failure(build_failure(ConnectionRefusedError()), 1)
    downtime.record_failure(build_failure(TimeoutError()), 5)
    downtime.record_answer("new", 2 + MAX_UNSEEN_SECONDS)
    assert not downtime.was_only_restart("new")


@pytest.mark.parametrize("first", ["old", "between"])
def test_any_process_that_answered_in_between_may_have_run_jobs(first):
    downtime = Downtime("old", 0)
    downtime.record_answer(first, 1)
    downtime.record_answer("new", 2)
    assert not downtime.was_only_restart("new")


def test_server_that_waits_for_its_replicas_at_shutdown_runs_no_jobs():
    downtime = Downtime("old", 0)
    for now in range(10):
        downtime.record_pause("old", now)
    downtime.record_answer("new", 11)
    assert downtime.was_only_restart("new")
