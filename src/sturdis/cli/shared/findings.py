"""How `verify` and `doctor` print what they found: a line on what is well, then each problem."""

import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from sturdis.cli.shared.output import columns, paint
from sturdis.invocation import sturdis
from sturdis.pasteable import commands_last

COLOURS = {
    "pass": "green", "warn": "yellow", "unknown": "yellow", "fail": "red",
    "minor": "yellow", "serious": "yellow", "critical": "red",
}  # fmt: skip
"""By verdict and by severity."""

INDENT = "  "


@dataclass(frozen=True)
class Entry:
    """One finding; texts that are empty are left out."""

    label: str
    """Its verdict or severity."""
    id: str
    text: str
    seen: str
    why: str = ""
    do: str = ""


def report(
    target: str, summary: str, aside: Iterable[Entry | str], problems: Iterable[Entry]
) -> str:
    """Return a report; the end is what stays on the screen, so the worst problem is last.

    Args:
        target: What was examined.
        summary: About all of it, in a line or two.
        aside: Passed checks and notes.
        problems: The worst last.
    """
    width = columns(sys.stdout)
    beside = [
        _entry(one, width) if isinstance(one, Entry) else "\n".join(wrapped(one, width, INDENT))
        for one in aside
    ]
    counts = [part for line in summary.split("\n") for part in wrapped(line, width, INDENT)]
    parts = [target, "\n".join(counts), *(["\n".join(beside)] if beside else [])]
    return "\n\n".join((*parts, *(_entry(one, width) for one in problems)))


def remarks(notes: Iterable[str]) -> str:
    """Return notes as `report` prints them."""
    width = columns(sys.stdout)
    parts = (part for note in notes for part in note.replace("\n", f"\n{INDENT}").split("\n"))
    return "\n".join(line for part in parts for line in wrapped(part, width, INDENT))


def steps(title: str, commands: Iterable[str]) -> str:
    """Return a sentence, and below it what to try."""
    width = columns(sys.stdout)
    lines = wrapped(title, width)
    for command in commands:
        for line in commands_last(command).split("\n"):
            lines += wrapped(INDENT + line, width, 2 * INDENT)
    return "\n".join(lines)


def _entry(one: Entry, width: int) -> str:
    name = f"[{one.id}]"
    lines = wrapped(f"{one.label}{name}: {one.text}", width, INDENT)
    lines[0] = paint(one.label, COLOURS.get(one.label, "white")) + lines[0][len(one.label) :]
    for label, text in (("seen:", one.seen), ("why:", one.why), ("do:", commands_last(one.do))):
        if text:
            lines += _below(f"{INDENT}{label:<6}", text, width)
    return "\n".join(lines)


def _below(label: str, text: str, width: int) -> Sequence[str]:
    lines = [line for part in text.split("\n") for line in wrapped(part, width - len(label))]
    return [label + lines[0], *(" " * len(label) + line for line in lines[1:])]


_WORD = r"""(?:\$?'[^']*'|"[^"]*"|[^\s'"`])+"""
_PROGRAM = f"{re.escape(sturdis())}|kubectl|sturdis|cp|ln|mkdir|mv|nsenter|rm|test -e"
_END = r"[,;:.]?(?: {2,}|`|$)|[,;:.] "
_UNBROKEN = re.compile(
    rf"(?P<gap> *)(?P<word>`[^`]+`\S*|[`(]?(?:{_PROGRAM})(?: {_WORD})+?(?={_END})\S*|\S+)"
)
"""A word, what is quoted, or a whole command up to the punctuation behind it."""


def wrapped(line: str, width: int, indent: str = "") -> list[str]:
    """Return a line in lines of at most `width` columns.

    Commands stay whole, however long they are: half of one must not be pasted.

    Args:
        line: The text.
        width: In columns.
        indent: Begins each line but the first.
    """
    lines = [""]
    for found in _UNBROKEN.finditer(line):
        if lines[-1].strip() and len(lines[-1] + found[0]) > width:
            lines.append(indent + found["word"])
        else:
            lines[-1] += found[0]
    return lines
