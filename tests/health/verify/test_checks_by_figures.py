"""Property tests for checks with numeric thresholds."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.model.facts import KeySample, Unavailable
from sturdis.model.report import VERDICT_ORDER, Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import (
    CONFIG,
    GIB,
    HEALTHY,
    INFO,
    get_check_finding,
    with_config,
    with_info,
    with_machine,
    with_queue,
)

pytestmark = pytest.mark.pure

SIZES = st.integers(1, 64 * GIB)
COUNTS = st.integers(0, 100_000)
WEIRD = st.one_of(st.text(max_size=12), st.integers().map(str))


def make_facts_with_limit(limit: int, **fields: int):
    facts = with_info(maxmemory=limit, **fields)
    return replace(facts, config=CONFIG | {"maxmemory": str(limit)})


@pytest.mark.slow
@given(used=SIZES, limit=SIZES)
def test_used_memory_warns_above_80_and_fails_above_95_per_cent(used, limit):
    facts = make_facts_with_limit(limit, used_memory=used, mem_not_counted_for_evict=0)
    expected = (
        Verdict.FAIL
        if 100 * used > 95 * limit
        else Verdict.WARN
        if 100 * used > 80 * limit
        else Verdict.PASS
    )
    assert get_check_finding(facts, "memory.used").verdict is expected


@pytest.mark.slow
@given(uncounted=SIZES, limit=SIZES)
def test_uncounted_buffers_are_excluded_from_used_memory(uncounted, limit):
    facts = make_facts_with_limit(limit, used_memory=uncounted, mem_not_counted_for_evict=uncounted)
    assert get_check_finding(facts, "memory.used").verdict is Verdict.PASS


@pytest.mark.slow
@given(data=SIZES, resident=SIZES, limit=SIZES)
def test_headroom_uses_the_larger_of_maxmemory_and_rss(data, resident, limit):
    facts = make_facts_with_limit(data, used_memory_rss=resident)
    facts = replace(facts, machine=replace(with_machine().machine, memory_limit=limit))
    peak = max(data, resident)
    expected = (
        Verdict.FAIL if peak > limit else Verdict.WARN if 100 * peak > 75 * limit else Verdict.PASS
    )
    assert get_check_finding(facts, "memory.room").verdict is expected


@pytest.mark.slow
@given(data=SIZES, resident=SIZES, room=SIZES)
def test_overcommit_passes_only_if_a_fork_fits(data, resident, room):
    facts = replace(
        make_facts_with_limit(data, used_memory_rss=resident),
        machine=with_machine(available=room).machine,
    )
    passed = get_check_finding(facts, "memory.overcommit").verdict is Verdict.PASS
    peak = max(data, resident)
    still_to_come = peak - resident
    assert passed == (peak <= room - still_to_come)


@pytest.mark.slow
@given(free=SIZES, base=SIZES, dataset=SIZES)
def test_disk_fails_below_one_rewrite_and_warns_below_two(free, base, dataset):
    facts = replace(
        with_info(aof_base_size=base, used_memory_dataset=dataset),
        machine=with_machine(disk_free=free).machine,
    )
    rewrites = free // max(base, dataset)
    expected = {0: Verdict.FAIL, 1: Verdict.WARN}.get(rewrites, Verdict.PASS)
    assert get_check_finding(facts, "persistence.disk").verdict is expected


@pytest.mark.slow
@given(connected=COUNTS, most=st.integers(1, 100_000), rejected=COUNTS)
def test_clients_are_evaluated_by_usage_and_rejections(connected, most, rejected):
    facts = with_info(connected_clients=connected, maxclients=most, rejected_connections=rejected)
    verdict = get_check_finding(facts, "clients").verdict
    assert (verdict is Verdict.FAIL) == (100 * connected > 95 * most)
    assert (verdict is Verdict.PASS) == (100 * connected <= 80 * most and rejected == 0)


@pytest.mark.slow
@given(stray=SIZES, limit=SIZES)
def test_warns_when_keys_without_ttl_exceed_a_tenth_of_memory(stray, limit):
    facts = replace(
        make_facts_with_limit(limit),
        sample=KeySample(looked_at=10, total=10, stray=10, stray_bytes=stray, examples=("k",)),
    )
    assert (get_check_finding(facts, "keys.expiry").verdict is Verdict.WARN) == (10 * stray > limit)


@pytest.mark.slow
@given(completed=COUNTS, failed=COUNTS, events=COUNTS, wanted=COUNTS, size=SIZES)
def test_queue_warning_shows_exceeded_limit(completed, failed, events, wanted, size):
    facts = with_queue(completed, failed, events=events, events_bytes=size, events_limit=wanted)
    retention = get_check_finding(facts, "bullmq.retention")
    stream = get_check_finding(facts, "bullmq.events")
    assert (retention.verdict is Verdict.WARN) == (max(completed, failed) > 10_000)
    is_too_long = events > max(2 * wanted, wanted + 100)
    assert (stream.verdict is Verdict.WARN) == (is_too_long or size > 10 * 2**20)
    for result in (retention, stream):
        assert result.verdict is Verdict.PASS or "bull:mails" in result.seen + result.do


@pytest.mark.slow
@given(name=st.sampled_from(sorted(INFO)), value=st.none() | WEIRD)
def test_unexpected_info_field_never_crashes(name, value):
    changed = {key: text for key, text in INFO.items() if key != name}
    if value is not None:
        changed[name] = value
    report = checks.check(Spec(), replace(HEALTHY, info=changed))
    assert {result.verdict for result in report.findings} <= set(VERDICT_ORDER)


@pytest.mark.slow
@given(name=st.sampled_from(sorted(CONFIG)), value=WEIRD)
def test_unexpected_setting_never_crashes(name, value):
    report = checks.check(Spec(), with_config(**{name: value}))
    assert all(result.seen for result in report.findings)


@given(name=st.sampled_from(sorted(set(INFO) - {"valkey_version", "redis_version"})))
def test_missing_field_is_unknown(name):
    without = {key: text for key, text in INFO.items() if key != name}
    here = checks.check(Spec(), replace(HEALTHY, info=without))
    if name == "total_system_memory":  # this machine says it better
        assert here.verdict is Verdict.PASS
    else:
        assert here.verdict is Verdict.UNKNOWN


def test_without_any_fact_every_check_is_unknown():
    nothing = Unavailable("nothing answers")
    facts = replace(
        HEALTHY,
        ping=nothing,
        config=nothing,
        info=nothing,
        machine=nothing,
        scrape=nothing,
        password_required=nothing,
        round_trip=nothing,
        job=nothing,
        features=nothing,
        sample=nothing,
        queues=nothing,
    )
    report = checks.check(Spec(), facts)
    assert {result.verdict for result in report.findings} == {Verdict.UNKNOWN}
    assert all(result.seen == result.seen.strip() != "" and result.do for result in report.findings)


@pytest.mark.parametrize("has_password", [False, True])
@pytest.mark.parametrize("mode", ["no", "yes"])
def test_rejected_connections_name_protected_mode_if_it_applies(has_password, mode):
    facts = replace(
        with_info(rejected_connections=3),
        config=CONFIG | {"protected-mode": mode},
        password_required=has_password,
    )
    is_named = "protected mode" in get_check_finding(facts, "clients").seen
    assert is_named == (mode == "yes" and not has_password)
