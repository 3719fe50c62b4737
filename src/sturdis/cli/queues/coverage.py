"""Progress display and exit statuses for `queues` commands that search the whole server."""

from contextlib import contextmanager
from typing import TYPE_CHECKING

from sturdis import errors
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from sturdis.model.bullmq.coverage import Coverage

LOG_SECONDS = progress.LOG_SECONDS


@contextmanager
def step_progress(
    output: Output, doing: str = "Checking queues"
) -> "Iterator[Callable[[str], None]]":
    """Yield a function that shows the current step on stderr; an empty step clears it."""
    with progress.task(output, doing) as show:
        yield lambda step: show(step) if step else progress.clear()


@contextmanager
def search_progress(output: Output, doing: str) -> "Iterator[Callable[[Coverage], None]]":
    """Show the text `doing` during the block, and yield a callback that adds scan progress."""
    with progress.task(output, doing) as show:

        def show_scan(coverage: "Coverage") -> None:
            # More work follows the scan, so clear the bar instead of leaving it at 100%.
            if coverage.keys_searched < coverage.keys:
                show(doing, coverage.keys_searched, coverage.keys, "keys")
            else:
                progress.clear()

        yield show_scan


def gap_list(title: str, gaps: "Sequence[str]") -> str:
    """Format a scan's coverage gaps as a titled list, or an empty string if there are none."""
    return screen.lines(screen.headline(title, "yellow"), screen.bullets(gaps)) if gaps else ""


def reading_status(coverage: "Coverage") -> int:
    """Return the exit code for a read-only command, which is 3 if a master was not scanned."""
    return errors.UNDETERMINED if coverage.has_missing_nodes else errors.OK


def changing_status(coverage: "Coverage") -> int:
    """Return the exit code for a bulk change, which is 3 if a master or database was missed."""
    return errors.UNDETERMINED if coverage.failures else errors.OK
