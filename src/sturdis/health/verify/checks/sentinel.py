"""Checks on the sentinels that watch over a server, and on the replicas that could replace it."""

from dataclasses import replace

from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    UndecidedError,
    failed,
    known,
    not_applicable,
    passed,
    unknown,
    warned,
)
from sturdis.model.facts import SentinelFacts, ServerFacts
from sturdis.model.render.hand_over import SUSPENDED_DOWN_AFTER
from sturdis.model.report import Severity
from sturdis.model.servers import SENTINEL_PORT
from sturdis.model.spec import Spec
from sturdis.text.invocation import sturdis

LEAST_SENTINELS = 3
"""Minimum number of sentinels that still have a majority for a failover after losing one."""


def _sentinel_facts(facts: ServerFacts) -> SentinelFacts:
    if facts.sentinels is None:
        do = f"{sturdis()} verify redis://SENTINEL:26379"
        raise UndecidedError(not_applicable("no sentinel is known", do))
    return facts.sentinels


def _sentinel_command(facts: ServerFacts, subcommand: str) -> str:
    """Return the shell command that sends a SENTINEL subcommand to the first sentinel."""
    group = _sentinel_facts(facts)
    address = group.sentinels[0].address
    words = ("sentinel", subcommand, group.master_name)
    if facts.cluster is not None:
        arguments = ("redis-cli", "-p", str(SENTINEL_PORT), *words)
        return facts.cluster.commands.kubectl("exec", address, "-c", "sentinel", "--", *arguments)
    return replace(facts.commands, address=address).redis(*words)


def _master(_spec: Spec, facts: ServerFacts) -> Judgement:
    group = _sentinel_facts(facts)
    masters = {view.master for view in group.sentinels if view.master}
    show = _sentinel_command(facts, "master")
    if not masters:
        return unknown("no sentinel names a master", show)
    if len(masters) == 1:
        evidence = f"{group.master_name} is {masters.pop()}"
        if silent := [view.address for view in group.sentinels if not view.master]:
            return unknown(f"{evidence}; no answer from {', '.join(silent)}", show)
        return passed(evidence)
    evidence = "; ".join(
        f"{view.address} names {view.master}" for view in group.sentinels if view.master
    )
    do = f"{show}    again in 10s: after a failover they agree within seconds"
    return failed(evidence, do)


def _quorum(_spec: Spec, facts: ServerFacts) -> Judgement:
    group = _sentinel_facts(facts)
    if suspended := [
        sentinel.address
        for sentinel in group.sentinels
        if sentinel.down_after >= SUSPENDED_DOWN_AFTER
    ]:
        return warned(
            f"failover is suspended on {', '.join(suspended)}, as during a change of topology",
            "finish that change, or take it back (docs/move-or-scale.md)",
        )
    silent = [f"{view.address}: {view.trouble}" for view in group.sentinels if view.trouble]
    without_quorum = [
        f"{view.address}: {view.agreement}"
        for view in group.sentinels
        if not view.trouble and not view.agreement.startswith("OK")
    ]
    able = len(group.sentinels) - len(silent) - len(without_quorum)
    evidence = "; ".join(
        [f"{able} of {len(group.sentinels)} sentinels can", *silent, *without_quorum]
    )
    do = f"start or connect the others; then {_sentinel_command(facts, 'ckquorum')}"
    if able == 0:
        return failed(evidence, do)
    if silent or without_quorum:
        return warned(evidence, do)
    if able < LEAST_SENTINELS:
        return warned(evidence, "run three sentinels, each on a machine of its own")
    return passed(evidence)


def _replicas(_spec: Spec, facts: ServerFacts) -> Judgement:
    group = _sentinel_facts(facts)
    if not any(view.master for view in group.sentinels):
        return unknown("no sentinel names a master", _sentinel_command(facts, "replicas"))
    troubled = [f"{view.address}: {view.trouble}" for view in group.replicas if view.trouble]
    able = len(group.replicas) - len(troubled)
    evidence = "; ".join([f"{able} of {len(group.replicas)} replicas can", *troubled])
    do = _sentinel_command(facts, "replicas")
    if able == 0:
        return failed(evidence, do)
    return warned(evidence, do) if troubled else passed(evidence)


def _isolation(_spec: Spec, facts: ServerFacts) -> Judgement:
    if known(facts.password_required, facts.commands.redis("ping")):
        return passed("the servers have a password")
    name = _sentinel_facts(facts).master_name
    return warned(
        f"the servers have no password; the master's name is {name}",
        "give each deployment a password of its own: requirepass and masterauth for its servers, "
        "sentinel auth-pass for its sentinels",
    )


SENTINEL = (
    Check(
        "sentinel.master",
        "all sentinels name the same master",
        "A client that is sent to another server loses the jobs that it adds there.",
        _master,
        problem="sentinels disagree about who is master",
        fail=Severity.CRITICAL,
    ),
    Check(
        "sentinel.quorum",
        "enough sentinels can promote a replica together",
        "If most of them do not see each other, nobody replaces a master that fails.",
        _quorum,
        problem="sentinels are missing, or cut off from the others",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "sentinel.replicas",
        "every replica can be promoted",
        "Without one there is no failover, and a master that refuses to write alone stops.",
        _replicas,
        problem="replicas cannot be promoted",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "sentinel.password",
        "other deployments' sentinels cannot take the servers over",
        "Where addresses are used again, sentinels have made one deployment's server a replica of "
        "another's, and replaced its data.",
        _isolation,
        problem="other sentinels may take the servers over",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
)
"""The Sentinel checks, in display order."""
