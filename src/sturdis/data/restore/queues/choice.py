"""Selects which bulk deletions to restore from a backup in export mode.

Bulk deletions include flushes and drains. The change log records job changes between exports.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from itertools import chain, islice

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.records import (
    ACCEPTED_SUFFIX,
    MAX_DELETIONS_PER_EXPORT,
    ExportListing,
    ExportQueueState,
    ExportRecord,
    RecordedLoss,
    get_accepted_suffix,
)
from sturdis.data.archive.exports.review import run as review
from sturdis.data.archive.exports.review.findings import LossFindings
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.pairing import DatabasePairing
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore import plan
from sturdis.data.restore.queues import selection
from sturdis.data.restore.queues.export_parts import ExportPart
from sturdis.data.restore.queues.legacy import LegacyExportSearch
from sturdis.data.restore.queues.outcomes import UnrestoredDeletion
from sturdis.data.restore.queues.selection import DeletionCandidate, DeletionSelection
from sturdis.errors import ArchiveError, UsageError
from sturdis.model.address import Sentinels
from sturdis.model.bullmq.queues import Queue, count_unfinished
from sturdis.model.commands import DEFAULT_COMMANDS

DRAIN_KINDS = ("drain", "clean")
"""Deletion kinds that leave the queue's counters and events intact, unlike a flush."""

MAX_LISTED_DELETIONS = 120
"""How many closed deletions are read when no time is specified."""


class ExportChoice(Struct, frozen=True):
    """The files to restore from, newest first, and the deletions that are not restored."""

    parts: Sequence[ExportPart]
    others: Sequence[UnrestoredDeletion] = ()
    since_ms: int | None = None
    """The time specified by the user."""


