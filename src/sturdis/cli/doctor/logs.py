"""`sturdis doctor --logs`: the errors in the log of an application or a server."""

import sys
from collections.abc import Sequence
from io import BufferedReader
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.cli.shared.expect import warn_of_misspelled
from sturdis.cli.shared.ignore import warn_of_unused, with_spec
from sturdis.cli.shared.output import Output, is_terminal
from sturdis.cli.shared.progress import shown_meanwhile
from sturdis.errors import UsageError
from sturdis.invocation import sturdis
from sturdis.units import printable

if TYPE_CHECKING:
    from sturdis.spec import Spec
    from sturdis.target import ClusterRequest, TargetRequest

STANDARD_INPUT = "-"


def examine(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    path: str,
    store: str | None,
    ignore: Sequence[str],
    *,
    verbose: bool,
    expect: Sequence[str] = (),
) -> int:
    """Print the problems in a log and of the server, if there is one; return the exit status."""
    from sturdis.cli.doctor import diagnoses
    from sturdis.doctor.logs import run

    rules = with_spec(output, ignore, spec)
    is_piped = path == STANDARD_INPUT
    name = "the log on standard input" if is_piped else f"the log {printable(path)}"
    doing = "reading the log to its end"
    if is_piped and is_terminal(sys.stdin):
        output.aside("paste the log, then press Enter and Ctrl-D")
        doing = ""
    with _opened(path) as log, shown_meanwhile(doing):
        found = run.examine(log, name, request, spec, store=store, ignore=rules, expect=expect)
    warn_of_unused(output, ignore, diagnoses.subjects(found))
    warn_of_misspelled(output, expect, found)
    diagnoses.show(output, found, verbose=verbose)
    return found.exit_status


def _opened(path: str) -> BufferedReader:
    try:
        return open(0, "rb", closefd=False) if path == STANDARD_INPUT else Path(path).open("rb")
    except OSError as error:
        # What was typed is not repeated: it may be a line of the log, with a password.
        raise UsageError(
            "usage",
            "the file after --logs cannot be read",
            why=error.strerror or "it cannot be opened",
            do=f"name a file, or pipe the log in: docker compose logs | {sturdis()} doctor --logs "
            "-",
        ) from error
