"""Progress on stderr: one line that is overwritten on a terminal, else a line for each change."""

import contextlib
import math
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import click

from sturdis.access import debug_log
from sturdis.cli.shared.output import Output, is_terminal, labelled
from sturdis.text.pasteable import commands_last
from sturdis.text.units import parse_duration, shortened, visible

if TYPE_CHECKING:
    from sturdis.access.kubernetes.progress import Progress
    from sturdis.model.aof.copying import CopyProgress


class Seconds(click.FloatRange):
    """A duration within a range: a number of seconds, or any form of `units.parse_duration`."""

    name = "duration"
    unit_seconds = 1.0
    """The unit of a bare number, of the range, and of the result."""

    def convert(
        self, value: Any, parameter: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Return the number."""
        try:
            number = float(value)
        except ValueError:
            try:
                number = parse_duration(value) / self.unit_seconds
            except ValueError as error:
                self.fail(f"{error}.", parameter, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a duration.", parameter, ctx)
        checked: float = super().convert(number, parameter, ctx)
        return checked


class Days(Seconds):
    """A duration within a range, where a bare number and the result are in days."""

    unit_seconds = 86_400.0


@dataclass
class LiveLine:
    """A terminal's line that is overwritten."""

    is_shown: bool = False

    def show(self, text: str) -> None:
        """Replace the line by `text`."""
        # Lines of the debug log would be appended to it.
        if debug_log.is_on():
            return
        width = shutil.get_terminal_size().columns - 1  # a longer line could not be overwritten
        click.echo(f"\r{shortened(visible(text), width)}\x1b[K", nl=False, err=True)
        self.is_shown = True

    def end(self) -> None:
        """Clear the line, if it is shown."""
        if self.is_shown:
            click.echo("\r\x1b[K", nl=False, err=True)
            self.is_shown = False


@contextlib.contextmanager
def shown_meanwhile(text: str) -> Iterator[None]:
    """Show a text on a terminal while the block runs."""
    line = LiveLine()
    if is_terminal(sys.stderr):
        line.show(text)
    try:
        yield
    finally:
        line.end()


@dataclass
class StageLine:
    """Shows the current stage of a long operation.

    A terminal gets one live line. Otherwise a line is printed when more than its numbers change.
    """

    output: Output
    stage: str = ""
    line: LiveLine = field(default_factory=LiveLine)

    def show(self, stage: str) -> None:
        """Show the current stage."""
        words = "".join(char for char in stage if not char.isdigit())
        if is_terminal(sys.stderr):
            self.line.show(stage)
        elif words != self.stage:
            self.output.aside(stage)
        self.stage = words

    def end(self) -> None:
        """Clear the live line."""
        self.line.end()


@dataclass
class WaitingLine:
    """Shows progress while waiting for Kubernetes, and warns once of each problem."""

    output: Output
    warned: set[str] = field(default_factory=set)
    stage: str = ""
    line: LiveLine = field(default_factory=LiveLine)

    def show(self, now: "Progress") -> None:
        """Show the current stage, and each trouble once."""
        for trouble in now.troubles:
            if trouble.about not in self.warned:
                self.warned.add(trouble.about)
                self.end()
                lines = (
                    trouble.what, labelled("why:", trouble.why),
                    labelled("do:", commands_last(trouble.do)),
                )  # fmt: skip
                self.output.warning("\n".join(lines))
        text = f"{now.seconds:4.0f} s    {now.stage}"
        if is_terminal(sys.stderr):
            self.line.show(text)
        elif now.stage != self.stage:
            self.output.aside(text)
        self.stage = now.stage

    def end(self) -> None:
        """Clear the live line."""
        self.line.end()


def show_copying(step: "CopyProgress") -> None:
    """Show the percentage of a file transfer, if stderr is a terminal."""
    if is_terminal(sys.stderr):
        share = f" {100 * step.done // step.total} %" if step.total else ""
        click.echo(f"\r{step.doing}{share}\x1b[K\r", nl=False, err=True)
