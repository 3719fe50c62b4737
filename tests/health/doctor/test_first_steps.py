"""`doctor` checks flows, backlogs and recent activity before it gives advice."""

import random
import shlex

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.duplicate_jobs import BacklogContents
from sturdis.health.doctor.facts import (
    KeyCheck,
    QueueSample,
    QueueSamples,
    SlowCommand,
    StuckQueueTimes,
)
from sturdis.health.doctor.history import HistoryEvent, QueueLimits, RecentQueueHistory, SampledJob
from sturdis.health.doctor.problems import group_by_cause
from sturdis.health.doctor.replica_sample import ReplicaSample
from sturdis.health.doctor.run import diagnose_server
from sturdis.model.bullmq.failures import build_failed_job, group_failures
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.spec import Spec
from tests.support.answers import render_output
from tests.support.examining import get_finding
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    NAME,
    WORKER,
    client,
    make_load,
    make_outcomes,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure


def diagnose(**activity):
    return diagnose_server(Spec(), make_running_server(**activity))


def make_failing_queue(name, errors, finished=20):
    sample = QueueSample(Queue("bull", name), {"failed": 20}, counter=finished)
    jobs = (build_failed_job(str(job), 5, errors[job % len(errors)]) for job in range(20))
    return QueueSamples(
        sample, sample, history=make_outcomes(20, finished, 5), failed_groups=group_failures(jobs)
    )


@pytest.mark.parametrize("seed", range(20))
def test_reports_a_flow_once_and_retries_from_the_children_up(seed):
    rng = random.Random(seed)  # noqa: S311
    names = rng.sample("abcdef", rng.randint(2, 5))
    children = {name: rng.choice(names[:level]) for level, name in enumerate(names) if level}
    queues = [make_failing_queue(names[0], ["Timeout"], rng.choice((20, 80)))]
    queues += (
        make_failing_queue(
            parent,
            [f"child bull:{child}:{job} failed" for job in ("7", "x:y")],
            rng.choice((20, 80)),
        )
        for parent, child in children.items()
    )
    rng.shuffle(queues)
    (problem,) = group_by_cause(diagnose(queues=queues).found)
    assert problem.first.queue == names[0]
    commands = [shlex.split(command) for step in problem.first.steps for command in step.commands]
    order = [words[-3].removeprefix("bull:") for words in commands]
    assert sorted(order) == sorted(names)
    assert all(order.index(child) < order.index(parent) for parent, child in children.items())


def test_reports_child_even_if_few_children_fail():
    parents = make_failing_queue("publish", ["child bull:render:1 failed"])
    (finding,) = diagnose(queues=[parents, make_failing_queue("render", ["Timeout"], 2000)]).found
    assert "bull:render" in finding.title
    assert "Timeout" in finding.seen
    assert finding.do.index("--signature") < finding.do.index("--reason")


def test_groups_stuck_parents_under_their_failed_children():
    children = make_failing_queue("render", ["Timeout"])
    stuck = QueueProblem(
        ProblemKind.CHILD_FAILED, MAILS, 1, ("1",), related=children.queue, children=("2",)
    )
    (problem,) = group_by_cause(diagnose(queues=[children], check=KeyCheck([stuck])).found)
    assert [finding.id for finding in problem.findings] == ["jobs.failing", "flows.stuck"]


def diagnose_backlog(load, contents, *, active=4, history=None):
    before = replace(
        HEALTHY_SAMPLE,
        counts={"waiting": 600, "active": active},
        counter=1000,
        is_limited=bool(history),
    )
    after = replace(
        before, counts={"waiting": 630, "active": active}, counter=1040, next_jobs=("8",)
    )
    samples = queue(
        before, after, history=history or RecentQueueHistory(), seconds=2, backlog=contents
    )
    return diagnose(queues=samples, clients=[client(NAME, command="evalsha", age=5000)], load=load)


@pytest.mark.parametrize("share", [None, 0.1, 0.6, 0.95])
@pytest.mark.parametrize("copies", [None, 3, 200, 550])
def test_advises_workers_first_only_if_other_causes_are_ruled_out(share, copies):
    result = diagnose_backlog(share and make_load(share), copies and BacklogContents(600, copies))
    finding = get_finding(result, "queue.backlog")
    assert finding.do.startswith("run more workers") == (share == 0.1 and copies == 3)
    assert ("run more workers" not in finding.do.lower()) == (share == 0.95 or copies == 550)


def test_does_not_advise_more_workers_in_a_crash_loop():
    jobs = [SampledJob(str(job), started=5 * job, lock=2, holder=str(job)) for job in range(1, 6)]
    result = diagnose_backlog(
        make_load(0.1), BacklogContents(600), history=RecentQueueHistory(active=jobs)
    )
    assert "keep crashing" in get_finding(result, "queue.backlog").why
    assert "run more workers" not in render_output(result, verbose=True).lower()


