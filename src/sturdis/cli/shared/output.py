"""Print command output as text or JSON, and prompt for confirmation."""

import contextlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, TextIO

import click

from sturdis.access import system
from sturdis.cli.shared import live, screen, terminal
from sturdis.errors import OutputError, SturdisError, UsageError
from sturdis.text.redaction import redact_passwords
from sturdis.text.units import capitalize, escape_controls


class CancelledError(UsageError):
    """The user declined a prompt. Reported as an error only in the exit code and JSON."""


class Output:
    """Writes a command's output as text, or as JSON if `--json` is set."""

    def __init__(self) -> None:
        self.json = False
        self.is_closed = False
        """Whether the reader of stdout has gone."""
        self.logs_to_stdout = False
        """Whether routine messages go to stdout, since some platforms show stderr as errors."""

    def error(self, error: SturdisError, more: Mapping[str, object] | None = None) -> None:
        """Print an error with its cause and fix to stderr, or as JSON to stdout.

        `more` adds extra JSON fields. Write errors are ignored, since the exit code still signals
        the failure.
        """
        what = redact_passwords(error.what)
        why = redact_passwords(error.why)
        advice = redact_passwords(error.do, keep_users=True)
        with contextlib.suppress(OutputError):
            if self.json:
                values = {"code": error.code, "what": what, "why": why, "do": advice}
                self.print_json({"error": values | {"exit": error.exit_status}, **(more or {})})
                return
            if isinstance(error, CancelledError):
                self.text(f"Cancelled. {capitalize(what)}.", err=True)
                return
            text = screen.format_problem(
                "error", error.code, what, why=why, fix=advice, stream=sys.stderr
            )
            self.text(text, err=True)

    def warning(self, text: str, *, why: str = "", do: str = "") -> None:
        """Print a warning to stderr, even in JSON mode."""
        message = screen.format_problem("warning", "", text, why=why, fix=do, stream=sys.stderr)
        self.info(message, is_problem=True)

    def info(self, text: str, *, is_problem: bool = False) -> None:
        """Print a message to stderr, unless `logs_to_stdout` applies. Ignore write errors."""
        with contextlib.suppress(OutputError):
            self.text(text, err=is_problem or self.json or not self.logs_to_stdout)

    def print_result(self, value: object, text: str) -> None:
        """Print `value` in JSON mode, or `text` otherwise."""
        if self.json:
            self.print_json(value)
        else:
            self.text(text)

    def print_event(self, value: object, text: str, *, err: bool = False) -> None:
        """Print an event as JSON or as an informational message.

        JSON goes to stdout unless `err` is set.
        """
        if self.json:
            self.print_json(value, err=err)
        else:
            self.info(text)

    def print_json(self, value: object, *, err: bool = False) -> None:
        """Print a value as a single line of JSON."""
        import json

        line = json.dumps(value, ensure_ascii=False)
        # Use JSON's own escapes for control characters and lone surrogates from invalid UTF-8.
        if escape_controls(line) != line or re.search("[\ud800-\udfff]", line):
            line = json.dumps(value)
        self.text(line, err=err)

    def text(self, text: str | bytes, *, err: bool = False) -> None:
        """Print text, or write raw bytes unchanged.

        Text is escaped so that data from a server, file or cluster cannot control the terminal.

        A closed pipe, as in `sturdis … | head`, is silently ignored.

        Raises:
            OutputError: `output.lost`.
        """
        stream = sys.stderr if err else sys.stdout
        # Write bytes so that non-UTF-8 paths are printed unchanged.
        data = terminal.encode(text, stream) if isinstance(text, str) else text
        try:
            with live.suspend_display():
                click.echo(data, err=err)
        except OSError as error:
            if not system.is_closed_pipe(error):
                raise handle_write_error(stream, error) from error
            self.is_closed |= not err
            _redirect_to_devnull(stream)


def handle_write_error(stream: TextIO, error: OSError) -> OutputError:
    """Redirect `stream` to /dev/null after a failed write, and return the error to raise."""
    _redirect_to_devnull(stream)
    return OutputError(
        "output.lost",
        "cannot write the output",
        why=error.strerror or str(error),
        do="free some disk space, or redirect the output elsewhere",
    )


def _redirect_to_devnull(stream: TextIO) -> None:
    """Discard buffered and future output, so that the flush at exit does not fail again."""
    null_fd = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null_fd, stream.fileno())
    os.close(null_fd)


def can_prompt() -> bool:
    """Return whether stdin is a terminal, so that the user can be prompted."""
    return terminal.is_terminal(sys.stdin)


def confirm(
    question: str, *, yes: bool, refused: str, do: str, problems: Sequence[str] = ()
) -> None:
    """Ask for confirmation unless `yes` is set, and raise if it is not given.

    Args:
        question: The prompt to show on a terminal.
        yes: Whether to skip the prompt.
        refused: The error message to use if confirmation is not given.
        do: The suggested fix for that error.
        problems: Known problems to include in the error.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    if yes:
        return
    if not can_prompt():
        why = "\n".join((*problems, "confirmation is required, but there is no terminal to ask on"))
        raise UsageError("usage.not_agreed", refused, why=why, do=do)
    with live.suspend_display():
        is_confirmed = click.confirm(question, err=True)
    if not is_confirmed:
        why = "\n".join((*problems, "the answer was no"))
        raise CancelledError("usage.not_agreed", refused, why=why, do=do)


def prompt(question: str, **options: Any) -> Any:
    """Prompt for a value on stderr, passing `options` to `click.prompt`."""
    with live.suspend_display():
        return click.prompt(question, err=True, **options)
