"""Logged errors are linked to a queue only through the jobs that they name."""

import random

import pytest
from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.facts import KeyCheck
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.logs import findings, job_links, merging
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.spec import Spec
from tests.support.answers import scan_log
from tests.support.live_facts import IDLE, MAILS, WORKER, make_running_server, queue

pytestmark = pytest.mark.pure

STALLED = SampledJob("", started=9, finished=9, stalls=2, error="Missing lock for job 1")


def make_stalling_queue(name, job_id):
    sample = replace(IDLE, queue=Queue("bull", name), counts={"failed": 1})
    return queue(
        sample,
        history=RecentQueueHistory(
            [HistoryEvent(10, "added")], failed=[replace(STALLED, id=job_id)]
        ),
    )[0]


def test_attaches_a_lock_error_only_to_the_queue_that_has_its_job():
    rng = random.Random(1)  # noqa: S311
    job_ids = ["1", "12", "Order-7", "repeat:ab:17", "digest"]
    for _trial in range(30):
        jobs = {name: rng.choice(job_ids) for name in "abc"}
        queues = [make_stalling_queue(*pair) for pair in jobs.items()]
        workers = [replace(WORKER, name=each.queue.worker_names[0]) for each in queues]
        report = run.diagnose_server(Spec(), make_running_server(queues=queues, clients=workers))
        logged_id = rng.choice(job_ids)
        scan = scan_log([f"Job failed: Missing lock for job {logged_id}. finished\n".encode()])
        logged = findings.diagnose_logs("log", scan).found
        places = job_links.locate_lock_errors(scan, report)
        merged = merging.merge_findings(logged, report.found, places)
        owners = [name for name in jobs if jobs[name] == logged_id]
        expected = owners if len(owners) == 1 else [""]
        assert [finding.queue for finding in merged if "in line 1" in finding.seen] == expected


@pytest.mark.parametrize(
    ("text", "is_linked"),
    [("job 17", True), ("parent job bull:mails:17", True), ("jobId=17", True),
     ("job 170", False), ("user 17", False), ("job bull:other:17", False)],
)  # fmt: skip
def test_lists_the_errors_that_name_a_stuck_parent(text, is_linked):
    check = KeyCheck([QueueProblem(ProblemKind.CHILD_GONE, MAILS, 1, ("17",))])
    report = run.diagnose_server(Spec(), make_running_server(queues=queue(IDLE), check=check))
    scan = scan_log([f"Error: upload rejected for {text}\n".encode()])
    by_id = {finding.id: finding for finding in job_links.link_stuck_parents(scan, report)}
    assert ("upload rejected" in by_id["flows.stuck"].seen) == is_linked
