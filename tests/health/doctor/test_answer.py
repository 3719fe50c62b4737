"""Tests that job health is reported first and ignored findings do not set the exit code."""

import json
import os
import time
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from sturdis.cli.doctor import diagnoses
from sturdis.cli.doctor.report import format_report
from sturdis.cli.shared import junit
from sturdis.cli.shared.output import Output
from sturdis.errors import SpecError, UsageError
from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis, apply_ignore_rules, rank_diagnoses
from sturdis.health.doctor.facts import QueueSamples, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.verify import checks
from sturdis.health.verify.masters import merge_reports
from sturdis.model import ignore
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.spec import file as specfile
from tests.support import healthy_facts as healthy
from tests.support.examining import HOST_FINDING_IDS
from tests.support.faults import url_of
from tests.support.live_facts import HEALTHY_SAMPLE, IDLE, WORKER, make_running_server, queue
from tests.support.running import sturdis
from tests.support.servers import start_server

CRITICAL, SERIOUS, MINOR = Severity
NOW = 1_790_000_000
DAY = 86_400


def make_diagnosis(name: str, severity: Severity = CRITICAL, **more) -> Diagnosis:
    return Diagnosis(
        id=name, severity=severity, what="what", seen="the evidence", why="why", do="do", **more
    )


def diagnose_paused_queue(waited: float, *events: HistoryEvent) -> Diagnoses:
    """Judge a paused queue on a server without a memory limit."""
    sample = replace(IDLE, is_paused=True)
    samples = QueueSamples(
        sample, sample, standstill=StuckQueueTimes(waited), history=RecentQueueHistory(events)
    )
    info = {**healthy.INFO, "server_time_usec": f"{NOW}000000"}
    report = run.diagnose_server(Spec(), make_running_server(queues=[samples], after=info))
    return replace(
        report, found=rank_diagnoses([make_diagnosis("memory.maxmemory", SERIOUS), *report.found])
    )


@pytest.mark.pure
@pytest.mark.parametrize(("waited", "severity"), [(30, MINOR), (DAY, CRITICAL)])
def test_paused_queue_ranks_above_settings_and_says_since_when(waited, severity):
    first, _setting = diagnose_paused_queue(waited).found
    assert first.id == "queue.paused"
    assert first.severity == severity
    assert first.since == NOW - waited
    assert first.prefix == "bull"
    assert first.queue == "mails"
    assert first.is_active_problem is True


@pytest.mark.pure
def test_pause_time_comes_from_pause_event():
    assert diagnose_paused_queue(DAY, HistoryEvent(60, "paused")).found[0].since == NOW - 60


@pytest.mark.pure
@pytest.mark.parametrize(
    ("seen", "jobs_now", "status"),
    [
        ({"queues": queue(HEALTHY_SAMPLE), "clients": [WORKER]}, "ok", 0),
        ({"queues": queue(HEALTHY_SAMPLE), "clients": Unavailable("refused")}, "ok", 0),
        ({"queues": queue(IDLE), "clients": []}, "trouble", 1),
        (
            {"queues": queue(HEALTHY_SAMPLE), "clients": [WORKER], "skipped": "more queues"},
            "unknown",
            3,
        ),
        ({"queues": Unavailable("SCAN is refused")}, "unknown", 3),
        ({"queues": ()}, "unknown", 3),
    ],
)
def test_now_option_fails_only_for_current_problems(seen, jobs_now, status, capsys):
    result = run.diagnose_server(Spec(), make_running_server(**seen))
    result = replace(result, found=[*result.found, make_diagnosis("memory.maxmemory", SERIOUS)])
    output = Output()
    output.json = True
    assert diagnoses.print_result(output, result, verbose=False, now=True) == status
    assert json.loads(capsys.readouterr().out)["jobs_now"] == jobs_now
    assert result.exit_status == 1


