"""The screen of `verify`: its first line is true, the worst comes first, and nothing is hidden."""

import re

import pytest
from msgspec.structs import replace

from sturdis.cli import verify_screen
from sturdis.health.verify import checks, masters
from sturdis.health.verify.report import ServerReport
from sturdis.model import ignore
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.facts import NOT_TRIED, Refused, Restarted, ServerFacts, Unseen
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import (
    CONFIG,
    HEALTHY,
    INFO,
    USUAL_CHECKS,
    configured,
    informed,
    with_queue,
)

OOM = Refused("OOM command not allowed when used memory > 'maxmemory'.")

FULL = replace(
    informed(used_memory=INFO["maxmemory"]), round_trip=OOM, job=OOM, features=Unseen(OOM.reason)
)

MIXED = replace(
    informed(rejected_connections=1, aof_last_bgrewrite_status="err"),
    scrape=Unseen("no answer"),
    job=Refused("the job did not complete within 5s"),
)
"""A server whose warning comes before its failures in the list of checks."""


def evicting(policy: str, maxmemory: str = INFO["maxmemory"]) -> ServerFacts:
    return replace(
        informed(maxmemory_policy=policy, maxmemory=maxmemory),
        config=CONFIG | {"maxmemory-policy": policy, "maxmemory": maxmemory},
    )


def report_on(facts: ServerFacts, *ignored: str) -> ServerReport:
    return checks.check(Spec(), facts).apply_ignore_rules(ignore.parse(ignored))


def shown(report: ServerReport, *, verbose: bool = False) -> list[str]:
    return verify_screen.render(report, verbose=verbose).splitlines()


def labels(lines: list[str]) -> list[str]:
    return re.findall(r"(?m)^[a-z/]+\[[a-z._]+\]", "\n".join(lines))


LOSES_JOBS = "This server can lose jobs: 1 check failed"


@pytest.mark.parametrize(
    ("facts", "answer", "exit_code"),
    [
        (HEALTHY, "No problems found", 0),
        (informed(rejected_connections=1), "No check failed, but there is 1 warning", 0),
        (
            replace(informed(rejected_connections=1), scrape=Unseen("no answer")),
            "No check failed, but 1 check could not be completed", 3,
        ),
        (configured(appendonly="no"), LOSES_JOBS, 1),
        (configured(appendfsync="no"), LOSES_JOBS, 1),
        (configured(dir=""), LOSES_JOBS, 1),
        (evicting("allkeys-lru"), LOSES_JOBS, 1),
        (evicting("volatile-lru"), "1 check failed", 1),
        (evicting("allkeys-lru", maxmemory="0"), "2 checks failed", 1),
        (FULL, "3 checks failed", 1),
        (replace(HEALTHY, restarted=Restarted("marker", "x", None, 1.0)), LOSES_JOBS, 1),
        (replace(HEALTHY, restarted=Refused("SHUTDOWN is refused")), "1 check failed", 1),
    ],
    ids=[
        "healthy", "warning", "unknown", "no AOF", "no fsync", "no directory", "evicts jobs",
        "evicts only locks", "nothing to evict", "full", "lost at a restart", "restart refused",
    ],
)  # fmt: skip
def test_first_line_claims_only_what_the_checks_show(facts, answer, exit_code):
    report = report_on(facts)
    assert (shown(report)[0], report.exit_status) == (answer, exit_code)


def test_failures_precede_unknown_checks_and_warnings():
    lines = shown(report_on(MIXED))
    assert labels(lines) == [
        "fail[persistence.rewrite]",
        "fail[bullmq.job]",
        "unknown[metrics]",
        "warn[clients]",
    ]
    counts = f"{USUAL_CHECKS - 4} passed, 2 failed, 1 unknown, 1 warning"
    assert lines[-1] == f"{HEALTHY.address}: {counts}"


def test_an_outage_precedes_an_unsafe_setting():
    lines = shown(report_on(replace(FULL, config=CONFIG | {"appendonly": "no"})))
    assert labels(lines) == ["fail[memory.used]", "fail[persistence.appendonly]"]


def test_checks_with_the_same_cause_are_listed_under_it():
    lines = shown(report_on(FULL))
    assert labels(lines) == ["fail[memory.used]"]
    assert "  Also failed for this reason: roundtrip, bullmq.job" in lines
    assert "  Could not be checked for this reason: bullmq.features" in lines


def test_checks_whose_cause_is_ignored_are_shown_themselves():
    report = report_on(FULL, "memory.used")
    lines = shown(report)
    assert (lines[0], report.exit_status) == ("2 checks failed (not counting 1 ignored finding)", 1)
    assert labels(lines) == [
        "fail[roundtrip]",
        "fail[bullmq.job]",
        "unknown[bullmq.features]",
        "ignored[memory.used]",
    ]


def test_an_ignored_failure_is_neither_the_answer_nor_hidden():
    lines = shown(report_on(evicting("allkeys-lru"), "memory.policy"))
    assert lines[0] == "No problems found (not counting 1 ignored finding)"
    assert labels(lines) == ["ignored[memory.policy]"]
    assert lines[-1].endswith(f"{USUAL_CHECKS - 1} passed, 1 ignored")


def test_an_ignored_queue_is_named_while_another_is_reported():
    (mails,) = with_queue(completed=20_000).queues
    reports = replace(mails, queue=replace(mails.queue, name="reports"))
    facts = replace(HEALTHY, queues=(mails, reports))
    text = "\n".join(shown(report_on(facts, "bullmq.retention:mails")))
    assert "Observed: bull:reports: 20,000 completed jobs" in text
    assert "\nignored[bullmq.retention] mails: " in text


def test_skipped_checks_are_counted_separately():
    facts = replace(HEALTHY, round_trip=NOT_TRIED, job=NOT_TRIED, features=NOT_TRIED)
    last = shown(report_on(replace(facts, has_spec=False)))[-1]
    assert last.endswith(" passed, 1 not applicable, 3 skipped (they need --write)")


@pytest.mark.parametrize("facts", [FULL, MIXED, replace(MIXED, has_spec=False)])
def test_verbose_adds_only_checks_without_a_problem(facts):
    report = report_on(facts, "clients")
    *brief, counts = "\n".join(shown(report)).split("\n\n")
    *same, added, same_counts = "\n".join(shown(report, verbose=True)).split("\n\n")
    assert (same, same_counts) == (brief, counts)
    assert labels([added]) == [
        f"{finding.verdict.value}[{finding.check}]"
        for finding in report.findings
        if finding.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE)
    ]


def test_an_incomplete_search_is_not_a_pass():
    lines = shown(report_on(replace(HEALTHY, coverage=Coverage(keys=900, keys_searched=100))))
    assert lines[0].endswith("could not be completed")
    assert "  - only 100 of 900 keys were searched" in lines


def test_a_cluster_can_lose_jobs_if_any_master_can():
    nodes = [
        report_on(replace(evicting(policy), address=f"redis://node:{port}"))
        for port, policy in enumerate(("volatile-lru", "allkeys-lru"), start=7000)
    ]
    lines = shown(masters.merge_reports("redis://node:7000", nodes, {}))
    assert lines[0] == "This cluster can lose jobs: 1 check failed"
    assert "Redis Cluster: 2 masters were checked." in lines
