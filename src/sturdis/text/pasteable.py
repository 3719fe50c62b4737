"""Find the commands in advice text and format them so they are safe to copy and paste."""

import re
from collections.abc import Callable, Iterator

from sturdis.text.invocation import sturdis

_QUOTED_STRING_PATTERN = r"""'[^'\n]*'|"(?:[^"\\\n]|\\.)*\""""
_ARGUMENTS = rf"""(?:{_QUOTED_STRING_PATTERN}|\\.|(?!   |[;,] |(?<![ ./])\. | again\b)[^'"\\\n])+"""
"""A command ends at three spaces or at punctuation. `.` and `..` are treated as directories."""

_TOOL_NAME_PATTERN = "sturdis|redis-cli|valkey-cli|kubectl|docker|sudo|sysctl|npm"
FILE_TOOL_PATTERN = "cp|ln|mkdir|mv|nsenter|rm|test -e"

QUOTED_TEXT_PATTERN = rf"(?<!\w)(?:{_QUOTED_STRING_PATTERN})"

COMMAND_INDENT = "  "
"""Prefix that marks a line of advice as text to copy."""


def neutralize_commands(line: str) -> str:
    """Quote untrusted text so that no part of it can be mistaken for a command.

    Quotes are added if a shell or `split_commands` could interpret the text, or if it has an
    unclosed quote that would affect the text after it.
    """
    is_unsafe = re.search(
        rf"[;&|<>`]|\$\(|(?<!\S)(?:{_TOOL_NAME_PATTERN}|{FILE_TOOL_PATTERN})(?: |$)", line
    )
    if is_unsafe or re.search(r"""(?<!\w)'|\"""", re.sub(QUOTED_TEXT_PATTERN, " ", line)):
        if "'" not in line and re.search(r'["\\$`]', line):
            return f"'{line}'"  # Single quotes need no backslashes.
        return '"' + re.sub(r'["\\$`]', r"\\\g<0>", line) + '"'
    return line


def split_commands(advice: str) -> Iterator[tuple[str, str]]:
    """Split advice into (prose, command) pairs. The last pair has an empty command."""
    start = rf"(?:[A-Z_]+=\S+ )*(?:{re.escape(sturdis())}|{_TOOL_NAME_PATTERN}) "
    pattern = (
        rf"{QUOTED_TEXT_PATTERN}|`[^`\n]*`|"  # quoted text is never treated as a command
        rf"(?P<command>(?:^|(?<=^{COMMAND_INDENT})|(?<=[,:;] )|(?<=then )){start}{_ARGUMENTS}"
        rf"|(?<= ){start}{_ARGUMENTS}(?=   ))"
    )
    position = 0
    for match in re.finditer(pattern, advice, re.MULTILINE):
        if command := match["command"]:
            yield advice[position : match.start()], command
            position = match.end()
    yield advice[position:], ""


def format_advice_lines(advice: str, label: str = "") -> list[tuple[str, bool]]:
    """Split advice into (line, is_command) pairs for display.

    Lines starting with `COMMAND_INDENT` contain a command or other copyable text, described by the
    preceding line. Inline commands are moved to their own line.

    Args:
        advice: The `do` text of an error or finding.
        label: Prefix for the first line, such as "Fix:".
    """
    parts: list[tuple[str, bool]] = []
    for line in advice.split("\n"):
        if line.startswith(COMMAND_INDENT):
            parts.append((line.removeprefix(COMMAND_INDENT), True))
            continue
        for prose, command in split_commands(line):
            # Punctuation that only ended the previous command is dropped.
            if text := re.sub(r"^[,;.](?: |$)", "", prose).strip():
                parts.append((text, False))
            if command:
                parts.append((command, True))
    if label and parts and not parts[0][1]:
        parts[0] = f"{label} {parts[0][0]}", False
    elif label:
        parts.insert(0, (label, False))
    next_is_command = [is_command for _text, is_command in parts[1:]]
    return [
        (text if is_command else _punctuate(text, before_command=precedes_command), is_command)
        for (text, is_command), precedes_command in zip(
            parts, [*next_is_command, False], strict=False
        )
    ]


def _punctuate(prose: str, *, before_command: bool) -> str:
    if before_command and not prose.endswith((":", ".")):
        return f"{prose.rstrip(',;')}:"
    return ensure_period(prose)


def ensure_period(sentence: str) -> str:
    """Add a trailing period, unless the sentence ends with text the user might copy."""
    ends_with_word = re.search(r"(?:^| )[A-Za-z][A-Za-z'_]*\)?$|`$", sentence)
    return f"{sentence}." if ends_with_word else sentence


def wrap_line(
    line: str, width: int, indent: str = "", start: str = "", measure: Callable[[str], int] = len
) -> list[str]:
    """Wrap a line to `width` columns.

    Commands and quoted text are never split, so that users cannot paste a partial command.

    Args:
        line: The text to wrap.
        width: Maximum width in columns.
        indent: Prefix for continuation lines.
        start: Prefix for the first line.
        measure: Function that returns the display width of a string.
    """
    word = r"""(?:\$?'[^']*'|"[^"]*"|[^\s'"`])+"""
    program = f"{re.escape(sturdis())}|kubectl|sturdis|{FILE_TOOL_PATTERN}"
    end = r"[,;:.]?(?: {2,}|`|$)|[,;:.] "
    token_pattern = (
        rf"(?P<gap> *)(?P<word>`[^`]+`\S*|\(?{QUOTED_TEXT_PATTERN}\S*"
        rf"|[`(]?(?:{program})(?: {word})+?(?={end})\S*|\S+)"
    )
    lines = [start]
    is_first_word = True
    for match in re.finditer(token_pattern, line):
        if not is_first_word and measure(lines[-1] + match[0]) > width:
            lines.append(indent + match["word"])
        else:
            lines[-1] += match[0]
        is_first_word = False
    return lines
