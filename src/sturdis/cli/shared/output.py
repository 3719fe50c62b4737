"""How answers are printed: text for people, JSON for programs, colour where it is wanted."""

import contextlib
import os
import re
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TextIO

import click

from sturdis.access import system
from sturdis.errors import OutputError, SturdisError, UsageError
from sturdis.model.address import without_passwords
from sturdis.text.pasteable import commands_last
from sturdis.text.units import visible


class Output:
    """What a command prints to. `--json` switches it before the command runs."""

    def __init__(self) -> None:
        self.json = False

    def error(self, error: SturdisError, more: Mapping[str, object] | None = None) -> None:
        """Print what happened, why, and what to type: to stderr, or as JSON to stdout.

        `more` are further fields of the JSON. If nothing can be printed, the exit status is all
        there is.
        """
        what, why = without_passwords(error.what), without_passwords(error.why)
        do = without_passwords(error.do, keep_users=True)
        with contextlib.suppress(OutputError):
            if self.json:
                values = {"code": error.code, "what": what, "why": why, "do": do}
                self.value({"error": values | {"exit": error.exit_status}, **(more or {})})
                return
            head = paint(f"error[{error.code}]:", "red", sys.stderr)
            lines = (f"{head} {what}", labelled("why:", why), labelled("do:", commands_last(do)))
            self.text("\n".join(lines), err=True)

    def warning(self, text: str) -> None:
        """Print a warning to stderr, also with `--json`."""
        self.aside(f"{paint('warning:', 'yellow', sys.stderr)} {text}")

    def aside(self, text: str) -> None:
        """Print a side message to stderr, ignoring write errors."""
        with contextlib.suppress(OutputError):
            self.text(text, err=True)

    def answer(self, value: object, text: str) -> None:
        """Print `value` with `--json`, else `text`."""
        self.value(value) if self.json else self.text(text)

    def event(self, value: object, text: str, *, err: bool = False) -> None:
        """Print `value` with `--json`, to stderr if `err`; else `text` as a side message."""
        self.value(value, err=err) if self.json else self.aside(text)

    def value(self, value: object, *, err: bool = False) -> None:
        """Print one value as one line of JSON."""
        import json

        line = json.dumps(value, ensure_ascii=False)
        # JSON has escapes of its own, also for the lone surrogates of bytes that are not UTF-8.
        if visible(line) != line or re.search("[\ud800-\udfff]", line):
            line = json.dumps(value)
        self.text(line, err=err)

    def text(self, text: str | bytes, *, err: bool = False) -> None:
        """Print text for people, or bytes as they are.

        Text is escaped: nothing from a server, a file or a cluster can control the terminal.

        A closed pipe, as in `sturdis … | head`, is no error: nobody wants the rest.

        Raises:
            OutputError: `output.lost`.
        """
        try:
            # as bytes: a path that is not UTF-8 is shown as it is
            click.echo(_plain(text) if isinstance(text, str) else text, err=err)
        except OSError as error:
            if not system.is_closed_pipe(error):
                raise lost(sys.stderr if err else sys.stdout, error) from error
            _print_no_more(sys.stderr if err else sys.stdout)


_COLOUR = re.compile("(\x1b\\[(?:0|1|3[1236])m)")
"""Matches the ANSI codes that `paint` writes. All other control sequences are escaped."""


def _plain(text: str) -> bytes:
    """Encode text for the terminal, escaping all control sequences except our own colours."""
    text = text.encode(errors="surrogateescape").decode(errors="surrogateescape")
    parts = _COLOUR.split(text)
    shown = (part if number % 2 else visible(part) for number, part in enumerate(parts))
    return "".join(shown).encode(errors="surrogateescape")


def lost(stream: TextIO, error: OSError) -> OutputError:
    """Redirect `stream` to /dev/null after a failed write, and return the error to raise."""
    _print_no_more(stream)
    return OutputError(
        "output.lost",
        "the answer could not be printed",
        why=error.strerror or str(error),
        do="make room, or send the output elsewhere",
    )


def _print_no_more(stream: TextIO) -> None:
    """Discard what is buffered, and all that follows: flushing it at exit would fail again."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


def labelled(label: str, text: str, indent: str = "") -> str:
    """Put `label` before `text`, with later lines of the text below its first."""
    head = f"{indent}{label:<5}"
    return head + text.replace("\n", "\n" + " " * len(head))


def hanging(entries: Iterable[str]) -> str:
    """Join entries, indenting continuation lines past their nine-column labels."""
    return "\n".join(commands_last(entry).replace("\n", "\n" + " " * 9) for entry in entries)


def is_terminal(stream: object) -> bool:
    """Return whether `stream` is a terminal. It may be None, as a closed standard stream is."""
    return bool(getattr(stream, "isatty", lambda: False)())


NARROWEST, USUAL, WIDEST = 40, 80, 100
"""Minimum, default and maximum text width in columns."""


def columns(stream: object) -> int:
    """Return how wide text on `stream` may be."""
    if not is_terminal(stream):
        return USUAL
    return min(max(shutil.get_terminal_size().columns, NARROWEST), WIDEST)


def paint(text: str, style: str, stream: object = None) -> str:
    """Colour `text` if `stream` is a terminal and NO_COLOR is not set."""
    wanted = is_terminal(stream or sys.stdout) and not os.environ.get("NO_COLOR")
    return click.style(text, fg=style, bold=True) if wanted else text


def can_ask() -> bool:
    """Return whether there is a terminal to ask on."""
    return is_terminal(sys.stdin)


def ask(question: str, *, yes: bool, refused: str, do: str, problems: Sequence[str] = ()) -> None:
    """Ask for confirmation unless `yes` is set, and raise if it is not given.

    Args:
        question: Asked if there is a terminal.
        yes: Whether the user agreed beforehand.
        refused: What did not happen, for the error.
        do: What to type instead.
        problems: Reasons not to agree.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    if yes or (can_ask() and click.confirm(question, err=True)):
        return
    answer = "the answer was no" if can_ask() else "there is no terminal to ask on"
    raise UsageError("usage.not_agreed", refused, why="\n".join((*problems, answer)), do=do)
