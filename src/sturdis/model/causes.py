"""Tests the possible causes of a problem against the evidence, and orders the steps to match.

A fact has a name, and is either observed or absent. What could not be checked sets neither a fact
nor its opposite, so it leaves every cause possible.
"""

from collections.abc import Collection, Iterable

from msgspec import Struct

from sturdis.model.explanation import UNCONFIRMED, Cause, Likelihood
from sturdis.model.steps import Steps, StepsLike, collect_steps, mark_fallback


class Candidate(Struct, frozen=True):
    """A possible cause, with the facts that would each settle it."""

    text: str
    fix: StepsLike = None
    confirmed_by: Collection[str] = ()
    ruled_out_by: Collection[str] = ()
    """These take precedence over `confirmed_by`."""
    needs_confirmation: bool = False
    """Whether the cause is too rare, or its fix too risky, to be listed without evidence."""


class Assessment(Struct, frozen=True):
    """The causes and steps that remain, and the names of the facts that decided it."""

    causes: tuple[Cause, ...]
    steps: Steps
    deciding_facts: tuple[str, ...]


def select_facts(**observations: object) -> set[str]:
    """Return the names of the observations that are true."""
    return {name for name, value in observations.items() if value}


def assess_causes(
    candidates: Iterable[Candidate],
    facts: Collection[str],
    observation: StepsLike,
    then: StepsLike = None,
    *,
    lists_unconfirmed: bool = False,
) -> Assessment:
    """Return the confirmed causes. Start with a fix only if there is exactly one.

    `observation` is a step that changes nothing, and tells the remaining causes apart. A cause that
    is merely the last one left is not confirmed, since the list may be incomplete. `then` holds
    the steps that apply to every cause. `lists_unconfirmed` is for an error message, which leaves
    only a few causes: without a confirmed one, all are returned that are not ruled out.
    """
    confirmed: list[Candidate] = []
    possible: list[Candidate] = []
    supporting_facts: list[str] = []
    opposing_facts: list[str] = []
    for candidate in candidates:
        if objections := [name for name in candidate.ruled_out_by if name in facts]:
            opposing_facts += [] if candidate.needs_confirmation else objections
        elif support := [name for name in candidate.confirmed_by if name in facts]:
            confirmed.append(candidate)
            supporting_facts += support
        elif lists_unconfirmed and not candidate.needs_confirmation:
            possible.append(candidate)
    is_settled = len(confirmed) == 1
    remaining = confirmed or possible
    likelihood = Likelihood.LIKELY if is_settled else Likelihood.POSSIBLE
    fixes = [collect_steps(candidate.fix) for candidate in remaining]
    starts_with_fix = is_settled and any(fixes)
    steps = collect_steps(None if starts_with_fix else observation, order_fixes(fixes, then))
    causes = tuple(Cause(candidate.text, likelihood) for candidate in remaining)
    return Assessment(
        causes=causes if causes or lists_unconfirmed else UNCONFIRMED,
        steps=tuple(dict.fromkeys(steps)),
        deciding_facts=tuple(dict.fromkeys(supporting_facts or opposing_facts)),
    )


def order_fixes(fixes: Iterable[StepsLike], then: StepsLike = None) -> Steps:
    """Return the first available fix, then the steps in `then`, then the others as fallbacks."""
    available = [steps for steps in map(collect_steps, fixes) if steps]
    main_steps = dict.fromkeys(collect_steps(available[:1], then))
    others = dict.fromkeys(step for step in collect_steps(available) if step not in main_steps)
    return *main_steps, *mark_fallback(others)
