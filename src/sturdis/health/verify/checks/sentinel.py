"""Checks for a server's sentinels and the replicas available for failover."""

from dataclasses import replace

from sturdis.health.verify.checks.advice import suggest_auth_check
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    InconclusiveCheckError,
    fail_result,
    not_applicable,
    pass_result,
    require_fact,
    unknown_result,
    warn_result,
)
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import SentinelFacts, ServerFacts
from sturdis.model.render.hand_over import SUSPENDED_DOWN_AFTER_MS
from sturdis.model.report import Severity
from sturdis.model.servers import SENTINEL_PORT
from sturdis.model.spec import Spec
from sturdis.model.steps import make_step

MIN_SENTINELS = 3
"""Minimum number of sentinels needed to keep a failover majority if one is lost."""

_NO_MASTER_MESSAGE = "no sentinel reports a master"


def _require_sentinels(facts: ServerFacts) -> SentinelFacts:
    if facts.sentinels is None:
        advice = make_step(
            "pass the address of a sentinel",
            DEFAULT_COMMANDS.sturdis("verify", "redis://SENTINEL:26379"),
        )
        raise InconclusiveCheckError(not_applicable("no sentinel was found", advice))
    return facts.sentinels


def _build_sentinel_command(facts: ServerFacts, subcommand: str, *args: str) -> str:
    """Return the shell command that sends a SENTINEL subcommand to a reachable sentinel."""
    group = _require_sentinels(facts)
    address = min(group.sentinels, key=lambda sentinel: bool(sentinel.problem)).address
    sentinel_args = ("sentinel", subcommand, group.master_name, *args)
    if facts.cluster is not None:
        arguments = ("redis-cli", "-p", str(SENTINEL_PORT), *sentinel_args)
        return facts.cluster.commands.kubectl("exec", address, "-c", "sentinel", "--", *arguments)
    return replace(facts.commands, address=address).redis(*sentinel_args)


def _check_master(_spec: Spec, facts: ServerFacts) -> CheckResult:
    group = _require_sentinels(facts)
    masters = {view.master for view in group.sentinels if view.master}
    command = _build_sentinel_command(facts, "master")
    inspect_step = make_step("ask a sentinel for the master", command)
    if not masters:
        return unknown_result(_NO_MASTER_MESSAGE, inspect_step)
    if len(masters) == 1:
        summary = f"the master of {group.master_name} is {masters.pop()}"
        if unresponsive := [view.address for view in group.sentinels if not view.master]:
            return unknown_result(
                f"{summary}. No answer from {', '.join(unresponsive)}", inspect_step
            )
        return pass_result(summary)
    summary = ", ".join(
        f"{view.address} reports {view.master}" for view in group.sentinels if view.master
    )
    advice = make_step(
        "check again in 10s. After a failover, sentinels agree within seconds", command
    )
    return fail_result(summary, advice)


def _check_quorum(_spec: Spec, facts: ServerFacts) -> CheckResult:
    group = _require_sentinels(facts)
    if suspended := [
        sentinel.address
        for sentinel in group.sentinels
        if sentinel.down_after >= SUSPENDED_DOWN_AFTER_MS
    ]:
        return warn_result(
            (
                f"failover is suspended on {', '.join(suspended)}, which happens during a topology "
                "change"
            ),
            "finish the topology change, or roll it back (see docs/move-or-scale.md)",
        )
    unresponsive = [f"{view.address}: {view.problem}" for view in group.sentinels if view.problem]
    without_quorum = [
        f"{view.address}: {view.agreement}"
        for view in group.sentinels
        if not view.problem and not view.agreement.startswith("OK")
    ]
    healthy_count = len(group.sentinels) - len(unresponsive) - len(without_quorum)
    summary = f"{healthy_count} of {len(group.sentinels)} sentinels can reach a quorum"
    unhealthy = (*unresponsive, *without_quorum)
    advice = make_step(
        "start or reconnect the other sentinels, then check the quorum",
        _build_sentinel_command(facts, "ckquorum"),
    )
    if healthy_count == 0:
        return fail_result(summary, advice, listing=unhealthy)
    if unhealthy:
        return warn_result(summary, advice, listing=unhealthy)
    if healthy_count < MIN_SENTINELS:
        return warn_result(summary, "run three sentinels, each on a separate machine")
    # Any sentinel can lead a failover, so two must be able to: one of them may be the one lost.
    votes_needed = sorted(view.votes_needed for view in group.sentinels)[1]
    if votes_needed >= healthy_count:
        majority = str(healthy_count // 2 + 1)
        return warn_result(
            f"{summary}, but a failover needs {votes_needed}, so it fails if one is lost",
            make_step(
                f"set the quorum to {majority} on every sentinel",
                _build_sentinel_command(facts, "set", "quorum", majority),
            ),
        )
    return pass_result(summary)


def _check_replicas(_spec: Spec, facts: ServerFacts) -> CheckResult:
    group = _require_sentinels(facts)
    advice = make_step(
        "check the state of the replicas", _build_sentinel_command(facts, "replicas")
    )
    if not any(view.master for view in group.sentinels):
        return unknown_result(_NO_MASTER_MESSAGE, advice)
    unhealthy = [f"{view.address}: {view.problem}" for view in group.replicas if view.problem]
    healthy_count = len(group.replicas) - len(unhealthy)
    summary = f"{healthy_count} of {len(group.replicas)} replicas can be promoted"
    if healthy_count == 0:
        return fail_result(summary, advice, listing=unhealthy)
    return warn_result(summary, advice, listing=unhealthy) if unhealthy else pass_result(summary)


def _check_isolation(_spec: Spec, facts: ServerFacts) -> CheckResult:
    if require_fact(facts.password_required, suggest_auth_check(facts)):
        return pass_result("the servers have a password")
    name = _require_sentinels(facts).master_name
    return warn_result(
        f"the servers have no password, and the master name is {name}",
        (
            "give each deployment its own password. Set `requirepass` and `masterauth` on the "
            "servers, and `sentinel auth-pass` on the sentinels"
        ),
    )


SENTINEL_CHECKS = (
    Check(
        "sentinel.master",
        "all sentinels report the same master",
        "If a client is sent to the wrong server, the jobs it adds there are lost.",
        _check_master,
        problem="the sentinels disagree about which server is the master",
        fail=Severity.CRITICAL,
    ),
    Check(
        "sentinel.quorum",
        "enough sentinels are available for a failover, even after losing one",
        (
            "A failed master is only replaced if a quorum and a majority of the sentinels agree, "
            "and its machine may take a sentinel with it."
        ),
        _check_quorum,
        problem="too few sentinels are available for a reliable failover",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "sentinel.replicas",
        "every replica can be promoted",
        (
            "A failover needs a healthy replica. A master that requires replicas also rejects "
            "writes without them."
        ),
        _check_replicas,
        problem="replicas cannot be promoted",
        fail=Severity.SERIOUS,
        warn=Severity.SERIOUS,
    ),
    Check(
        "sentinel.password",
        "sentinels of other deployments cannot take over the servers",
        (
            "When IP addresses are reused, another deployment's sentinels can turn this server "
            "into a replica of their own master, which replaces its data."
        ),
        _check_isolation,
        problem="sentinels of other deployments could take over the servers",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
)
"""The Sentinel checks, in display order."""
