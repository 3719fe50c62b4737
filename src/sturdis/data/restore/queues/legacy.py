"""Finds bulk deletions in exports from 0.2.0 and earlier, which did not record them."""

from collections.abc import Callable, Container, Iterator, Sequence
from itertools import chain, pairwise

from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord
from sturdis.data.archive.exports.review import run as review
from sturdis.data.archive.exports.review.findings import Census, LossFindings
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError

# Limits on the search when no time is specified.
MAX_COMPARED_EXPORTS = 120
MAX_COMPARED_BYTES = 64 << 20


class LegacyExportSearch:
    """Lets the ledger compare such exports with each other.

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
            later = _describe_census(server, before, after)
            states_in_scope = self._filter_queues(before)
            if before.time_ms in known_times or all(
                review.is_unchanged(state, later) for state in states_in_scope
            ):
                continue
            if is_limited and (compared_count >= MAX_COMPARED_EXPORTS or size > MAX_COMPARED_BYTES):
                self.unsearched_ms = after.time_ms
                return
            size += before.size
            compared_count += 1
            try:
                findings = self._compare(server, before, after)
            except ArchiveError as error:
                if error.code != "archive.damaged":
                    raise
                self.unsearched_ms = self.unsearched_ms or after.time_ms
            else:
                yield findings

    def compare_loss(
        self, server: live.PairedServer, time_ms: int, times: Sequence[int]
    ) -> LossFindings:
        """Return the deletions of a loss, which is named after the export before it."""
        before = storage.read_record(self._store, time_ms)
        later_times = (later_ms for later_ms in times if later_ms > time_ms)
        records = (storage.iter_newest_records(self._store, [later_ms]) for later_ms in later_times)
        after = next(chain.from_iterable(records))  # at least the export that lists the loss
        return self._compare(server, before, after)

    def _compare(
        self, server: live.PairedServer, before: ExportRecord, after: ExportRecord
    ) -> LossFindings:
        return review.compare_with_export(
            review.Review(self._store, server, self._scratch, is_historical=True),
            before,
            _describe_census(server, before, after),
            lambda: (line for line, _content in storage.read_lines(self._store, after)),
        )


def _describe_census(
    server: live.PairedServer, before: ExportRecord, after: ExportRecord
) -> Census:
    return Census(
        time_ms=after.time_ms,
        end_ms=after.time_ms + after.took_ms,
        queues={state.name: state for state in after.queues},
        counters=after.counters,
        previous_ms=before.time_ms,
        only_db=server.pairing.from_db,
    )