class ExportDeletionFinder:
    """Finds bulk deletions in a backup in export mode.

    All methods can raise `ArchiveError` (`archive.moment`, `archive.damaged` or `archive.store`),
    or `UsageError` if several databases would be merged.

    Args:
        store: The backup location.
        conn: A connection to the server to restore to.
        names: The queues to search for, or empty for all queues.
        scratch: Temporary storage for deletions that the backup has not recorded.
        sentinels: The Sentinels used to locate the server, if any.
        is_by_id: Whether the user has passed a loss's ID, which alone selects presumed runs.
    """

    def __init__(
        self,
        store: Store,
        conn: RedisConnection,
        names: Sequence[Queue],
        scratch: Store,
        sentinels: Sentinels | None = None,
        *,
        is_by_id: bool = False,
    ) -> None:
        self._is_by_id = is_by_id
        self._store = store
        self._conn = conn
        self._names = names
        self._temp_store = scratch
        self._sentinels = sentinels
        self.listing = storage.filter_decryptable(store, require_listing(store))
        self._legacy = LegacyExportSearch(store, scratch, self._filter_queues)

    def choose(self, wanted: plan.RequestedPoint, *, only: bool = False) -> ExportChoice:
        """Select all deletions after a time, or the one matching `latest` or `before:KIND`."""
        if isinstance(wanted, plan.AtOffset) and not wanted.history:
            wanted = plan.parse_numeric_point(wanted.offset, is_held=False, times_ms=range(0))
        if isinstance(wanted, plan.AtOffset | plan.LiveOffset):
            why = "only backups in replication mode record positions"
            raise _not_in_backup_error(
                self._store, "a backup in export mode cannot be restored to a position", why
            )
        if isinstance(wanted, plan.AtTime):
            return _build_choice(self._select_after(wanted.time_ms, only=only), wanted.time_ms)
        kind = wanted.kind if isinstance(wanted, plan.BeforeBulkDeletion) else "flush"
        return _build_choice(self._select_single("" if isinstance(wanted, plan.Latest) else kind))

    def choose_eviction(self, period: range) -> ExportChoice:
        """Select the unacknowledged evictions detected during a period."""
        evictions = [
            deletion
            for deletion in self._list_candidates(None, is_searching=False)
            if deletion.kind == "eviction"
            and deletion.noticed_ms in period
            and not deletion.is_accepted
        ]
        return _build_choice(DeletionSelection(evictions))

    def list_open_losses(self) -> list[RecordedLoss]:
        """Return the losses that still lack jobs, with or without an alert."""
        findings, listing = self._recent_findings, self.listing
        settled = replace(self._newest_export, losses=tuple(findings.earlier))
        losses = retention.list_recorded_losses(settled, listing, findings.losses)
        unresolved = retention.filter_unresolved(losses, listing)
        return [*unresolved, *retention.extract_quiet_losses(losses, listing)]

    def list_loss_parts(self, losses: Sequence[RecordedLoss]) -> list[ExportPart]:
        """Return the files of unresolved losses, limited to the queues that still lack jobs."""
        queues: dict[int, set[Queue]] = defaultdict(set)
        for loss in losses:
            queues[loss.export_ms].update(loss.queues)
        since_ms = min(queues, default=self._newest_export.time_ms)
        until_ms = max(queues, default=0)
        candidates = self._list_candidates(since_ms, until_ms, is_searching=False) if losses else ()
        return [
            replace(part, queues=[state for state in part.queues if state.name in names])
            for deletion in candidates
            if (part := deletion.part) and (names := queues.get(deletion.time_ms))
        ]

    def find_last_export_before(self, time_ms: int) -> int | None:
        """Return the start time of the last export completed by `time_ms`, or None."""
        for started_ms in reversed(
            [started_ms for started_ms in self.listing.times if started_ms <= time_ms]
        ):
            # An export that was still running may be missing the deleted jobs, so use it only if it
            # was explicitly requested.
            for record in storage.iter_newest_records(self._store, [started_ms]):
                if started_ms == time_ms or started_ms + record.took_ms <= time_ms:
                    return started_ms
        return None

    def _select_after(self, time_ms: int, *, only: bool) -> DeletionSelection:
        base_ms = self.find_last_export_before(time_ms)
        is_export = time_ms in self.listing.times
        select = partial(
            selection.select_all_after,
            time_ms=time_ms,
            is_export=is_export,
            names_queues=bool(self._names),
        )
        if only:  # a named loss needs no search through all the deletions since
            nearby = select(
                self._list_candidates(
                    base_ms or 0, time_ms + MAX_DELETIONS_PER_EXPORT, is_searching=False
                )
            )
            if nearby.named and nearby.named.time_ms == time_ms in self.listing.deletion_times:
                return selection.select_first(
                    nearby, self._list_candidates(None, is_searching=False)
                )
        later = select(self._list_candidates(base_ms or 0))
        if base_ms is None and not later.chosen:
            what = f"no export was complete at {format_time_ms(time_ms)}"
            why = f"the oldest export started at {format_time_ms(self.listing.times[0])}"
            raise _not_in_backup_error(self._store, what, why)
        if only:
            return selection.select_first(later, self._list_candidates(None, is_searching=False))
        return later

    def _select_single(self, kind: str) -> DeletionSelection:
        # Comparing legacy exports is slow, and their records already have the deleted queues.
        is_searching = kind in (*DRAIN_KINDS, "del")
        candidates = self._list_candidates(None, is_searching=is_searching)
        has_open = any(
            deletion.is_open for deletion in selection.find_best_matches(candidates, kind)
        )
        if not (is_searching or has_open):
            candidates = self._list_candidates(None)
        if selected := selection.select_single(candidates, kind, names_queues=bool(self._names)):
            return selected
        what = f"no {kind or 'bulk deletion'} was found, so nothing was restored"
        raise _not_in_backup_error(self._store, what, self._describe_search())

    def _describe_search(self) -> str:
        since = format_time_ms(self._legacy.unsearched_ms or self.listing.times[0])
        caveat = ". Earlier exports were not searched" if self._legacy.unsearched_ms else ""
        return f"the exports and events since {since} show no matching deletion{caveat}"

    @cached_property
    def _newest_export(self) -> ExportRecord:
        newest = next(storage.iter_newest_records(self._store, self.listing.times), None)
        return newest or storage.read_record(self._store, self.listing.times[-1])

    @property
    def is_journaled(self) -> bool:
        """Whether the newest export is followed by a change log."""
        return self._newest_export.is_journaled

    @cached_property
    def _pairing(self) -> DatabasePairing:
        newest_and_journal = islice(iter_stored_queues(self._store), 2)
        stored = [*filter(self._is_chosen, chain.from_iterable(newest_and_journal))]
        with Masters(self._conn) as masters:
            pairing = live.pair_server(
                masters, self._sentinels, self._newest_export, stored
            ).pairing
        if pairing.is_ambiguous:
            raise UsageError(
                "usage",
                (
                    "the backup has several databases, but the address selects database "
                    f"{pairing.into_db}"
                ),
                why="the backup has no database with that number, so queues from different "
                "databases would be mixed",
                do="remove the database from the address, or select one that is in the backup",
            )
        return pairing

    def _is_chosen(self, queue: Queue) -> bool:
        return not self._names or any(queue.base == name.base for name in self._names)

    def _filter_queues(self, record: ExportRecord) -> list[ExportQueueState]:
        """Return the record's queues that match the requested names and databases."""
        states_in_scope = (state for state in record.queues if self._is_chosen(state.name))
        return [state for state in states_in_scope if self._pairing.should_restore(state.db)]

    @cached_property
    def _recent_findings(self) -> LossFindings:
        """The deletions detected since the newest export."""
        with Masters(self._conn) as masters:
            server = live.PairedServer(masters, self._pairing)
            losses = retention.list_recorded_losses(self._newest_export, self.listing)
            request = review.Review(self._store, server, self._temp_store, losses, self.listing)
            return review.compare_with_server(request, self._newest_export)

    def _list_candidates(
        self, since_ms: int | None, until_ms: float = math.inf, *, is_searching: bool = True
    ) -> list[DeletionCandidate]:
        """Return deletions since `since_ms`, or recent ones if it is None, oldest first.

        Stored records after `until_ms` are not read.
        """
        newest = self._newest_export
        current_losses = (*newest.losses, *self._recent_findings.earlier)
        losses = {
            loss.export_ms: loss for loss in current_losses if self.listing.has_loss_record(loss)
        }
        stored = [time_ms for time_ms in self.listing.deletion_times if time_ms < newest.time_ms]
        if since_ms is None:
            stored = sorted({*stored[-MAX_LISTED_DELETIONS:], *losses.keys() & {*stored}})
        candidates = []
        for time_ms in (time_ms for time_ms in stored if (since_ms or 0) <= time_ms <= until_ms):
            read = partial(storage.read_record, self._store, time_ms, of_accident=True)
            record = listings.read_once(self._store, ("deletion", time_ms), read)
            candidates.append(self._candidate_from_record(record, losses.get(time_ms), None))
        legacy_losses = (loss for loss in losses.values() if not loss.noticed_ms)
        for loss in (loss for loss in legacy_losses if loss.export_ms >= (since_ms or 0)):
            candidates += self._candidates_from_legacy_loss(loss)
        if is_searching:
            candidates += self._compare_legacy_exports(since_ms, {*losses, *stored})
        affected = [
            deletion
            for deletion in (*candidates, *self._candidates_from_findings(self._recent_findings))
            if deletion.part and deletion.part.queues
        ]
        return sorted(affected, key=lambda candidate: candidate.time_ms)

    def _candidates_from_findings(self, findings: LossFindings) -> list[DeletionCandidate]:
        losses = {loss.export_ms: loss for loss in findings.losses}
        return [
            self._candidate_from_record(record, losses.get(record.time_ms), self._temp_store)
            for record in findings.accidents
        ]

    def _candidate_from_record(
        self, record: ExportRecord, loss: RecordedLoss | None, store: Store | None
    ) -> DeletionCandidate:
        return self._build_candidate(ExportPart(record, self._filter_queues(record), store), loss)

    def _candidates_from_legacy_loss(self, loss: RecordedLoss) -> list[DeletionCandidate]:
        with Masters(self._conn) as masters:
            server = live.PairedServer(masters, self._pairing)
            findings = self._legacy.compare_loss(server, loss.export_ms, self.listing.times)
        # Its settled jobs are numbered by the export, and not by these files.
        loss = replace(loss, settled=())
        return [
            self._candidate_from_record(record, loss if number == 0 else None, self._temp_store)
            for number, record in enumerate(findings.accidents)
        ]

    def _build_candidate(self, part: ExportPart, loss: RecordedLoss | None) -> DeletionCandidate:
        time_ms = part.record.time_ms
        names = {state.name for state in part.queues}
        accepted = {
            name for name in names if self.listing.has_object(time_ms, get_accepted_suffix(name))
        }
        is_accepted = self.listing.has_object(time_ms, ACCEPTED_SUFFIX) or accepted == names
        if not is_accepted:
            part = replace(
                part, queues=[state for state in part.queues if state.name not in accepted]
            )
        loss = loss and retention.classify_loss(loss, self.listing)
        quiet = names & {*loss.quiet} if loss else set()
        lost = (names & {*loss.queues}) - quiet if loss else set()
        missing = (
            retention.get_missing_queues(loss, self.listing) if loss and not is_accepted else ()
        )
        if loss:
            undone = frozenset(loss.restored_queues)
            part = replace(
                part,
                undone=undone,
                is_undone=not missing,
                settled=loss.settled or (),
                replaced=loss.replaced,
                may_be_replaced=loss.may_be_replaced,
                in_doubt=loss.in_doubt,
                is_followed=not is_accepted,
            )
        open_jobs = sum(count_unfinished(state.counts) for state in part.queues)
        return DeletionCandidate(
            time_ms,
            open_jobs,
            sum(state.jobs for state in part.queues) - open_jobs,
            is_deletion=bool(lost),
            is_major=bool(loss and lost and loss.is_major),
            is_open=not lost.isdisjoint(missing),
            is_quiet=bool(quiet) and bool(part.deletion.kind or self._is_by_id),
            is_accepted=is_accepted,
            kind=part.deletion.kind,
            base_ms=part.deletion.base_ms,
            noticed_ms=part.deletion.noticed_ms,
            part=part,
        )

    def _compare_legacy_exports(
        self, since_ms: int | None, known_times: set[int]
    ) -> list[DeletionCandidate]:
        until_ms = self._newest_export.compared_since_ms or self._newest_export.time_ms
        times = [
            time_ms for time_ms in self.listing.times if (since_ms or 0) <= time_ms <= until_ms
        ]
        with Masters(self._conn) as masters:
            server = live.PairedServer(masters, self._pairing)
            findings = self._legacy.compare_exports(
                server, times, known_times, is_limited=since_ms is None
            )
            return [*chain.from_iterable(map(self._candidates_from_findings, findings))]


