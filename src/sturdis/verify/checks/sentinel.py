"""Checks on the sentinels that watch over a server, and on the replicas that could replace it."""

from dataclasses import replace

from sturdis.facts import SentinelFacts, ServerFacts
from sturdis.invocation import sturdis
from sturdis.render.hand_over import SUSPENDED_DOWN_AFTER
from sturdis.report import Severity
from sturdis.servers import SENTINEL_PORT
from sturdis.spec import Spec
from sturdis.verify.checks.check import (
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

LEAST_SENTINELS = 3
"""With fewer, the loss of one ends all failovers: most of them must agree."""


def _known(facts: ServerFacts) -> SentinelFacts:
    if facts.sentinels is None:
        do = f"{sturdis()} verify redis://SENTINEL:26379"
        raise UndecidedError(not_applicable("no sentinel is known", do))
    return facts.sentinels


def _ask(facts: ServerFacts, words: str) -> str:
    """Return the command that asks the first sentinel."""
    found = _known(facts)
    address = found.sentinels[0].address
    if facts.cluster is not None:
        asked = ("redis-cli", "-p", str(SENTINEL_PORT), "sentinel", words, found.master_name)
        return facts.cluster.commands.kubectl("exec", address, "-c", "sentinel", "--", *asked)
    return replace(facts.commands, address=address).redis("sentinel", words, found.master_name)


def _master(_spec: Spec, facts: ServerFacts) -> Judgement:
    found = _known(facts)
    named = {view.master for view in found.sentinels if view.master}
    if not named:
        return unknown("no sentinel names a master", _ask(facts, "master"))
    if len(named) == 1:
        seen = f"{found.master_name} is {named.pop()}"
        if silent := [view.address for view in found.sentinels if not view.master]:
            return unknown(f"{seen}; no answer from {', '.join(silent)}", _ask(facts, "master"))
        return passed(seen)
    seen = "; ".join(
        f"{view.address} names {view.master}" for view in found.sentinels if view.master
    )
    do = f"{_ask(facts, 'master')}    again in 10 s: after a failover they agree within seconds"
    return failed(seen, do)


def _quorum(_spec: Spec, facts: ServerFacts) -> Judgement:
    found = _known(facts)
    if held := [one.address for one in found.sentinels if one.down_after >= SUSPENDED_DOWN_AFTER]:
        return warned(
            f"failover is suspended on {', '.join(held)}, as during a change of topology",
            "finish that change, or take it back (docs/move-or-scale.md)",
        )
    silent = [f"{view.address}: {view.trouble}" for view in found.sentinels if view.trouble]
    alone = [
        f"{view.address}: {view.agreement}"
        for view in found.sentinels
        if not view.trouble and not view.agreement.startswith("OK")
    ]
    able = len(found.sentinels) - len(silent) - len(alone)
    seen = "; ".join([f"{able} of {len(found.sentinels)} sentinels can", *silent, *alone])
    do = f"start or connect the others; then {_ask(facts, 'ckquorum')}"
    if able == 0:
        return failed(seen, do)
    if silent or alone:
        return warned(seen, do)
    if able < LEAST_SENTINELS:
        return warned(seen, "run three sentinels, each on a machine of its own")
    return passed(seen)


def _replicas(_spec: Spec, facts: ServerFacts) -> Judgement:
    found = _known(facts)
    if not any(view.master for view in found.sentinels):
        return unknown("no sentinel names a master", _ask(facts, "replicas"))
    troubled = [f"{view.address}: {view.trouble}" for view in found.replicas if view.trouble]
    able = len(found.replicas) - len(troubled)
    seen = "; ".join([f"{able} of {len(found.replicas)} replicas can", *troubled])
    do = _ask(facts, "replicas")
    if able == 0:
        return failed(seen, do)
    return warned(seen, do) if troubled else passed(seen)


def _isolation(_spec: Spec, facts: ServerFacts) -> Judgement:
    if known(facts.password_required, facts.commands.redis("ping")):
        return passed("the servers have a password")
    name = _known(facts).master_name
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
"""In the order they are shown."""
