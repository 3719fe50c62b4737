"""Implement `archive list`, `verify`, `status`, `prune` and `accept` for export mode.

An export's record is its metadata. The journal logs job changes between two exports, in segments. A
bulk deletion file holds the jobs removed by a single deletion, such as a flush.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import ORPHANED
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports import records, retention, storage
from sturdis.data.archive.exports.chain_reader import ChainReader
from sturdis.data.archive.exports.comparison import ServerComparison, compare
from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.exports.journal import segments as journal
from sturdis.data.archive.exports.records import (
    ACCEPTED_SUFFIX,
    DAMAGED_SUFFIX,
    DATA_SUFFIX,
    ExportListing,
    ExportRecord,
    MissedEvents,
    RecordedLoss,
)
from sturdis.data.archive.exports.review.lag import BackupCoverage
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.layout import RestoreTestResult, format_time_ms
from sturdis.data.archive.process import lease
from sturdis.data.archive.process.lease import ArchiverRecord
from sturdis.data.archive.records import losses as lost_jobs
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, key_periods, listings
from sturdis.data.archive.stores.store import ExistsError, Store, exists
from sturdis.data.archive.stream.prune import (
    ExpiredObjects,
    group_undecryptable,
    withhold_if_provisional,
)
from sturdis.errors import ArchiveError
from sturdis.model.closed_losses import ClosedLoss
from sturdis.text import units

GAP_REPORT_WINDOW_MS = 86_400_000
"""How long `status` keeps reporting a gap in the journal or an eviction."""

GAP_MERGE_WINDOW_MS = 60_000
"""Maximum time between gaps for them to be reported as a single gap."""

MAX_CLOCK_LEAD_MS = 300_000

RESTART_GRACE_MS = 30_000

_EMPTY_BACKUP_FAULT = BackupFault("empty", "no export is stored yet")

OVERDUE_GRACE_MS = 15_000
"""Grace period before a late export is considered overdue."""

MIN_EXPORT_BYTES_PER_MS = 1000
"""The slowest expected rate of a restore test and a full export, one after the other."""


class StoredExport(Struct, frozen=True):
    """Metadata and integrity status of a stored export."""

    time_ms: int
    size: int
    """Compressed size in bytes."""
    record: ExportRecord | None
    problems: tuple[str, ...]
    unknown: str = ""
    """Why the export could not be read and verified, such as a missing encryption key."""


class ExportBackupStatus(Struct, frozen=True):
    """The status of an export-mode backup, including whether it is restorable and current."""

    newest: ExportRecord | None
    proof: RestoreTestResult | None
    problems: tuple[str, ...]
    held: tuple[RecordedLoss, ...] = ()
    """Losses whose exports are kept past retention. Major losses also appear in `problems`."""
    advice: BackupCommandBuilder | None = None
    notes: tuple[str, ...] = ()
    """Notes on recent change log gaps and evictions that may have left jobs unsaved."""
    lacking: RecordedLoss | None = None
    """Backed-up jobs missing from a server that may have replaced the original."""
    faults: tuple[BackupFault, ...] = ()
    """The `problems` that concern the backup itself, with their error codes."""
    quiet: tuple[RecordedLoss, ...] = ()
    coverage: BackupCoverage = BackupCoverage()
    reported_ms: int = 0
    """When the backup process last wrote to the backup."""
    auto_restore: bool | None = None
    """Whether the backup process has `--auto-restore`, or None if unknown."""
    closed_losses: tuple[ClosedLoss, ...] = ()


def list_exports(store: Store, last: int = 0, *, verify: bool = False) -> Iterator[StoredExport]:
    """Yield the `last` exports, or all of them if `last` is 0, oldest first.

    If `verify` is set, each export is read in full.
    """
    listing = storage.list_objects(store)
    times = listing.times[-last:]

    def describe(time_ms: int, reader: ChainReader | None = None) -> StoredExport:
        name = records.object_name(time_ms, DATA_SUFFIX)
        if period := encryption.find_locked_period(store, name):
            reason = key_periods.describe_missing_key(period)
            return StoredExport(
                time_ms=time_ms,
                size=listing.sizes.get(name, 0),
                record=None,
                problems=(reason,),
                unknown=reason,
            )
        return _inspect_export(store, listing, time_ms, reader)

    if verify:
        with closing(ChainReader(store)) as reader:
            yield from (describe(time_ms, reader) for time_ms in times)
        yield from _find_damaged_change_files(store, storage.filter_decryptable(store, listing))
        return
    pool = ThreadPoolExecutor(segments.DOWNLOAD_CONCURRENCY)
    try:
        yield from pool.map(describe, times)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _find_damaged_change_files(store: Store, listing: ExportListing) -> Iterator[StoredExport]:
    """Yield the damaged bulk deletion files and change log segments."""
    for time_ms in listing.deletion_times:
        try:
            deque(storage.read(store, storage.read_record(store, time_ms, of_accident=True)), 0)
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            yield StoredExport(time_ms, 0, None, (f"{error.what}: {error.why}",))
    for segment in journal.read(
        store, journal.filter_since(listing.sizes, max(listing.times, default=0))
    ):
        if segment.header is None and exists(store, segment.name):
            yield StoredExport(segment.time_ms, 0, None, (f"{segment.name} is damaged",))


def _inspect_export(
    store: Store, listing: ExportListing, time_ms: int, verifier: ChainReader | None = None
) -> StoredExport:
    """Check that an export's objects exist. With a `verifier`, also read them."""
    names = [records.object_name(time_ms, DATA_SUFFIX)]
    record = None
    problems = []
    try:
        record = storage.read_record(store, time_ms)
        names = record.data_names
        problems += [f"{name} is missing" for name in names if not listing.sizes.get(name)][:1]
        if verifier and not problems:
            deque(storage.read(store, record, verifier), maxlen=0)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        problems.append(f"{error.what}: {error.why}")
    if verifier and problems:
        storage.mark_damaged(store, time_ms)
    elif record and not problems:
        for name, marked_ms in zip(names, record.chain, strict=True):
            if not listing.has_object(marked_ms, DAMAGED_SUFFIX):
                continue
            if not verifier:
                problems.append(f"{name} was found damaged")
                break
            # An ancestor that still has a record is verified on its own.
            if marked_ms == time_ms or not listing.has_object(marked_ms, records.RECORD_SUFFIX):
                with suppress(ArchiveError):  # the backup location may be read-only
                    store.remove(records.object_name(marked_ms, DAMAGED_SUFFIX))
    return StoredExport(time_ms, listing.sizes.get(names[-1], 0), record, tuple(problems))


