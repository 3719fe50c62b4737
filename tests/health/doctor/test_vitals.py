"""Facts that need no rule, and the stalls that only counters show."""

import asyncio
import json
import random

import pytest
from bullmq import Queue as Producer
from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.facts import ServerLoadSample, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.logs import findings, merging
from sturdis.health.doctor.rules.queues import long_jobs, vitals
from sturdis.health.doctor.rules.queues.outcomes import STALLED_ERROR
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.commands import Commands
from sturdis.model.spec import Spec
from sturdis.model.steps import Effect
from tests.support.answers import scan_log
from tests.support.examining import SETTINGS, diagnose_target
from tests.support.faults import url_of
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    WORKER,
    get_diagnoses,
    get_only_diagnosis,
    make_running_server,
    queue,
)
from tests.support.running import sturdis
from tests.support.servers import start_server

FAILED = replace(HEALTHY_SAMPLE, counts={"failed": 1})
DRAINED = replace(HEALTHY_SAMPLE, counts={"completed": 1}, next_jobs=())
LOST_LOCK = "Missing lock for job 1 finished"


def diagnose_stalled_job(error, age=30, completed=0):
    job = SampledJob("1", started=age, finished=age, stalls=2, error=error)
    events = [
        HistoryEvent(age + 1, "added"),
        *(HistoryEvent(5, "completed", f"n{n}") for n in range(completed)),
    ]
    return get_only_diagnosis(
        make_running_server(
            queues=queue(FAILED, history=RecentQueueHistory(events, failed=[job])), clients=[WORKER]
        )
    )


@pytest.mark.pure
@pytest.mark.parametrize("error", [STALLED_ERROR, LOST_LOCK, "Lock mismatch for job 1"])
def test_stall_is_found_whichever_error_it_left(error):
    finding = diagnose_stalled_job(error)
    assert finding.id == "jobs.stalling"
    assert finding.is_active_problem is True
    assert f"--reason '{error.partition(' 1')[0]}'" in finding.summarize().do


@pytest.mark.pure
def test_advises_a_check_and_no_change_of_the_lock_if_workers_outlive_a_stall():
    finding = diagnose_stalled_job(LOST_LOCK)
    assert "The cause is not confirmed" in finding.why
    assert finding.steps[0].text.startswith("check what the worker was doing")
    assert not any("lockDuration" in step.text for step in finding.steps[1:])
    assert "more CPU" not in finding.do
    assert "killed" not in finding.why


@pytest.mark.pure
@pytest.mark.parametrize(
    ("age", "completed", "is_wrong_now"), [(1200, 100, False), (1200, 3, True), (60, 100, True)]
)
def test_later_completions_show_that_problem_is_fixed(age, completed, is_wrong_now):
    finding = diagnose_stalled_job(STALLED_ERROR, age, completed)
    assert f" {completed} jobs have completed since" in finding.seen
    assert finding.is_active_problem == is_wrong_now


@pytest.mark.pure
@pytest.mark.parametrize("age", [30, 1200])
def test_log_supports_only_current_findings(age):
    logged = findings.diagnose_logs(
        "log", scan_log([f"Error: {LOST_LOCK}\nError: {STALLED_ERROR}\n".encode()])
    ).found
    merged = merging.merge_findings(logged, [diagnose_stalled_job(STALLED_ERROR, age, 100)])
    assert len(merged) == (1 if age == 30 else 3)
    assert merged[0].is_active_problem
    assert "Missing lock for job" in merged[0].seen


@pytest.mark.pure
@pytest.mark.parametrize("word", ["MOVED", "CROSSSLOT", "TRYAGAIN", "NEVERHEARDOF"])
@pytest.mark.parametrize("command", ["evalsha", "get"])
def test_rising_error_is_shown_and_is_a_problem_if_it_affects_queues(word, command):
    after = {f"errorstat_{word}": "count=20", f"cmdstat_{command}": "calls=0,rejected_calls=20"}
    server = make_running_server(
        queues=queue(DRAINED), clients=[WORKER], load=ServerLoadSample(2, {}, after)
    )
    fact = f"the server answered other clients with 20 {word} errors in 2.0s"
    assert [
        (note.queue_label, note.text) for note in vitals.iter_unusual_facts(server.activity)
    ] == [("", fact)]
    present = [finding.id for finding in get_diagnoses(server) if word in finding.seen]
    assert present == (["errors.rising"] if command == "evalsha" else [])


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(20))
def test_flags_scheduler_with_unusual_rate_or_pending_jobs(seed):
    rng = random.Random(seed)  # noqa: S311
    planned = rng.choice([1, 60, 86_400])
    pending = rng.choice([1, 1, 3])
    factor = rng.choice([0.1, 0.9, 1, 1.1, 10])
    ids = [f"repeat:tick:{1000 * planned * turn}" for turn in range(9)]
    events = [HistoryEvent((5 - turn) * planned * factor, "active", ids[turn]) for turn in range(5)]
    history = RecentQueueHistory(events, delayed=[SampledJob(job) for job in ids[5 : 5 + pending]])
    scheduler = Scheduler(b"tick", 0, every=1000 * planned * (seed % 2), pattern=b"* * * * *")
    (samples,) = queue(DRAINED, history=history, schedulers=[(scheduler, "repeat:tick:")])
    ((fact, is_unusual),) = vitals.iter_queue_facts(samples)
    assert f"has {pending} pending job" in fact
    assert is_unusual == (pending > 1 or factor in (0.1, 10))


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("workers", [[], [WORKER]])
@pytest.mark.parametrize("longest", [None, 1, 30, 300])
@pytest.mark.parametrize("busy", [3, 50])
def test_no_progress_is_ok_only_with_live_worker_and_long_jobs(workers, longest, busy):
    completed = [SampledJob("0", started=99 + longest, finished=99)] if longest else []
    samples = queue(
        HEALTHY_SAMPLE,
        history=RecentQueueHistory(completed=completed),
        standstill=StuckQueueTimes(busy=busy),
    )
    producer = replace(WORKER, name="", command="evalsha", flags="N")
    result = run.diagnose_server(
        Spec(), make_running_server(queues=samples, clients=[producer, *workers])
    )
    is_usual = bool(workers) and busy <= 2 * (longest or 0)
    assert result.job_health == ("ok" if is_usual else "unknown")
    assert result.found == ()


