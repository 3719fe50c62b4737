"""Tests that the fix for a server error fits the context and is reported once."""

import re

import pytest
from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.health.verify.checks.server_errors import is_secondary
from sturdis.health.verify.checks.settings import round_limit, suggest_setting_change
from sturdis.model.facts import NotVisible, PingResult, RefusedAttempt, SentinelFacts, SentinelView
from sturdis.model.spec import Spec
from sturdis.model.steps import render_steps
from tests.documents import ROOT
from tests.support.healthy_facts import GIB, HEALTHY, get_check_finding, with_config, with_info
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure

ORPHAN = {"role": "slave", "master_host": "old", "master_port": 1, "master_link_status": "down"}
SNAPSHOT = PingResult("MISCONF Redis is configured to save RDB snapshots, but", 1)
MANAGED = NotVisible("CONFIG GET is refused")


@pytest.mark.parametrize(
    ("fields", "known", "is_promoted"),
    [
        ({}, {"is_watched": False}, True),
        ({}, {"is_watched": True}, False),
        ({}, {"is_watched": None}, False),
        (
            {},
            {"is_watched": False, "sentinels": SentinelFacts("main", (SentinelView("a:1"),), ())},
            False,
        ),
        ({"master_link_status": "up"}, {"is_watched": False}, False),
        ({"master_sync_in_progress": 1}, {"is_watched": False}, False),
    ],
)
def test_only_a_replica_without_master_and_sentinels_is_promoted(fields, known, is_promoted):
    advice = get_check_finding(replace(with_info(**ORPHAN | fields), **known), "role").do
    assert ("replicaof no one" in advice) is is_promoted


@pytest.mark.parametrize(
    ("facts", "error", "cause"),
    [
        (with_info(used_memory=644_000_000), "OOM command not allowed", "memory.used"),
        (with_info(**ORPHAN), "READONLY You can't write", "role"),
        (with_info(min_slaves_good_slaves=0), "NOREPLICAS Not enough", "replicas"),
        (with_info(aof_last_write_status="err"), "MISCONF Errors writing", "persistence.write"),
        (replace(HEALTHY, ping=SNAPSHOT), SNAPSHOT.text, "ping"),
        (HEALTHY, "CLUSTERDOWN The cluster is down", "roundtrip"),
    ],
)
def test_one_error_has_one_finding_with_advice(facts, error, cause):
    refusing = replace(
        facts, round_trip=RefusedAttempt(error), job=RefusedAttempt(error.partition(" ")[2])
    )
    findings = checks.check(Spec(), refusing).findings
    assert [result.check for result in findings if result.do and not is_secondary(result)] == [
        cause
    ]
    assert get_check_finding(refusing, "bullmq.job").do == f"see {cause}"


def test_busy_function_gets_function_kill_advice():
    busy = PingResult("BUSY Redis is busy running a script. You can only call FUNCTION KILL or", 1)
    advice = get_check_finding(replace(HEALTHY, ping=busy), "ping").do
    assert extract_commands(advice)[0] == "sturdis cli function kill"


def test_loading_shows_its_progress():
    loading = with_info(loading_loaded_bytes=9, loading_loaded_perc="41.50", loading_eta_seconds=70)
    result = get_check_finding(
        replace(loading, ping=PingResult("LOADING Redis is loading", 1)), "ping"
    )
    assert result.seen.endswith("41.50% done, about 70s left")


def test_managed_server_is_not_sent_config_set():
    assert (
        "config set"
        not in get_check_finding(replace(HEALTHY, ping=SNAPSHOT, config=MANAGED), "ping").do
    )


@pytest.mark.parametrize("folder", ["/etc", "/etc/cron.d", "/var/spool/cron", "/root/.ssh"])
def test_no_snapshot_is_written_to_a_hijacked_path(folder):
    advice = get_check_finding(replace(with_config(dir=folder), ping=SNAPSHOT), "ping").do
    assert "Attackers" in advice
    assert "cli bgsave" not in advice


@pytest.mark.parametrize(
    ("size", "typed"), [(15164121907, "14gb"), (GIB * 6 // 10, "614mb"), (1_500_000, "1500000")]
)
def test_suggested_limit_is_a_round_number(size, typed):
    assert render_steps(
        suggest_setting_change(HEALTHY, {"maxmemory": str(round_limit(size))})
    ).endswith(f"maxmemory {typed}")


def test_setting_that_a_check_declares_is_requested():
    new = replace(checks.CHECKS[0], settings=("hz",))
    assert "hz" in checks.settings_to_read([new])


def test_every_setting_that_a_check_reads_is_declared():
    source = "".join(
        path.read_text() for path in (ROOT / "src/sturdis/health/verify/checks").glob("*.py")
    )
    read = re.findall(
        r'(?:\b(?:get_setting|check_setting)\(\s*facts,\s*|\bconfig(?:\.get\(|\[))"(.+?)"', source
    )
    assert set(read) - set(checks.settings_to_read()) == set(), "add it to Check.settings"
