"""A change of topology: what is refused, the order of the steps, and the moves of a hand-over."""

import random
from dataclasses import replace

import pytest

from sturdis.deploy.apply import members, topology
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.members import HandoverAction, SentinelPodState, SentinelState
from sturdis.deploy.apply.plan import Action, ApplyStep
from sturdis.errors import SturdisError
from sturdis.model.facts import AclCredential
from sturdis.model.manifests import CLAIM, NAMESPACE, STATEFUL_SET, Ref, get_ref
from sturdis.model.render import hand_over, pod_scripts
from sturdis.model.spec import Access, Memory, Spec, Storage
from sturdis.model.spec.proxy import Proxy
from tests.support.cluster_objects import (
    make_empty_facts,
    make_pod,
    make_running_facts,
    plan_steps,
    render_objects,
)
from tests.support.preflight import run_preflight_checks

pytestmark = pytest.mark.pure

ACCESS = Access(password_secret="redis-passwords")
ONE = Spec(access=ACCESS)
THREE = Spec(access=ACCESS, topology="sentinel")
KEYS = frozenset({"password", "exporter-password", "sturdis-password"})
ADDRESSES = ("10.0.0.10", "10.0.0.11", "10.0.0.12")
EARLIER = [Ref(CLAIM, "data-redis-1", "redis")]


def make_group(master: int, *, suspended: bool = False) -> list[SentinelPodState]:
    sentinel = SentinelState(ADDRESSES[master], is_suspended=suspended)
    return [
        SentinelPodState(
            f"redis-{number}",
            role="master" if number == master else "slave",
            address=address,
            follows="" if number == master else ADDRESSES[master],
            is_marked=suspended,
            sentinel=sentinel,
        )
        for number, address in enumerate(ADDRESSES)
    ]


def make_facts(has: Spec, wanted: Spec, **other) -> ApplyFacts:
    """Give what is seen of the deployment `has` with the spec `wanted`."""
    facts = make_running_facts(has, **{"secret_keys": KEYS} | other)
    refs = [
        get_ref(manifest)
        for manifest in render_objects(wanted)
        if manifest["kind"] != NAMESPACE.kind
    ]
    leftovers = {
        ref: facts.live[ref]
        for ref in topology.list_sentinel_only_refs(wanted)
        if ref in facts.live and ref not in refs
    }
    return replace(facts, live={ref: facts.live.get(ref) for ref in refs}, leftovers=leftovers)


def build_steps(spec: Spec, facts: ApplyFacts) -> tuple[ApplyStep, ...]:
    run_preflight_checks(spec, facts, adopt=False)
    return topology.order_steps(spec, facts, plan_steps(spec, facts))


def format_changes(steps: tuple[ApplyStep, ...]) -> list[str]:
    changes = (step for step in steps if step.is_change and step.ref.kind != NAMESPACE)
    return [f"{step.action.value} {step.ref}" for step in changes]


def test_clients_switch_to_the_ready_proxy_before_replicas_exist():
    order = format_changes(build_steps(THREE, make_facts(ONE, THREE)))
    assert order.index("wait for deployment/redis-proxy") + 1 == order.index("change service/redis")
    assert order.index("change service/redis") < order.index("change statefulset/redis")


def test_scale_down_hands_over_first_and_keeps_claims():
    facts = make_facts(THREE, ONE, members=make_group(2), earlier_claims=EARLIER)
    steps = build_steps(ONE, facts)
    order = format_changes(steps)
    assert order[0] == "hand over pod/redis-0"
    assert order.index("change statefulset/redis") < order.index("change service/redis")
    removed = {step.ref for step in steps if step.action is Action.REMOVE}
    assert removed == {*map(get_ref, render_objects(THREE))} - {*map(get_ref, render_objects(ONE))}
    assert all(line.startswith("remove") for line in order[-len(removed) :])
    assert [step.action for step in steps if step.ref.kind == CLAIM] == [Action.KEEP]


@pytest.mark.parametrize(("old", "new"), [("deployment", "daemonset"), ("daemonset", "deployment")])
def test_proxy_changes_keep_the_address_available(old, new):
    has, desired = (
        Spec(access=ACCESS, topology="sentinel", proxy=Proxy(every_node=kind == "daemonset"))
        for kind in (old, new)
    )
    facts = make_facts(has, desired)
    steps = build_steps(desired, facts)
    assert [line for line in format_changes(steps) if "poddisruptionbudget" not in line] == [
        f"create {new}/redis-proxy",
        f"wait for {new}/redis-proxy",
        "change service/redis",
        f"remove {old}/redis-proxy",
    ]
    assert "clients reconnect" in topology.describe_downtime(desired, facts, steps)


@pytest.mark.parametrize("master", [0, 1, 2])
def test_rollout_replaces_the_successor_of_the_master_first(master):
    desired = Spec(access=ACCESS, memory=LARGER, topology="sentinel")
    facts = make_facts(THREE, desired, members=make_group(master))
    steps = topology.avoid_double_failover(desired, facts, build_steps(desired, facts))
    rollout = tuple(step for step in steps if step.ref.kind.kind in {"StatefulSet", "Pod"})
    held = ["change statefulset/redis", "replace pod/redis-0", "wait for statefulset/redis"]
    assert format_changes(rollout) == [*(held if master == 2 else ()), "change statefulset/redis"]
    strategies = [
        step.manifest["spec"]["updateStrategy"]["type"] for step in rollout if step.manifest
    ]
    assert strategies == (["OnDelete"] if master == 2 else []) + ["RollingUpdate"]


