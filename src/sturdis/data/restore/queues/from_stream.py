"""Restores queues from a backup in replication mode."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from msgspec.structs import replace

from sturdis.access.connect.connected_server import Reached
from sturdis.access.redis.client import Link
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import segments
from sturdis.data.archive.layout import shown_time
from sturdis.data.archive.pairing import Server, pair
from sturdis.data.archive.status import status_of
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss.deletions import Event
from sturdis.data.restore import points, times
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.plan import (
    AtOffset,
    AtTime,
    BeforeAccident,
    BeforeFlush,
    Latest,
    no_snapshot,
)
from sturdis.data.restore.queues import bulk_deletions, names, pauses, stream
from sturdis.data.restore.queues.outcomes import (
    SHOWN,
    Found,
    OtherAccident,
    Request,
    Scope,
    left_out,
)
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue, named
from sturdis.model.commands import PLAIN

CATCH_UP = (
    "If the backup process is stopped, start it, and repeat this command once it has caught up"
)


@dataclass(frozen=True)
class StreamSource:
    """Implements `run.Source` for backups in replication mode."""

    store: Store
    address: str
    """The store's address as the user typed it."""
    needs_server: ClassVar[bool] = False
    extent: ClassVar[str] = "in the period that the backup covers"
    unused_options: ClassVar[dict[str, str]] = {
        "--again": "it only applies to export mode, which cannot show which jobs have run"
    }

    def prepare(
        self, request: Request, moment: str, server: Reached | None, warn: Callable[[str], None]
    ) -> Request:
        """See `Source.prepare`."""
        if server:
            server.require_one_server(
                "restore --queue", "pass the single server that was backed up"
            )
            with server.link() as link:
                request = replace(request, is_current=wait_for_archiver(self.store, link, warn))
        chains = segments.chains(self.store)
        points.refuse_time_of_day(self.store, chains, moment)
        if isinstance(request.wanted, AtTime | AtOffset):
            resolved = points.resolve(self.store, chains, request.wanted)
            if resolved.doubt:
                warn(resolved.doubt)
                request = replace(request, wanted=resolved.point)
        return request

    def look_up(self, typed: Sequence[str], program: str | None, tell: Tell) -> list[Queue]:
        """See `Source.look_up`."""
        restorable, unopened = encryption.searchable(self.store, segments.chains(self.store))
        if not restorable:
            raise no_snapshot()
        start_ms = min(chain.snapshots[0].time_ms for chain in restorable)
        queue_batches = stream.stored_queues(self.address, [*map(named, typed)], program, tell)
        with encryption.searching(unopened):
            return names.look_up(typed, queue_batches, unopened.until_ms if unopened else start_ms)

    def find(self, request: Request, link: Link | None, path: Path, tell: Tell) -> Found:
        """See `Source.find`."""
        # The stream does not list its databases, so they are never remapped.
        db = pair(Server(), set(), Server(db=link.address.explicit_db if link else None)).from_db
        queues = [
            queue if db is None else Queue(queue.prefix, queue.name, db) for queue in request.queues
        ]
        store, unarchived_server = self.store, None if request.is_current else link
        chains = segments.chains(store)
        restorable, unopened = encryption.searchable(store, chains)

        def search_since(since: AtTime | AtOffset, *, only: bool) -> Found:
            path.unlink(missing_ok=True)
            policy, server = request.options.policy, request.server
            undo_request = stream.UndoRequest(
                store=request.store,
                since=since,
                queues=queues,
                policy=policy,
                server=server,
                only=only,
                db=db,
                eviction=request.eviction,
                started_empty=request.started_empty,
            )
            return stream.find(
                request=undo_request, path=path, tell=tell, live=unarchived_server, target=link
            )

        result, earlier_events, requested = None, list[Event](), request.wanted
        if request.eviction:
            result = search_since(AtTime(request.eviction.start), only=False)
        elif not isinstance(requested, Latest | BeforeFlush | BeforeAccident):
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
            if unarchived_server and restorable and not isinstance(requested, BeforeAccident):
                # The backup process may have gone down with the server and missed the loss.
                end = bulk_deletions.Restart.from_chain_end(store, restorable[-1])
                result = search_since(AtOffset(end.offset, end.history), only=True)
            if not (result and result.events):
                chooser = bulk_deletions.Chooser(
                    request.store, Scope(queues, db), request.server, tell
                )
                with encryption.searching(unopened):
                    deletion, earlier_events = chooser.choose(requested)
                result = search_since(AtOffset(deletion.offset, deletion.history), only=True)
        if link and request.options.pause:
            with Masters(link) as masters:
                for outcome in result.outcomes:
                    pauses.plan(masters, outcome, request.options)
        other_deletions = [*map(OtherAccident.from_event, earlier_events), *result.others]
        return replace(result, others=other_deletions, unopened=left_out(unopened, requested))

    def require_coverage(
        self, request: Request, found: Found, what: str, *, has_server: bool
    ) -> None:
        """See `Source.require_coverage`."""
        is_after_end = found.since_ms is not None and found.since_ms > found.end_ms
        if not request.is_current or (is_after_end and not has_server):
            last_ms = found.end_ms
            why = f"the backup ends at {times.shown(last_ms)}, and the server may have newer writes"
        elif found.gaps:
            last_ms, until = found.gaps[0].since_ms, times.shown(found.gaps[0].until_ms)
            why = f"nothing was backed up between {times.shown(last_ms)} and {until}"
        else:
            return
        restore_command = PLAIN.sturdis(
            "restore", request.store, "--to", shown_time(last_ms), "--into", "DIR"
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

    def causes(self, found: Found) -> Iterator[str]:
        """See `Source.causes`."""
        if found.since_ms is not None:
            yield f"Searched the backup from {times.shown(found.since_ms)}."
        deletions = [event for event in found.events if event.kind != "remove"]
        for event in deletions[:SHOWN]:
            yield f"Deleted at {times.shown(event.time_ms)}: {event}"
        if len(deletions) > SHOWN:
            yield f"Not shown: {len(deletions) - SHOWN:,} more. Use --json to list all."

    def heading(self, found: Found) -> Iterator[str]:
        """See `Source.heading`."""
        for gap in found.gaps[:SHOWN]:
            yield f"Gap in the backup: {times.shown(gap.since_ms)} to {times.shown(gap.until_ms)}"
        if found.gaps:
            yield "Jobs added during a gap are not backed up. Lost jobs that ran in one run again."
        if found.since_ms is not None and found.since_ms < found.start_ms:
            yield f"The backup starts at {times.shown(found.start_ms)}."
        yield f"The backup ends at {times.shown(found.end_ms)}."

    def values(self, found: Found) -> dict[str, object]:
        """See `Source.values`."""
        return {
            "accidents": [event.values() for event in found.events if event.kind != "remove"],
            "archive_end_ms": found.end_ms,
            "gaps": [{"since_ms": gap.since_ms, "until_ms": gap.until_ms} for gap in found.gaps],
        }


def wait_for_archiver(store: Store, link: Link, warn: Callable[[str], None]) -> bool:
    """Wait for the backup to catch up with the server, or warn and return False."""
    status = status_of(store, link)
    if status.behind != 0:
        reason = status.faults[0].message if status.faults else status.problems[0]
        warn(
            f"the backup may be missing the latest writes: {reason}. Later deletions may be "
            f"missed, and a job that was restored in another way since may run again. "
            f"{CATCH_UP}"
        )
    return status.behind == 0