def _build_choice(selected: DeletionSelection, since_ms: int | None = None) -> ExportChoice:
    parts = [
        replace(candidate.part, is_named=candidate is selected.named)
        for candidate in sorted(selected.chosen, key=lambda candidate: -candidate.time_ms)
        if candidate.part
    ]
    other_deletions = [
        UnrestoredDeletion(deletion.noticed_ms, deletion.what, format_time_ms(deletion.time_ms))
        for deletion in selected.left
    ]
    return ExportChoice(parts, other_deletions, since_ms)


def require_listing(store: Store) -> ExportListing:
    """List the backup's contents, and raise `archive.moment` if there are no exports."""
    listing = storage.list_objects(store)
    if not listing.times:
        raise _not_in_backup_error(
            store, "the backup has no export yet", "the first export has not finished"
        )
    return listing


def iter_stored_queues(store: Store) -> Iterator[set[Queue]]:
    """Yield queue names from each export (newest first), its losses and the change log."""
    listing = storage.filter_decryptable(store, require_listing(store))
    for number, record in enumerate(storage.iter_newest_records(store, listing.times)):
        names = {state.name for state in record.queues}
        for loss in filter(listing.has_loss_record, record.losses):
            names.update(loss.queues)
        yield names
        if number == 0:
            journal = segments.read(store, segments.filter_since(listing.sizes, record.time_ms))
            yield {block.name for segment in journal for block in segment.blocks}


def _not_in_backup_error(store: Store, what: str, why: str) -> ArchiveError:
    listing = DEFAULT_COMMANDS.sturdis("archive", "list", str(store))
    advice = f"pass a time with --to. To list the exports, run:\n  {listing}"
    return ArchiveError("archive.moment", what, why=why, do=advice)
