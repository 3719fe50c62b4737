"""Tests that checks without evidence are reported as unknown or not applicable."""

import pytest
from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.health.verify.checks.memory import CACHE_SERVER_ADVICE
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.facts import SKIPPED_WRITE_CHECK, KeySample, NotVisible, Unavailable
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import (
    CONFIG,
    HEALTHY,
    USUAL_CHECKS,
    get_check_finding,
    get_non_passing,
    with_info,
    with_machine,
    with_queue,
)

pytestmark = pytest.mark.pure


def test_not_applicable_checks_do_not_affect_exit_code():
    facts = replace(HEALTHY, machine=NotVisible("elsewhere"))
    here_alone = {"persistence.disk", "memory.room", "memory.overcommit", "memory.hugepages"}
    assert get_non_passing(facts) == dict.fromkeys(here_alone, Verdict.NOT_APPLICABLE)
    report = checks.check(Spec(), facts)
    assert report.verdict == Verdict.PASS
    assert report.exit_status == 0
    assert report.counts == f"{USUAL_CHECKS - 4} checks passed, 4 n/a"


def test_skips_disk_checks_without_aof():
    facts = replace(with_info(aof_enabled="0"), config=CONFIG | {"appendonly": "no"})
    assert get_non_passing(facts) == {
        "persistence.appendonly": Verdict.FAIL,
        "persistence.lasting": Verdict.NOT_APPLICABLE,
        "persistence.loaded": Verdict.NOT_APPLICABLE,
        "persistence.fsync": Verdict.NOT_APPLICABLE,
        "persistence.disk": Verdict.NOT_APPLICABLE,
        "persistence.appendfsync": Verdict.NOT_APPLICABLE,
        "persistence.write": Verdict.NOT_APPLICABLE,
        "persistence.rewrite": Verdict.NOT_APPLICABLE,
    }


def test_skips_dependent_checks_without_maxmemory():
    facts = replace(with_info(maxmemory=0), config=CONFIG | {"maxmemory": "0"})
    assert get_non_passing(facts) == {
        "memory.maxmemory": Verdict.FAIL,
        "memory.used": Verdict.NOT_APPLICABLE,
        "memory.room": Verdict.NOT_APPLICABLE,
        "keys.expiry": Verdict.NOT_APPLICABLE,
    }


@pytest.mark.parametrize(
    ("facts", "unknown"),
    [
        (
            replace(HEALTHY, config=Unavailable("CONFIG GET is refused: NOPERM")),
            {
                "persistence.appendfsync",
                "memory.policy",
                "access",
                "configuration",
                "persistence.snapshots",
            },
        ),
        (
            replace(HEALTHY, info=Unavailable("INFO is refused: NOPERM")),
            {
                "role",
                "replicas",
                "server.version",
                "server.defects",
                "clients",
                "persistence.lasting",
                "persistence.loaded",
                "settings.lasting",
                "persistence.fsync",
                "persistence.write",
                "persistence.rewrite",
                "persistence.disk",
                "memory.used",
                "memory.room",
                "memory.overcommit",
                "keys.expiry",
            },
        ),
        (
            replace(HEALTHY, machine=Unavailable("INFO is refused")),
            {
                "persistence.disk",
                "memory.overcommit",
                "persistence.folder",
                "memory.room",
                "memory.hugepages",
            },
        ),
        (with_machine(disk_free=Unavailable("permission denied")), {"persistence.disk"}),
        (with_machine(available=Unavailable("no MemAvailable")), {"memory.overcommit"}),
        (with_machine(overcommit=Unavailable("no such file")), {"memory.overcommit"}),
        (with_machine(huge_pages=Unavailable("no such file")), {"memory.hugepages"}),
        (with_machine(memory_limit=Unavailable("no such file")), {"memory.room"}),
        (replace(HEALTHY, ping=Unavailable("NOPERM")), {"ping"}),
        (replace(HEALTHY, features=Unavailable("NOPERM")), {"bullmq.features"}),
        (replace(HEALTHY, sample=Unavailable("NOPERM")), {"keys.expiry"}),
        (
            replace(HEALTHY, queues=Unavailable("NOPERM")),
            {"bullmq.retention", "bullmq.events", "bullmq.formats", "bullmq.release"},
        ),
        (replace(HEALTHY, round_trip=Unavailable("NOPERM")), {"roundtrip"}),
        (replace(HEALTHY, scrape=Unavailable("not known")), {"metrics"}),
        (replace(HEALTHY, job=Unavailable("NOPERM")), {"bullmq.job"}),
        (replace(HEALTHY, password_required=Unavailable("max clients")), {"access"}),
    ],
)
def test_unreadable_facts_make_checks_unknown(facts, unknown):
    assert get_non_passing(facts) == dict.fromkeys(unknown, Verdict.UNKNOWN)
    assert checks.check(Spec(), facts).exit_status == 3