@contextmanager
def record_damage_on_error(store: Store) -> Iterator[None]:
    """Mark an export as damaged if the block raises a damage error for it.

    `archive status` then fails until the next export is stored.
    """
    try:
        yield
    except ArchiveError as error:
        time_ms = records.parse_object_time(error.object_name)
        if error.code == "archive.damaged" and time_ms is not None:
            with (
                suppress(ArchiveError),
                listings.using_scope(None),
                closing(ChainReader(store)) as reader,
            ):
                _inspect_export(store, storage.list_objects(store), time_ms, reader)
        raise


def check_status(
    store: Store, server: ConnectedServer | None = None, *, is_routine: bool = False
) -> ExportBackupStatus:
    """Check that the newest export is stored, is recent, and was taken from `server`.

    Unless `is_routine` is set, also compare the backed-up jobs with the server's jobs.

    Raises:
        ArchiveError: `archive.store`.
        TargetError: Not all queues of the server can be read.
    """
    listing = storage.list_objects(store)
    restore_test, test_problems = segments.inspect_last_restore_test(store)
    newest = _inspect_export(store, listing, listing.times[-1]) if listing.times else None
    faults = (
        [BackupFault("damaged", problem) for problem in newest.problems]
        if newest
        else [_EMPTY_BACKUP_FAULT]
    )
    if newest is None or (record := newest.record) is None:
        return ExportBackupStatus(
            None, restore_test, tuple(fault.message for fault in faults), faults=tuple(faults)
        )
    exporter = lease.read(store) or ArchiverRecord()
    hints = (
        BackupCommandBuilder.from_server(str(store), server)
        if server
        else build_source_advice(store, exporter)
    )
    comparison = ServerComparison(retention.list_recorded_losses(record, listing))
    if server is not None:
        comparison = compare(store, listing, record, server, is_routine=is_routine)
    if is_routine:
        last_segments = journal.filter_since(listing.sizes, record.time_ms)
    else:  # the comparison may have taken a long time
        last_segments = journal.list_since(store, record.time_ms)
    last_ms = journal.parse_timestamp(max(last_segments, default="")) or 0
    reported_ms = max(record.time_ms + record.took_ms, last_ms)
    has_stopped = journal.has_stopped(store, last_segments)
    delay = _diagnose_backup_lag(record, reported_ms, comparison.coverage, has_stopped=has_stopped)
    if delay is None and server is None and reported_ms > clock.now_ms() + MAX_CLOCK_LEAD_MS:
        delay = BackupFault(
            "unknown",
            "the backup's last write is dated in the future, so it is unknown whether it is recent",
            "add the server's address to the command, and check the backup process's clock",
        )
    faults += (
        *filter(None, [delay]),
        *comparison.faults,
        *_iter_failure_faults(record, restore_test, exporter, hints),
        *(BackupFault("unproven", text, hints.suggest_restore_test()) for text in test_problems),
    )
    open_losses = retention.filter_unresolved(comparison.losses, listing)
    listings.follow(store, names=_iter_followed_names(record, open_losses))
    problems = [str(fault) for fault in faults]
    major_losses = (loss for loss in open_losses if loss.is_major)
    problems += (describe_loss(loss, store, hints.target, hints.options) for loss in major_losses)
    gap_notes = _describe_recent_gaps((*record.missed, *comparison.missed))
    notes = (*comparison.notes, *gap_notes, *_describe_remaining_orphans(record))
    return ExportBackupStatus(
        newest=record,
        proof=restore_test,
        problems=tuple(problems),
        held=open_losses,
        advice=hints,
        notes=notes,
        lacking=comparison.lacking,
        faults=tuple(faults),
        quiet=retention.extract_quiet_losses(comparison.losses, listing),
        coverage=comparison.coverage,
        reported_ms=reported_ms,
        auto_restore=exporter.auto_restore,
        closed_losses=retention.list_closed_losses((*record.losses, *comparison.losses), listing),
    )


