"""Property and snapshot tests for the output of `doctor`."""

import os
import random
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from sturdis.health.doctor import problems, run, selection
from sturdis.health.doctor.catalog import CATALOG, is_verified_setting
from sturdis.health.doctor.diagnosis import (
    Concern,
    Diagnoses,
    Diagnosis,
    QueueTableRow,
    TimelineEntry,
    rank_diagnoses,
)
from sturdis.health.doctor.facts import QueueSamples, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.notes import Note
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue
from sturdis.model.explanation import list_possible_causes, rank_causes
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import make_step, mark_fallback
from tests.support import healthy_facts as healthy
from tests.support.answers import (
    GOOD_NEWS,
    RESTORE,
    render_output,
    require_properties,
    with_flush_in_backup,
)
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    MAILS,
    WORKER,
    make_outcomes,
    make_running_server,
)

pytestmark = pytest.mark.pure

NOW = 1_790_000_000
INFO = {**healthy.INFO, "server_time_usec": f"{NOW}000000", "uptime_in_seconds": "864000"}
SNAPSHOTS = Path(__file__).with_name("screens")


def generate_report(seed):
    rng = random.Random(seed)  # noqa: S311
    queues = [Queue("bull", f"q{number}") for number in range(rng.choice([1, 3, 9, 40]))]
    findings = []
    for number, name in enumerate(rng.sample(sorted(CATALOG), rng.choice([0, 1, 4, 15]))):
        causes = rng.choice(
            [
                list_possible_causes(["first", "second"]),
                rank_causes("first", ["hidden cause"]),
            ]
        )
        base = Diagnosis.create(
            id=name,
            severity=rng.choice([*Severity]),
            title=f"headline {number}",
            causes=causes,
            is_over=rng.random() < 0.15,
            caused_by=rng.choice(["", *CATALOG]),
        )
        places = rng.sample(queues, rng.randint(1, len(queues))) if number % 3 else [None]
        for queue in places:
            finding = base.revise(
                subject=str(queue or ""),
                summary=f"summary {number} of {queue}",
                listing=[f"line {line} of {number}" for line in range(rng.randint(0, 12))],
                steps=(
                    make_step(f"step {number}", f"sturdis fix {number} {queue}"),
                    mark_fallback(f"later step {number}"),
                ),
            )
            findings.append(finding.with_queue(queue) if queue else finding)
    concerned = rng.sample(queues, rng.randrange(2))
    return Diagnoses(
        "redis://h:1",
        rank_diagnoses(findings),
        [Unavailable(f"gap {number}", ("clients.list",)) for number in range(rng.randrange(2))],
        coverage=SearchCoverage(),
        queues=queues,
        states=[QueueTableRow(queue, workers=1) for queue in queues],
        facts=[(str(rng.choice(queues)), f"fact {n}") for n in range(rng.randrange(9))],
        concerns=[Concern(str(queue), "failures") for queue in concerned],
        last_completion=rng.choice([None, 1, 5000]),
        examined_at=NOW,
    ).with_findings(
        notes=[
            Note.create(
                "kind", subject=str(rng.choice(queues)), summary=f"note {number}", steps="a hint"
            )
            for number in range(rng.randrange(9))
        ]
    )


@pytest.mark.parametrize("seed", range(0, 40, 4))
def test_report_invariants_hold_for_generated_results(seed):
    result = generate_report(seed)
    require_properties(result)
    assert "hidden cause" not in render_output(result)
    grouped = [
        finding for problem in problems.group_by_cause(result.found) for finding in problem.findings
    ]
    assert sorted(map(id, grouped)) == sorted(map(id, result.found))


@pytest.mark.parametrize("seed", range(20))
def test_verbose_output_includes_all_normal_output(seed):
    result = generate_report(seed)
    commands = re.findall(r"(?m)^ +(sturdis fix .*)", render_output(result))
    verbose = render_output(result, verbose=True)
    assert all(command in verbose for command in commands)
    assert verbose.split("\n")[0] == render_output(result).split("\n")[0]


@pytest.mark.parametrize("seed", range(40))
def test_explains_warnings_only_if_there_is_no_problem(seed):
    result = generate_report(seed)
    screen = render_output(result)
    for problem in problems.group_by_cause(result.found):
        is_setting = all(is_verified_setting(finding.id) for finding in problem.findings)
        is_explained = problem.is_wrong_now or not (is_setting or result.has_active_problem)
        assert (f"{problem.first.steps[0].commands[0]}\n" in screen) == is_explained
    assert not (result.has_active_problem and "A hint" in screen)


