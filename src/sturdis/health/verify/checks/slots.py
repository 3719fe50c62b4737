"""Checks on hash slots, for servers that need all keys of a queue in one slot."""

from sturdis.health.verify.checks.advice import show_user, step, steps
from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    known,
    passed,
    require_all_queues,
    warned,
)
from sturdis.health.verify.checks.settings import restarting
from sturdis.model import slots
from sturdis.model.facts import ServerFacts
from sturdis.model.report import Severity
from sturdis.model.slots import SLOTS
from sturdis.model.spec import Spec
from sturdis.text.units import counted, joined, listed

SHOWN = 5
"""Maximum number of nodes or queues to list in a message. The rest are shown as a count."""


def _show_nodes(facts: ServerFacts) -> str:
    return step("list the cluster's nodes", facts.commands.redis("cluster", "nodes"))


def _served(_spec: Spec, facts: ServerFacts) -> Judgement:
    if facts.slots is None:
        return passed("the server is not part of a cluster")
    slot_map = known(facts.slots, _show_nodes(facts))
    if slot_map.served_slot_count < SLOTS:
        return failed(
            f"{SLOTS - slot_map.served_slot_count} of {SLOTS} hash slots have no working master",
            _serve_slots(facts, slot_map),
        )
    evidence = f"all hash slots are covered by {counted(len(slot_map.masters), 'master')}"
    if not slot_map.masters_without_replicas:
        return passed(evidence)
    unreplicated_masters = listed(
        [node.address for node in slot_map.masters_without_replicas], SHOWN
    )
    return warned(
        f"{evidence}. Masters without a replica: {unreplicated_masters}",
        step(
            (
                "give each master a replica on another machine. Start an empty server at "
                "NEW:PORT, and add it to the cluster"
            ),
            "redis-cli --cluster add-node NEW:PORT OLD:PORT --cluster-slave",
        ),
    )


def _serve_slots(facts: ServerFacts, slot_map: slots.SlotMap) -> str:
    """Return advice on fixing CLUSTERDOWN without replacing a master that may recover."""
    nodes = facts.commands.redis("cluster", "nodes")
    if any(node.is_failed for node in slot_map.nodes):
        return step(
            "restart the failed masters with their existing data. To see which are down", nodes
        )
    standalone_advice = restarting(facts, "restart it without `cluster-enabled yes`")
    return steps(
        step(
            (
                "assign the slots. No node is down, so they were never assigned, or were "
                "removed. This does not bring back the keys of a removed node"
            ),
            "redis-cli --cluster fix HOST:PORT",
        ),
        f"if this server is not meant to be part of a cluster, {standalone_advice}",
    )


def _reached(_spec: Spec, facts: ServerFacts) -> Judgement:
    if facts.slots is None:
        return passed("the server is not part of a cluster")
    nodes = facts.commands.redis("cluster", "nodes")
    masters = known(facts.slots, _show_nodes(facts)).masters
    if not facts.unreached:
        return passed(f"{counted(len(masters), 'master')} answered")
    return failed(
        joined((f"{name}: {why}" for name, why in facts.unreached.items()), SHOWN),
        step(
            (
                "start the masters that are down, or run this command where your application "
                "runs. To list the addresses that clients are redirected to"
            ),
            nodes,
        ),
    )


def _names(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, show_user(facts))
    untagged = [queue.queue for queue in queues if not slots.tag_of(queue.queue.base)]
    if not untagged:
        require_all_queues(facts)
        tagged = f"{counted(len(queues), 'queue has', 'queues have')} a hash tag"
        return passed(tagged if queues else "no queues found")
    first = untagged[0]
    return failed(
        f"no hash tag: {joined(map(str, untagged), SHOWN)}",
        steps(
            (
                f"set the prefix {{{first.prefix}}} in the options of each Queue, Worker, "
                "QueueEvents and FlowProducer, or put the queue's name in braces"
            ),
            (
                "either change creates a new queue, so let the jobs in the old queue finish "
                "first if they can"
            ),
        ),
    )


SLOT_CHECKS = (
    Check(
        "slots.served",
        "every hash slot has a master with a replica",
        "By default, all nodes reject writes as soon as one hash slot has no master.",
        _served,
        problem="some hash slots have no master, or no replica to fail over to",
        fail=Severity.CRITICAL,
        warn=Severity.MINOR,
    ),
    Check(
        "slots.reached",
        "every master is reachable at the address it announces",
        (
            "Clients are redirected to that address for the master's queues. Sturdis could not "
            "check anything on that master."
        ),
        _reached,
        problem="part of the cluster is unreachable from here",
        fail=Severity.CRITICAL,
    ),
    Check(
        "slots.names",
        "each queue has a hash tag",
        (
            "This server only runs a script if all its keys are in one hash slot, and BullMQ's "
            "scripts use many keys."
        ),
        _names,
        problem="queues without a hash tag do not work on this server",
        fail=Severity.CRITICAL,
    ),
)
"""The hash slot checks, in display order."""