def build_source_advice(store: Store, exporter: ArchiverRecord | None) -> BackupCommandBuilder:
    """Return a builder of commands for the server that the backup process has recorded."""
    advice = BackupCommandBuilder(str(store))
    return replace(advice, target=exporter.target) if exporter and exporter.target else advice


def _iter_followed_names(newest: ExportRecord, losses: Sequence[RecordedLoss]) -> Iterator[str]:
    """Yield the older objects whose creation or deletion the next check must notice."""
    yield newest.data_names[0]
    for loss in losses:
        if loss.is_major or loss is losses[-1]:
            yield records.object_name(loss.export_ms, ACCEPTED_SUFFIX)
            # The loss stays open until this queue is acknowledged too.
            yield records.object_name(loss.export_ms, records.get_accepted_suffix(loss.queues[0]))


def _diagnose_backup_lag(
    newest: ExportRecord, reported_ms: int, coverage: BackupCoverage, *, has_stopped: bool
) -> BackupFault | None:
    """Return the most serious fault showing that new jobs are not backed up, or None."""
    if is_overdue(newest, clock.now_ms()):
        due = format_time_ms(newest.time_ms + newest.window_ms)
        message = f"the next export was due by {due}, but the backup process has not stored it"
        return BackupFault("no_archiver", message)
    # Allow time for the backup process to restart, unless jobs have arrived in the meantime.
    is_restarting = not coverage.lags and clock.now_ms() < reported_ms + RESTART_GRACE_MS
    if (has_stopped and not is_restarting) or (
        newest.is_journaled and journal.is_overdue(reported_ms)
    ):
        reason = "the backup process was stopped" if has_stopped else "the change log ends"
        return BackupFault(
            "no_archiver",
            f"{reason} at {format_time_ms(reported_ms)}, so later jobs are not backed up",
        )
    if late_queues := [lag.queue.short_name for lag in coverage.lags if lag.is_late]:
        message = f"the events of {units.format_list(late_queues, 3)} are not being backed up"
        return BackupFault(
            "behind", message, "check that the backup process is running, and read its log"
        )
    return None


