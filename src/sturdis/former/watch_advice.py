"""Deprecated functions that combined advice as text, superseded by `model.steps.merge_steps`."""

import re
from collections.abc import Iterable, Iterator, Sequence

from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import capitalize


def merge_advice(remedies: Iterable[str]) -> str:
    """Join several pieces of advice, keeping only the first occurrence of each step."""
    steps = [*dict.fromkeys(step for remedy in remedies for step in _split_steps(remedy) if step)]
    return "\n".join((*steps[:1], *map(capitalize, steps[1:])))


def drop_repeated_steps(remedies: Sequence[str]) -> Iterator[str]:
    """Yield each piece of advice, omitting steps that appear again later."""
    all_steps = [_split_steps(remedy) for remedy in remedies]
    for number, current_steps in enumerate(all_steps, start=1):
        later_steps = {step for others in all_steps[number:] for step in others}
        if unique_steps := [step for step in current_steps if step not in later_steps]:
            yield "\n".join(unique_steps)


def _split_steps(advice: str) -> list[str]:
    return re.split(rf"(?<!:)\n(?!{COMMAND_INDENT})", advice) if advice else []
