"""Show the progress of long-running operations on stderr.

A terminal gets a spinner, or a bar with the rate and the time left. A log gets plain lines.
"""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from sturdis.cli.shared import live
from sturdis.cli.shared.live import clear, spinner
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress_step import ProgressStep
from sturdis.text.units import capitalize, format_duration, human_bytes

if TYPE_CHECKING:
    from sturdis.access.kubernetes.progress import RolloutProgress
    from sturdis.model.aof.copying import CopyProgress


LOG_INTERVAL_SECONDS = 10.0
"""Interval between progress lines when stderr is not a terminal."""


class ProgressCallback(Protocol):
    """A progress callback with the same signature as `show`."""

    def __call__(self, text: str, completed: float = 0, total: float = 0, unit: str = "") -> None:
        """Report the current progress."""


def show(text: str, completed: float = 0, total: float = 0, unit: str = "") -> None:
    """Display a step on the terminal until it is replaced or other output is printed.

    Args:
        text: The step label, such as "Exporting". Keep it constant during the step.
        completed: The amount of work completed.
        total: The total amount of work. If unknown, a spinner replaces the bar.
        unit: The unit, either "bytes" or a plural noun such as "jobs".
    """
    live.show(ProgressStep(capitalize(text), completed, total, unit))


@contextlib.contextmanager
def track_task(output: Output, text: str) -> Iterator[ProgressCallback]:
    """Show a spinner during the block and yield a progress callback.

    Without a terminal, the callback prints a line every `LOG_INTERVAL_SECONDS`.
    """
    next_log = time.monotonic() + LOG_INTERVAL_SECONDS

    def log(text: str, completed: float = 0, total: float = 0, unit: str = "") -> None:
        nonlocal next_log
        if time.monotonic() >= next_log:
            next_log = time.monotonic() + LOG_INTERVAL_SECONDS
            output.info(capitalize(text) + _format_amounts(completed, total, unit))

    with spinner(text):
        yield show if live.is_available() else log


def _format_amounts(completed: float, total: float, unit: str) -> str:
    if not (completed or total):
        return ""
    amounts = [int(completed), int(total)] if total else [int(completed)]
    if unit == "bytes":
        return ": " + " of ".join(map(human_bytes, amounts))
    return f": {' of '.join(f'{amount:,}' for amount in amounts)} {unit}".rstrip()


@dataclass
class StageProgress:
    """Shows the current stage of a long operation.

    Without a terminal, a line is printed whenever the stage text changes, ignoring digits.
    """

    output: Output
    stage: str = ""

    def show(self, stage: str) -> None:
        """Show the current stage."""
        label = "".join(char for char in stage if not char.isdigit())
        if live.is_available():
            show(stage)
        elif label != self.stage:
            self.output.info(capitalize(stage))
        self.stage = label

    def end(self) -> None:
        """Clear the progress line."""
        clear()


@dataclass
class KubernetesProgress:
    """Shows progress while waiting for Kubernetes, warning once per problem."""

    output: Output
    warned: set[str] = field(default_factory=set)
    stage: str = ""

    def show(self, now: "RolloutProgress") -> None:
        """Show the current stage and any new problems."""
        for problem in now.problems:
            if problem.about not in self.warned:
                self.warned.add(problem.about)
                self.output.warning(problem.what, why=problem.why, do=problem.do)
        text = f"{capitalize(now.stage)} ({format_duration(now.seconds)})"
        if live.is_available():
            show(text)
        elif now.stage != self.stage:
            self.output.info(text)
        self.stage = now.stage

    def end(self) -> None:
        """Clear the progress line."""
        clear()


def show_copy_progress(step: "CopyProgress") -> None:
    """Show the progress of a copy, a repair or a restore."""
    # These steps do not report completion, so clear the bar once it is full.
    if 0 < step.total <= step.completed:
        clear()
    else:
        show(step.doing, step.completed, step.total, step.unit)
