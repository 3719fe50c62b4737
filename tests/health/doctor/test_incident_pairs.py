"""When two incidents coincide, no step of `doctor` makes either of them worse.

Each incident lists what would harm it, as patterns for the text that the user reads. They are
independent of the effects that steps declare, so a missing declaration fails too.
"""

import itertools
import re
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.conflicts import defer_conflicting_steps
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.duplicate_jobs import BacklogContents
from sturdis.health.doctor.facts import (
    KeyCheck,
    QueueSamples,
    SlowCommand,
    StuckQueueTimes,
)
from sturdis.health.doctor.history import QueueLimits, RecentQueueHistory, SampledJob
from sturdis.health.doctor.replica_sample import ReplicaSample
from sturdis.health.doctor.run import diagnose_server
from sturdis.model.bullmq.failures import build_failed_job, group_failures
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import Effect, keep_together, make_step
from tests.support import healthy_facts as healthy
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    WORKER,
    make_load,
    make_outcomes,
    make_running_server,
)

pytestmark = pytest.mark.pure

MORE_WORKERS = (
    r"run more workers|increase (their concurrency|the limit (with|or call) queue\.\w+Concurrency)"
)
START_WORKERS = (
    r"\b(re)?start (them|a new one|(the|a|that) (worker|application))|worker\.run\(\), or"
)
MORE_JOBS = r"queues (retry|promote)|add the refused jobs"
RESTART_REDIS = r"restart (redis|the server)"

WARNING = re.compile(r"(do not|before you) [^.]*")


class Incident(NamedTuple):
    finding: str
    harmed_by: tuple[str, ...] = ()
    """If the incident has a queue, this applies only to the steps for that queue."""
    queue: QueueSamples | None = None
    worker: object = WORKER
    info: dict | None = None
    activity: dict | None = None


def stuck(sample=IDLE, **fields):
    return QueueSamples(sample, sample, **fields)


def backlog(copies=0, **history):
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 600, "active": 4}, counter=1000)
    after = replace(before, counts={"waiting": 630, "active": 4}, counter=1040, next_jobs=("8",))
    return QueueSamples(
        before,
        after,
        history=RecentQueueHistory(**history),
        seconds=2,
        backlog=BacklogContents(600, copies),
    )


def failing(finished, error="Timeout"):
    return stuck(
        replace(IDLE, counts={"failed": 20}, counter=finished),
        history=make_outcomes(20, finished, 5),
        failed_groups=group_failures(build_failed_job(str(job), 5, error) for job in range(20)),
    )


BUSY = replace(WORKER, flags="N", command="evalsha", age=5000)
NO_HISTORY = RecentQueueHistory()
ABANDONED_JOBS = [SampledJob(str(n), started=5 * n, lock=2, holder=str(n)) for n in range(1, 6)]
SLOW_KEYS = replace(make_load(0.1), slow=[SlowCommand(9, 2, "keys", "*", "host")])
FAILED_CHILD = QueueProblem(
    ProblemKind.CHILD_FAILED, MAILS, 1, ("1",), related=MAILS, children=("2",)
)

INCIDENTS = {
    "full memory": Incident(
        "memory.used", (MORE_WORKERS, START_WORKERS, MORE_JOBS), info={"used_memory": "640000000"}
    ),
    "OOM errors": Incident(
        "errors.rising", (MORE_WORKERS, START_WORKERS, MORE_JOBS), info={"errorstat_OOM": "count=9"}
    ),
    "eviction": Incident(
        "keys.evicted", (MORE_JOBS,), info={"evicted_keys": "7", "maxmemory_policy": "allkeys-lru"}
    ),
    "failed disk": Incident(
        "persistence.write",
        (MORE_WORKERS, MORE_JOBS, RESTART_REDIS),
        info={"aof_last_write_status": "err"},
    ),
    "too few replicas": Incident(
        "errors.rising", (MORE_WORKERS, MORE_JOBS), info={"errorstat_NOREPLICAS": "count=9"}
    ),
    "connection limit": Incident(
        "clients", (MORE_WORKERS,), info={"connected_clients": "99", "maxclients": "100"}
    ),
    "slow commands": Incident("load.costly", (MORE_WORKERS,), activity={"load": SLOW_KEYS}),
    "saturation": Incident(
        "load.costly", (MORE_WORKERS,), activity={"load": make_load(0.95, "keys")}
    ),
    "flush": Incident(
        "keys.flushed",
        (RESTART_REDIS,),
        stuck(HEALTHY_SAMPLE),
        activity={"flushes": {"flushdb": 1}},
    ),
    "clients on a replica": Incident(
        "clients.replica",
        activity={
            "replicas": [ReplicaSample("10.0.0.2:6379", refused=9, newly_refused=3, hosts=("a",))]
        },
    ),
    "stuck flow": Incident("flows.stuck", activity={"check": KeyCheck([FAILED_CHILD])}),
    "few workers": Incident("queue.backlog", (), backlog(), BUSY),
    "capped backlog": Incident("queue.backlog", (), backlog(limits=QueueLimits(4)), BUSY),
    "copies": Incident("queue.backlog", (MORE_WORKERS, MORE_JOBS), backlog(550), BUSY),
    "crash loop": Incident(
        "workers.crashing", (MORE_WORKERS, START_WORKERS), backlog(active=ABANDONED_JOBS), BUSY
    ),
    "no workers": Incident("workers.none", (), stuck(), None),
    "idle workers": Incident("workers.idle", (), stuck()),
    "never run": Incident("workers.idle", (), stuck(history=NO_HISTORY), BUSY),
    "silent workers": Incident(
        "workers.idle", (), stuck(history=NO_HISTORY), replace(WORKER, flags="N", idle=35)
    ),
    "long jobs": Incident(
        "workers.busy", (), stuck(HEALTHY_SAMPLE, standstill=StuckQueueTimes(busy=3000))
    ),
    "capped": Incident(
        "queue.concurrency",
        (),
        stuck(
            HEALTHY_SAMPLE,
            standstill=StuckQueueTimes(busy=3000),
            history=RecentQueueHistory(limits=QueueLimits(1)),
        ),
    ),
    "lost lock": Incident(
        "jobs.stalled", (), stuck(replace(HEALTHY_SAMPLE, unlocked=frozenset("6"))), None
    ),
    "rate limit": Incident(
        "queue.limited", (MORE_WORKERS,), stuck(standstill=StuckQueueTimes(limited=4000))
    ),
    "pause": Incident("queue.paused", (MORE_WORKERS,), stuck(replace(IDLE, is_paused=True))),
    "failures": Incident("jobs.failing", (MORE_WORKERS,), failing(20)),
    "rare failures": Incident("", (), failing(2000)),
    "long delay": Incident(
        "jobs.postponed",
        (),
        stuck(HEALTHY_SAMPLE, history=RecentQueueHistory(delayed=[SampledJob("9", due=2e9)])),
        BUSY,
    ),
}


