"""Restores lost jobs from an open backup, for `sturdis restore` and for automatic restores."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Protocol, TypeVar

from msgspec.structs import replace

from sturdis.access.bullmq import history
from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.records import accounts, receipts
from sturdis.data.archive.records.accounts import JobList
from sturdis.data.archive.status.interface import Backup, BackupKind
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.queues import pauses
from sturdis.data.restore.queues.earlier_restores import get_target_name, recording_restore
from sturdis.data.restore.queues.from_exports import ExportsSource
from sturdis.data.restore.queues.from_stream import StreamSource
from sturdis.data.restore.queues.outcomes import (
    QueueRestoreOutcome,
    QueueRestoreRequest,
    SearchResult,
)
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model.bullmq.queues import Queue

if TYPE_CHECKING:
    from sturdis.model.closed_losses import JobOutcome

T = TypeVar("T")

WriteContext = Callable[
    [RedisConnection, JobRestorePlan | None], AbstractContextManager[Callable[[], None]]
]
"""Takes the confirmed plan, if any, and yields the `require_intact` for writing its jobs."""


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


def restore_lost_jobs(
    backup: Backup,
    request: QueueRestoreRequest,
    server: ConnectedServer | None,
    path: Path,
    *,
    mode: Literal["manual", "dry_run", "automatic"],
    searching: AbstractContextManager[tuple[RedisConnection | None, ProgressCallback]],
    write: Callable[[SearchResult, WriteContext], T],
    warn: Callable[[SturdisError], None],
) -> tuple[SearchResult, T | None]:
    """Save the lost jobs to `path` and restore them. Return the search's and `write`'s results.

    `write` is only called if there are jobs and a server. It may decline, or else writes the jobs
    within the context that it is given. `warn` is called if the receipt cannot be stored.
    """
    # Only a request with a target is checked against receipts. In export mode, the ledger has
    # already read those that an automatic restore needs.
    if server and (mode != "automatic" or backup.kind == "stream"):
        is_read_only = mode == "manual" and not receipts.can_save(backup.store)
        request = replace(request, target=get_target_name(server), is_read_only=is_read_only)
    with searching as (conn, on_progress):
        found = create_source(backup, request.store).find(request, conn, path, on_progress)
    outcomes = found.outcomes
    pauses.exempt_n8n(outcomes, request.options, path)
    if not (outcomes and server):
        return found, None
    # In replication mode, the stream itself shows an automatic restore.
    recorded = () if mode == "automatic" and backup.kind == "stream" else outcomes
    has_written = False

    @contextmanager
    def writing(conn: RedisConnection, plan: JobRestorePlan | None) -> Iterator[Callable[[], None]]:
        nonlocal has_written
        with recording_restore(backup.store, server, recorded, warn, conn) as require_intact:
            # A deletion that erases the pauses then also erases the receipt's token.
            if not (plan and plan.is_empty):
                pauses.pause_queues(conn, outcomes)
            yield require_intact
            _mark_restored(conn, outcomes)
        _account_for_conflicts(outcomes, plan)
        has_written = True

    result = write(found, writing)
    if has_written or mode == "manual":
        with suppress(ArchiveError):  # the receipt's warning has said why
            _store_account(backup, request.loss_points, outcomes)
        _mark_skipped(server, outcomes)
    return found, result


def _account_for_conflicts(
    outcomes: Sequence[QueueRestoreOutcome], plan: JobRestorePlan | None
) -> None:
    """Count the jobs as skipped that the application has added again since the backup's end."""
    by_base = {outcome.queue.base: outcome.accounted for outcome in outcomes}
    for conflict in (*plan.skipped_conflicts, *plan.duplicates) if plan else ():
        if conflict.id in (accounted := by_base.get(conflict.queue.base, {})):
            accounted[conflict.id] = "skipped"


def _store_account(
    backup: Backup, points: Sequence[str], outcomes: Sequence[QueueRestoreOutcome]
) -> None:
    lists: list[JobList] = []
    for outcome in outcomes:
        by_outcome: dict[JobOutcome, list[str]] = defaultdict(list)
        for job, job_outcome in outcome.accounted.items():
            by_outcome[job_outcome].append(job)
        lists += (JobList(outcome.queue, *pair) for pair in by_outcome.items())
    if points and lists:
        accounts.add(backup.store, points, lists)


def _mark_restored(conn: RedisConnection, outcomes: Sequence[QueueRestoreOutcome]) -> None:
    """Record the restored files in each queue, so that they are not offered again."""
    with Masters(conn) as masters:
        history.record_restored_files(masters, {one.queue: one.files for one in outcomes})


def _mark_skipped(server: ConnectedServer, outcomes: Sequence[QueueRestoreOutcome]) -> None:
    """Record the jobs that were added again, which ends their loss. A duplicate leaves no trace."""
    if not (skipping := [outcome for outcome in outcomes if outcome.added_again]):
        return
    with suppress(RefusedError), server.link() as conn, Masters(conn) as masters:
        for outcome in skipping:
            master = masters.get_connection(outcome.queue)
            history.record_replaced_jobs(master, outcome.queue, outcome.added_again)


def create_source(backup: Backup, address: str) -> LostJobSource:
    """Create the source for a backup. `address` is its location as given by the user."""
    sources: dict[BackupKind, LostJobSource] = {
        "stream": StreamSource(backup.store, address),
        "exports": ExportsSource(backup.store),
    }
    return sources[backup.kind]