def _iter_failure_faults(
    newest: ExportRecord,
    restore_test: RestoreTestResult | None,
    exporter: ArchiverRecord,
    hints: BackupCommandBuilder,
) -> Iterator[BackupFault]:
    """Yield faults for incomplete or failed exports, and failed or overdue restore tests."""
    if exporter.unread:
        message = f"not all jobs are backed up, because {exporter.unread}. Raise maxmemory"
        yield BackupFault("behind", message)
    if exporter.failure and exporter.failed_ms > newest.time_ms:
        yield BackupFault("behind", f"the last export failed: {exporter.failure}")
    if exporter.proofs and (
        test_problem := exporter.proofs.describe_problem(restore_test, clock.now_ms())
    ):
        yield BackupFault("unproven", test_problem, hints.suggest_restore_test())
    if restore_test is not None and restore_test.differences:
        yield BackupFault(
            "unproven", f"the last restore test failed: {restore_test.differences[0]}"
        )


def _describe_remaining_orphans(newest: ExportRecord) -> Iterator[str]:
    """Describe the orphans in the queues that were restored after an eviction."""
    evictions = (loss for loss in newest.losses if loss.kind == "eviction")
    restored = {name for loss in evictions for name in loss.restored_queues}
    for state in newest.queues:
        if state.name in restored and (orphans := state.counts.get(ORPHANED)):
            jobs = units.pluralize(orphans, "job")
            yield (
                f"after the eviction, the last export still found {jobs} of {state.name} in no "
                "state. To see whether any has yet to run, use `queues check`"
            )


def _describe_recent_gaps(missed: Sequence[MissedEvents]) -> Iterator[str]:
    """Describe the gaps of the last 24 hours, merging consecutive gaps in the same queue."""
    merged: list[MissedEvents] = []
    latest: dict[object, int] = {}
    for gap in (gap for gap in missed if gap.until_ms > clock.now_ms() - GAP_REPORT_WINDOW_MS):
        index = latest.get((gap.queue, gap.cause))
        if index is not None and gap.since_ms - merged[index].until_ms < GAP_MERGE_WINDOW_MS:
            previous = merged[index]
            merged[index] = replace(gap, since_ms=previous.since_ms, keys=previous.keys + gap.keys)
        else:
            latest[gap.queue, gap.cause] = len(merged)
            merged.append(gap)
    return map(str, merged)


def is_overdue(newest: ExportRecord, now_ms: int) -> bool:
    """Return whether the next export is overdue.

    It can take much longer than the last one, which may have had nothing to read or compare.
    """
    # With a change log, jobs are saved meanwhile, and its heartbeat reveals a stopped process.
    extra_ms = newest.took_ms * (4 if newest.is_journaled else 1)
    extra_ms += newest.size // MIN_EXPORT_BYTES_PER_MS
    return now_ms > newest.time_ms + newest.window_ms + extra_ms + OVERDUE_GRACE_MS


def describe_loss(
    loss: RecordedLoss, store: Store, target: str = "TARGET", options: Sequence[str] = ()
) -> str:
    """Describe a loss, with the commands to restore it into `target` or acknowledge it."""
    return f"{loss}: {format_loss_advice(loss, store, target, options)}"