def test_peers_accept_new_passwords_before_the_first_pod_is_replaced():
    desired = Spec(access=ACCESS, memory=LARGER, topology="sentinel")
    login = AclCredential("sturdis-password", "sturdis", "0" * 64)
    facts = make_facts(THREE, desired, members=make_group(2), logins=[login])
    steps = topology.avoid_double_failover(desired, facts, build_steps(desired, facts))
    order = format_changes(steps)
    assert order.count("admit pod/redis-0") == 1
    assert order.index("admit pod/redis-0") < order.index("replace pod/redis-0")


def test_plan_warns_of_a_quorum_on_one_node():
    facts = make_facts(THREE, THREE, nodes={"redis-0": "a", "redis-1": "b", "redis-2": "b"})
    (warning,) = topology.iter_warnings(THREE, facts)
    assert "redis-1 and redis-2 run on node b" in warning


def test_keeps_foreign_objects_with_our_names():
    theirs = make_facts(THREE, ONE, by="helm").leftovers
    facts = replace(make_facts(ONE, ONE), leftovers=theirs)
    assert theirs
    assert not format_changes(build_steps(ONE, facts))


def test_handover_is_not_repeated_and_the_old_config_reverts_it():
    done = make_group(0, suspended=True)
    assert not list(topology.plan_server_steps(ONE, make_facts(THREE, ONE, members=done)))
    assert format_changes(build_steps(THREE, make_facts(THREE, THREE, members=done))) == [
        "resume pod/redis-0"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has", "wanted", "other", "why"),
    [
        (Spec(), THREE, {}, "which redis-0 does not use"),
        (Spec(access=Access(password_secret="other")), THREE, {}, "does not use"),
        (ONE, THREE, {"has_archiver": True}, "take it for a replica"),
        (ONE, THREE, {"pod": make_pod(ONE, ready=False), "earlier_claims": EARLIER}, "out of date"),
        (ONE, THREE, {"by": "helm"}, "not created by `sturdis apply`"),
        (THREE, ONE, {"by": "helm"}, "its own sentinels"),
        (
            Spec(access=ACCESS, storage=Storage(existing_claim="old")),
            THREE,
            {},
            "a different volume",
        ),
        (
            THREE,
            ONE,
            {"members": [SentinelPodState("redis-0"), *make_group(1)[1:]]},
            "cannot query the server",
        ),
        (
            THREE,
            ONE,
            {"members": [make_group(0)[0], SentinelPodState("1"), SentinelPodState("2")]},
            "may be master",
        ),
        (
            THREE,
            ONE,
            {"members": [replace(make_group(1)[0], follows=""), *make_group(1)[1:]]},
            "not fully synced",
        ),
        (THREE, ONE, {"members": [make_group(0)[0], *make_group(1)[1:]]}, "2 servers report"),
    ],
)
def test_rejects_changes_that_could_lose_jobs_or_hang(has, wanted, other, why):
    with pytest.raises(SturdisError) as exc_info:
        run_preflight_checks(wanted, make_facts(has, wanted, **other), adopt=True)
    assert why in exc_info.value.why


def test_sentinels_can_be_restored_for_a_pod_that_rejects_its_volume():
    refusing = make_pod(ONE, ready=False)
    ended = {"terminated": {"message": f"the volume at /data is {hand_over.MEMBER_VOLUME_MESSAGE}"}}
    refusing["status"]["containerStatuses"] = [{"name": "redis", "lastState": ended}]
    facts = make_facts(ONE, THREE, pod=refusing, earlier_claims=EARLIER)
    assert "replace pod/redis-0" in format_changes(build_steps(THREE, facts))


def test_scripts_and_apply_share_handover_markers():
    script = pod_scripts.render_start_script(ONE)
    assert f"suspended_down_after={hand_over.SUSPENDED_DOWN_AFTER_MS}\n" in script
    assert f"handed_over={hand_over.HANDOVER_MARKER_PATH.replace('/data', '$data')}\n" in script
    assert hand_over.MEMBER_VOLUME_MESSAGE in script


LARGER = Memory(limit="2Gi")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has", "wanted", "other", "expected"),
    [
        (ONE, Spec(access=ACCESS, memory=LARGER), {}, "while redis-0 restarts"),
        (
            THREE,
            Spec(access=ACCESS, memory=LARGER, topology="sentinel"),
            {},
            "takes over as master",
        ),
        (ONE, THREE, {}, "once"),
        (THREE, ONE, {"members": make_group(1)}, "becomes master. Then writes pause"),
        (ONE, ONE, {"pod": make_pod(ONE, ready=False, revision="older")}, "restarts"),
    ],
)
def test_plan_with_a_restart_shows_downtime(has, wanted, other, expected):
    facts = make_facts(has, wanted, **other)
    assert expected in topology.describe_downtime(wanted, facts, build_steps(wanted, facts))


