"""Parsing and validation of the drill hooks file."""

import pytest

from sturdis.drill import scenario
from sturdis.drill.cluster import hooks, target
from sturdis.drill.cluster.hooks import HookContext, Hooks
from sturdis.drill.fault_options import Fault, KillOptions, NodeCrash, Partition, PodDelete
from sturdis.drill.scenario import Capability, Scenario
from sturdis.errors import DrillError
from tests.cluster.machine.places import HOOKS

pytestmark = pytest.mark.pure

SERVER = HookContext("node1", "redis", "redis-0", "a-uid", "an-id")


def test_test_cluster_hooks_provide_all_node_abilities():
    parsed = hooks.parse_hooks(HOOKS.read_text(), str(HOOKS))
    needed = (Capability.KILL, Capability.NODE, Capability.FIREWALL, Capability.DELETE_POD)
    assert scenario.find_missing_capabilities(needed, hooks.get_capabilities(parsed)) == []
    assert parsed.images.node


def test_without_hooks_only_pod_faults_are_possible():
    has = hooks.get_capabilities(hooks.NO_HOOKS)
    assert (
        scenario.find_missing_capabilities([Capability.DELETE_POD, Capability.RESTART], has) == []
    )
    missing = scenario.find_missing_capabilities([Capability.KILL, Capability.NODE], has)
    assert missing == [
        "kill: requires a `kill` command in the --hooks file",
        "node: requires a `node-crash` command in the --hooks file",
    ]
    assert (
        scenario.UNSUPPORTED_REASON
        in scenario.find_missing_capabilities([Capability.PRELOAD], has)[0]
    )


def test_placeholders_are_filled_without_a_shell():
    command = ("ssh", "{node}", "kill {container-id} of {namespace}/{pod}", "{pod-uid}{pod-uid}")
    assert hooks.expand_placeholders(command, SERVER) == (
        "ssh",
        "node1",
        "kill an-id of redis/redis-0",
        "a-uida-uid",
    )


def test_placeholders_are_not_expanded_twice():
    named = HookContext(
        node="{pod}", namespace="redis", pod="redis-0", pod_uid="a-uid", container_id="an-id"
    )
    assert hooks.expand_placeholders(("{node}",), named) == ("{pod}",)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kil: [a]", 'unknown field `kil`; did you mean "kill"'),
        ("kill: reboot now", "Expected `array`"),
        ("node-crash: [halt]", "requires `node-return`"),
        ("partition-end: [heal]", "requires `partition`"),
        ("kill: [end, '{pid}']", "placeholder {pid} (available: node, "),
        ("kill: [kill, -9, '1']", "line 1: argument 2 of `kill` must be quoted"),
        ("\nkill: [ssh, {node}]", "line 2: argument 2 of `kill` must be quoted"),
        ("- kill", "Expected `object`"),
        ("kill: [", "line 1: "),
        ("kill: [a]\nkill: [b]", "line 2: "),
        ("images: {ruby: x}", "unknown field `ruby`"),
    ],
)
def test_rejects_invalid_hooks_with_a_reason(text, expected):
    with pytest.raises(DrillError) as refusal:
        hooks.parse_hooks(text, "hooks.yaml")
    assert refusal.value.code == "drill.invalid", refusal.value.why
    assert expected in refusal.value.why, refusal.value.why


def test_empty_file_provides_no_abilities():
    assert hooks.parse_hooks("", "hooks.yaml") == hooks.NO_HOOKS


@pytest.mark.parametrize(
    ("command", "is_of_node"),
    [
        (("end", "{container-id}"), False),
        (("ssh", "{node}", "cut {pod-uid}"), False),
        (("end", "{namespace}/{pod}"), False),
        (("reboot", "{node}"), True),
        (("end", "pod-uid", "{namespace}"), True),
    ],
)
def test_command_without_a_pod_targets_the_node(command, is_of_node):
    kill = Hooks(kill=command)
    cut = Hooks(partition=command, partition_end=("heal", "{pod-uid}"))
    for fault, expected in ((KillOptions(), kill), (Partition(), cut)):
        assert target.affects_node(make_scenario(fault), expected) is is_of_node
    assert target.affects_node(make_scenario(NodeCrash()), kill)
    assert not target.affects_node(make_scenario(PodDelete()), kill)


def make_scenario(fault: Fault) -> Scenario:
    return Scenario(
        name="a-drill", hypothesis="It holds.", fault=fault, undo="It is undone.", needs=()
    )
