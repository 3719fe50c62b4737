"""Finds the commands in advice, so that each can be shown in a form that is safe to paste."""

import re
from collections.abc import Iterator

from sturdis.text.invocation import sturdis

_QUOTED = r"""'[^'\n]*'|"(?:[^"\\\n]|\\.)*\""""
_WORDS = rf"""(?:{_QUOTED}|\\.|(?!   |[;,] |(?<![ ./])\. | again\b)[^'"\\\n])+"""
"""Advice ends a command with a wide gap, or with punctuation; `.` and `..` are folders."""

_TOOLS = "sturdis|redis-cli|valkey-cli|kubectl|docker|sudo|sysctl|npm"
FILE_TOOLS = "cp|ln|mkdir|mv|nsenter|rm|test -e"

IN_QUOTES = rf"(?<!\w)(?:{_QUOTED})"


def as_text(line: str) -> str:
    """Return a line that a user or an application wrote, so that no part of it can be a command.

    It gets quotes if a shell or `split_commands` could act on it, or if it leaves a quote open,
    which would expose the next text.
    """
    is_active = re.search(rf"[;&|<>`]|\$\(|(?<!\S)(?:{_TOOLS}|{FILE_TOOLS})(?: |$)", line)
    if is_active or re.search(r"""(?<!\w)'|\"""", re.sub(IN_QUOTES, " ", line)):
        return '"' + re.sub(r'["\\$`]', r"\\\g<0>", line) + '"'
    return line


def split_commands(advice: str) -> Iterator[tuple[str, str]]:
    """Yield advice as pairs of prose and the command that follows it; the last has no command."""
    start = rf"(?:[A-Z_]+=\S+ )*(?:{re.escape(sturdis())}|{_TOOLS}) "
    pattern = (
        rf"{IN_QUOTES}|`[^`\n]*`|"  # a quoted name is no command, whatever it says
        rf"(?P<command>(?:^|(?<=[,:;] )|(?<=then )){start}{_WORDS}|(?<= ){start}{_WORDS}(?=   ))"
    )
    position = 0
    for match in re.finditer(pattern, advice, re.MULTILINE):
        if command := match["command"]:
            yield advice[position : match.start()], command
            position = match.end()
    yield advice[position:], ""


def commands_last(advice: str) -> str:
    """Return advice in which each command ends its line; what followed is indented below.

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
