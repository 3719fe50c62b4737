"""Parsing and validation of the drill hooks file."""

import pytest

from sturdis.drill import scenario
from sturdis.drill.cluster import hooks, target
from sturdis.drill.cluster.hooks import Hooks, NodeServer
from sturdis.drill.fault_options import Fault, Kill, NodeCrash, Partition, PodDelete
from sturdis.drill.scenario import Ability, Scenario
from sturdis.errors import DrillError
from tests.cluster.machine.places import HOOKS

pytestmark = pytest.mark.pure

SERVER = NodeServer("node1", "redis", "redis-0", "a-uid", "an-id")


def test_test_cluster_hooks_provide_all_node_abilities():
    parsed = hooks.parse_hooks(HOOKS.read_text(), str(HOOKS))
    needed = (Ability.KILL, Ability.NODE, Ability.FIREWALL, Ability.DELETE_POD)
    assert scenario.missing_abilities(needed, hooks.abilities(parsed)) == []
    assert parsed.images.node


def test_without_hooks_only_pod_faults_are_possible():
    has = hooks.abilities(hooks.NONE)
    assert scenario.missing_abilities([Ability.DELETE_POD, Ability.RESTART], has) == []
    missing = scenario.missing_abilities([Ability.KILL, Ability.NODE], has)
    assert missing == [
        "kill: requires a `kill` command in the --hooks file",
        "node: requires a `node-crash` command in the --hooks file",
    ]
    assert scenario.NEVER in scenario.missing_abilities([Ability.PRELOAD], has)[0]


def test_placeholders_are_filled_without_a_shell():
    command = ("ssh", "{node}", "kill {container-id} of {namespace}/{pod}", "{pod-uid}{pod-uid}")
    assert hooks.about(command, SERVER) == (
        "ssh",
        "node1",
        "kill an-id of redis/redis-0",
        "a-uida-uid",
    )


def test_placeholders_are_not_expanded_twice():
    named = NodeServer(
        node="{pod}", namespace="redis", pod="redis-0", pod_uid="a-uid", container_id="an-id"
    )
    assert hooks.about(("{node}",), named) == ("{pod}",)


@pytest.mark.parametrize(
    ("text", "told"),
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
def test_rejects_invalid_hooks_with_a_reason(text, told):
    with pytest.raises(DrillError) as refusal:
        hooks.parse_hooks(text, "hooks.yaml")
    assert (refusal.value.code, told in refusal.value.why) == ("drill.invalid", True), (
        refusal.value.why
    )


def test_empty_file_provides_no_abilities():
    assert hooks.parse_hooks("", "hooks.yaml") == hooks.NONE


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
    kill, cut = Hooks(kill=command), Hooks(partition=command, partition_end=("heal", "{pod-uid}"))
    for fault, expected in ((Kill(), kill), (Partition(), cut)):
        assert target.affects_node(drill(fault), expected) is is_of_node
    assert target.affects_node(drill(NodeCrash()), kill)
    assert not target.affects_node(drill(PodDelete()), kill)


def drill(fault: Fault) -> Scenario:
    return Scenario(
        name="a-drill", hypothesis="It holds.", fault=fault, undo="It is undone.", needs=()
    )
