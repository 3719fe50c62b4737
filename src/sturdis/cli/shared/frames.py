"""Render the progress line with rich, as a spinner or a bar with rate and time left."""

import io
from typing import TextIO

from rich.console import Console
from rich.progress import Progress, Task
from rich.progress_bar import ProgressBar
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from sturdis.cli.shared import terminal
from sturdis.cli.shared.progress_step import ProgressStep
from sturdis.text.units import escape_controls, format_duration, human_bytes

BAR_WIDTH = 20

MIN_WIDTH_FOR_BAR = 70
"""Narrower terminals show the progress statistics without a bar."""


class FrameRenderer:
    """Tracks the current step's rate and renders the progress line."""

    def __init__(self, stream: TextIO) -> None:
        self._is_unicode = stream.encoding.lower().startswith("utf")
        self._console = Console(
            file=io.TextIOWrapper(io.BytesIO(), stream.encoding, "replace"),
            force_terminal=True,
            color_system="standard" if terminal.has_color(stream) else None,
            legacy_windows=False,
        )
        self._spinner = Spinner("dots" if self._is_unicode else "line", style="cyan")
        self._progress = Progress(console=self._console, auto_refresh=False, disable=True)

    def draw(self, step: ProgressStep, width: int) -> str:
        """Return the line for a step, at most `width` columns wide."""
        title = Text(
            escape_controls(step.text).replace("\n", " "), no_wrap=True, overflow="ellipsis"
        )
        stats = Text(_format_stats(step, self._measure(step)))
        has_bar = step.total > 0 and width >= MIN_WIDTH_FOR_BAR
        # Truncate the title rather than the statistics.
        reserved_width = 2 + (BAR_WIDTH + 1 if has_bar else 0) + (len(stats) + 1 if stats else 0)
        title.truncate(max(width - reserved_width, 1), overflow="ellipsis")
        cells = [self._spinner.render(self._console.get_time()), title]
        if has_bar:
            cells.append(_build_bar(step))
        if stats:
            cells.append(stats)
        row = Table.grid(padding=(0, 1, 0, 0))
        row.add_row(*cells)
        with self._console.capture() as capture:
            self._console.print(row, width=width, no_wrap=True)
        return capture.get().partition("\n")[0]

    def _measure(self, step: ProgressStep) -> Task:
        """Record a step's progress, resetting the rate if its text changes or progress drops."""
        for task in self._progress.tasks:
            if task.description != step.text or task.completed > step.completed:
                self._progress.remove_task(task.id)
        if not self._progress.tasks:
            self._progress.add_task(step.text, total=None, completed=int(step.completed))
        (task,) = self._progress.tasks
        # A new total would reset the rate, and totals grow while an application adds jobs.
        task.total = step.total or None
        self._progress.update(task.id, completed=step.completed)
        return task


def _build_bar(step: ProgressStep) -> ProgressBar:
    return ProgressBar(
        step.total,
        step.completed,
        width=BAR_WIDTH,
        style="bright_black",
        complete_style="cyan",
        finished_style="cyan",
    )


def _format_stats(step: ProgressStep, task: Task) -> str:
    """Format the progress, rate and remaining time, omitting unknown values."""
    parts = []
    if step.total:
        parts.append(f"{min(100, 100 * step.completed // step.total):.0f}%")
    elif step.completed and step.unit:
        parts.append(_format_amount(step.completed, step.unit))
    if task.speed and step.unit:
        parts.append(f"{_format_amount(task.speed, step.unit)}/s")
    if step.total and task.time_remaining:
        parts.append(f"{format_duration(task.time_remaining)} left")
    return ", ".join(parts)


def _format_amount(number: float, unit: str) -> str:
    if unit == "bytes":
        return human_bytes(int(number))
    return f"{number:,.0f} {unit}" if number >= 10 else f"{number:.2g} {unit}"  # noqa: PLR2004
