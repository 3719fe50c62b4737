"""Tests for evaluating INFO output recorded from a real Dragonfly server."""

import pytest
from msgspec.structs import replace

from sturdis.health.advise import resource_headroom, tuning
from sturdis.health.advise.workload import WorkloadSample, compute_workload
from sturdis.health.verify import checks
from sturdis.model import replies
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.dragonfly import read_recording
from tests.support.healthy_facts import HEALTHY

pytestmark = pytest.mark.pure

INFO = replies.parse(read_recording("info-emulated"))
FAILED = replies.parse(read_recording("info-persistence-failed"))
MAXMEMORY = int(INFO["maxmemory"])


def make_facts(**fields):
    info = INFO | {name: str(value) for name, value in fields.items()}
    return replace(HEALTHY, info=info, config={"rss_oom_deny_ratio": "1.25"})


@pytest.mark.parametrize(
    ("fields", "check", "verdict"),
    [
        ({}, "memory.used", Verdict.PASS),
        ({"used_memory": MAXMEMORY + 1}, "memory.used", Verdict.FAIL),
        ({"used_memory_rss": MAXMEMORY * 9 // 10}, "memory.used", Verdict.PASS),
        ({"used_memory_rss": MAXMEMORY * 13 // 10}, "memory.used", Verdict.FAIL),
        ({}, "persistence.snapshots", Verdict.PASS),
        (FAILED, "persistence.snapshots", Verdict.FAIL),
        (FAILED | {"last_success_save": 1798302023}, "persistence.snapshots", Verdict.PASS),
        ({}, "clients", Verdict.PASS),
        ({"connected_clients": 63_999}, "clients", Verdict.FAIL),
    ],
)
def test_evaluates_dragonfly_facts(fields, check, verdict):
    findings = checks.check(Spec(), make_facts(**fields)).findings
    assert [finding.verdict for finding in findings if finding.check == check] == [verdict]


@pytest.mark.parametrize(
    ("listening", "verdict", "advises_bind"),
    [
        (("127.0.0.1", "::1"), Verdict.PASS, False),
        (("0.0.0.0",), Verdict.WARN, True),
        ((), Verdict.WARN, False),
    ],
)
def test_advises_bind_only_when_known_to_be_missing(listening, verdict, advises_bind):
    machine = replace(HEALTHY.machine, listening=listening)
    report = checks.check(Spec(), replace(make_facts(), machine=machine, password_required=False))
    (access,) = (finding for finding in report.findings if finding.check == "access")
    assert access.verdict == verdict
    assert ("--bind" in access.do) == advises_bind


def compute_load(seconds=1, **later):
    first = make_facts(used_cpu_user="10.0", used_cpu_sys="0.0").info
    return compute_workload(
        WorkloadSample(0, first, {}),
        WorkloadSample(seconds, make_facts(used_cpu_sys="0.0", **later).info, {}),
    )


def test_parses_process_cpu_time_with_unpadded_microseconds():
    load = compute_load(used_cpu_user="10.50310", used_cpu_user_main_thread="4.0")
    assert load.processor == pytest.approx(0.05031)


@pytest.mark.parametrize(("cores", "times"), [(0.1, 8), (0.4, None), (1.6, 1)])
def test_two_thread_headroom_is_given_only_when_unambiguous(cores, times):
    load = compute_load(seconds=10, used_cpu_user=f"{10 + round(10 * cores)}.0")
    (headroom,) = (
        resource
        for resource in resource_headroom.estimate_headroom(make_facts(), load, 60)
        if resource.name == "processor"
    )
    assert headroom.times == pytest.approx(times)


def test_blocking_commands_do_not_count_as_load():
    waits = "calls=1000,usec=50000000"
    load = compute_load(used_cpu_user="10.0", cmdstat_bzpopmin=waits, cmdstat_evalsha=waits)
    assert load.script_time_share == 0
    assert tuning.collect_tips(Spec(), make_facts(), load) == ()