@pytest.mark.parametrize("facts", [make_empty_facts(ONE), make_running_facts(ONE)])
def test_plan_without_a_restart_shows_no_downtime(facts):
    steps = plan_steps(ONE, facts)
    assert any(step.ref.kind == STATEFUL_SET for step in steps)
    assert not topology.describe_downtime(ONE, facts, steps)


def test_standalone_first_pod_starts_without_other_pods():
    alone = SentinelPodState("redis-0", "master", ADDRESSES[0], is_alone=True)
    assert (
        members.plan_next_step(
            [alone, SentinelPodState("redis-1"), SentinelPodState("redis-2")]
        ).verb
        is HandoverAction.DONE
    )


def test_first_pod_is_not_announced_if_sentinels_disagree():
    """The master that they name is down, and may have more."""
    first, _master, third = make_group(1)
    prefers = SentinelState(ADDRESSES[1], preferred=frozenset(ADDRESSES[:1]))
    nodes = [
        replace(first, role="master", follows="", sentinel=prefers),
        SentinelPodState("redis-1", sentinel=prefers),
        replace(third, sentinel=prefers),
    ]
    assert members.plan_next_step(nodes).verb is HandoverAction.WAIT


def apply_move(
    found: list[SentinelPodState], move: members.HandoverStep, *, is_cut_short: bool
) -> list[SentinelPodState]:
    """Stand-in for the servers: give the members after a move, or after its first half."""
    first = ADDRESSES[0]
    pods = move.pods[:1] if is_cut_short else move.pods
    changed = []
    for before in found:
        member = before
        sentinel = before.sentinel
        assert sentinel is not None
        if move.verb is HandoverAction.PREFER and member.name in pods:
            member = replace(member, is_preferred=True)
        if move.verb is HandoverAction.WAIT and found[0].is_preferred:
            sentinel = replace(sentinel, preferred=frozenset({first}))
        if move.verb is HandoverAction.SWITCH:
            is_first = member.address == first
            member = replace(
                member, role="master" if is_first else "slave", follows="" if is_first else first
            )
        if move.verb is HandoverAction.ANNOUNCE or (
            move.verb is HandoverAction.SWITCH and not is_cut_short
        ):
            sentinel = replace(sentinel, master=first)
        if move.verb is HandoverAction.SUSPEND and member.name in pods:
            sentinel = replace(sentinel, is_suspended=True)
        if move.verb is HandoverAction.MARK and member.name in pods:
            member = replace(member, is_marked=True)
        changed.append(replace(member, sentinel=sentinel))
    return changed


@pytest.mark.parametrize("seed", range(30))
def test_interrupted_handover_finishes_and_marks_only_final_data(seed):
    rng = random.Random(seed)  # noqa: S311  nothing secret
    nodes = make_group(rng.randrange(3))
    for _turn in range(40):
        move = members.plan_next_step(nodes)
        if move.verb in {HandoverAction.MARK, HandoverAction.DONE}:
            assert nodes[0].role == "master"
            assert all(
                member.is_suspended and member.sentinel.master == ADDRESSES[0] for member in nodes
            )
        if move.verb is HandoverAction.DONE:
            assert all(member.is_marked for member in nodes)
            return
        nodes = apply_move(nodes, move, is_cut_short=rng.random() < 0.5)
        if rng.random() < 0.1 and not any(member.is_suspended for member in nodes):
            nodes = make_group(rng.randrange(3))  # a failover of the sentinels' own
    pytest.fail(f"it does not end: {nodes}")


@pytest.mark.parametrize("to_plain", [True, False])
def test_refuses_to_change_profile_and_topology_at_once(to_plain):
    plain = Spec(access=ACCESS, profile="plain")
    running_spec, desired = (THREE, plain) if to_plain else (plain, THREE)
    with pytest.raises(SturdisError) as refusal:
        build_steps(desired, make_facts(running_spec, desired))
    assert "first deploy profile: full with topology: single" in refusal.value.do


@pytest.mark.parametrize("every_node", [True, False])
def test_adding_failover_warns_of_clients_that_would_hang(every_node):
    desired = Spec(access=ACCESS, topology="sentinel", proxy=Proxy(every_node=every_node))
    warnings = "".join(topology.iter_warnings(desired, make_facts(ONE, desired)))
    assert ("proxy.everyNode: true" in warnings) != every_node


@pytest.mark.parametrize(
    ("manager", "phrases"),
    [
        ("sturdis", ["delete deployment/"]),
        ("argocd-controller", ["reconcile=true", "delete deployment/", "push", "reconcile- "]),
        ("kustomize-controller", ["remove `archive`", "push", "--prepare"]),
    ],
)
def test_steps_that_stop_the_backup_survive_self_heal(manager, phrases):
    facts = make_facts(ONE, THREE, by=manager, has_archiver=True)
    (error,) = topology.check_topology_change(THREE, facts)
    positions = [error.do.index(phrase) for phrase in ("not backed up", *phrases)]
    assert positions == sorted(positions)
