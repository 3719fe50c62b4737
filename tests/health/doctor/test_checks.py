"""Tests for the `doctor` findings that come from `verify` checks."""

import pytest
from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.facts import NOT_SAMPLED
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.model.facts import SKIPPED_WRITE_CHECK, KeySample, NotVisible, ServerFacts
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from tests.support import healthy_facts as healthy

pytestmark = pytest.mark.pure

ILL = [
    (healthy.with_machine(disk_free=60_000), "persistence.disk", Severity.SERIOUS, "df -h"),
    (healthy.with_machine(disk_free=100_000), "persistence.disk", Severity.MINOR, "df -h"),
    (
        healthy.with_machine(available=1 << 20, memory_limit=8 << 30, overcommit="0"),
        "memory.overcommit",
        Severity.MINOR,
        "vm.overcommit_memory",
    ),
    (
        healthy.with_queue(completed=10_001),
        "bullmq.retention",
        Severity.MINOR,
        "sturdis queues clean",
    ),
    (
        healthy.with_queue(failed=10_001),
        "bullmq.retention",
        Severity.MINOR,
        "--keep-failed 1h",
    ),
    (
        healthy.with_queue(events=10_000, events_bytes=11 << 20),
        "bullmq.events",
        Severity.MINOR,
        "sturdis cli xtrim bull:mails:events maxlen 1000",
    ),
    (
        healthy.with_queue(events=20_001),
        "bullmq.events",
        Severity.MINOR,
        "sturdis cli xtrim bull:mails:events maxlen 1000",
    ),
    (
        replace(healthy.HEALTHY, sample=KeySample(100, 100, 9, 70_000_000, ("cache:1",))),
        "keys.expiry",
        Severity.MINOR,
        "a TTL on cached keys (SET … EX)",
    ),
]


def get_findings(facts: ServerFacts) -> list[tuple[str, Severity, str]]:
    quiet = replace(
        facts, round_trip=SKIPPED_WRITE_CHECK, features=SKIPPED_WRITE_CHECK, job=SKIPPED_WRITE_CHECK
    )
    seen = InspectedServer("x", quiet, NOT_SAMPLED, NotVisible("elsewhere"))
    return [
        (finding.id, finding.severity, finding.do)
        for finding in run.diagnose_server(Spec(), seen).found
    ]


@pytest.mark.parametrize(("facts", "name", "severity", "do"), ILL)
def test_failed_check_is_reported_with_advice(facts, name, severity, do):
    ((finding_id, actual_severity, next_command),) = get_findings(facts)
    assert finding_id == name
    assert actual_severity == severity
    assert do in next_command


def test_values_just_within_limits_are_not_reported():
    bounds = healthy.with_queue(10_000, 10_000, events=20_000, events_bytes=10 << 20).queues
    sample = KeySample(
        looked_at=100, total=100, stray=9, stray_bytes=64_000_000, examples=("cache:1",)
    )
    within = healthy.with_machine(disk_free=2 * 68_768)
    assert get_findings(replace(within, queues=bounds, sample=sample)) == []
