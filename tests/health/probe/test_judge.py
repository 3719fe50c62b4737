"""Tests for how the probe evaluates queue samples."""

import pytest

from sturdis.health.probe import evaluation
from sturdis.health.probe.evaluation import Sample, State
from sturdis.model.bullmq.queues import Queue, QueueSnapshot

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")


def waiting(next_job: str = "7", release: str = "") -> Sample:
    counts = {"waiting": 2, "completed": 5}
    return Sample(QueueSnapshot(MAILS, counts, next_jobs=(next_job,), release=release))


def test_moving_queue_is_healthy():
    assert evaluation.reason(waiting(), waiting()) == ""
    assert evaluation.reason(waiting(), waiting("8")) == "jobs are being processed, 2 waiting"


def test_prioritized_and_overdue_jobs_count_as_waiting():
    for queue in (QueueSnapshot(MAILS, {"prioritized": 1}), QueueSnapshot(MAILS, due=1)):
        assert evaluation.reason(Sample(queue), Sample(queue)) == ""


def test_no_worker_restart_while_the_server_refuses_writes():
    verdict = evaluation.conclude("bull:mails", waiting(), {"OOM": 9}, 30)
    assert verdict.state is State.UNKNOWN
    assert "rejecting writes (OOM)" in verdict.why


@pytest.mark.parametrize(
    ("release", "advice"),
    [
        ("6.3.0", "Restart the workers, and upgrade BullMQ 6.3.0 to 6.3.3"),
        ("6.7.12", "Restart the workers"),
        ("", "Restart the workers"),
    ],
)
def test_a_release_that_is_known_to_hang_is_named(release, advice):
    verdict = evaluation.conclude("bull:mails", waiting(release=release), {}, 30)
    assert verdict.state is State.STUCK
    assert verdict.why == f"2 jobs are waiting, and no job was picked up in 30s. {advice}"
