"""Logged errors and server findings form one consistent report."""

import re

import pytest
from msgspec.structs import replace

from sturdis.health.doctor import clients, problems
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.logs import findings, kinds, merging
from sturdis.health.doctor.rules.advice import mark_resolved
from sturdis.model.bullmq.connection import SOCKET_TIMEOUT_SECONDS
from sturdis.model.commands import Commands
from sturdis.model.explanation import Likelihood
from sturdis.model.report import Severity
from sturdis.model.steps import DATA_LOSS_MARKER
from tests.documents import ROOT
from tests.support.answers import build_log_entry, scan_log

pytestmark = pytest.mark.pure

ADDRESS = "redis://127.0.0.1:7001"
KINDS = kinds.load_kinds()
MESSAGES = {
    message.kind.id: message
    for message in kinds.load_messages()
    if message.kind.severity and not message.kind.only_with
}


def make_server_finding(name: str, title: str = "a title", summary: str = "a summary") -> Diagnosis:
    finding_id, _, variant = name.partition(" ")
    return Diagnosis.create(
        id=finding_id, variant=variant, severity=Severity.CRITICAL, title=title, summary=summary
    )


def diagnose_kind(name: str, *server_findings: Diagnosis) -> Diagnosis:
    scan = scan_log([build_log_entry(MESSAGES[name])])
    report = findings.diagnose_logs(
        "log", scan, server_findings=server_findings, commands=Commands(address=ADDRESS)
    )
    return next(finding for finding in report.found if finding.id == f"logs.{name}")


def test_merging_depends_on_codes_and_not_on_wording():
    for name in MESSAGES:
        kind, logged = KINDS[name], diagnose_kind(name)
        by_code = [f"errors.rising {kind.refusal}"] if kind.refusal else []
        for other in (*kind.same_as, *kind.explains, *kind.evidence_for, *by_code):
            assert len(merging.merge_findings([logged], [make_server_finding(other)])) == 1, name
        lookalike = make_server_finding("ping", logged.title, f"{name.upper()} error")
        assert len(merging.merge_findings([logged], [lookalike])) == 2, name


@pytest.mark.parametrize("name", ["max_clients", "wrong_password"])
def test_active_error_is_not_merged_into_a_resolved_finding(name):
    resolved = mark_resolved(make_server_finding(KINDS[name].same_as[0]), "it happened earlier")
    logged = diagnose_kind(name, resolved)
    assert merging.merge_findings([logged], [resolved]) == (logged, resolved)


@pytest.mark.parametrize(
    "name", [name for name in MESSAGES if KINDS[name].follows or KINDS[name].follows_findings]
)
def test_error_that_the_server_explains_is_not_a_second_problem(name):
    kind = KINDS[name]
    equivalents = [
        other for earlier in kinds.expand_kind_ids(kind.follows) for other in KINDS[earlier].same_as
    ]
    alone = diagnose_kind(name)
    for cause in map(make_server_finding, (*equivalents, *kind.follows_findings)):
        logged = diagnose_kind(name, cause)
        likely, *others = logged.explanation.causes
        assert logged.caused_by == cause.id
        assert likely.text == cause.title
        assert likely.likelihood == Likelihood.LIKELY
        assert all(other.likelihood is Likelihood.UNLIKELY for other in others)
        assert cause.id in logged.steps[0].text
        assert "rediss://" not in logged.summarize().do
        assert len(problems.group_by_cause(merging.merge_findings([logged], [cause]))) == 1
        assert diagnose_kind(name, replace(cause, is_over=True)) == alone
        assert diagnose_kind(name, replace(cause, now=False)) == alone


def test_old_error_is_not_attributed_to_the_current_state():
    scan = scan_log([b"2020-01-01T00:00:00Z " + build_log_entry(MESSAGES["reset"])])
    for age, cause in ((10, "clients"), (86_400, "")):
        report = findings.diagnose_logs(
            "log", scan, now=1_577_836_800 + age, server_findings=[make_server_finding("clients")]
        )
        assert [finding.caused_by for finding in report.found] == [cause]


def test_commands_have_the_address_without_a_connection():
    for name in MESSAGES:
        for line in diagnose_kind(name).do.split("\n"):
            # `verify ADDRESS` runs on the machine of the application, with its own address.
            if re.match(r"  .*sturdis (cli|doctor|queues|verify)\b(?! --data| ADDRESS)", line):
                assert ADDRESS in line, name


def test_each_step_that_may_empty_the_server_has_an_export():
    for name in MESSAGES:
        steps = diagnose_kind(name).steps
        risky = [step for step in steps if step.may_lose_data]
        assert len(risky) >= KINDS[name].do.count("{may_empty}"), name
        assert all("queues export" in str(step.precautions) for step in risky), name
        assert not any(DATA_LOSS_MARKER in step.text for step in steps), name


def find_recommended_values(option: str) -> set[str]:
    """Return the values that advice gives an option, with durations in seconds."""
    health = ROOT / "src/sturdis/health"
    paths = [
        *health.rglob("*.toml"),
        *health.glob("doctor/rules/*.py"),
        *health.glob("verify/checks/*.py"),
        *ROOT.glob("examples/bullmq/roundtrip.*"),
        ROOT / "docs/workers.md",
    ]
    pattern = rf"(?i)\b(?:{option})(?:: |=|[^.\n]{{0,50}}? (?:to|at least|default of) )(\d+|null)\b"
    return {
        value.removesuffix("000")
        for path in paths
        for value in re.findall(pattern, path.read_text())
    }


@pytest.mark.parametrize(
    "option",
    [
        "command ?timeout",
        "keepAlive",
        "maxRetriesPerRequest",
        "stalledInterval",
        "drainDelay",
        "lockDuration",
        "maxStalledCount",
    ],
)
def test_advice_has_one_value_for_each_option(option):
    assert len(find_recommended_values(option)) <= 1


def test_doctor_and_connect_agree_on_the_socket_timeout():
    assert find_recommended_values("(?:socket|read)[ _]?timeout") == {str(SOCKET_TIMEOUT_SECONDS)}


@pytest.mark.parametrize("client", clients.CLIENT_FALLBACKS)
def test_advice_to_raise_and_to_lower_the_lock_duration_has_the_same_bound(client):
    for step in clients.ClientLibrary(client).format_option_advice("lock_duration", "shorter_lock"):
        assert "higher than the longest time that a job blocks the event loop" in step.text
