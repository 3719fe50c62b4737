"""Tests for how the probe evaluates queue samples."""

import pytest
from msgspec.structs import replace

from sturdis.health.probe import evaluation
from sturdis.health.probe.evaluation import ProbeSample, ProbeStatus
from sturdis.model.bullmq.queues import Queue, QueueSnapshot

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")


def make_waiting_sample(next_job: str = "7", release: str = "") -> ProbeSample:
    counts = {"waiting": 2, "completed": 5}
    return ProbeSample(QueueSnapshot(MAILS, counts, next_jobs=(next_job,), release=release))


def test_queue_that_processes_jobs_is_healthy():
    assert evaluation.find_healthy_reason(make_waiting_sample(), make_waiting_sample()) == ""
    assert (
        evaluation.find_healthy_reason(
            make_waiting_sample(), replace(make_waiting_sample("8"), has_started_job=True)
        )
        == "jobs are being processed, 2 waiting"
    )


def test_new_job_at_list_head_does_not_count_as_progress():
    assert evaluation.find_healthy_reason(make_waiting_sample(), make_waiting_sample("8")) == ""


def test_prioritized_and_overdue_jobs_count_as_waiting():
    for queue in (QueueSnapshot(MAILS, {"prioritized": 1}), QueueSnapshot(MAILS, due=1)):
        assert evaluation.find_healthy_reason(ProbeSample(queue), ProbeSample(queue)) == ""


def test_no_worker_restart_while_the_server_refuses_writes():
    verdict = evaluation.evaluate_stuck_queue("bull:mails", make_waiting_sample(), {"OOM": 9}, 30)
    assert verdict.state is ProbeStatus.UNKNOWN
    assert "rejecting writes (OOM)" in verdict.why


@pytest.mark.parametrize(
    ("release", "advice"),
    [
        ("6.3.0", "Restart the workers, and upgrade BullMQ 6.3.0 to 6.3.3"),
        ("6.7.12", "Restart the workers"),
        ("", "Restart the workers"),
    ],
)
def test_version_that_is_known_to_hang_is_reported(release, advice):
    verdict = evaluation.evaluate_stuck_queue(
        "bull:mails", make_waiting_sample(release=release), {}, 30
    )
    assert verdict.state is ProbeStatus.STUCK
    assert verdict.why == f"2 jobs are waiting, and no job was picked up in 30s. {advice}"
