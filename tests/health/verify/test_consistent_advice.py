"""The advice in one report never contradicts itself, and its first step is safe alone."""

import random
import re

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.rules.redis.server import diagnose_facts, diagnose_running
from sturdis.health.verify import checks
from sturdis.model.bullmq.queues import MemoryShare
from sturdis.model.facts import SettingChanges
from sturdis.model.spec import Spec
from sturdis.model.steps import render_steps, select_first_step
from tests.support.healthy_facts import CONFIG, HEALTHY, INFO, MACHINE, with_info, with_queue
from tests.support.live_facts import MAILS, make_running_server

pytestmark = pytest.mark.pure

MIB = 2**20

VALUE_PATTERNS = (
    r"maxmemory (\d\w*|SIZE)",
    r"removeOnComplete: \{count: (\d+)",
    r"removeOnFail: \{count: (\d+)",
    r"max[lL]en:? (\d+)",
)


def generate_findings(seed):
    """Return the findings of `verify` and `doctor` for a server with random memory problems."""
    choose = random.Random(seed).choice  # noqa: S311
    limit = choose((0, 100, 500, 700, 900, 2000)) * MIB
    used = int((limit or 200 * MIB) * choose((0.1, 0.5, 0.85, 0.99)))
    policy = choose(("noeviction", "allkeys-lru"))
    counts = {kind: choose((500, 7_777, 200_000)) for kind in ("completed", "failed", "events")}
    info = {
        "maxmemory": str(limit),
        "maxmemory_policy": policy,
        "used_memory": str(used),
        "used_memory_rss": str(used * choose((1, 2))),
        "evicted_keys": choose("05"),
        "aof_rewrites": "1",
    }
    facts = replace(
        with_queue(**counts, events_bytes=40 * MIB),
        info=INFO | info,
        config=CONFIG | {"maxmemory": str(limit), "maxmemory-policy": policy},
        machine=replace(MACHINE, memory_limit=choose((512, 900, 1024, 2048, 8192)) * MIB),
        has_spec=choose((True, False)),
        guarded=False,
        changes=SettingChanges(made=choose((True, False)), counted=True),
    )
    shares = [
        MemoryShare(what=kind, queue=MAILS, kind=kind, count=count, size=40 * MIB)
        for kind, count in counts.items()
    ]
    activity = make_running_server(memory=shares).activity
    return counts, [
        *checks.check(Spec(), facts).findings,
        *diagnose_running(Spec(), facts, activity),
    ]


def test_report_recommends_one_value_for_each_option():
    repeated_patterns = set()
    for seed in range(150):
        _counts, findings = generate_findings(seed)
        advice = "\n".join({finding.do for finding in findings})
        for pattern in VALUE_PATTERNS:
            values = re.findall(pattern, advice)
            assert len(set(values)) <= 1, (seed, values)
            if values[1:]:
                repeated_patterns.add(pattern)
    assert repeated_patterns == set(VALUE_PATTERNS)


def test_many_completed_jobs_are_cleaned_before_a_limit_is_set():
    fixes = [
        finding.steps
        for counts, findings in map(generate_findings, range(40))
        for finding in findings
        if counts["completed"] == 200_000 and "removeOnComplete" in finding.do
    ]
    assert fixes
    for steps in fixes:
        (index,) = (index for index, step in enumerate(steps) if "removeOnComplete" in step.text)
        assert ("sturdis queues clean bull:mails",) in [step.commands for step in steps[:index]]
        assert "block Redis" in steps[index].precautions[0].text


def test_first_step_after_a_failed_write_has_its_warning_and_the_repair():
    (diagnosis,) = diagnose_facts(Spec(), with_info(aof_last_write_status="err"))
    advice = render_steps(select_first_step(diagnosis.steps))
    assert advice.startswith("do not restart the server\n")
    assert advice.endswith("sturdis doctor --heal")


@pytest.mark.parametrize(
    ("reply", "variant"),
    [
        ("BUSY Redis is busy running a script", "BUSY"),
        ("LOADING Redis is loading the dataset in memory", "LOADING"),
        ("MISCONF Errors writing to the AOF file", "MISCONF"),
        ("MISCONF Redis is configured to save RDB snapshots", "MISCONF RDB"),
    ],
)
def test_finding_variant_equals_redis_error_code(reply, variant):
    (diagnosis,) = diagnose_facts(Spec(), replace(HEALTHY, ping=replace(HEALTHY.ping, text=reply)))
    assert diagnosis.id == "ping"
    assert diagnosis.variant == variant