@pytest.mark.parametrize(
    ("completed", "started", "depends_on_order", "is_shown"),
    [(70, 60, False, True), (5, 60, False, False), (9000, 8000, False, False), (5, 60, True, True)],
)
def test_timeline_appears_only_if_the_order_of_events_is_evidence(
    completed, started, depends_on_order, is_shown
):
    finding = Diagnosis.create(
        id="jobs.failing",
        severity=Severity.CRITICAL,
        title="failing",
        since=NOW - 50,
        depends_on_order=depends_on_order,
    )
    events = [
        TimelineEntry(NOW - completed, "completed", str(MAILS), "completion"),
        TimelineEntry(NOW - started, "connected", str(MAILS), "start"),
    ]
    result = Diagnoses("x", [finding.with_queue(MAILS)], (), timeline=events, examined_at=NOW)
    assert ("Timeline" in render_output(result)) == is_shown
    assert "Timeline" in render_output(result, verbose=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_lost_jobs_and_their_restore_come_first(seed):
    result = generate_report(seed)
    # An ongoing eviction is the one problem that must be fixed before a restore.
    result = replace(
        result, found=[finding for finding in result.found if finding.id != "keys.evicted"]
    )
    flushed = Diagnosis(
        id="keys.flushed",
        severity=Severity.SERIOUS,
        what="a flush",
        seen="seen",
        why="why",
        do="deny it",
    )
    result = with_flush_in_backup(result.with_findings(flushed))
    screen = render_output(result)
    assert screen.startswith("18 jobs were lost in a flush at 14:13:06 UTC, 14s ago")
    assert re.search(r"(?m)^ +(sturdis .*)", screen)[1] == RESTORE
    related = problems.group_by_cause(result.found)[0].findings
    assert any(finding.what == "a flush" for finding in related)


@pytest.mark.parametrize("seed", range(20))
def test_selected_queue_keeps_the_findings_of_the_server(seed):
    result = generate_report(seed)
    selected = selection.filter_by_queues(result, ["q0"])
    assert list(selected.found) == [
        finding for finding in result.found if finding.queue in ("", "q0")
    ]
    assert not re.search(r"\bq[1-9]", render_output(selected))


def diagnose_queues(*queues, clients=(WORKER,), **info):
    seen = make_running_server(
        queues=queues, clients=clients, before=INFO | info, after=INFO | info
    )
    result = run.diagnose_server(Spec(), seen)
    require_properties(result)
    require_properties(run.diagnose_server(Spec(), with_stock_settings(seen)))
    return result


def with_stock_settings(inspected):
    """Return the same server with the settings of the official container image."""
    server = inspected.server
    info = {**server.info, "aof_enabled": "0", "maxmemory": "0", "process_id": "1"}
    config = {**server.config, "appendonly": "no", "maxmemory": "0", "save": "3600 1 300 100"}
    return replace(inspected, server=replace(server, info=info, config=config, has_spec=False))


def make_active_queue(waiting=(0, 0), *, failed=0, **more):
    before, after = (
        replace(
            HEALTHY_SAMPLE,
            counts={"waiting": jobs, "active": 1, "failed": failed},
            next_jobs=(str(n),),
        )
        for n, jobs in enumerate(waiting)
    )
    more.setdefault("history", RecentQueueHistory([HistoryEvent(1, "completed", "1")]))
    return QueueSamples(before, replace(after, counter=after.counter + 50), seconds=2, **more)


def make_completed_jobs(count):
    return [SampledJob(str(n), started=n + 1.1, finished=n + 1) for n in range(count)]


HUNG = SampledJob("6", started=90_000, lock=20)

UNWELL = {
    "a tenth fails": make_active_queue(failed=7, history=make_outcomes(7, 70, 1)),
    "a third fails": make_active_queue(failed=24, history=make_outcomes(24, 72, 1)),
    "a backlog grows": make_active_queue(
        (450, 481), history=RecentQueueHistory(completed=make_completed_jobs(3))
    ),
    "a job hangs": make_active_queue(
        history=RecentQueueHistory(active=[HUNG], completed=make_completed_jobs(5))
    ),
    "the only job hangs": make_active_queue(history=RecentQueueHistory(active=[HUNG])),
    "a job stalled": make_active_queue(
        history=RecentQueueHistory([HistoryEvent(9, "stalled", "1")])
    ),
}


@pytest.mark.parametrize("incident", UNWELL)
def test_headline_and_table_do_not_report_doubtful_queue_as_healthy(incident):
    screen = render_output(diagnose_queues(UNWELL[incident]))
    assert re.search("1 of 1 queue (has a problem|needs attention)", screen.split("\n")[0])
    assert not re.search(r"(?m)^mails +ok", screen)


def test_healthy_queue_gets_positive_headline():
    assert render_output(diagnose_queues(make_active_queue())).split("\n")[0] == GOOD_NEWS[0]


def test_headline_reports_running_jobs_and_unsafe_settings():
    unsafe = Diagnosis(
        id="persistence.appendonly",
        severity=Severity.SERIOUS,
        what="it is off",
        seen="no",
        why="why",
        do="do",
    )
    first, *_others, last = render_output(
        diagnose_queues(make_active_queue()).with_findings(unsafe)
    ).split("\n")
    assert first == "Jobs are being processed, but the server's settings are unsafe"
    assert last.endswith(": 1 warning.")


@pytest.mark.parametrize(
    ("release", "starts", "advised"),
    [
        ("", 0, set()),
        ("4.18.0", 0, set()),
        ("5.58.9", 12, {"attemptsStarted"}),
        ("5.59.0", 12, {"attemptsStarted", "maxStartedAttempts"}),
    ],
)
def test_advice_names_only_options_of_the_version_in_use(release, starts, advised):
    events = [HistoryEvent(30 - number, "active", "7") for number in range(12)]
    queue = make_active_queue(
        (5, 5), history=RecentQueueHistory(events, waiting=[SampledJob("7", starts=starts)])
    )
    queue = replace(queue, after=replace(queue.after, release=release, has_settings=True))
    (looping,) = (
        finding for finding in diagnose_queues(queue).found if finding.id == "jobs.looping"
    )
    assert set(re.findall("attemptsStarted|maxStartedAttempts", looping.do)) == advised


def test_known_bug_is_listed_long_after_the_workers_stopped():
    sample = replace(IDLE, release="6.3.0", has_settings=True)
    history = RecentQueueHistory([HistoryEvent(4000, "completed", "1")])
    queue = QueueSamples(sample, sample, standstill=StuckQueueTimes(3600), history=history)
    screen = render_output(diagnose_queues(queue, clients=[]))
    assert "bullmq#4585" in screen
    assert "Likely cause" not in screen


def diagnose_evicting_server(**live):
    info = INFO | {
        "evicted_keys": "450",
        "maxmemory": "268435456",
        "maxmemory_policy": "allkeys-lru",
        "uptime_in_seconds": "9",
    }
    seen = make_running_server(clients=[replace(WORKER, age=8)], before=info, after=info, **live)
    config = {**seen.server.config, "maxmemory-policy": "allkeys-lru"}
    server = replace(
        seen.server, info=info, config=config, queues=[], may_be_cache=True, has_spec=False
    )
    server = replace(server, sample=replace(server.sample, total=400))
    return run.diagnose_server(Spec(), replace(seen, server=server))


def test_queue_that_was_evicted_as_a_whole_is_not_blamed_on_a_restart():
    result = diagnose_evicting_server()
    assert [finding.id for finding in result.found] == ["keys.evicted"]
    assert "start" not in render_output(result).split("\n")[0]


def test_eviction_is_stopped_before_jobs_are_restored():
    result = with_flush_in_backup(diagnose_evicting_server(), kind="del")
    assert len(problems.group_by_cause(result.found)) == 1
    first, second, *_others = re.findall(r"(?m)^ +(sturdis .*)", render_output(result))
    assert first.endswith("noeviction") is True
    assert second == RESTORE


def make_mixed_queue_report():
    """Return a server with a queue without workers, a failing one and a healthy one."""
    reports = replace(IDLE, queue=Queue("bull", "reports"), counts={"waiting": 14}, events=28)
    waiting = RecentQueueHistory(waiting=[SampledJob("1", added=21)], read_ms=NOW * 1000)
    stuck = QueueSamples(reports, reports, standstill=StuckQueueTimes(21), history=waiting)
    declined = [
        SampledJob(str(n), "charge", finished=n + 1, error="Stripe: card_declined")
        for n in range(9)
    ]
    history = RecentQueueHistory(
        failed=declined, completed=make_completed_jobs(3), read_ms=NOW * 1000
    )
    failing = make_active_queue(failed=24, history=history)
    payments = {"queue": Queue("bull", "payments"), "events": 300}
    failing = replace(
        failing,
        before=replace(failing.before, **payments),
        after=replace(failing.after, **payments),
    )
    worker = replace(WORKER, name=payments["queue"].worker_names[0], age=3000)
    return diagnose_queues(stuck, failing, make_active_queue(), clients=(WORKER, worker))


def make_stock_server_report():
    inspected = make_running_server(
        queues=[UNWELL["a job hangs"]], clients=[WORKER], before=INFO, after=INFO
    )
    return run.diagnose_server(Spec(), with_stock_settings(inspected))


def make_flush_report():
    seen = make_running_server(clients=[WORKER], flushes={"flushall": 1}, before=INFO, after=INFO)
    return with_flush_in_backup(replace(run.diagnose_server(Spec(), seen), queues=[MAILS]))


@pytest.mark.parametrize(
    ("name", "result"),
    [
        ("queues", make_mixed_queue_report),
        ("flush", make_flush_report),
        ("stock", make_stock_server_report),
    ],
)
def test_screen_matches_its_snapshot(name, result):
    """After an intended change, `UPDATE_SCREENS=1` rewrites the snapshots."""
    snapshot = SNAPSHOTS / f"{name}.txt"
    screen = render_output(result()) + "\n"
    if os.environ.get("UPDATE_SCREENS"):
        snapshot.write_text(screen)
    assert screen == snapshot.read_text()
