"""Tests for diagnosing data files and planning the repair of rejected writes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.errors import TargetError
from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import NOT_SAMPLED
from sturdis.health.doctor.fixes import heal
from sturdis.health.doctor.fixes.heal import WriteProbeResult, WriteState
from sturdis.health.doctor.rules.redis import data, disk_writes
from sturdis.health.doctor.rules.redis.data import AofLoadProblem, DataFiles
from sturdis.health.doctor.rules.redis.disk_writes import LoggedWriteFailures
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import SKIPPED_WRITE_CHECK, NotVisible
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from tests.support import healthy_facts as healthy
from tests.support import sights
from tests.support.examining import advised_commands

pytestmark = pytest.mark.pure

FACTS = replace(
    healthy.HEALTHY,
    round_trip=SKIPPED_WRITE_CHECK,
    features=SKIPPED_WRITE_CHECK,
    job=SKIPPED_WRITE_CHECK,
)
ELSEWHERE = NotVisible("elsewhere")

CORRUPT = AofLoadProblem("data.corrupt", "x is whole up to byte 5", "no interrupted write")


def test_damage_needs_a_rewrite_if_running_and_repair_if_stopped():
    files = DataFiles("/my data", is_live=True, problems=[CORRUPT])
    seen = InspectedServer("x", FACTS, NOT_SAMPLED, files)
    (live,) = run.diagnose_server(Spec(), seen).found
    assert live.id == "aof.damaged"
    assert live.severity == Severity.SERIOUS
    assert live.do.startswith("rewrite the append-only file from memory now, before any restart")
    assert advised_commands(live.do)[0] == "sturdis cli bgrewriteaof"
    report = run.diagnose_files(
        "/my data", DataFiles("/my data", is_live=False, problems=[CORRUPT])
    )
    assert report.found[0].severity is Severity.CRITICAL
    assert advised_commands(report.found[0].do) == ["sturdis repair '/my data' --dry-run"]
    assert report.exit_status == 1


def test_harmless_anomalies_are_minor_and_unread_files_are_noted():
    files = DataFiles(
        "/d", is_live=False, torn="9 bytes", unread=7, stale=["/d/temp-x"], stale_bytes=1
    )
    report = run.diagnose_files("/d", files)
    assert [(finding.id, finding.severity) for finding in report.found] == [
        ("aof.torn", Severity.MINOR),
        ("aof.stale", Severity.MINOR),
    ]
    assert report.unseen[0].reason.startswith("the time limit was reached with 7 bytes of /d")
    assert run.diagnose_files("/d", ELSEWHERE).exit_status == 3
    assert run.diagnose_files("/d", DataFiles("/d", is_live=False)).exit_status == 0


@given(st.sampled_from(TailKind), st.booleans(), st.booleans())
def test_running_server_may_have_a_partial_last_write(tail, live, last):
    is_damage = data.is_damaged(AofScanResult(9, 5, tail, 9), is_live=live, is_last=last)
    torn = tail in {TailKind.TORN_COMMAND, TailKind.OPEN_TRANSACTION}
    assert is_damage == (tail is not TailKind.NONE and not (live and last and torn))


def test_heal_applies_only_to_aof_write_errors():
    assert heal.plan_heal(WriteProbeResult("x", WriteState.TAKES, "0"), DEFAULT_COMMANDS) is None
    plan = heal.plan_heal(
        WriteProbeResult("x", WriteState.MISCONF, "MISCONF Errors"), DEFAULT_COMMANDS
    )
    assert "MISCONF Errors" in str(plan)
    for other in (
        WriteProbeResult("x", WriteState.OTHER, "OOM"),
        WriteProbeResult("x", WriteState.MISCONF, "MISCONF", is_on=False),
    ):
        with pytest.raises(TargetError) as exc_info:
            heal.plan_heal(other, DEFAULT_COMMANDS)
        assert exc_info.value.code == "target.not_healed"


@pytest.mark.parametrize(
    ("words", "is_ours"),
    [
        ("MISCONF Errors writing to the AOF file: Input/output error", True),
        ("MISCONF Redis is configured to save RDB snapshots, but it's unable to persist", False),
        ("OOM command not allowed", False),
    ],
)
def test_misconf_distinguishes_aof_from_snapshot(words, is_ours):
    assert bool(heal.AOF_MISCONF_PATTERN.match(words)) is is_ours


@given(st.floats(0, 1e6))
def test_writes_are_paused_for_as_long_as_the_plan_says(rewrite):
    assert heal.compute_pause_limit(rewrite) == max(10, 2 * rewrite)


def test_identifies_versions_that_need_appendonly_toggled():
    versions = [
        ("redis", (7, 0, 15)),
        ("redis", (8, 0, 2)),
        ("valkey", (8, 1, 8)),
        ("valkey", (9, 1, 2)),
    ]
    assert [heal.needs_aof_toggle(*version) for version in versions] == [True, False, False, False]


SHORT = "9:M 01 Jan 2026 00:00:00.000 # Short write while writing to the AOF file: (nwritten=4, exp"
NO_ROOM = "9:M * Error writing to the AOF file: No space left on device"
SOLVED = "9:M # AOF write error looks solved. The server can write again."
STARTED = "9:M * Background append only file rewriting started by pid 77"
WRITTEN = "9:M * Background AOF rewrite finished successfully"
FAILED = "9:M # Background AOF rewrite terminated with error"
SERVES = "9:M * Ready to accept connections"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ((SERVES, STARTED, WRITTEN), LoggedWriteFailures()),
        ((SHORT,), LoggedWriteFailures(line=SHORT)),
        ((NO_ROOM, SOLVED), LoggedWriteFailures(line=SOLVED)),
        ((SHORT, SOLVED, STARTED), LoggedWriteFailures(line=SOLVED)),
        ((SHORT, SOLVED, STARTED, FAILED), LoggedWriteFailures(line=SOLVED)),
        ((STARTED, SHORT, SOLVED, WRITTEN), LoggedWriteFailures(line=SOLVED)),
        ((SHORT, SOLVED, STARTED, WRITTEN), LoggedWriteFailures(is_repaired=True)),
        ((SHORT, SOLVED, SERVES), LoggedWriteFailures(is_repaired=True)),
        ((SHORT, SOLVED, STARTED, WRITTEN, SHORT), LoggedWriteFailures(line=SHORT)),
    ],
)
def test_short_write_is_reported_until_a_later_rewrite_or_restart(lines, expected):
    assert disk_writes.parse_write_failures("\n".join(lines)) == expected


REFUSED = {"errorstat_MISCONF": "count=3", "aof_rewrites": "1"}
READ = DataFiles("/d", is_live=True)


def diagnose_short_write(
    info: dict[str, str], files: DataFiles | NotVisible, log: str
) -> list[Diagnosis]:
    facts = replace(FACTS, info=healthy.INFO | info)
    seen = InspectedServer(target="x", server=facts, activity=NOT_SAMPLED, files=files, log=log)
    findings = run.diagnose_server(Spec(), seen).found
    return [finding for finding in findings if finding.id == "aof.cut_short"]


@pytest.mark.parametrize(
    ("info", "files", "log"),
    [
        ({}, ELSEWHERE, ""),
        (REFUSED, READ, ""),
        (REFUSED, READ, SHORT),
        (REFUSED, ELSEWHERE, f"{SHORT}\n{STARTED}\n{WRITTEN}"),
        (REFUSED | {"aof_rewrites": "0"}, ELSEWHERE, ""),
        (REFUSED | {"aof_last_write_status": "err"}, ELSEWHERE, SHORT),
        (REFUSED | {"aof_enabled": "0"}, ELSEWHERE, ""),
    ],
)
def test_no_short_write_finding_for_read_rewritten_or_intact_files(info, files, log):
    assert diagnose_short_write(info, files, log) == []


@pytest.mark.parametrize("files", [ELSEWHERE, replace(READ, unread=9)])
def test_advises_rewrite_before_restart_after_a_full_disk(files):
    (by_log,) = diagnose_short_write({}, files, f"{SHORT}\n{SOLVED}")
    assert by_log.severity == Severity.SERIOUS
    assert SOLVED in by_log.seen
    assert by_log.do.startswith("rewrite the append-only file now, before any restart")
    assert advised_commands(by_log.do) == ["sturdis cli bgrewriteaof", "sturdis doctor --heal"]
    (by_count,) = diagnose_short_write(REFUSED, files, "")
    assert "do not restart" in by_count.what
    assert "count=3" in by_count.seen
    assert "config resetstat" in by_count.do


def test_pod_log_also_counts_as_evidence():
    pod = replace(sights.HEALTHY, log=f"{SHORT}\n{SOLVED}")
    assert "aof.cut_short" in {finding.id for finding in run.diagnose_deployment(Spec(), pod).found}


def test_rewrites_possibly_zeroed_aof_although_writes_succeed():
    seen = WriteProbeResult("x", WriteState.TAKES, "0", is_cut_short=True)
    plan = heal.plan_heal(seen, DEFAULT_COMMANDS)
    assert "BGREWRITEAOF" in str(plan)
    assert "CLIENT PAUSE" not in str(plan)
    assert "writes are accepted" in heal.disk_failure_error(seen, "no room", DEFAULT_COMMANDS).why


def test_advises_rewrite_before_restart_after_a_failed_write():
    facts = replace(FACTS, info=healthy.INFO | {"aof_last_write_status": "err"})
    (finding,) = run.diagnose_server(
        Spec(), InspectedServer("x", facts, NOT_SAMPLED, ELSEWHERE)
    ).found
    assert finding.id == "persistence.write"
    assert finding.do.startswith("do not restart")
    assert finding.do.endswith("even if writes work again:\n  sturdis doctor --heal")