@pytest.mark.pure
@pytest.mark.parametrize(
    ("rule", "left"),
    [
        ("workers.none", []),
        ("workers.none:dead", ["bull:mails[1]"]),
        ("workers.none:{a}:dead", ["bull:dead", "bull:mails[1]"]),
        ("*:d*", ["bull:mails[1]"]),
        ("workers.*:mails[1]", ["bull:dead", "{a}:dead"]),
        ("workers.none:dea", ["bull:dead", "{a}:dead", "bull:mails[1]"]),
        ("workers", ["bull:dead", "{a}:dead", "bull:mails[1]"]),
        ("unseen.workers.none", ["bull:dead", "{a}:dead", "bull:mails[1]"]),
    ],
)
def test_ignore_rule_applies_only_to_matching_findings(rule, left):
    queues = Queue("bull", "dead"), Queue("{a}", "dead"), Queue("bull", "mails[1]")
    report = Diagnoses(
        "x", [make_diagnosis("workers.none").with_queue(queue) for queue in queues], ()
    )
    result = apply_ignore_rules(report, ignore.parse([rule]))
    assert [finding.queue_label for finding in result.found] == left
    assert len(result.accepted) == 3 - len(left)
    assert result.exit_status == int(bool(left))


@pytest.mark.pure
def test_queue_rule_excludes_server_problems():
    report = Diagnoses("x", [make_diagnosis("memory.maxmemory")], ())
    assert apply_ignore_rules(report, ignore.parse(["memory.maxmemory:*"])).exit_status == 1
    assert (
        apply_ignore_rules(report, ignore.parse(["memory.maxmemory"])).counts
        == "no problems, 1 ignored"
    )


@pytest.mark.pure
@pytest.mark.parametrize(
    "text", ["", ":mails", "workers.none:", "*", "*:*", "a b", "redis://:pw@h"]
)
def test_rejects_invalid_rule_without_printing_it(text):
    with pytest.raises(UsageError) as exc_info:
        ignore.parse([text])
    assert "pw@" not in exc_info.value.what + exc_info.value.why


@pytest.mark.pure
@pytest.mark.parametrize("text", ["workers.none:", "redis://h"])
def test_reports_invalid_config_rule_with_line_number(text):
    with pytest.raises(SpecError) as exc_info:
        specfile.read(f"ignore:\n  - ping\n  - '{text}'\n", source="x")
    assert "line 3" in exc_info.value.why


@pytest.mark.pure
def test_accepted_unknowns_do_not_affect_the_status():
    unavailable = Unavailable("it is refused")
    report = run.diagnose_server(
        Spec(), make_running_server(clients=unavailable, memory=unavailable)
    )
    assert diagnoses.result_to_dict(report)["unseen_ids"] == [
        "unseen.clients.list",
        "unseen.queues.memory",
    ]
    half = apply_ignore_rules(report, ignore.parse(["unseen.clients.list"]))
    assert half.exit_status == 3
    assert half.unseen[0].ids == ("queues.memory",)
    assert apply_ignore_rules(half, ignore.parse(["queues.memory"])).exit_status == 0


@pytest.mark.pure
def test_unknown_and_failed_checks_are_accepted_separately():
    unknown = checks.check(Spec(), replace(healthy.HEALTHY, queues=Unavailable("SCAN is refused")))
    rules = ignore.parse(["unseen.*"])
    assert unknown.exit_status == 3
    assert unknown.apply_ignore_rules(rules).exit_status == 0
    info = {**healthy.INFO, "role": "slave", "master_host": "h", "master_port": "0"}
    failed = checks.check(Spec(), replace(healthy.HEALTHY, info=info))
    assert failed.apply_ignore_rules(rules).exit_status == 1
    accepted = failed.apply_ignore_rules(ignore.parse(["role"]))
    (suite,) = ET.fromstring(junit.render_report(accepted))  # noqa: S314  our own
    assert accepted.exit_status == 0
    assert suite.get("failures") == "0"
    assert accepted.counts.endswith(", 1 accepted")


