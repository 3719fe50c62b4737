"""Finds bulk deletions in exports from 0.2.0 and earlier, which did not record them."""

from collections.abc import Callable, Container, Iterator, Sequence
from itertools import pairwise

from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.ledger import bulk_deletions
from sturdis.data.archive.exports.ledger.recording import LossFindings, ObservedServerState
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord, RecordedLoss
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues.export_parts import ExportPart
from sturdis.errors import ArchiveError

# Limits on the search when no time is specified.
MAX_COMPARED_EXPORTS = 120
MAX_COMPARED_BYTES = 64 << 20


class LegacyExportSearch:
    """Reads the losses of such exports, and compares the exports with each other.

    Args:
        store: The backup location.
        scratch: Temporary storage for the deletions that are found.
        filter_queues: Returns the queues of an export that the user has asked for.
    """

    def __init__(
        self,
        store: Store,
        scratch: Store,
        filter_queues: Callable[[ExportRecord], list[ExportQueueState]],
    ) -> None:
        self._store = store
        self._scratch = scratch
        self._filter_queues = filter_queues
        self.unsearched_ms = 0
        """Exports older than this time were not searched."""

    def read_loss(self, loss: RecordedLoss, next_ms: int | None) -> ExportPart:
        """Return what to restore for a loss, whose record refers to the preceding export."""
        record = storage.read_record(self._store, loss.export_ms)
        affected = set(loss.queues)
        locations = {(state.db, state.master) for state in record.queues if state.name in affected}
        for state in record.queues if loss.is_major else ():
            # The record misses a flush of an empty queue, or of a Bull queue that was refilled.
            if (state.db, state.master) in locations and not (
                state.jobs and state.progress.last_event
            ):
                affected.add(state.name)
        later = [] if next_ms is None else [next_ms]
        next_export = next(storage.iter_newest_records(self._store, later), None)
        states = [state for state in self._filter_queues(record) if state.name in affected]
        return ExportPart(record, states, next_export)

    def compare_exports(
        self,
        server: live.PairedServer,
        times: Sequence[int],
        known_times: Container[int],
        *,
        is_limited: bool,
    ) -> Iterator[LossFindings]:
        """Yield the deletions between the exports at `times`, newest first."""
        size = 0
        compared_count = 0
        for after, before in pairwise(storage.iter_newest_records(self._store, times)):
            later = ObservedServerState(
                time_ms=after.time_ms,
                end_ms=after.time_ms + after.took_ms,
                queues={state.name: state for state in after.queues},
                counters=after.counters,
                previous_ms=before.time_ms,
                only_db=server.pairing.from_db,
            )
            states_in_scope = self._filter_queues(before)
            if before.time_ms in known_times or all(
                bulk_deletions.is_unchanged(state, later) for state in states_in_scope
            ):
                continue
            if is_limited and (compared_count >= MAX_COMPARED_EXPORTS or size > MAX_COMPARED_BYTES):
                self.unsearched_ms = after.time_ms
                return
            size += before.size
            compared_count += 1
            lines = (line for line, _content in storage.read_lines(self._store, after))
            try:
                findings = bulk_deletions.record_between_exports(
                    self._store,
                    base=before,
                    later=later,
                    lines=lines,
                    server=server,
                    into=self._scratch,
                )
            except ArchiveError as error:
                if error.code != "archive.damaged":
                    raise
                self.unsearched_ms = self.unsearched_ms or after.time_ms
            else:
                yield findings