@pytest.mark.pure
def test_workers_started_after_last_stall_are_not_evidence():
    history = RecentQueueHistory(
        failed=[SampledJob("1", started=70, finished=70, stalls=2, error=STALLED_ERROR)]
    )
    finding = get_only_diagnosis(
        make_running_server(
            queues=queue(FAILED, history=history), clients=[replace(WORKER, age=60)]
        )
    )
    causes = (
        "Possible causes:\n"
        "- the previous workers were killed during a job\n"
        "- a job blocked the event loop of the previous workers"
    )
    assert causes in finding.summarize().why


async def add_large(url):
    producer = Producer("mails", {"connection": url})
    await producer.add("send", {"page": "x" * 300_000}, {"delay": 10**7})
    await producer.close()


@pytest.mark.slow
def test_doctor_and_queues_show_name_the_field_that_makes_jobs_large(tmp_path):
    fact = "the largest field is data of job 1 (293 KiB)"
    with start_server(tmp_path, *SETTINGS) as server:
        asyncio.run(add_large(url_of(server)))
        assert diagnose_target(server).facts == (("bull:mails", fact),)
        result = sturdis("queues", "show", "--target", url_of(server), "mails", "--json")
    assert json.loads(result.stdout)["facts"] == [fact]


@pytest.mark.pure
def test_counts_each_completion_of_a_reused_job_id():
    events = [HistoryEvent(age, "completed", "sync") for age in (3, 2, 1)]
    history = RecentQueueHistory(events, completed=[SampledJob("sync", finished=1)])
    assert history.completions == [3, 2, 1]


@pytest.mark.pure
@pytest.mark.parametrize(("name", "is_restart_a_fallback"), [("mail", False), ("report", True)])
def test_postpones_a_restart_if_a_long_job_has_no_comparable_job(name, is_restart_a_fallback):
    history = RecentQueueHistory(
        active=[SampledJob("9", name, started=360, lock=20)],
        completed=[SampledJob(str(n), "mail", started=401, finished=400) for n in range(3)],
    )
    (samples,) = queue(replace(HEALTHY_SAMPLE, counts={"active": 1}), history=history)
    (finding,) = long_jobs.diagnose_long_running_jobs(samples, Commands())
    (restart,) = (step for step in finding.steps if step.effect is Effect.STARTS_WORKERS)
    assert restart.is_fallback == is_restart_a_fallback


@pytest.mark.pure
@pytest.mark.parametrize(
    ("event_ages", "expected"),
    [([360], ["jobs.overlong"]), ([5], []), ([], [])],
    ids=["long stalledInterval", "slow clock", "no event"],
)
def test_times_long_jobs_by_their_events_if_the_stalled_check_is_old(event_ages, expected):
    history = RecentQueueHistory(
        [HistoryEvent(age, "active", "9") for age in event_ages],
        active=[SampledJob("9", started=360, lock=20)],
        completed=[SampledJob(str(n), started=401, finished=400) for n in range(3)],
        checked=200,
    )
    (samples,) = queue(replace(HEALTHY_SAMPLE, counts={"active": 1}), history=history)
    findings = long_jobs.diagnose_long_running_jobs(samples, Commands())
    assert [finding.id for finding in findings] == expected


@pytest.mark.pure
def test_counts_a_job_with_a_stall_event_and_a_lock_error_once():
    history = RecentQueueHistory(
        [HistoryEvent(30, "failed", "1", STALLED_ERROR)],
        failed=[SampledJob("1", started=90, finished=30, stalls=2, error=LOST_LOCK)],
    )
    facts = make_running_server(queues=queue(FAILED, history=history), clients=[WORKER])
    (finding,) = (finding for finding in get_diagnoses(facts) if finding.id == "jobs.stalling")
    assert "and 1 failed as a result" in finding.seen
