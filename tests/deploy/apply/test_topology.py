"""A change of topology: what is refused, the order of the steps, and the moves of a hand-over."""

import random
from dataclasses import replace

import pytest

from sturdis.deploy.apply import members, preflight, topology
from sturdis.deploy.apply.facts import Facts
from sturdis.deploy.apply.members import Member, SentinelState, Verb
from sturdis.deploy.apply.plan import Action, Step
from sturdis.errors import SturdisError
from sturdis.model.manifests import CLAIM, NAMESPACE, STATEFUL_SET, Ref, ref_of
from sturdis.model.render import hand_over, pod_scripts
from sturdis.model.spec import Access, Memory, Spec, Storage
from sturdis.model.spec.proxy import Proxy
from tests.support.cluster_objects import nothing, planned, pod, rendered, running

pytestmark = pytest.mark.pure

ACCESS = Access(password_secret="redis-passwords")
ONE = Spec(access=ACCESS)
THREE = Spec(access=ACCESS, topology="sentinel")
KEYS = frozenset({"password", "exporter-password", "sturdis-password"})
ADDRESSES = ("10.0.0.10", "10.0.0.11", "10.0.0.12")
EARLIER = [Ref(CLAIM, "data-redis-1", "redis")]


def group(master: int, *, suspended: bool = False) -> list[Member]:
    sentinel = SentinelState(ADDRESSES[master], is_suspended=suspended)
    return [
        Member(
            f"redis-{number}",
            role="master" if number == master else "slave",
            address=address,
            follows="" if number == master else ADDRESSES[master],
            is_marked=suspended,
            sentinel=sentinel,
        )
        for number, address in enumerate(ADDRESSES)
    ]


def facts_of(has: Spec, wanted: Spec, **other) -> Facts:
    """Give what is seen of the deployment `has` with the spec `wanted`."""
    facts = running(has, **{"secret_keys": KEYS} | other)
    refs = [ref_of(manifest) for manifest in rendered(wanted) if manifest["kind"] != NAMESPACE.kind]
    leftovers = {
        ref: facts.live[ref]
        for ref in topology.group_refs(wanted)
        if ref in facts.live and ref not in refs
    }
    return replace(facts, live={ref: facts.live.get(ref) for ref in refs}, leftovers=leftovers)


def steps_of(spec: Spec, facts: Facts) -> tuple[Step, ...]:
    preflight.refuse(spec, facts, adopt=False)
    return topology.arrange(spec, facts, planned(spec, facts))


def changing(steps: tuple[Step, ...]) -> list[str]:
    changes = (step for step in steps if step.is_change and step.ref.kind != NAMESPACE)
    return [f"{step.action.value} {step.ref}" for step in changes]


def test_clients_switch_to_the_ready_proxy_before_replicas_exist():
    order = changing(steps_of(THREE, facts_of(ONE, THREE)))
    assert order.index("wait for deployment/redis-proxy") + 1 == order.index("change service/redis")
    assert order.index("change service/redis") < order.index("change statefulset/redis")


def test_scale_down_hands_over_first_and_keeps_claims():
    facts = facts_of(THREE, ONE, members=group(2), earlier_claims=EARLIER)
    steps = steps_of(ONE, facts)
    order = changing(steps)
    assert order[0] == "hand over pod/redis-0"
    assert order.index("change statefulset/redis") < order.index("change service/redis")
    removed = {step.ref for step in steps if step.action is Action.REMOVE}
    assert removed == {*map(ref_of, rendered(THREE))} - {*map(ref_of, rendered(ONE))}
    assert all(line.startswith("remove") for line in order[-len(removed) :])
    assert [step.action for step in steps if step.ref.kind == CLAIM] == [Action.KEEP]


@pytest.mark.parametrize(("old", "new"), [("deployment", "daemonset"), ("daemonset", "deployment")])
def test_proxy_changes_keep_the_address_available(old, new):
    has, desired = (
        Spec(access=ACCESS, topology="sentinel", proxy=Proxy(every_node=kind == "daemonset"))
        for kind in (old, new)
    )
    facts = facts_of(has, desired)
    steps = steps_of(desired, facts)
    assert [line for line in changing(steps) if "poddisruptionbudget" not in line] == [
        f"create {new}/redis-proxy", f"wait for {new}/redis-proxy",
        "change service/redis", f"remove {old}/redis-proxy",
    ]  # fmt: skip
    assert "clients reconnect" in topology.downtime_notice(desired, facts, steps)


