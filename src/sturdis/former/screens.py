"""Unused CLI output helpers, kept for backward compatibility."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from sturdis.access.redis.client import RedisConnection
from sturdis.cli.queues.detail import read_health
from sturdis.cli.shared import progress
from sturdis.cli.shared.output import Output
from sturdis.queues.detail import QueueDetail

FEWEST_FOLDED = 5
LOOK_SECONDS = 1.0
SAMPLE = 100
ALIGNED = 60
ROOMY = 90
REDRAW_SECONDS = 0.1
WIDTHS = {
    "waiting": 8, "active": 7, "delayed": 8, "failed": 7, "oldest": 8, "running": 8,
    "in/s": 6, "out/s": 6, "workers": 8, "parents": 8,
}  # fmt: skip


@contextmanager
def job_progress(output: Output, template: str) -> Iterator[Callable[[int], None]]:
    """Yield a callback that displays a job count formatted with `template`."""
    with progress.track_task(output, template.format(0)) as show:
        yield lambda jobs: show(template.format(jobs))


def queue_names(ctx: object, _parameter: object, typed: str) -> list[str]:  # noqa: ARG001  as released
    """Return an empty list, since shell completion does not connect to a server."""
    return []


@dataclass
class LiveLine:
    """A terminal line that is updated in place."""

    is_shown: bool = False

    def show(self, text: str) -> None:
        """Replace the line with `text`."""
        progress.show(text)
        self.is_shown = True

    def end(self) -> None:
        """Clear the line."""
        progress.clear()
        self.is_shown = False


def labelled(label: str, text: str, indent: str = "") -> str:
    """Prefix `text` with `label` and indent continuation lines. Kept for compatibility."""
    head = f"{indent}{label:<5}"
    return head + text.replace("\n", "\n" + " " * len(head))


def read_health_facts(link: RedisConnection, detail: QueueDetail) -> list[str]:
    """Return all health facts for a queue."""
    return read_health(link, detail)[0]
