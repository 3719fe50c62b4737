"""Checks on hash slots, for servers that need all keys of a queue in one slot."""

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
from sturdis.text.units import joined, listed

SHOWN = 5
"""Maximum number of nodes or queues that a message names; the rest are counted."""


def _served(_spec: Spec, facts: ServerFacts) -> Judgement:
    nodes = facts.commands.redis("cluster", "nodes")
    if facts.slots is None:
        return passed("the server is not part of a cluster")
    slot_map = known(facts.slots, nodes)
    if slot_map.served < SLOTS:
        return failed(
            f"{SLOTS - slot_map.served} of {SLOTS} slots are not served; by default no node "
            "accepts writes then",
            _serve_slots(facts, slot_map),
        )
    evidence = f"{len(slot_map.masters)} masters serve all slots"
    if not slot_map.alone:
        return passed(evidence)
    alone = listed([node.address for node in slot_map.alone], SHOWN)
    return warned(
        f"{evidence}; without a replica: {alone}",
        "give each master a replica on another machine, with an empty server at NEW:PORT: "
        "redis-cli --cluster add-node NEW:PORT OLD:PORT --cluster-slave",
    )


def _serve_slots(facts: ServerFacts, slot_map: slots.SlotMap) -> str:
    """Return how to end CLUSTERDOWN; a slot's owner is never replaced while it may come back."""
    nodes = facts.commands.redis("cluster", "nodes")
    if any(node.is_failed for node in slot_map.nodes):
        return f"{nodes}    shows which masters are down: start them again, on their own data"
    alone = restarting(facts, "start it without `cluster-enabled yes`")
    return (
        "no node is down, but these slots were never assigned, or were removed: `redis-cli "
        "--cluster fix HOST:PORT` assigns them, without the keys of any node that was removed. If "
        f"this server was not meant to be a cluster, {alone}"
    )


def _reached(_spec: Spec, facts: ServerFacts) -> Judgement:
    if facts.slots is None:
        return passed("the server is not part of a cluster")
    nodes = facts.commands.redis("cluster", "nodes")
    masters = known(facts.slots, nodes).masters
    if not facts.unreached:
        return passed(f"{len(masters)} masters answer")
    return failed(
        joined((f"{name}: {why}" for name, why in facts.unreached.items()), SHOWN),
        f"{nodes}    lists the addresses that clients are sent to: start the masters that are "
        "down, or run this where the application runs",
    )


def _names(_spec: Spec, facts: ServerFacts) -> Judgement:
    queues = known(facts.queues, facts.commands.redis("acl", "whoami"))
    untagged = [queue.queue for queue in queues if not slots.tag_of(queue.queue.base)]
    if not untagged:
        require_all_queues(facts)
        return passed(f"{len(queues)} queues have a hash tag" if queues else "no queues found")
    first = untagged[0]
    return failed(
        f"no hash tag: {joined(map(str, untagged), SHOWN)}",
        f"set the prefix {{{first.prefix}}} in the options of each Queue, Worker, QueueEvents and "
        "FlowProducer, or write the queue's name in braces. It is a new queue then: let the jobs "
        "of the old one end first, where they can",
    )


SLOT_CHECKS = (
    Check(
        "slots.served",
        "every hash slot is served, by a master with a replica",
        "By default all nodes refuse writes as soon as one slot has no master.",
        _served,
        problem="the cluster is incomplete, or would be without one of its nodes",
        fail=Severity.CRITICAL,
        warn=Severity.MINOR,
    ),
    Check(
        "slots.reached",
        "every master answers at the address that it announces",
        "Clients are sent to that address for its queues, and nothing there could be checked.",
        _reached,
        problem="a part of the cluster cannot be reached from here",
        fail=Severity.CRITICAL,
    ),
    Check(
        "slots.names",
        "each queue has a hash tag",
        "This server only runs scripts whose keys are all in one slot, and BullMQ's use many keys.",
        _names,
        problem="queues without a hash tag do not work here",
        fail=Severity.CRITICAL,
    ),
)
"""The hash slot checks, in display order."""
