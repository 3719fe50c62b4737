"""Released names of the command line's output code that today's commands do not use."""

from dataclasses import dataclass

from sturdis.cli.shared import progress

FEWEST_FOLDED = 5
LOOK_SECONDS = 1.0
SAMPLE = 100


def queue_names(ctx: object, _parameter: object, typed: str) -> list[str]:  # noqa: ARG001  as released
    """Return no candidates: completion does not connect to a server."""
    return []


@dataclass
class LiveLine:
    """A terminal's line that is overwritten."""

    is_shown: bool = False

    def show(self, text: str) -> None:
        """Replace the line by `text`."""
        progress.show(text)
        self.is_shown = True

    def end(self) -> None:
        """Clear the line."""
        progress.clear()
        self.is_shown = False
