"""Progress display and exit statuses for `queues` commands that search the whole server."""

from contextlib import contextmanager
from typing import TYPE_CHECKING

from sturdis import errors
from sturdis.cli.shared import live, progress, screen
from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from sturdis.model.bullmq.coverage import SearchCoverage


@contextmanager
def step_progress(
    output: Output, doing: str = "Checking queues"
) -> "Iterator[Callable[[str], None]]":
    """Yield a callback that shows the current step on stderr, or clears it if given ""."""
    with progress.track_task(output, doing) as show:
        yield lambda step: show(step) if step else live.clear()


@contextmanager
def search_progress(output: Output, doing: str) -> "Iterator[Callable[[SearchCoverage], None]]":
    """Show a status message during the block and yield a scan progress callback."""
    with progress.track_task(output, doing) as show:

        def show_scan(coverage: "SearchCoverage") -> None:
            # More work follows the scan, so clear the bar instead of leaving it at 100%.
            if coverage.keys_searched < coverage.keys:
                show(doing, coverage.keys_searched, coverage.keys, "keys")
            else:
                live.clear()

        yield show_scan


def format_gaps(title: str, gaps: "Sequence[str]") -> str:
    """Format a scan's coverage gaps as a titled list, or an empty string if there are none."""
    return (
        screen.join_lines(screen.format_headline(title, "yellow"), screen.format_bullets(gaps))
        if gaps
        else ""
    )


def exit_code_for_read(coverage: "SearchCoverage") -> int:
    """Return the exit code for a read-only command, which is 3 if a master was not scanned."""
    return errors.UNDETERMINED if coverage.has_missing_nodes else errors.OK


def exit_code_for_write(coverage: "SearchCoverage") -> int:
    """Return the exit code for a bulk change, which is 3 if a master or database was missed."""
    return errors.UNDETERMINED if coverage.failures else errors.OK
