"""Deprecated functions for formatting findings, superseded by `cli/shared/screen.py`."""

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from sturdis.cli.shared.terminal import colorize, get_text_width
from sturdis.text.pasteable import split_commands, wrap_line

COLOURS = {
    "pass": "green",
    "warn": "yellow",
    "unknown": "yellow",
    "fail": "red",
    "minor": "yellow",
    "serious": "yellow",
    "critical": "red",
}
"""Display color for each verdict and severity."""

INDENT = "  "


@dataclass(frozen=True)
class Entry:
    """A finding to display. Empty fields are omitted."""

    label: str
    """The entry's verdict or severity."""
    id: str
    text: str
    seen: str
    why: str = ""
    do: str = ""


def report(
    target: str, summary: str, aside: Iterable[Entry | str], problems: Iterable[Entry]
) -> str:
    """Format a report with the worst problem last, where it stays visible on screen.

    Args:
        target: What was examined.
        summary: The overall result, in a line or two.
        aside: Passed checks and notes.
        problems: The findings, sorted with the worst last.
    """
    width = get_text_width(sys.stdout)
    notes = [*map(entry, aside)]
    counts = [part for line in summary.split("\n") for part in wrap_line(line, width, INDENT)]
    parts = [target, "\n".join(counts), *(["\n".join(notes)] if notes else [])]
    return "\n\n".join((*parts, *map(entry, problems)))


def remarks(notes: Iterable[str]) -> str:
    """Format notes in the same style as `report`."""
    width = get_text_width(sys.stdout)
    parts = (part for note in notes for part in note.replace("\n", f"\n{INDENT}").split("\n"))
    return "\n".join(line for part in parts for line in wrap_line(part, width, INDENT))


def steps(title: str, commands: Iterable[str]) -> str:
    """Return a wrapped title with a list of suggested commands indented below it."""
    width = get_text_width(sys.stdout)
    lines = wrap_line(title, width)
    for command in commands:
        for line in commands_last(command).split("\n"):
            lines += wrap_line(INDENT + line, width, 2 * INDENT)
    return "\n".join(lines)


def entry(finding: Entry | str, cause_line: int = sys.maxsize) -> str:
    """Format a finding or note.

    The cause is printed before the evidence if it would otherwise start after line `cause_line`.
    """
    if isinstance(finding, str):
        return remarks([finding])
    width = get_text_width(sys.stdout)
    label = finding.label
    lines = wrap_line(f"{label}[{finding.id}]: {finding.text}", width, INDENT)
    lines[0] = colorize(label, COLOURS.get(label, "white")) + lines[0][len(label) :]
    evidence, why, advice = (
        _wrap_with_label(f"{INDENT}{name:<6}", text, width) if text else ()
        for name, text in (
            ("seen:", finding.seen),
            ("why:", finding.why),
            ("do:", commands_last(finding.do)),
        )
    )
    lines += (*evidence, *why) if len(lines) + len(evidence) < cause_line else (*why, *evidence)
    return "\n".join((*lines, *advice))


def _wrap_with_label(label: str, text: str, width: int) -> Sequence[str]:
    lines = [line for part in text.split("\n") for line in wrap_line(part, width - len(label))]
    return [label + lines[0], *(" " * len(label) + line for line in lines[1:])]


def commands_last(advice: str) -> str:
    """Insert a line break after each command in `advice`, and indent the text that follows.

    Prose before a command stays on its line. It is often a condition, such as "or, if the loss is
    intended:", and it keeps that command from running when several lines are pasted.
    """
    lines = []
    for line in advice.split("\n"):
        (prose, command), *rest = split_commands(line)
        lines.append(prose + command)
        for prose, command in rest:
            if text := prose.lstrip(" ,;.") + command:
                lines.append(f"  {text}")
    return "\n".join(lines)


def split_hint(advice: str) -> tuple[str, str]:
    """Split advice into its steps and an optional trailing `--expect` hint."""
    rest, _newline, last = advice.rpartition("\n")
    return (rest, last) if " --expect " in last else (advice, "")