def format_loss_advice(
    loss: RecordedLoss, store: Store, target: str, options: Sequence[str] = ()
) -> str:
    """Return the commands to restore a loss into `target` or acknowledge it."""
    target = lost_jobs.build_target_address(target, loss.queues)
    return lost_jobs.format_advice(str(store), format_time_ms(loss.export_ms), target, options)


def accept(
    store: Store, queues: Sequence[str] = (), point: str | None = None
) -> Sequence[RecordedLoss]:
    """Acknowledge recorded losses, optionally limited to `queues` or a restore `point`.

    Raises:
        UsageError: `usage` if a given queue has no lost jobs.
    """
    listing = storage.list_objects(store)
    accepted = []
    newest = next(storage.iter_newest_records(store, listing.times), None)
    recorded_losses = [*retention.list_recorded_losses(newest, listing)] if newest else []
    lost_jobs.require_point(point, [format_time_ms(loss.export_ms) for loss in recorded_losses])
    recorded_losses = [
        loss for loss in recorded_losses if point in (None, format_time_ms(loss.export_ms))
    ]
    missing = [(loss, retention.get_missing_queues(loss, listing)) for loss in recorded_losses]
    requested_queues = lost_jobs.select_queues(
        (queue for _loss, names in missing for queue in names), queues
    )
    for loss, missing_queues in missing:
        selected = [queue for queue in missing_queues if queue in requested_queues or not queues]
        for suffix in map(records.get_accepted_suffix, selected) if queues else (ACCEPTED_SUFFIX,):
            with suppress(ExistsError):
                store.create(records.object_name(loss.export_ms, suffix), b"")
        if selected:
            accepted.append(retention.restrict_to_queues(loss, selected, listing))
    return accepted


@listings.using_scope(None)
def prune(
    store: Store,
    since_ms: int,
    confirm: Callable[[ExpiredObjects], None] = lambda _plan: None,
    *,
    dry_run: bool = False,
) -> tuple[ExpiredObjects, tuple[RecordedLoss, ...]]:
    """Delete exports that are not needed to restore to `since_ms` or later.

    Return the deleted objects and the losses whose jobs were kept for longer. Nothing is
    deleted unless the oldest remaining export is intact. Objects whose encryption key was not
    provided are always kept.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    listing = storage.list_objects(store)
    undecryptable = group_undecryptable(
        store, retention.find_expired_objects(listing, since_ms, ())
    )
    listing = storage.filter_decryptable(store, listing)
    older_times = [time_ms for time_ms in listing.times if time_ms <= since_ms]
    if not older_times:
        return ExpiredObjects(since_ms, (), 0, kept=undecryptable), ()
    open_losses = retention.list_unresolved_losses(
        storage.read_record(store, listing.times[-1]), listing
    )
    pinning_losses = tuple(loss for loss in open_losses if loss.export_ms < older_times[-1])
    names = retention.find_expired_objects(
        listing,
        since_ms,
        kept=[loss.export_ms for loss in pinning_losses if not loss.noticed_ms],
        deletions={loss.export_ms for loss in pinning_losses},
    )
    needed_segments = journal.filter_since(listing.sizes, older_times[-1])
    names += tuple(sorted({*journal.filter_since(listing.sizes, 0)}.difference(needed_segments)))
    ends = {name: history.parse_end(name) for name in listing.sizes}
    names += tuple(name for name, end_ms in ends.items() if end_ms and end_ms <= older_times[-1])
    expired = ExpiredObjects(
        since_ms, names, sum(listing.sizes[name] for name in names), kept=undecryptable
    )
    expired = withhold_if_provisional(store, expired)
    if expired.objects and not dry_run:
        deque(storage.read(store, storage.read_record(store, older_times[-1])), maxlen=0)
        confirm(expired)
        for name in names:
            store.remove(name)
    return expired, pinning_losses
