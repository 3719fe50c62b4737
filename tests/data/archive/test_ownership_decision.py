"""Which deployment may continue a backup."""

import random

import pytest
from msgspec.structs import replace

from sturdis.data.archive.ownership.decision import (
    COPY_ACTIVE_MS,
    MAX_OVERLAP_SECONDS,
    DeploymentIdentity,
    OwnershipEvidence,
    decide,
)

pytestmark = pytest.mark.pure

NOW = 10**12


def identify(server, **fields):
    defaults = {"address": "redis:6379", "started_ms": NOW - 1000, "seen_ms": NOW}
    return DeploymentIdentity(
        run_ids=(f"run-{server}",), replication_ids=(server,), **defaults | fields
    )


def generate_situations(count=3000):
    generator = random.Random(0)  # noqa: S311

    def generate(server):
        return identify(
            server,
            address=generator.choice(["redis:6379", "other:6379"]),
            name=generator.choice(["", "shop", "staging"]),
            environments=generator.choice([(), (f"environment-{server}",)]),
            adopts=generator.choice([False, True]),
            inherited_ids=generator.choice([(), ("owner",), ("copy",)]),
            started_ms=NOW - generator.choice([0, 60_000, 10**9]),
            has_saved_data=generator.choice([False, True]),
        )

    for _situation in range(count):
        copies = generator.choice([[], [generate("copy")]])
        evidence = OwnershipEvidence(
            owner=generate("owner"),
            answer=generator.choice(["pending", "none", "server up", "server down"]),
            copies=copies,
            silent_copies=generator.choice([[], copies]),
            may_copies_answer=generator.choice([False, True]),
            waited_seconds=generator.choice([0, 30, 1000]),
        )
        yield generate("new"), evidence


def test_original_server_can_always_continue_backup():
    for candidate, evidence in generate_situations():
        same_server = replace(candidate, run_ids=evidence.owner.run_ids)
        assert decide(same_server, evidence).action == "admit"


def test_returning_original_server_regains_backup():
    for candidate, evidence in generate_situations():
        assert decide(candidate, replace(evidence, predecessor=candidate)).action == "reclaim"


def test_never_admits_another_server_while_the_owner_may_be_running():
    for candidate, evidence in generate_situations():
        for answer in ("pending", "server up"):
            assert decide(candidate, replace(evidence, answer=answer)).action not in (
                "admit",
                "reclaim",
            )


def test_never_admits_a_recorded_copy_with_unchanged_settings():
    for candidate, evidence in generate_situations():
        assert decide(candidate, replace(evidence, copies=[candidate])).action == "copy"


def test_never_admits_a_copy_that_restarted_empty():
    for copy, evidence in generate_situations():
        restarted = replace(copy, run_ids=("x",), replication_ids=("y",), inherited_ids=())
        known = replace(evidence, copies=[copy], silent_copies=[copy])
        assert decide(restarted, known).action != "admit"


OWNER = identify("owner", seen_ms=NOW - 5000)
COPY = identify("copy")
OVERLAPPING = {"started_ms": NOW - 60_000}
SEEDED = {"address": "other:6379", "inherited_ids": ("owner",)}
PROMOTED = {**SEEDED, **OVERLAPPING, "was_replica": True}
ON_RAILWAY = {"owner": replace(OWNER, environments=("production",))}

STOPPED = {"has_left_server": True, "owner": replace(OWNER, boot_id="1")}
RESTORING = {"restores": True, "boot_id": "1", "booted_ms": 1}
LATER = {"waited_seconds": 30}

SITUATIONS = {
    "start while the owner may be redeploying": (RESTORING, STOPPED, "wait"),
    "the same without automatic restores": ({}, STOPPED, "admit"),
    "restart once the owner stays away": (RESTORING, STOPPED | LATER, "admit"),
    "the same on another machine": (RESTORING | {"boot_id": "2"}, STOPPED | LATER, "wait"),
    "the same after a reboot": (
        RESTORING | {"boot_id": "2", "booted_ms": NOW},
        STOPPED | LATER,
        "admit",
    ),
    "restart after a crash of both": (RESTORING, {}, "admit"),
    "restart": ({}, {}, "admit"),
    "restart while the copy answers": ({}, {"copies": [COPY]}, "admit"),
    "restart while the copy is silent": ({}, {"silent_copies": [COPY]}, "unknown"),
    "restart from a snapshot": ({"inherited_ids": ("owner",)}, {"silent_copies": [COPY]}, "admit"),
    "restart long after the copy was removed": (
        {},
        {"silent_copies": [replace(COPY, seen_ms=NOW - 2 * COPY_ACTIVE_MS)]},
        "admit",
    ),
    "restart next to a named copy": ({}, {"silent_copies": [replace(COPY, name="x")]}, "admit"),
    "renamed and restarted with data": ({"name": "new", "has_saved_data": True}, {}, "admit"),
    "other name and no data": ({"name": "staging"}, {}, "unknown"),
    "renamed in one environment": (
        {"name": "new", "environments": ("production",)},
        ON_RAILWAY,
        "admit",
    ),
    "preview environment": ({"environments": ("pr-1",)}, ON_RAILWAY, "copy"),
    "replacement just after the owner stopped": (OVERLAPPING, {}, "wait"),
    "replacement once the owner stays away": (OVERLAPPING, {"waited_seconds": 30}, "admit"),
    "promotion": (PROMOTED, {"answer": "server down"}, "admit"),
    "promotion during a deployment": (PROMOTED, {"answer": "server up"}, "wait"),
    "clone": (PROMOTED, {"answer": "server up", "waited_seconds": MAX_OVERLAP_SECONDS}, "copy"),
    "copy from a snapshot": (SEEDED, {"answer": "server up"}, "copy"),
    "named copy from a snapshot": (SEEDED | {"name": "staging"}, {}, "unknown"),
    "adoption while the owner keeps running": (
        {"adopts": True},
        {"answer": "server up", "waited_seconds": MAX_OVERLAP_SECONDS},
        "unknown",
    ),
    "adoption by a former copy": ({"adopts": True}, {"copies": [identify("new")]}, "admit"),
    "inherited adoption": (
        {"adopts": True},
        {"owner": replace(OWNER, adopts=True), "answer": "server up"},
        "copy",
    ),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_ownership_decisions_for_common_scenarios(situation):
    fields, facts, action = SITUATIONS[situation]
    evidence = OwnershipEvidence(**{"owner": OWNER, "answer": "none"} | facts)
    assert decide(identify("new", **fields), evidence).action == action


@pytest.mark.parametrize(
    ("name", "facts", "action"),
    [
        ("shop", {}, "admit"),
        ("staging", {}, "wait"),
        ("staging", {"waited_seconds": MAX_OVERLAP_SECONDS}, "copy"),
        ("store", {"answer": "none"}, "admit"),
        ("store", {"predecessor": DeploymentIdentity(name="store")}, "admit"),
    ],
)
def test_ownership_falls_back_to_name_without_server_ids(name, facts, action):
    defaults = {"owner": DeploymentIdentity(name="shop"), "answer": "server up"}
    assert (
        decide(DeploymentIdentity(name=name), OwnershipEvidence(**defaults | facts)).action
        == action
    )
