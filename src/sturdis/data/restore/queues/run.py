"""The interface that `restore --queue` and `--all-queues` use to find lost jobs."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from sturdis.access.bullmq import history
from sturdis.access.connect.connected_server import Reached
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.interface import Backup, Kind
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.queues.from_exports import ExportsSource
from sturdis.data.restore.queues.from_stream import StreamSource
from sturdis.data.restore.queues.outcomes import Found, Outcome, Request
from sturdis.model.bullmq.queues import Queue

__all__ = ["Request", "Source", "note_restored", "source_of"]


class Source(Protocol):
    """Finds lost jobs in one kind of backup. The live server is only read.

    Every method may raise `SturdisError`, as `restore.run.restore` and `exports.find` do.
    """

    @property
    def needs_server(self) -> bool:
        """Whether even a dry run needs the live server."""

    @property
    def extent(self) -> str:
        """The period searched, as the end of the sentence "nothing was deleted from this queue"."""

    @property
    def unused_options(self) -> Mapping[str, str]:
        """The options that would have no effect, each with the reason."""

    def prepare(
        self, request: Request, moment: str, server: Reached | None, warn: Callable[[str], None]
    ) -> Request:
        """Wait for the latest writes, validate the `--to` text, and return the final request."""

    def look_up(self, typed: Sequence[str], program: str | None, tell: Tell) -> list[Queue]:
        """Resolve queue names against the backup. Raises the same errors as `names.look_up`."""

    def find(self, request: Request, link: Link | None, path: Path, tell: Tell) -> Found:
        """Write the restorable jobs to a new file. Raise `AmbiguousError` on several matches."""

    def require_coverage(
        self, request: Request, found: Found, what: str, *, has_server: bool
    ) -> None:
        """Raise `archive.behind` with the headline `what` if a deletion may have been missed."""

    def causes(self, found: Found) -> Iterator[str]:
        """Yield the opening lines of the plan, which explain what deleted the jobs."""

    def heading(self, found: Found) -> Iterator[str]:
        """Yield the lines of the plan that describe what the backup covers."""

    def values(self, found: Found) -> dict[str, object]:
        """Return the JSON fields specific to this backup mode."""


def note_restored(link: Link, outcomes: Sequence[Outcome]) -> None:
    """Record the restored files in each queue, so that they are not offered again."""
    with Masters(link) as masters:
        for outcome in outcomes:
            with keyspace.selected(
                master := masters.get_connection(outcome.queue), outcome.queue.db
            ):
                for file in outcome.files:
                    history.note_file(master, outcome.queue, file)


def source_of(backup: Backup, address: str) -> Source:
    """Create the source for a backup. `address` is its location as given by the user."""
    sources: dict[Kind, Source] = {
        "stream": StreamSource(backup.store, address),
        "exports": ExportsSource(backup.store),
    }
    return sources[backup.kind]
