"""Combines the advice of several findings without separating a step from its commands."""

import re
from collections.abc import Iterable, Iterator, Sequence

from sturdis.health.doctor.judge.advice import steps
from sturdis.text.pasteable import COMMAND_INDENT


def merged(remedies: Iterable[str]) -> str:
    """Join advice, with each step only where it first occurs."""
    return steps(*dict.fromkeys(step for remedy in remedies for step in _split(remedy)))


def without_repeats(remedies: Sequence[str]) -> Iterator[str]:
    """Yield each advice without the steps that later advice repeats."""
    all_steps = [_split(remedy) for remedy in remedies]
    for number, own in enumerate(all_steps, start=1):
        later = {step for others in all_steps[number:] for step in others}
        if rest := [step for step in own if step not in later]:
            yield "\n".join(rest)


def _split(advice: str) -> list[str]:
    """Return the steps. Each includes its heading, and the commands that are indented below it."""
    return re.split(rf"(?<!:)\n(?!{COMMAND_INDENT})", advice)
