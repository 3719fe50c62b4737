"""Hash slot checks for servers that require a queue's keys to share a slot."""

from sturdis.health.verify.checks.advice import (
    introduce_steps,
    suggest_acl_check,
)
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    fail_result,
    pass_result,
    require_all_queues,
    require_fact,
    warn_result,
)
from sturdis.health.verify.checks.settings import add_restart_warning
from sturdis.model import slots
from sturdis.model.facts import ServerFacts
from sturdis.model.report import Severity
from sturdis.model.slots import SLOT_COUNT
from sturdis.model.spec import Spec
from sturdis.model.steps import Step, Steps, collect_steps, keep_together, make_step
from sturdis.text.units import format_list, join_with_semicolons, pluralize

MAX_NAMES_SHOWN = 5
"""Maximum number of nodes or queues to list in a message. The rest are shown as a count."""


def _suggest_listing_nodes(facts: ServerFacts) -> Step:
    return make_step("list the cluster's nodes", facts.commands.redis("cluster", "nodes"))


def _check_slot_coverage(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if facts.slots is None:
        return pass_result("the server is not part of a cluster")
    slot_map = require_fact(facts.slots, _suggest_listing_nodes(facts))
    if slot_map.served_slot_count < SLOT_COUNT:
        return fail_result(
            (
                f"{SLOT_COUNT - slot_map.served_slot_count} of {SLOT_COUNT} hash slots "
                "have no working master"
            ),
            _suggest_slot_fix(facts, slot_map),
        )
    summary = f"all hash slots are covered by {pluralize(len(slot_map.masters), 'master')}"
    if not slot_map.masters_without_replicas:
        return pass_result(summary)
    unreplicated_masters = format_list(
        [node.address for node in slot_map.masters_without_replicas], MAX_NAMES_SHOWN
    )
    return warn_result(
        f"{summary}, but there are masters without a failover replica: {unreplicated_masters}",
        make_step(
            (
                "give each master a replica on another machine. Start an empty server at "
                "NEW:PORT, and add it to the cluster"
            ),
            "redis-cli --cluster add-node NEW:PORT OLD:PORT --cluster-slave",
        ),
    )


def _suggest_slot_fix(facts: ServerFacts, slot_map: slots.SlotMap) -> Steps:
    """Return advice on fixing CLUSTERDOWN without replacing a master that may recover."""
    nodes = facts.commands.redis("cluster", "nodes")
    if any(node.is_failed for node in slot_map.nodes):
        return (
            make_step(
                "restart the failed masters with their existing data. To see which are down", nodes
            ),
        )
    standalone_advice = add_restart_warning(facts, "restart it without `cluster-enabled yes`")
    return collect_steps(
        make_step(
            (
                "assign the slots. No node is down, so they were never assigned, or were "
                "removed. This does not bring back the keys of a removed node"
            ),
            "redis-cli --cluster fix HOST:PORT",
        ),
        introduce_steps("if this server is not meant to be part of a cluster,", standalone_advice),
    )


def _check_masters_reachable(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if facts.slots is None:
        return pass_result("the server is not part of a cluster")
    nodes = facts.commands.redis("cluster", "nodes")
    masters = require_fact(facts.slots, _suggest_listing_nodes(facts)).masters
    if not facts.unreached:
        return pass_result(f"{pluralize(len(masters), 'master')} answered")
    return fail_result(
        join_with_semicolons(
            (f"{name}: {why}" for name, why in facts.unreached.items()), MAX_NAMES_SHOWN
        ),
        make_step(
            (
                "start the masters that are down, or run this command where your application "
                "runs. To list the addresses that clients are redirected to"
            ),
            nodes,
        ),
    )


def _check_hash_tags(_spec: Spec, facts: ServerFacts) -> CheckResult:
    queues = require_fact(facts.queues, suggest_acl_check(facts))
    untagged = [queue.queue for queue in queues if not slots.extract_hash_tag(queue.queue.base)]
    if not untagged:
        require_all_queues(facts)
        tagged = f"{pluralize(len(queues), 'queue has', 'queues have')} a hash tag"
        return pass_result(tagged if queues else "no queues found")
    first = untagged[0]
    return fail_result(
        f"no hash tag: {join_with_semicolons(map(str, untagged), MAX_NAMES_SHOWN)}",
        keep_together(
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
        _check_slot_coverage,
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
        _check_masters_reachable,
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
        _check_hash_tags,
        problem="queues without a hash tag do not work on this server",
        fail=Severity.CRITICAL,
    ),
)
"""The hash slot checks, in display order."""
