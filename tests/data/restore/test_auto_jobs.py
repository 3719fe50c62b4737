"""No job that may have run is restored automatically, and every other job is."""

import random

import pytest

from sturdis.access.bullmq.export_format import JobLine, QueueLine, SchedulerLine
from sturdis.access.bullmq.restore.conflicts import get_job_key
from sturdis.data.ledger.rollbacks import PreRestartJob, find_cutoff
from sturdis.data.restore.auto.jobs import RerunRisk, select_withheld
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER

pytestmark = pytest.mark.pure

UNTIL_MS = 1_800_000_000_000

# The state, when the job is due, and the queues in which a worker can have finished it.
KINDS = (
    ("waiting", 0, {"running"}),
    ("prioritized", 0, {"running"}),
    ("active", 0, {"running", "paused"}),
    ("delayed", UNTIL_MS - 1, {"running"}),
    ("delayed", UNTIL_MS + 10_000, set()),
    ("failed", 0, set()),
    ("completed", 0, set()),
)

PAUSE = QueueLine(prefix="bull", queue="paused", major=6, settings={}, is_paused=True, last_id=0)


def build_job(queue, job_id, state, due_ms=0, **fields):
    score = str(due_ms * DELAY_SCORE_MULTIPLIER)
    fields = {"timestamp": "1", **fields}
    return JobLine(prefix="bull", queue=queue, id=job_id, state=state, place=score, fields=fields)


@pytest.mark.parametrize("seed", range(20))
def test_withholds_exactly_the_jobs_and_flows_that_a_worker_can_have_touched(seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    lines = [PAUSE]
    expected = set()
    for number in range(40):
        is_flow = rng.random() < 0.5
        group = [build_job("running", f"p{number}", "waiting-children")] if is_flow else []
        fields = {"parentKey": f"bull:running:p{number}"} if is_flow else {}
        is_touched = False
        for child in range(rng.randint(1, 3) if is_flow else 1):
            queue = rng.choice(["running", "paused"])
            state, due_ms, runs_in = rng.choice(KINDS)
            group.append(build_job(queue, f"{number}-{child}", state, due_ms, **fields))
            is_touched |= queue in runs_in
        lines += group
        expected.update(map(get_job_key, group if is_touched else ()))
    rng.shuffle(lines)

    assert select_withheld(lambda: lines, RerunRisk(UNTIL_MS)) == expected
    assert select_withheld(lambda: lines, RerunRisk()) == set()


def test_scheduler_keeps_its_next_job_even_if_that_was_due():
    scheduler = SchedulerLine(prefix="bull", queue="running", id="tick", next="5", fields={})
    lines = [build_job("running", "repeat:tick:5", "delayed", 5), scheduler]
    assert select_withheld(lambda: lines, RerunRisk(UNTIL_MS)) == set()


def test_job_with_unknown_history_is_never_restored_automatically():
    lines = [build_job("running", job_id, "waiting") for job_id in "12"]
    lines[1].is_untraced = True
    assert select_withheld(lambda: lines, RerunRisk()) == set()
    doubts = RerunRisk(had_data=True)
    assert select_withheld(lambda: lines, doubts) == {get_job_key(lines[1])}


@pytest.mark.parametrize("seed", range(20))
def test_cutoff_time_never_misclassifies_job_near_snapshot(seed):
    """Simulate a rollback, after which workers run some jobs and producers reuse some IDs."""
    rng = random.Random(seed)  # noqa: S311  a seed
    for _ in range(30):
        saved_counter = rng.randint(0, 30)
        counter = saved_counter + rng.choice([0, 3, 50])
        remaining = rng.choice([0, 0.2, 0.9])
        jobs = {}
        for position in range(1, 31):
            number = position if rng.random() < 0.7 else 0
            presence = "missing"
            if position <= counter and rng.random() < remaining:
                presence = "present" if position <= saved_counter else "id_reused"
            timestamp = UNTIL_MS + 1_000 * position + rng.randint(-2_000, 2_000)
            jobs[position] = PreRestartJob(number, timestamp, presence)

        cutoff = find_cutoff(jobs.values(), counter)
        for position, job in jobs.items():
            side = cutoff.locate(job.number, job.timestamp)
            assert side != ("lost" if position <= saved_counter else "kept")
            assert side == "lost" or job.number <= counter


def test_low_id_from_after_a_counter_reset_does_not_place_a_job_in_the_snapshot():
    survivor = PreRestartJob(20, UNTIL_MS, "present")
    newer = PreRestartJob(1, UNTIL_MS + 60_000, "missing")
    assert find_cutoff([survivor, newer], counter=20).locate(*newer[:2]) == "unknown"
