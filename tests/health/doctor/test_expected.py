"""Tests for per-queue rules in `doctor` and `watch` on a real server."""

import json

import pytest

from sturdis.access.local import clock
from sturdis.errors import UsageError
from sturdis.health.doctor import run
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.bullmq import expectations
from sturdis.model.bullmq.expectations import QueueExpectation
from sturdis.model.bullmq.queues import Queue
from sturdis.model.target import TargetRequest
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server
from tests.support.watching import build_waiting_queue


@pytest.mark.pure
def test_later_queue_rule_wins_and_names_may_contain_colons():
    rules = [
        "*:maxWait=1h",
        "shop:mails:maxWait=5m",
        "mails:runsEvery.mail:send=1d",
        "x:workers=none",
    ]
    expected = expectations.parse(rules)
    assert expected.for_queue(Queue("shop", "mails")) == QueueExpectation(
        300, runs_every={"mail:send": 86_400}
    )
    assert expected.for_queue(Queue("bull", "other")) == QueueExpectation(3600)


@pytest.mark.pure
@pytest.mark.parametrize(
    "text",
    [
        "mails",
        "maxWait=1h",
        "mails:maxWait=10",
        "mails:runsEvery=0s",
        "mails:workers=no",
        "redis://:s3cret=@a",
    ],
)
def test_rejects_malformed_queue_rule(text):
    with pytest.raises(UsageError) as exc_info:
        expectations.parse([text])
    assert "s3cret" not in exc_info.value.why


def build_finished_job_commands(queue, age, *jobs):
    """Return commands that record (name, outcome) jobs as finished `age` seconds ago."""
    commands = build_waiting_queue(queue, 0)[:1]
    timestamp = clock.now_ms() - 1000 * age
    for job, (name, end) in enumerate(jobs, 1):
        key = f"bull:{queue}:events"
        entry = f"{timestamp}-*"
        commands.append(("XADD", key, entry, "event", "added", "jobId", job, "name", name))
        commands.append(("XADD", key, entry, "event", end, "jobId", job))
    return commands


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("data"), *SETTINGS) as server:
        server.call_all(
            [
                *build_waiting_queue("dead", 3),
                *build_waiting_queue("asleep", 3, 60),
                *build_waiting_queue("overslept", 3),
            ]
        )
        server.call_all(build_waiting_queue("unstated", 3))
        server.call_all(
            build_finished_job_commands("payments", 60, ("a", "failed"), *[("a", "completed")] * 2)
        )
        server.call_all(build_finished_job_commands("cron", 7200, ("report", "completed")))
        server.call_all(build_finished_job_commands("cron", 60, ("poll", "completed")))
        yield url_of(server)


STATED = (
    "dead:workers=none",
    "asleep:workers=on-demand",
    "overslept:workers=on-demand",
    "payments:failures=none",
    "payments:runsEvery=1h",
    "cron:runsEvery.report=1h",
)

AMISS = {
    "overslept": "workers.none",
    "unstated": "workers.none",
    "payments": "jobs.failed",
    "cron": "jobs.absent",
}


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_doctor_reports_only_what_is_not_expected(url):
    findings = {
        finding.queue: finding for finding in run.doctor(url, expect=STATED).found if finding.queue
    }
    assert {queue: finding.id for queue, finding in findings.items()} == AMISS
    assert "--expect unstated:workers=none" in findings["unstated"].do
    assert "--expect" not in findings["overslept"].do


@pytest.mark.tier("embedded")
def test_watch_obeys_expectations_and_warns_of_misspellings(url, tmp_path):
    warnings = []
    rules = (*STATED, "deda:workers=none", "dead:maxwait=1h")
    settings = WatchSettings(state=tmp_path, ignore=tuple(HOST_FINDING_IDS), expect=rules)
    with Watcher(TargetRequest(url), None, settings, warnings.append) as watcher:
        findings = [notice.finding for _round in range(2) for notice in watcher.run_check().notices]
    assert {finding.queue: finding.id for finding in findings if finding.queue} == AMISS
    assert [warning.rpartition(". ")[2] for warning in warnings] == [
        'Did you mean "maxWait"?',
        'Did you mean "dead"?',
    ]


@pytest.mark.tier("embedded")
def test_combines_local_config_with_flags(url, tmp_path):
    (tmp_path / "sturdis.yaml").write_text('expect: ["dead:workers=none", "unstatd:workers=none"]')
    result = sturdis("doctor", url, "--json", "--expect", "*sleep*:workers=none", cwd=tmp_path)
    queues = {finding["queue"] for finding in json.loads(result.stdout)["findings"]}
    assert queues - {None} == {"unstated", "overslept"}
    assert 'which does not exist. Did you mean "unstated"?' in result.stderr
