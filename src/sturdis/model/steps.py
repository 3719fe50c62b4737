"""The steps that fix a problem.

Invariant: a precaution belongs to its step, so any selection of steps is safe to show.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import takewhile
from typing import Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from sturdis.text.pasteable import COMMAND_INDENT, ensure_period
from sturdis.text.units import capitalize

DATA_LOSS_MARKER = "(this may empty the server)"

FALLBACK_STEPS_HEADING = "If that does not help:"


class Precaution(Struct, frozen=True):
    """An action or warning without which a step can lose data."""

    text: str
    commands: tuple[str, ...] = ()
    when: Literal["before", "after"] = "before"


class Effect(Enum):
    """What a step does that another problem can make harmful. See `doctor/conflicts.py`."""

    ADDS_WORKERS = "adds_workers"
    STARTS_WORKERS = "starts_workers"
    """Starts or restarts the usual workers."""
    QUEUES_JOBS = "queues_jobs"
    """Adds, retries or promotes jobs."""
    REWRITES_AOF = "rewrites_aof"
    RESTARTS_SERVER = "restarts_server"
    """Implied by `Step.may_lose_data`."""


class Step(Struct, frozen=True):
    """One action toward a fix."""

    text: str
    """One line that starts in lowercase and has no final period or colon."""
    commands: tuple[str, ...] = ()
    """The commands, or other lines to copy."""
    precautions: tuple[Precaution, ...] = ()
    may_lose_data: bool = False
    """Whether the step may empty the server. `precautions.protect_steps` then adds an export."""
    is_fallback: bool = False
    """Whether the step only applies if the earlier steps did not help."""
    continues_previous: bool = False
    """Whether the previous step is incomplete without this one, so that both are always shown."""
    effect: Effect | None = None

    def with_precautions(self, *precautions: Precaution) -> "Step":
        """Return a copy with additional precautions."""
        return replace(self, precautions=tuple(dict.fromkeys((*self.precautions, *precautions))))

    def to_dict(self) -> dict[str, object]:
        """Return the step as a JSON object."""
        return {
            "text": self.text,
            "commands": list(self.commands),
            "precautions": [
                {"text": item.text, "commands": list(item.commands), "when": item.when}
                for item in self.precautions
            ],
            "may_lose_data": self.may_lose_data,
            "fallback": self.is_fallback,
            "continues_previous": self.continues_previous,
        }


Steps: TypeAlias = tuple[Step, ...]

StepsLike: TypeAlias = "str | Step | Iterable[StepsLike] | None"
"""Anything that `collect_steps` accepts."""


def make_step(
    text: str,
    *commands: str,
    may_lose_data: bool = False,
    continues_previous: bool = False,
    effect: Effect | None = None,
) -> Step:
    """Return a step with the given commands."""
    return Step(
        text,
        commands,
        may_lose_data=may_lose_data,
        continues_previous=continues_previous,
        effect=effect,
    )


def collect_steps(*parts: StepsLike) -> Steps:
    """Flatten the parts into a tuple of steps, skipping empty parts.

    A string is read in the advice format of errors and data files: each line is a step, and an
    indented line is a command of the step above it.
    """
    steps: list[Step] = []
    for part in parts:
        if isinstance(part, Step):
            steps.append(part)
        elif isinstance(part, str):
            steps += _read_advice(part)
        elif part is not None:
            steps += collect_steps(*part)
    return tuple(steps)


def _read_advice(advice: str) -> list[Step]:
    steps: list[Step] = []
    for line in filter(None, advice.split("\n")):
        if line.startswith(COMMAND_INDENT):
            step = steps.pop() if steps else Step("run")
            commands = (*step.commands, line.removeprefix(COMMAND_INDENT))
            steps.append(Step(step.text.removesuffix(":"), commands))
        else:
            steps.append(Step(line))
    return steps


def mark_fallback(*parts: StepsLike) -> Steps:
    """Mark steps as only needed if the earlier steps did not help."""
    return tuple(replace(step, is_fallback=True) for step in collect_steps(*parts))


def keep_together(*parts: StepsLike) -> Steps:
    """Mark steps as one procedure, which is never shown in part."""
    steps = collect_steps(*parts)
    return (*steps[:1], *(replace(step, continues_previous=True) for step in steps[1:]))


def select_first_step(steps: Sequence[Step]) -> Steps:
    """Return the first step, and the steps that continue it."""
    return (*steps[:1], *takewhile(lambda step: step.continues_previous, steps[1:]))


def merge_steps(fixes: Iterable[Sequence[Step]]) -> Steps:
    """Combine the fixes for several queues.

    If the fixes differ only in their commands, each step gets the commands of all queues.
    """
    distinct = list(dict.fromkeys(map(tuple, fixes)))
    outlines = {tuple(replace(step, commands=()) for step in fix) for fix in distinct}
    if len(outlines) != 1:
        return tuple(sorted(_interleave(distinct), key=lambda step: step.is_fallback))
    merged = []
    for variants in zip(*distinct, strict=True):
        blocks = dict.fromkeys(step.commands for step in variants)
        commands = tuple(command for block in blocks for command in block)
        merged.append(replace(variants[0], commands=commands))
    return tuple(merged)


def _interleave(fixes: Iterable[Steps]) -> list[Step]:
    """List each step once, and keep it ahead of the shared steps that follow it in its fix."""
    merged: list[Step] = []
    for fix in fixes:
        position = len(merged)
        for step in reversed(fix):
            if step in merged:
                position = min(position, merged.index(step))
            else:
                merged.insert(position, step)
    return merged


def iter_instructions(steps: Sequence[Step]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the text and commands of the steps and their precautions, in the order to follow.

    A precaution that several steps share appears once: before the first, or after the last.
    """
    for index, step in enumerate(steps):
        earlier = {precaution for other in steps[:index] for precaution in other.precautions}
        later = {precaution for other in steps[index + 1 :] for precaution in other.precautions}
        if index and step.is_fallback and not steps[index - 1].is_fallback:
            yield FALLBACK_STEPS_HEADING, ()
        for precaution in step.precautions:
            if precaution.when == "before" and precaution not in earlier:
                yield precaution.text, precaution.commands
        yield f"{step.text} {DATA_LOSS_MARKER}" if step.may_lose_data else step.text, step.commands
        for precaution in step.precautions:
            if precaution.when == "after" and precaution not in later:
                yield precaution.text, precaution.commands


def iter_step_lines(steps: Sequence[Step], label: str = "") -> Iterator[tuple[str, bool]]:
    """Yield (line, is_command) pairs for display. `label`, such as "Fix:", starts the first."""
    for index, (text, commands) in enumerate(iter_instructions(steps)):
        sentence = f"{label} {text}" if label and not index else capitalize(text)
        yield f"{sentence}:" if commands else ensure_period(sentence), False
        yield from ((command, True) for command in commands)


def render_steps(*parts: StepsLike) -> str:
    """Format steps in the advice format, as in the `do` field of a finding or an error."""
    lines: list[str] = []
    for text, commands in iter_instructions(collect_steps(*parts)):
        sentence = capitalize(text) if lines else text
        lines.append(f"{sentence}:" if commands else sentence)
        lines += (COMMAND_INDENT + command for command in commands)
    return "\n".join(lines)
