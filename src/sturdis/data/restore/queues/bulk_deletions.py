"""Resolves `--to latest` or `--to before:KIND` to a data loss event for a queue restore.

The event is either a bulk deletion in the replication stream or a restart that lost data. A chain
is a snapshot plus the continuous stream after it.
"""

from collections.abc import Iterator, Sequence

from sturdis.data.archive.layout import Chain
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.deletions import BATCH_GAP_MS, DeletionEvent
from sturdis.data.restore import flushes, points, run
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import AtOffset, BeforeBulkDeletion, BeforeFlush, ChainGap, Latest
from sturdis.data.restore.queues.outcomes import RestoreScope


class RestartEvent(DeletionEvent):
    """A synthetic event for a restart that lost data. Treated as a flush at a chain's end."""

    @classmethod
    def from_chain_end(cls, store: Store, chain: Chain) -> "RestartEvent":
        """Create a restart event at the end of a chain, which must have a snapshot."""
        chain_end = segments.read_chain_end(store, chain)
        assert chain_end is not None  # noqa: S101
        # the time at which the gap begins
        (last, end) = chain_end
        time_ms = segments.read_end_position(store, chain).time_ms
        return cls(
            kind="flushall",
            db=None,
            base=b"",
            history=last.history,
            offset=end.offset,
            time_ms=time_ms,
            end=end.offset,
        )

    def values(self) -> dict[str, object]:
        """Return the JSON fields of the event."""
        return super().values() | {"accident": "restart", "jobs": None}

    def __str__(self) -> str:
        return "a restart that lost data"


def is_same_deletion(first: DeletionEvent, other: DeletionEvent) -> bool:
    """Return whether two events come from one operation that affected several queues."""
    is_other_queue = (first.db, first.base) != (other.db, other.base)
    is_near = abs(other.time_ms - first.time_ms) <= BATCH_GAP_MS
    return first.kind == other.kind and is_other_queue and is_near


class StreamDeletionFinder:
    """Searches the backup for bulk deletions that may have affected the given queues.

    Args:
        address: The backup location.
        scope: The queues to search for.
        server: The binary for the temporary server.
        on_progress: Called with progress updates.
    """

    def __init__(
        self, address: str, scope: RestoreScope, server: str | None, on_progress: ProgressCallback
    ) -> None:
        self._store = open_store(address)
        self._scope = scope
        self._on_progress = on_progress
        self._restorable, _rest = encryption.find_searchable_chains(
            self._store, segments.load_chains(self._store)
        )
        self._flush_check = run.make_flush_checker(address, server, on_progress, scope.queues)
        self._damaged: list[ChainGap] = []

    def choose(
        self, wanted: Latest | BeforeFlush | BeforeBulkDeletion
    ) -> tuple[DeletionEvent, list[DeletionEvent]]:
        """Return the requested deletion, along with earlier matching flushes and restarts.

        Raises:
            SturdisError: Same as `points.resolve`.
        """
        restarts = [] if isinstance(wanted, BeforeBulkDeletion) else [*self._iter_lossy_restarts()]
        is_flush = isinstance(wanted, BeforeFlush)
        if is_flush or (isinstance(wanted, Latest) and not self._scope.queues):
            matches = sorted(
                (*restarts, *self._search(BeforeFlush())), key=lambda event: event.time_ms
            )
            if matches:
                index, skipped = flushes.choose_flush(
                    matches, self._has_deleted_jobs, self._iter_empty_flushes
                )
                if is_flush or self._has_deleted_jobs(matches[index]):
                    return matches[index], [
                        flush.event for flush in skipped if flush.deleted_jobs is None
                    ]
        criterion = BeforeBulkDeletion() if isinstance(wanted, Latest) else wanted
        matches = [] if is_flush else self._deduplicate([*restarts, *self._search(criterion)])
        if len(matches) > 1:
            choices = [
                points.ResolvedPoint(AtOffset(event.offset, event.history), event)
                for event in matches
            ]
            raise points.AmbiguousError(choices, " --only")
        if not matches and isinstance(wanted, Latest) and self._restorable[1:]:
            matches = [
                RestartEvent.from_chain_end(self._store, self._restorable[-2])
            ]  # key counts miss a small loss
        if not matches:
            gaps = (*points.find_chain_gaps(self._store, self._restorable), *self._damaged)
            newest_first = sorted(gaps, key=lambda gap: -gap.since_ms)
            raise points.no_match_error(criterion, self._scope.queues, newest_first)
        return matches[0], []

    def _search(self, wanted: BeforeFlush | BeforeBulkDeletion) -> list[DeletionEvent]:
        queues = self._scope.queues
        matches, self._damaged = points.search_deletions(
            self._store,
            whole=self._restorable,
            wanted=wanted,
            queues=queues,
            on_progress=self._on_progress,
        )
        return [event for _chain, event in matches if self._scope.covers(event.db, event.base)]

    @staticmethod
    def _deduplicate(events: Sequence[DeletionEvent]) -> list[DeletionEvent]:
        distinct: list[DeletionEvent] = []
        for event in sorted(events, key=lambda event: event.time_ms):
            if not (distinct and is_same_deletion(distinct[-1], event)):
                distinct.append(event)
        return distinct

    def _iter_lossy_restarts(self) -> Iterator[DeletionEvent]:
        for chain in loss_detection.find_chains_before_loss(self._store, self._restorable):
            yield RestartEvent.from_chain_end(self._store, chain)

    def _has_deleted_jobs(self, event: DeletionEvent) -> bool:
        return isinstance(event, RestartEvent) or self._flush_check(event)

    def _iter_empty_flushes(self) -> Iterator[flushes.FlushId]:
        return points.iter_empty_flushes(self._store, self._restorable, self._on_progress)