@pytest.mark.parametrize("config", [NotVisible("CONFIG GET is empty"), {"timeout": "0"}])
def test_hidden_settings_fall_back_to_info_or_unknown(config):
    facts = replace(with_info(maxmemory_policy="volatile-lru"), config=config, guarded=False)
    verdicts = get_non_passing(facts)
    assert verdicts["memory.policy"] is Verdict.FAIL
    assert verdicts["persistence.appendfsync"] is verdicts["access"] is Verdict.UNKNOWN
    assert not {"memory.maxmemory", "persistence.appendonly"} & verdicts.keys()
    assert not [
        result for result in checks.check(Spec(), facts).findings if "config set" in result.do
    ]


PARTIAL = SearchCoverage(keys=200_000, keys_searched=40_000, databases_searched=0)
OF_QUEUES = ("bullmq.retention", "bullmq.events", "bullmq.formats", "bullmq.release")


@pytest.mark.parametrize("facts", [HEALTHY, with_queue()])
def test_no_check_of_queues_passes_after_a_partial_search(facts):
    assert get_non_passing(replace(facts, coverage=PARTIAL)) == dict.fromkeys(
        OF_QUEUES, Verdict.UNKNOWN
    )


def test_partial_search_still_reports_what_it_found():
    facts = replace(with_queue(release="6.2.0"), coverage=PARTIAL)
    assert get_non_passing(facts)["bullmq.release"] is Verdict.WARN


@pytest.mark.parametrize("change", [{"coverage": PARTIAL}, {"may_be_cache": False}])
def test_only_a_complete_search_shows_that_a_server_is_a_cache(change):
    cache = replace(
        with_info(maxmemory_policy="allkeys-lru"),
        config=CONFIG | {"maxmemory-policy": "allkeys-lru"},
        sample=KeySample(looked_at=500, total=200_000, stray=0, stray_bytes=0, examples=()),
        has_spec=False,
    )
    assert get_check_finding(cache, "memory.policy").do == CACHE_SERVER_ADVICE
    policy = get_check_finding(replace(cache, **change), "memory.policy")
    assert (
        policy.seen
        == "with maxmemory-policy allkeys-lru, the server can delete keys when it reaches maxmemory"
    )
    assert "noeviction" in policy.do
    assert CACHE_SERVER_ADVICE not in policy.do


@pytest.mark.parametrize(
    ("explained", "verdict"), [(290 << 20, Verdict.PASS), (1 << 20, Verdict.UNKNOWN)]
)
def test_key_sample_passes_only_if_it_covers_memory_usage(explained, verdict):
    sample = KeySample(
        looked_at=500, total=200_000, stray=0, stray_bytes=0, examples=(), other_bytes=explained
    )
    facts = replace(with_info(used_memory_dataset=300 << 20), sample=sample)
    assert get_check_finding(facts, "keys.expiry").verdict is verdict


def test_unknown_library_version_does_not_pass():
    assert get_non_passing(with_queue(release="")) == {"bullmq.release": Verdict.NOT_APPLICABLE}


def test_one_replica_does_not_satisfy_a_hidden_minimum():
    facts = replace(with_info(min_slaves_good_slaves=1), config=NotVisible("refused"))
    assert get_check_finding(facts, "replicas").verdict is Verdict.PASS, "a write was accepted"
    assert (
        get_check_finding(replace(facts, round_trip=SKIPPED_WRITE_CHECK), "replicas").verdict
        is Verdict.UNKNOWN
    )


def test_loopback_bind_is_not_trusted_when_reached_remotely():
    facts = replace(HEALTHY, address="redis://proxy.example:6379")
    assert get_non_passing(facts) == {"access": Verdict.UNKNOWN}


@pytest.mark.parametrize(
    ("release", "verdict"), [("6.2.20", Verdict.WARN), ("7.0.0", Verdict.PASS)]
)
def test_before_redis_7_a_bind_turns_protected_mode_off(release, verdict):
    config = CONFIG | {"bind": "0.0.0.0", "protected-mode": "yes"}
    facts = replace(with_info(redis_version=release), config=config)
    assert get_check_finding(facts, "access").verdict is verdict
