"""The screen of `verify`: its first line is true, the worst comes first, and nothing is hidden."""

import re

import pytest
from msgspec.structs import replace

from sturdis.cli import verify_screen
from sturdis.health.verify import checks, masters
from sturdis.health.verify.report import ServerReport
from sturdis.model import ignore
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    RefusedAttempt,
    RestartTestResult,
    ServerFacts,
    Unavailable,
)
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import (
    CONFIG,
    HEALTHY,
    INFO,
    USUAL_CHECKS,
    with_config,
    with_info,
    with_queue,
)

OOM = RefusedAttempt("OOM command not allowed when used memory > 'maxmemory'.")

FULL = replace(
    with_info(used_memory=INFO["maxmemory"]),
    round_trip=OOM,
    job=OOM,
    features=Unavailable(OOM.reason),
)

MIXED = replace(
    with_info(rejected_connections=1, aof_last_bgrewrite_status="err"),
    scrape=Unavailable("no answer"),
    job=RefusedAttempt("the job did not complete within 5s"),
)
"""A server whose warning comes before its failures in the list of checks."""


def make_evicting_facts(policy: str, maxmemory: str = INFO["maxmemory"]) -> ServerFacts:
    return replace(
        with_info(maxmemory_policy=policy, maxmemory=maxmemory),
        config=CONFIG | {"maxmemory-policy": policy, "maxmemory": maxmemory},
    )


def build_report(facts: ServerFacts, *ignored: str) -> ServerReport:
    return checks.check(Spec(), facts).apply_ignore_rules(ignore.parse(ignored))


def render_lines(report: ServerReport, *, verbose: bool = False) -> list[str]:
    return verify_screen.render(report, verbose=verbose).splitlines()


def extract_labels(lines: list[str]) -> list[str]:
    return re.findall(r"(?m)^[a-z/]+\[[a-z._]+\]", "\n".join(lines))


LOSES_JOBS = "This server can lose jobs: 1 check failed"


@pytest.mark.parametrize(
    ("facts", "answer", "exit_code"),
    [
        (HEALTHY, "No problems found", 0),
        (with_info(rejected_connections=1), "No check failed, but there is 1 warning", 0),
        (
            replace(with_info(rejected_connections=1), scrape=Unavailable("no answer")),
            "No check failed, but 1 check could not be completed", 3,
        ),
        (with_config(appendonly="no"), LOSES_JOBS, 1),
        (with_config(appendfsync="no"), LOSES_JOBS, 1),
        (with_config(dir=""), LOSES_JOBS, 1),
        (make_evicting_facts("allkeys-lru"), LOSES_JOBS, 1),
        (make_evicting_facts("volatile-lru"), "1 check failed", 1),
        (make_evicting_facts("allkeys-lru", maxmemory="0"), "2 checks failed", 1),
        (FULL, "3 checks failed", 1),
        (replace(HEALTHY, restarted=RestartTestResult("marker", "x", None, 1.0)), LOSES_JOBS, 1),
        (replace(HEALTHY, restarted=RefusedAttempt("SHUTDOWN is refused")), "1 check failed", 1),
    ],
    ids=[
        "healthy", "warning", "unknown", "no AOF", "no fsync", "no directory", "evicts jobs",
        "evicts only locks", "nothing to evict", "full", "lost at a restart", "restart refused",
    ],
)  # fmt: skip
def test_headline_is_supported_by_check_results(facts, answer, exit_code):
    report = build_report(facts)
    assert render_lines(report)[0] == answer
    assert report.exit_status == exit_code


def test_failures_precede_unknown_checks_and_warnings():
    lines = render_lines(build_report(MIXED))
    assert extract_labels(lines) == [
        "fail[persistence.rewrite]",
        "fail[bullmq.job]",
        "unknown[metrics]",
        "warn[clients]",
    ]
    counts = f"{USUAL_CHECKS - 4} passed, 2 failed, 1 unknown, 1 warning"
    assert lines[-1] == f"{HEALTHY.address}: {counts}"


