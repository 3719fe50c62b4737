"""Combines the advice of several findings without separating a step from its commands."""

from collections.abc import Iterable, Iterator, Sequence

from sturdis.health.doctor.rules.advice import join_steps
from sturdis.text.pasteable import split_advice_steps


def merge_advice(remedies: Iterable[str]) -> str:
    """Join several pieces of advice, keeping only the first occurrence of each step."""
    return join_steps(
        *dict.fromkeys(step for remedy in remedies for step in split_advice_steps(remedy))
    )


def drop_repeated_steps(remedies: Sequence[str]) -> Iterator[str]:
    """Yield each piece of advice, omitting steps that appear again later."""
    all_steps = [split_advice_steps(remedy) for remedy in remedies]
    for number, current_steps in enumerate(all_steps, start=1):
        later_steps = {step for others in all_steps[number:] for step in others}
        if unique_steps := [step for step in current_steps if step not in later_steps]:
            yield "\n".join(unique_steps)
