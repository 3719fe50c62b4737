"""The interface that `restore --queue` and `--all-queues` use to find lost jobs."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from sturdis.access.bullmq import history
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.status.interface import Backup, BackupKind
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.queues.from_exports import ExportsSource
from sturdis.data.restore.queues.from_stream import StreamSource
from sturdis.data.restore.queues.outcomes import (
    QueueRestoreOutcome,
    QueueRestoreRequest,
    SearchResult,
)
from sturdis.model.bullmq.queues import Queue


class LostJobSource(Protocol):
    """Finds lost jobs for one backup mode, without modifying the live server.

    All methods can raise `SturdisError`. See `restore.run.restore` and `exports.export_lost_jobs`.
    """

    @property
    def needs_server(self) -> bool:
        """Whether the live server is required, even for a dry run."""

    @property
    def extent(self) -> str:
        """The search period, phrased to follow "nothing was deleted from this queue"."""

    @property
    def unused_options(self) -> Mapping[str, str]:
        """Maps each option that has no effect in this mode to an explanation."""

    def prepare(
        self,
        request: QueueRestoreRequest,
        moment: str,
        server: ConnectedServer | None,
        warn: Callable[[str], None],
    ) -> QueueRestoreRequest:
        """Wait for the latest writes, validate the `--to` text, and return the final request."""

    def look_up(
        self, typed: Sequence[str], program: str | None, on_progress: ProgressCallback
    ) -> list[Queue]:
        """Resolve queue names against the backup. Raises like `names.resolve_queue_names`."""

    def find(
        self,
        request: QueueRestoreRequest,
        conn: RedisConnection | None,
        path: Path,
        on_progress: ProgressCallback,
    ) -> SearchResult:
        """Write the restorable jobs to a new file. Raise `AmbiguousError` on several matches."""

    def require_coverage(
        self, request: QueueRestoreRequest, found: SearchResult, what: str, *, has_server: bool
    ) -> None:
        """Raise `archive.behind` with the headline `what` if a deletion may have been missed."""

    def causes(self, found: SearchResult) -> Iterator[str]:
        """Yield the opening lines of the plan, which explain what deleted the jobs."""

    def heading(self, found: SearchResult) -> Iterator[str]:
        """Yield the lines of the plan that describe what the backup covers."""

    def values(self, found: SearchResult) -> dict[str, object]:
        """Return the JSON fields specific to this backup mode."""


def mark_restored(conn: RedisConnection, outcomes: Sequence[QueueRestoreOutcome]) -> None:
    """Record the restored files in each queue, so that they are not offered again."""
    with Masters(conn) as masters:
        history.record_restored_files(masters, {one.queue: one.files for one in outcomes})


def mark_skipped(server: ConnectedServer, outcomes: Sequence[QueueRestoreOutcome]) -> None:
    """Record the jobs that were added again, since a finished duplicate leaves no trace."""
    with suppress(RefusedError), server.link() as conn, Masters(conn) as masters:
        for outcome in outcomes:
            master = masters.get_connection(outcome.queue)
            history.record_skipped_jobs(master, outcome.queue, outcome.added_again)


def create_source(backup: Backup, address: str) -> LostJobSource:
    """Create the source for a backup. `address` is its location as given by the user."""
    sources: dict[BackupKind, LostJobSource] = {
        "stream": StreamSource(backup.store, address),
        "exports": ExportsSource(backup.store),
    }
    return sources[backup.kind]