def test_outage_precedes_an_unsafe_setting():
    lines = render_lines(build_report(replace(FULL, config=CONFIG | {"appendonly": "no"})))
    assert extract_labels(lines) == ["fail[memory.used]", "fail[persistence.appendonly]"]


def test_checks_with_the_same_cause_are_listed_under_it():
    lines = render_lines(build_report(FULL))
    assert extract_labels(lines) == ["fail[memory.used]"]
    assert "  Also failed for this reason: roundtrip, bullmq.job" in lines
    assert "  Could not be checked for this reason: bullmq.features" in lines


def test_checks_whose_cause_is_ignored_are_shown_themselves():
    report = build_report(FULL, "memory.used")
    lines = render_lines(report)
    assert lines[0] == "2 checks failed (not counting 1 ignored finding)"
    assert report.exit_status == 1
    assert extract_labels(lines) == [
        "fail[roundtrip]",
        "fail[bullmq.job]",
        "unknown[bullmq.features]",
        "ignored[memory.used]",
    ]


def test_groups_unknown_checks_whose_cause_is_ignored():
    report = build_report(FULL, "memory.used")
    (unknown,) = (finding for finding in report.findings if finding.verdict is Verdict.UNKNOWN)
    lines = render_lines(replace(report, findings=(unknown, replace(unknown, check="ping"))))
    assert len(extract_labels(lines)) == 1
    assert "Could not be checked for this reason" in "".join(lines)


def test_ignored_failure_is_listed_but_not_in_headline():
    lines = render_lines(build_report(make_evicting_facts("allkeys-lru"), "memory.policy"))
    assert lines[0] == "No problems found (not counting 1 ignored finding)"
    assert extract_labels(lines) == ["ignored[memory.policy]"]
    assert lines[-1].endswith(f"{USUAL_CHECKS - 1} passed, 1 ignored")


def test_ignored_queue_is_named_while_another_is_reported():
    (mails,) = with_queue(completed=20_000).queues
    reports = replace(mails, queue=replace(mails.queue, name="reports"))
    facts = replace(HEALTHY, queues=(mails, reports))
    text = "\n".join(render_lines(build_report(facts, "bullmq.retention:mails")))
    assert "Queue bull:reports keeps 20,000 completed jobs" in text
    assert "\nignored[bullmq.retention] mails: " in text


def test_skipped_checks_are_counted_separately():
    facts = replace(
        HEALTHY,
        round_trip=SKIPPED_WRITE_CHECK,
        job=SKIPPED_WRITE_CHECK,
        features=SKIPPED_WRITE_CHECK,
    )
    last = render_lines(build_report(replace(facts, has_spec=False)))[-1]
    assert last.endswith(" passed, 1 not applicable, 3 skipped (they need --write)")


@pytest.mark.parametrize("facts", [FULL, MIXED, replace(MIXED, has_spec=False)])
def test_verbose_adds_only_checks_without_a_problem(facts):
    report = build_report(facts, "clients")
    brief = "\n".join(render_lines(report)).split("\n\n")
    verbose = "\n".join(render_lines(report, verbose=True)).split("\n\n")
    (added,) = (section for section in verbose if section not in brief)
    assert [section for section in verbose if section != added] == brief
    assert verbose[-1] == brief[-1]
    assert extract_labels([added]) == [
        f"{finding.verdict.value}[{finding.check}]"
        for finding in report.findings
        if finding.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE)
    ]


def test_incomplete_search_is_not_a_pass():
    lines = render_lines(
        build_report(replace(HEALTHY, coverage=SearchCoverage(keys=900, keys_searched=100)))
    )
    assert lines[0].endswith("could not be completed")
    assert "  - only 100 of 900 keys were searched" in lines


def test_cluster_can_lose_jobs_if_any_master_can():
    nodes = [
        build_report(replace(make_evicting_facts(policy), address=f"redis://node:{port}"))
        for port, policy in enumerate(("volatile-lru", "allkeys-lru"), start=7000)
    ]
    lines = render_lines(masters.merge_reports("redis://node:7000", nodes, {}))
    assert lines[0] == "This cluster can lose jobs: 1 check failed"
    assert "Redis Cluster: 2 masters were checked." in lines