@pytest.mark.parametrize("master", [0, 1, 2])
def test_a_rollout_replaces_the_successor_of_the_master_first(master):
    desired = Spec(access=ACCESS, memory=LARGER, topology="sentinel")
    facts = facts_of(THREE, desired, members=group(master))
    steps = topology.spare_last_master(desired, facts, steps_of(desired, facts))
    rollout = tuple(step for step in steps if step.ref.kind.kind in {"StatefulSet", "Pod"})
    held = ["change statefulset/redis", "replace pod/redis-0", "wait for statefulset/redis"]
    assert changing(rollout) == [*(held if master == 2 else ()), "change statefulset/redis"]
    strategies = [
        step.manifest["spec"]["updateStrategy"]["type"] for step in rollout if step.manifest
    ]
    assert strategies == ["OnDelete"] * (master == 2) + ["RollingUpdate"]


def test_the_plan_warns_of_a_quorum_on_one_node():
    facts = facts_of(THREE, THREE, nodes={"redis-0": "a", "redis-1": "b", "redis-2": "b"})
    (warning,) = topology.warnings(THREE, facts)
    assert "redis-1 and redis-2 run on node b" in warning


def test_keeps_foreign_objects_with_our_names():
    theirs = facts_of(THREE, ONE, by="helm").leftovers
    facts = replace(facts_of(ONE, ONE), leftovers=theirs)
    assert theirs
    assert not changing(steps_of(ONE, facts))


def test_handover_is_not_repeated_and_the_old_spec_reverts_it():
    done = group(0, suspended=True)
    assert not list(topology.server_steps(ONE, facts_of(THREE, ONE, members=done)))
    assert changing(steps_of(THREE, facts_of(THREE, THREE, members=done))) == ["resume pod/redis-0"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has", "wanted", "other", "why"),
    [
        (Spec(), THREE, {}, "which redis-0 does not use"),
        (Spec(access=Access(password_secret="other")), THREE, {}, "does not use"),
        (ONE, THREE, {"has_archiver": True}, "take it for a replica"),
        (ONE, THREE, {"pod": pod(ONE, ready=False), "earlier_claims": EARLIER}, "out of date"),
        (ONE, THREE, {"by": "helm"}, "not created by `sturdis apply`"),
        (THREE, ONE, {"by": "helm"}, "its own sentinels"),
        (
            Spec(access=ACCESS, storage=Storage(existing_claim="old")),
            THREE,
            {},
            "a different volume",
        ),
        (THREE, ONE, {"members": [Member("redis-0"), *group(1)[1:]]}, "cannot query the server"),
        (THREE, ONE, {"members": [group(0)[0], Member("1"), Member("2")]}, "may be master"),
        (
            THREE,
            ONE,
            {"members": [replace(group(1)[0], follows=""), *group(1)[1:]]},
            "not fully synced",
        ),
        (THREE, ONE, {"members": [group(0)[0], *group(1)[1:]]}, "2 servers report"),
    ],
)
def test_rejects_changes_that_could_lose_jobs_or_hang(has, wanted, other, why):
    with pytest.raises(SturdisError) as exc_info:
        preflight.refuse(wanted, facts_of(has, wanted, **other), adopt=True)
    assert why in exc_info.value.why


def test_sentinels_can_be_restored_for_a_pod_that_rejects_its_volume():
    refusing = pod(ONE, ready=False)
    ended = {"terminated": {"message": f"the volume at /data is {hand_over.MEMBER_VOLUME}"}}
    refusing["status"]["containerStatuses"] = [{"name": "redis", "lastState": ended}]
    facts = facts_of(ONE, THREE, pod=refusing, earlier_claims=EARLIER)
    assert "replace pod/redis-0" in changing(steps_of(THREE, facts))


def test_scripts_and_apply_share_handover_markers():
    script = pod_scripts.start_script(ONE)
    assert f"suspended_down_after={hand_over.SUSPENDED_DOWN_AFTER}\n" in script
    assert f"handed_over={hand_over.MARKER.replace('/data', '$data')}\n" in script
    assert hand_over.MEMBER_VOLUME in script