def make_retention_facts(*names: str):
    queues = [QueueSnapshot(Queue("bull", name), {"completed": 20_000}) for name in names]
    return replace(healthy.HEALTHY, queues=queues)


@pytest.mark.pure
def test_checks_are_accepted_per_queue_across_masters():
    nodes = [
        checks.check(
            Spec(), replace(make_retention_facts(name), address=f"redis://127.0.0.1:{port}")
        )
        for port, name in enumerate(("audit", "mails"), 1)
    ]
    for report in (
        checks.check(Spec(), make_retention_facts("audit", "mails")),
        merge_reports("x", nodes, {}),
    ):
        half = report.apply_ignore_rules(ignore.parse(["bullmq.retention:audit"]))
        (left,) = (finding for finding in half.findings if finding.check == "bullmq.retention")
        assert left.seen == "queue bull:mails keeps 20,000 completed jobs"
        assert half.verdict == Verdict.WARN
        assert "audit" not in left.do
        assert (
            report.apply_ignore_rules(ignore.parse(["*:audit", "*:mails"])).verdict is Verdict.PASS
        )


@pytest.mark.slow
@pytest.mark.pure
def test_same_warning_for_1000_queues_is_grouped():
    names = [f"q{number}" for number in range(1_000)]
    report = run.diagnose_server(
        Spec(), replace(make_running_server(), server=make_retention_facts(*names))
    )
    assert [finding.queue for finding in report.found if finding.id == "bullmq.retention"] == names
    text = format_report(
        replace(report, found=[make_diagnosis("ping"), *report.found]), verbose=False
    )
    assert text.count("[bullmq.retention]") == 1
    assert "The same applies to 990 more queues: " in text
    assert len(text.splitlines()) < 60


@pytest.mark.slow
def test_one_ignore_rule_applies_to_verify_doctor_and_watch(tmp_path):
    added = int(time.time()) - 3_600
    with start_server(tmp_path / "data", "--appendonly", "no", "--maxmemory", "200mb") as server:
        for job in (1, 2):  # the second is in no state
            server.call("HSET", f"bull:dead:{job}", "timestamp", added * 1000, "opts", "{}")
        server.call("LPUSH", "bull:dead:wait", 1)
        server.call("SET", "bull:dead:id", 2)
        url = url_of(server)
        environ = {**os.environ, "REDIS_URL": "redis://:secret@127.0.0.1:1"}
        assert sturdis("queues", "check", url).returncode == 1
        rules = ["workers.none:dead", "jobs.orphaned:dead", "persistence.*", *HOST_FINDING_IDS]
        (tmp_path / "sturdis.yaml").write_text(json.dumps({"ignore": rules}))
        check = sturdis("queues", "check", url, cwd=tmp_path, env=environ)
        verify = sturdis("verify", url, "--spec", "sturdis.yaml", "--json", cwd=tmp_path)
        doctor = sturdis("doctor", url, "--json", "--ignore", "workers.nome", cwd=tmp_path)
    assert check.returncode == 0, check
    assert check.stdout.endswith(" 1 finding was ignored.\n") is True, check
    assert check.stderr == (
        "Note: REDIS_URL is ignored because the command line specifies another server.\n"
    )
    by_id = {entry["id"]: entry for entry in json.loads(verify.stdout)["checks"]}
    assert verify.returncode == 0, verify
    assert by_id["configuration"]["verdict"] == "n/a", verify
    assert by_id["persistence.appendonly"]["accepted"]
    report = json.loads(doctor.stdout)
    assert doctor.returncode == 0, doctor
    assert report["findings"] == [], doctor
    assert [finding["queue"] for finding in report["accepted"][:2]] == ["dead", "dead"]
    assert 'workers.nome does not match any finding. Did you mean "workers.none"?' in doctor.stderr
