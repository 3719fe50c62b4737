"""`sturdis doctor --logs`: explain the errors in an application or server log."""

import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from io import BufferedReader
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.cli.shared import screen
from sturdis.cli.shared.ignore import collect_ignore_rules
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import is_terminal
from sturdis.errors import UsageError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.units import format_list, make_printable

if TYPE_CHECKING:
    from sturdis.health.doctor.diagnosis import Diagnoses
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

STANDARD_INPUT = "-"


def diagnose(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    paths: Sequence[str],
    store: str | None,
    ignore: Sequence[str],
    *,
    expect: Sequence[str] = (),
    queues: Sequence[str] = (),
) -> "Diagnoses":
    """Diagnose the given logs, and also the server if one is available."""
    from sturdis.health.doctor.logs import run
    from sturdis.model.target import TargetRequest

    if isinstance(request, TargetRequest) and request.dotenv:
        purpose = f"Note: --logs ignores {request.dotenv}. To check a server too, pass its address:"
        output.info(
            screen.format_suggestion(
                purpose, DEFAULT_COMMANDS.sturdis("doctor", "ADDRESS", "--logs", "FILE")
            )
        )
        request = replace(request, dotenv=None)
    rules = collect_ignore_rules(output, ignore, spec)
    paths = list(dict.fromkeys(paths))
    title = (
        f"the log{'s' if paths[1:] else ''} "
        f"{format_list([_display_name(path) for path in paths], 3)}"
    )
    if paths == [STANDARD_INPUT]:
        title = "the log on standard input"
    spinner_label = "Reading the log"
    if STANDARD_INPUT in paths and is_terminal(sys.stdin):
        output.info("Paste the log, then press Enter and Ctrl-D.")
        spinner_label = ""
    with spinner(spinner_label):
        return run.examine_logs(
            _open_logs(paths),
            title,
            request,
            spec,
            store=store,
            ignore=rules,
            expect=expect,
            queues=queues,
        )


def reject_file_as_target(target: str | None) -> None:
    """Reject `--logs a.log b.log`, where the second file would be parsed as a host.

    Raises:
        UsageError: `usage`.
    """
    if target and "." in target and os.path.isfile(target):  # noqa: PTH113  Path raises on a long URL
        raise UsageError(
            "usage",
            f"{make_printable(target)} is a file, not a server",
            why="each log file needs its own --logs option",
            do="repeat the option:\n"
            f"  {DEFAULT_COMMANDS.sturdis('doctor', '--logs', 'FILE', '--logs', 'FILE')}",
        )


def _display_name(path: str) -> str:
    return "standard input" if path == STANDARD_INPUT else make_printable(path)


def _open_logs(paths: Sequence[str]) -> Iterator[tuple[str, BufferedReader]]:
    for number, path in enumerate(paths, 1):
        with _open_log(path, f"file {number}" if paths[1:] else "the file") as file:
            yield _display_name(path), file


def _open_log(path: str, label: str) -> BufferedReader:
    try:
        return open(0, "rb", closefd=False) if path == STANDARD_INPUT else Path(path).open("rb")
    except OSError as error:
        # The path is not printed: it may be a pasted log line with a password.
        raise UsageError(
            "usage",
            f"cannot read {label} passed to --logs",
            why=error.strerror or "the file cannot be opened",
            do="pass the path of a log file, or pipe the log to standard input:\n"
            f"  docker compose logs | {DEFAULT_COMMANDS.sturdis('doctor', '--logs', '-')}",
        ) from error