def diagnose(*names):
    """Diagnose a server that has all these incidents, each in a queue of its own."""
    info = dict(healthy.INFO)
    activity = {"queues": [stuck(HEALTHY_SAMPLE)], "clients": [WORKER], "load": make_load(0.1)}
    for name in names:
        incident = INCIDENTS[name]
        info |= incident.info or {}
        activity |= incident.activity or {}
        if samples := incident.queue:
            queue = Queue("bull", name)
            before, after = (replace(item, queue=queue) for item in (samples.before, samples.after))
            activity["queues"].append(replace(samples, before=before, after=after))
            if incident.worker:
                activity["clients"].append(replace(incident.worker, name=queue.worker_names[0]))
    server = make_running_server(after=info, **activity)
    return diagnose_server(Spec(), replace(server, server=replace(server.server, info=info)))


def iter_harmful_steps(report, name):
    incident = INCIDENTS[name]
    for item in (*report.found, *report.all_notes):
        if incident.queue is None or item.queue_label == str(Queue("bull", name)):
            for step in item.explanation.steps:
                text = " ".join((WARNING.sub("", step.text.lower()), *step.commands))
                if any(re.search(harm, text, re.IGNORECASE) for harm in incident.harmed_by):
                    yield name, step.text


@pytest.mark.parametrize("name", INCIDENTS)
def test_reports_each_incident_alone(name):
    report = diagnose(name)
    assert INCIDENTS[name].finding in ([finding.id for finding in report.found] or [""])
    assert not any("Until then, do not" in finding.do for finding in report.found)


def test_no_step_makes_either_incident_worse():
    harmful = set()
    for pair in itertools.combinations(INCIDENTS, 2):
        report = diagnose(*pair)
        harmful.update(step for name in pair for step in iter_harmful_steps(report, name))
        assert all(finding.steps for finding in report.found)
        assert defer_conflicting_steps(report).found == report.found
    assert not harmful


def test_deferred_step_says_which_problem_to_resolve_first():
    report = diagnose("few workers", "slow commands")
    (finding,) = (finding for finding in report.found if finding.id == "queue.backlog")
    assert finding.do.startswith("reduce the load on Redis first (see the load.costly finding)")


def defer(steps, blocker_id, **fields):
    finding = Diagnosis.create(id="other", severity=Severity.MINOR, title="", steps=steps)
    blocker = Diagnosis.create(id=blocker_id, severity=Severity.CRITICAL, title="")
    report = Diagnoses("x", [finding.with_queue(MAILS), replace(blocker, **fields)], ())
    return next(item.steps for item in defer_conflicting_steps(report).found if item.id == "other")


@pytest.mark.parametrize("difference", [{}, {"queue": "other"}, {"node": "a:1"}, {"is_over": True}])
def test_defers_only_for_a_current_problem_in_the_same_place(difference):
    step = make_step("scale up", effect=Effect.ADDS_WORKERS)
    steps = defer(step, "workers.crashing", **{"prefix": "bull", "queue": "mails"} | difference)
    assert (step in steps) == bool(difference)


def test_defers_all_steps_of_a_procedure_together():
    procedure = keep_together("edit the file", make_step("restart", may_lose_data=True), "verify")
    (step,) = defer(procedure, "persistence.write")
    assert step.text.startswith("fix the disk first")