LARGER = Memory(limit="2Gi")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has", "wanted", "other", "told"),
    [
        (ONE, Spec(access=ACCESS, memory=LARGER), {}, "while redis-0 restarts"),
        (
            THREE,
            Spec(access=ACCESS, memory=LARGER, topology="sentinel"),
            {},
            "takes over as master",
        ),
        (ONE, THREE, {}, "once"),
        (THREE, ONE, {"members": group(1)}, "becomes master. Then writes pause"),
        (ONE, ONE, {"pod": pod(ONE, ready=False, revision="older")}, "restarts"),
    ],
)
def test_plan_with_a_restart_shows_downtime(has, wanted, other, told):
    facts = facts_of(has, wanted, **other)
    assert told in topology.downtime_notice(wanted, facts, steps_of(wanted, facts))


@pytest.mark.parametrize("facts", [nothing(ONE), running(ONE)])
def test_plan_without_a_restart_shows_no_downtime(facts):
    steps = planned(ONE, facts)
    assert any(step.ref.kind == STATEFUL_SET for step in steps)
    assert not topology.downtime_notice(ONE, facts, steps)


def test_standalone_first_pod_needs_no_other():
    alone = Member("redis-0", "master", ADDRESSES[0], is_alone=True)
    assert members.next_move([alone, Member("redis-1"), Member("redis-2")]).verb is Verb.DONE


def test_first_pod_is_not_announced_if_sentinels_disagree():
    """The master that they name is down, and may have more."""
    first, _master, third = group(1)
    prefers = SentinelState(ADDRESSES[1], preferred=frozenset(ADDRESSES[:1]))
    nodes = [
        replace(first, role="master", follows="", sentinel=prefers),
        Member("redis-1", sentinel=prefers),
        replace(third, sentinel=prefers),
    ]
    assert members.next_move(nodes).verb is Verb.WAIT


def after(found: list[Member], move: members.Move, *, is_cut_short: bool) -> list[Member]:
    """Stand-in for the servers: give the members after a move, or after its first half."""
    first, pods = ADDRESSES[0], move.pods[:1] if is_cut_short else move.pods
    changed = []
    for before in found:
        member, sentinel = before, before.sentinel
        assert sentinel is not None
        if move.verb is Verb.PREFER and member.name in pods:
            member = replace(member, is_preferred=True)
        if move.verb is Verb.WAIT and found[0].is_preferred:
            sentinel = replace(sentinel, preferred=frozenset({first}))
        if move.verb is Verb.SWITCH:
            is_first = member.address == first
            member = replace(
                member, role="master" if is_first else "slave", follows=first * (not is_first)
            )
        if move.verb is Verb.ANNOUNCE or (move.verb is Verb.SWITCH and not is_cut_short):
            sentinel = replace(sentinel, master=first)
        if move.verb is Verb.SUSPEND and member.name in pods:
            sentinel = replace(sentinel, is_suspended=True)
        if move.verb is Verb.MARK and member.name in pods:
            member = replace(member, is_marked=True)
        changed.append(replace(member, sentinel=sentinel))
    return changed


@pytest.mark.parametrize("seed", range(30))
def test_interrupted_handover_finishes_and_marks_only_final_data(seed):
    rng = random.Random(seed)  # noqa: S311  nothing secret
    nodes = group(rng.randrange(3))
    for _turn in range(40):
        move = members.next_move(nodes)
        if move.verb in {Verb.MARK, Verb.DONE}:
            assert nodes[0].role == "master"
            assert all(
                member.is_suspended and member.sentinel.master == ADDRESSES[0] for member in nodes
            )
        if move.verb is Verb.DONE:
            assert all(member.is_marked for member in nodes)
            return
        nodes = after(nodes, move, is_cut_short=rng.random() < 0.5)
        if rng.random() < 0.1 and not any(member.is_suspended for member in nodes):
            nodes = group(rng.randrange(3))  # a failover of the sentinels' own
    pytest.fail(f"it does not end: {nodes}")


@pytest.mark.parametrize("to_plain", [True, False])
def test_refuses_to_change_profile_and_topology_at_once(to_plain):
    plain = Spec(access=ACCESS, profile="plain")
    running_spec, desired = (THREE, plain) if to_plain else (plain, THREE)
    with pytest.raises(SturdisError) as refusal:
        steps_of(desired, facts_of(running_spec, desired))
    assert "first deploy profile: full with topology: single" in refusal.value.do


@pytest.mark.parametrize("every_node", [True, False])
def test_adding_failover_warns_of_clients_that_would_hang(every_node):
    desired = Spec(access=ACCESS, topology="sentinel", proxy=Proxy(every_node=every_node))
    warnings = "".join(topology.warnings(desired, facts_of(ONE, desired)))
    assert ("proxy.everyNode: true" in warnings) != every_node
