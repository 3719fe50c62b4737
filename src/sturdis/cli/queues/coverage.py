"""Progress display and exit statuses for `queues` commands that search the whole server."""

import sys
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from sturdis import errors
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import is_terminal
from sturdis.former.screens import LiveLine

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from sturdis.model.bullmq.coverage import Coverage

LOG_SECONDS = 10.0
"""Time between two lines of progress where stderr is not a terminal."""


@contextmanager
def step_progress(output: Output) -> "Iterator[Callable[[str], None]]":
    """Yield a function that shows the current step on stderr; an empty step clears the line."""
    line, log_at = LiveLine(), time.monotonic() + LOG_SECONDS

    def show(doing: str) -> None:
        nonlocal log_at
        if not doing:
            line.end()
        elif is_terminal(sys.stderr):
            line.show(doing)
        elif time.monotonic() >= log_at:
            output.aside(doing)
            log_at = time.monotonic() + LOG_SECONDS

    try:
        yield show
    finally:
        line.end()


@contextmanager
def search_progress(output: Output, doing: str) -> "Iterator[Callable[[Coverage], None]]":
    """Show the text `doing` during the block, and yield a callback that adds scan progress."""
    with step_progress(output) as show_step:

        def show(coverage: "Coverage") -> None:
            show_step(f"{doing}: searched {coverage.keys_searched:,} of {coverage.keys:,} keys")

        if is_terminal(sys.stderr):
            show_step(doing)
        yield show


def reading_status(coverage: "Coverage") -> int:
    """Return the exit status of a task that only reads: 3 if a master is missing."""
    return errors.UNDETERMINED if coverage.lacks_nodes else errors.OK


def changing_status(coverage: "Coverage") -> int:
    """Return the exit status of a change to all queues: 3 if a master or database is missing."""
    return errors.UNDETERMINED if coverage.failures else errors.OK
