"""Restores queues from a backup in replication mode."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.pairing import ServerIdentity, pair_databases
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.status import check_status
from sturdis.data.restore import points, times
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import (
    AtOffset,
    AtTime,
    BeforeBulkDeletion,
    BeforeFlush,
    Latest,
    no_snapshot_error,
)
from sturdis.data.restore.queues import bulk_deletions, names, pauses, stream
from sturdis.data.restore.queues.outcomes import (
    MAX_ITEMS_SHOWN,
    QueueRestoreRequest,
    RestoreScope,
    SearchResult,
    UnrestoredDeletion,
    get_unsearched_range,
)
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue, parse_queue_name
from sturdis.model.commands import DEFAULT_COMMANDS

CATCH_UP_ADVICE = (
    "If the backup process is stopped, start it, and repeat this command once it has caught up"
)


@dataclass(frozen=True)
class StreamSource:
    """Implements `run.LostJobSource` for backups in replication mode."""

    store: Store
    address: str
    """The backup location as entered by the user."""
    needs_server: ClassVar[bool] = False
    extent: ClassVar[str] = "in the period that the backup covers"
    unused_options: ClassVar[dict[str, str]] = {}

    def prepare(
        self,
        request: QueueRestoreRequest,
        moment: str,
        server: ConnectedServer | None,
        warn: Callable[[str], None],
    ) -> QueueRestoreRequest:
        """See `LostJobSource.prepare`."""
        if server:
            server.require_one_server(
                "restore --queue", "pass the single server that was backed up"
            )
            with server.link() as conn:
                request = replace(request, is_current=wait_for_archiver(self.store, conn, warn))
        chains = segments.load_chains(self.store)
        points.reject_time_of_day(self.store, chains, moment)
        if isinstance(request.wanted, AtTime | AtOffset):
            resolved = points.resolve(self.store, chains, request.wanted)
            if resolved.doubt:
                warn(resolved.doubt)
                request = replace(request, wanted=resolved.point)
        return request

    def look_up(
        self, typed: Sequence[str], program: str | None, on_progress: ProgressCallback
    ) -> list[Queue]:
        """See `LostJobSource.look_up`."""
        restorable, unopened = encryption.find_searchable_chains(
            self.store, segments.load_chains(self.store)
        )
        if not restorable:
            raise no_snapshot_error()
        start_ms = min(chain.snapshots[0].time_ms for chain in restorable)
        queue_batches = stream.iter_stored_queues(
            self.address, [*map(parse_queue_name, typed)], program, on_progress
        )
        with encryption.annotate_search_errors(unopened):
            return names.resolve_queue_names(
                typed, queue_batches, unopened.until_ms if unopened else start_ms
            )

    def find(
        self,
        request: QueueRestoreRequest,
        conn: RedisConnection | None,
        path: Path,
        on_progress: ProgressCallback,
    ) -> SearchResult:
        """See `LostJobSource.find`."""
        # The stream does not list its databases, so they are never remapped.
        db = pair_databases(
            ServerIdentity(), set(), ServerIdentity(db=conn.address.explicit_db if conn else None)
        ).from_db
        queues = [
            queue if db is None else Queue(queue.prefix, queue.name, db) for queue in request.queues
        ]
        store = self.store
        unarchived_server = None if request.is_current else conn
        chains = segments.load_chains(store)
        restorable, unopened = encryption.find_searchable_chains(store, chains)

        def search_since(since: AtTime | AtOffset, *, only: bool) -> SearchResult:
            path.unlink(missing_ok=True)
            undo_request = stream.UndoRequest(
                store=request.store,
                since=since,
                queues=queues,
                policy=request.options.policy,
                server=request.server,
                only=only,
                db=db,
                eviction=request.eviction,
                started_empty=request.started_empty,
                target=request.target,
                is_read_only=request.is_read_only,
                again=request.options.again,
            )
            return stream.export_lost_jobs(
                undo_request, path, on_progress=on_progress, live=unarchived_server, target=conn
            )

        result = None
        earlier_events = list[DeletionEvent]()
        requested = request.wanted
        if request.eviction:
            result = search_since(AtTime(request.eviction.start), only=False)
        elif not isinstance(requested, Latest | BeforeFlush | BeforeBulkDeletion):
            since = points.resolve(store, chains, requested).point
            assert isinstance(since, AtTime | AtOffset)  # noqa: S101  nothing else can be typed
            if unopened and isinstance(since, AtTime):
                readable_since = AtTime(max(since.time_ms, restorable[0].snapshots[0].time_ms))
                result = replace(
                    search_since(readable_since, only=request.only), since_ms=since.time_ms
                )
            else:
                result = search_since(since, only=request.only)
        else:
            if unarchived_server and restorable and not isinstance(requested, BeforeBulkDeletion):
                # The backup process may have gone down with the server and missed the loss.
                end = bulk_deletions.RestartEvent.from_chain_end(store, restorable[-1])
                result = search_since(AtOffset(end.offset, end.history), only=True)
            if not (result and result.events):
                chooser = bulk_deletions.StreamDeletionFinder(
                    request.store, RestoreScope(queues, db), request.server, on_progress
                )
                with encryption.annotate_search_errors(unopened):
                    deletion, earlier_events = chooser.choose(requested)
                result = search_since(AtOffset(deletion.offset, deletion.history), only=True)
        if conn and any(outcome.needs_pause(request.options) for outcome in result.outcomes):
            with Masters(conn) as masters:
                for outcome in result.outcomes:
                    pauses.plan_pause(masters, outcome, request.options)
        other_deletions = [*map(UnrestoredDeletion.from_event, earlier_events), *result.others]
        return replace(
            result, others=other_deletions, unopened=get_unsearched_range(unopened, requested)
        )

    def require_coverage(
        self, request: QueueRestoreRequest, found: SearchResult, what: str, *, has_server: bool
    ) -> None:
        """See `LostJobSource.require_coverage`."""
        is_after_end = found.since_ms is not None and found.since_ms > found.end_ms
        if not request.is_current or (is_after_end and not has_server):
            last_ms = found.end_ms
            why = (
                f"the backup ends at {times.format_utc_and_local(last_ms)}, "
                "and the server may have newer writes"
            )
        elif found.gaps:
            last_ms = found.gaps[0].since_ms
            until = times.format_utc_and_local(found.gaps[0].until_ms)
            why = f"nothing was backed up between {times.format_utc_and_local(last_ms)} and {until}"
        else:
            return
        restore_command = DEFAULT_COMMANDS.sturdis(
            "restore", request.store, "--to", format_time_ms(last_ms), "--into", "DIR"
        )
        advice = (
            "restore the jobs as they were before that time. Some of them may have run since:\n"
            f"  {restore_command}"
        )
        raise ArchiveError(
            "archive.behind",
            what,
            why=why,
            do=advice
            if has_server or found.gaps
            else "add --into redis://HOST:PORT to compare the backup with the server",
        )

    def causes(self, found: SearchResult) -> Iterator[str]:
        """See `LostJobSource.causes`."""
        if found.since_ms is not None:
            yield f"Searched the backup from {times.format_utc_and_local(found.since_ms)}."
        deletions = [event for event in found.events if event.kind != "remove"]
        for event in deletions[:MAX_ITEMS_SHOWN]:
            yield f"Deleted at {times.format_utc_and_local(event.time_ms)}: {event}"
        if len(deletions) > MAX_ITEMS_SHOWN:
            yield f"Not shown: {len(deletions) - MAX_ITEMS_SHOWN:,} more. Use --json to list all."

    def heading(self, found: SearchResult) -> Iterator[str]:
        """See `LostJobSource.heading`."""
        for gap in found.gaps[:MAX_ITEMS_SHOWN]:
            yield (
                f"Gap in the backup: {times.format_utc_and_local(gap.since_ms)} to "
                f"{times.format_utc_and_local(gap.until_ms)}"
            )
        if found.gaps:
            yield (
                "Jobs added during a gap are not backed up. "
                "Jobs that finished during a gap may be restored and run again."
            )
        if found.since_ms is not None and found.since_ms < found.start_ms:
            yield f"The backup starts at {times.format_utc_and_local(found.start_ms)}."
        yield f"The backup ends at {times.format_utc_and_local(found.end_ms)}."

    def values(self, found: SearchResult) -> dict[str, object]:
        """See `LostJobSource.values`."""
        return {
            "accidents": [event.values() for event in found.events if event.kind != "remove"],
            "archive_end_ms": found.end_ms,
            "gaps": [{"since_ms": gap.since_ms, "until_ms": gap.until_ms} for gap in found.gaps],
        }


def wait_for_archiver(store: Store, conn: RedisConnection, warn: Callable[[str], None]) -> bool:
    """Wait for the backup to catch up with the server, or warn and return False."""
    status = check_status(store, conn)
    if status.behind != 0:
        reason = status.faults[0].message if status.faults else status.problems[0]
        warn(
            f"the backup may be missing the latest writes: {reason}. Later deletions may be "
            f"missed, and a job that was restored in another way since may run again. "
            f"{CATCH_UP_ADVICE}"
        )
    return status.behind == 0