@pytest.mark.parametrize("is_logged", [False, True])
def test_advises_less_concurrency_for_a_long_active_list(is_logged):
    entry = SlowCommand(1, 0.02, "lrem", "bull:mails:active", "", "finishing a job")
    load = replace(make_load(0.95, "lrem"), slow=[entry] * is_logged)
    result = diagnose_backlog(load, BacklogContents(600), active=30_000)
    assert "total concurrency" in get_finding(result, "load.costly").do
    assert "run more workers" not in render_output(result, verbose=True).lower()


@pytest.mark.parametrize(("limit", "is_listed"), [(1, True), (100, False)])
def test_rules_out_a_rate_limit_that_is_far_from_reached(limit, is_listed):
    steps = ((1, "active"), (0.6, "waiting"), (0.3, "waiting"), (0, "completed"))
    events = [
        HistoryEvent(age + offset, kind, f"{age}-{kind == 'waiting'}")
        for age in reversed(range(100))
        for offset, kind in steps
    ]
    history = RecentQueueHistory(
        events, waiting=[SampledJob("new", added=100)], limits=QueueLimits(rate=(limit, 1))
    )
    result = diagnose_backlog(make_load(0.1), BacklogContents(600), history=history)
    assert ("rate limit" in get_finding(result, "queue.backlog").do) == is_listed


@pytest.mark.parametrize(
    ("wait", "used", "expected"),
    [
        (0, 1, "Likely cause: there are too few workers"),
        (0, 500, "as fast as the rate limit allows"),
        (0.1, 1, "as fast as the rate limit allows"),
        (0.8, 1, "rate limit is the bottleneck"),
        (0.8, 500, "and the limiter option"),
    ],
)
def test_evaluates_a_worker_limiter_by_the_waits_between_jobs(wait, used, expected):
    steps = ((1 - wait, "active"), (0.1, "waiting"), (0.05, "waiting"), (0, "completed"))
    events = [
        HistoryEvent(age + offset, kind, f"{age}-{kind == 'waiting'}")
        for age in reversed(range(100))
        for offset, kind in steps
    ]
    history = RecentQueueHistory(
        [*events, HistoryEvent(0, "active", "last")],
        waiting=[SampledJob("new", added=100)],
        limits=QueueLimits(used=used),
    )
    result = diagnose_backlog(make_load(0.1), BacklogContents(600), active=1, history=history)
    finding = get_finding(result, "queue.backlog")
    assert expected in (finding.do if "not confirmed" in finding.why else finding.why)


@pytest.mark.parametrize(
    ("rate", "first_step"),
    [
        (None, "compare the number"),
        ((3, 5000), "if this is not intended, clear"),
        ((900, 5000), "a worker has two connections"),
    ],
)
def test_blames_a_limit_for_a_stuck_queue_only_if_it_is_reached(rate, first_step):
    history = RecentQueueHistory(limits=QueueLimits(rate=rate, used=3))
    samples = queue(IDLE, history=history, standstill=StuckQueueTimes(60, limited=4000))
    (finding,) = diagnose(queues=samples, clients=[WORKER]).found
    assert finding.do.startswith(first_step)


@pytest.mark.parametrize("gap", [0.5, 2, 9])
@pytest.mark.parametrize("missed", [2, 30])
def test_evaluates_activity_by_the_rate_of_the_queue(gap, missed):
    events = [HistoryEvent((missed + job) * gap, "completed", str(job)) for job in range(40, 0, -1)]
    samples = queue(QueueSample(MAILS, {}, counter=40), history=RecentQueueHistory(events))
    screen = render_output(diagnose(queues=samples, clients=[WORKER]))
    assert ("Jobs are being processed" in screen) == (missed == 2)
    assert ("job has completed for" in screen) == (missed == 30)


@pytest.mark.parametrize("hosts", [(), ("10.0.0.7",)])
def test_earlier_errors_on_a_replica_need_attention_only_with_clients(hosts):
    result = diagnose(replicas=[ReplicaSample("10.0.0.2:6379", refused=9, hosts=hosts)])
    assert not result.found
    assert bool(result.concerns) == bool(hosts)


def test_treats_a_worker_of_age_zero_as_new():
    history = RecentQueueHistory(completed=[SampledJob("1", started=100, finished=99, stalls=2)])
    samples = queue(QueueSample(MAILS, {}, counter=1), history=history)
    newest, older = (
        get_finding(diagnose(queues=samples, clients=[replace(WORKER, age=age)]), "jobs.stalling")
        for age in (0, 1)
    )
    assert newest == older
