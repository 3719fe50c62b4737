"""Export all queues, and store the export only if it is complete.

A record is an export's metadata, and the change log holds job changes between two exports. Jobs
deleted since the previous export are also stored, grouped by cause.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from pathlib import Path

from msgspec.structs import asdict, replace

from sturdis.access.bullmq import discovery, restore_file, scripts
from sturdis.access.bullmq.export_file import ExportFile
from sturdis.access.bullmq.export_format import ExportSource, QueueRecord
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import changes, live, promotion, retention, storage
from sturdis.data.archive.exports.changes import ExportBaseline, QueueChanges, QueueObservation
from sturdis.data.archive.exports.journal.recorder import JournalRecorder
from sturdis.data.archive.exports.last_export import LastExport
from sturdis.data.archive.exports.live import PairedServer, QueueFingerprint
from sturdis.data.archive.exports.records import (
    DELTA_FORMAT,
    MAX_DELETIONS_PER_EXPORT,
    VERSION,
    ExportListing,
    ExportRecord,
    MissedEvents,
    RecordedLoss,
)
from sturdis.data.archive.exports.review import run as review
from sturdis.data.archive.exports.review.findings import Census, LossFindings
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.pairing import DatabasePairing
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.primary import diagnose_master_link
from sturdis.errors import ArchiveError, OutputError, TargetError, suppress_codes
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unavailable
from sturdis.queues import export_run
from sturdis.queues.export_jobs import QueueExportStats
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)

MAX_ATTEMPTS = 3
"""Maximum number of export attempts. An export restarts if a queue is deleted mid-read."""

MAX_GAPS_RECORDED = 20

Checkpoint = Callable[[], None]
"""A callback invoked between the steps of a long operation. It raises to cancel."""


def create_export(
    server: ConnectedServer,
    store: Store,
    every_ms: int | Callable[[], int],
    checkpoint: Checkpoint = lambda: None,
    *,
    adopt: bool = False,
    previous: ExportRecord | None = None,
    baseline: ExportBaseline | None = None,
    journal: JournalRecorder | None = None,
) -> ExportRecord:
    """Export all queues, store any jobs lost since the last export, and return the record.

    Pass the record from the last call as `previous` to avoid listing a large backup, and the same
    `baseline` to read and store only changed jobs. If `journal` is given, it is started, and
    `every_ms` can be a function that depends on its findings.

    Raises:
        ArchiveError: The backup belongs to another server and `adopt` is not set
            (`archive.not_ours`), or `storage.require_usable` fails.
        TargetError: Some queues could not be read.
        OutputError: `output.file`.
    """
    is_continuous = previous is not None
    listing, previous = _find_base_export(server, store, previous, checkpoint, journal, adopt=adopt)
    with (
        temporary_folder("export") as folder,
        nullcontext(baseline) if baseline else closing(ExportBaseline(0)) as base,
    ):
        path = folder / "export.jsonl"
        record, observations = _read_server(
            server,
            store,
            listing,
            previous,
            path=path,
            base=base,
            journal=journal,
            checkpoint=checkpoint,
            adopt=adopt,
            follows_outage=not is_continuous,
        )
        uploaded = base.stored.upload(store, record.time_ms, path, checkpoint)
        base.update(path, observations)
        record = replace(
            record,
            format=DELTA_FORMAT if uploaded.ancestors else VERSION,
            took_ms=max(0, clock.now_ms() - record.time_ms),
            every_ms=every_ms() if callable(every_ms) else every_ms,
            journal_ms=journal.window_ms if journal else 0,
            tracking=journal.keys.export_state if journal else "",
            tracking_refusal=journal.keys.tracker.refusal if journal else "",
            size=uploaded.size,
            sha256=uploaded.sha256,
            ancestors=uploaded.ancestors,
            covered_flushes=_count_covered_flushes(record, previous, is_continuous=is_continuous),
        )
        base.stored.commit(store, record, uploaded, path)
    return record


def _count_covered_flushes(
    record: ExportRecord, previous: ExportRecord | None, *, is_continuous: bool
) -> int:
    if previous is None or not record.flushes:
        return 0
    new = record.counters.flushes_since(previous.counters) or 0
    # A restart or CONFIG RESETSTAT removes the earlier flushes from the server's counter.
    earlier = min(previous.covered_flushes, record.flushes - new)
    new_losses = [loss for loss in record.losses if loss.export_ms >= previous.time_ms]
    if is_continuous:
        # A flush without a recorded loss may have taken jobs that were never read.
        recorded = len(_filter_flushes(new_losses))
        # A flush during an export is in that export's losses, but only in the next one's counter.
        uncounted = _filter_flushes(previous.losses)[previous.flushes or 0 :]
        recorded += sum(loss.noticed_ms >= previous.time_ms for loss in uncounted)
        return earlier + min(new, recorded)
    # After a RESETSTAT, an unobserved flush can leave the counter as it was.
    now = {state.name: state.progress for state in record.queues}
    has_deleted_queue = any(
        state.name not in now or retention.was_deleted(state.progress, now[state.name])
        for state in previous.queues
    )
    return 0 if new_losses or has_deleted_queue else earlier


def _filter_flushes(recorded: Sequence[RecordedLoss]) -> list[RecordedLoss]:
    return [loss for loss in recorded if loss.kind == "flush" and loss.is_major]


def _read_server(
    server: ConnectedServer,
    store: Store,
    listing: ExportListing,
    previous: ExportRecord | None,
    *,
    path: Path,
    base: ExportBaseline,
    journal: JournalRecorder | None,
    checkpoint: Checkpoint,
    adopt: bool,
    follows_outage: bool,
) -> tuple[ExportRecord, dict[Queue, QueueObservation]]:
    """Write the export to `path`, and store lost jobs. The record lacks the upload's fields."""
    with (
        server.link() as conn,
        scripts.translate_redis_errors(conn, f"{server.name} cannot be exported"),
    ):
        with Masters(conn) as masters:
            sources = live.list_source_addresses(server, masters)
            count = masters.count
            counters = live.read_counters(masters)
            paired = _pair_server(
                store, previous, server, masters=masters, run_ids=counters.run_ids, adopt=adopt
            )
            if journal and previous and previous.run_ids != counters.run_ids:
                journal.wait_for_old_server(counters.run_ids, checkpoint)
            started_ms = _start_export(store, listing, previous, base=base, journal=journal)

        base.has_evictions = bool(previous and counters.evictions_since(previous.counters))
        full_ms = base.start_export(started_ms, counters.run_ids)
        observations, commands = _export(
            conn, server.name, path, baseline=base, checkpoint=checkpoint
        )
        states = {queue.state.name: queue.state for queue in observations.values()}
        later = Census(
            time_ms=started_ms,
            end_ms=max(started_ms, clock.now_ms()),
            queues=states,
            counters=counters,
            previous_ms=previous.time_ms if previous else 0,
            size=path.stat().st_size,
            follows_outage=follows_outage,
        )
        findings = _compare_with_previous(
            store,
            listing,
            previous,
            later,
            path=path,
            paired=paired,
            journal=journal,
            last=base.stored,
            check=checkpoint,
        )
    record = ExportRecord(
        time_ms=started_ms,
        took_ms=0,
        every_ms=0,
        sources=sources,
        masters=count,
        size=0,
        sha256="",
        queues=tuple(states.values()),
        losses=tuple(findings.earlier),
        full_ms=full_ms,
        full_every_ms=base.full_every_ms,
        commands=commands + conn.sent,
        **asdict(counters),
    )
    return _merge_history(record, previous, findings, listing), observations


def require_same_source(server: ConnectedServer, store: Store, *, adopt: bool) -> None:
    """Raise the `ArchiveError` of `create_export` if this server cannot use the location."""
    _listing, previous = _find_last_export(store, None)
    with (
        server.link() as conn,
        scripts.translate_redis_errors(conn, f"{server.name} cannot be exported"),
        Masters(conn) as masters,
    ):
        run_ids = live.read_counters(masters).run_ids
        _pair_server(store, previous, server, masters=masters, run_ids=run_ids, adopt=adopt)


def _merge_history(
    record: ExportRecord,
    previous: ExportRecord | None,
    findings: LossFindings,
    listing: ExportListing,
) -> ExportRecord:
    """Merge the previous record's losses and gaps, plus any new findings, into a record."""
    if previous is None:
        return replace(record, compared_since_ms=record.time_ms)
    return replace(
        record,
        queues=tuple(
            replace(state, overwritten=tuple(findings.overwritten.get(state.name, ())))
            for state in record.queues
        ),
        losses=retention.list_recorded_losses(record, listing, findings.losses),
        missed=(*previous.missed, *findings.missed)[-MAX_GAPS_RECORDED:],
        compared_since_ms=previous.compared_since_ms or previous.time_ms,
    )


def _start_export(
    store: Store,
    listing: ExportListing,
    previous: ExportRecord | None,
    base: ExportBaseline,
    journal: JournalRecorder | None,
) -> int:
    """Choose the timestamp for a new export, which owns all later change log segments."""
    # The newest export must still sort last if the clock is set back.
    after_ms = max(clock.now_ms(), max(listing.times, default=0) + MAX_DELETIONS_PER_EXPORT)
    if EXPORTS_MARKER not in listing.sizes:
        storage.write_marker(store, listing.sizes)
    encryption.adopt_keys(store, EXPORTS_MARKER, after_ms)
    if journal is None:
        return after_ms
    uploader = journal.start(previous, after_ms)
    since_ms = previous.time_ms if previous else after_ms
    base.published = journal.read_bull_changes(since_ms)
    started_ms = uploader.next_timestamp(after_ms)
    base.edited = journal.keys.begin_export(since_ms)  # later edits are in its change log
    return started_ms


def _compare_with_previous(
    store: Store,
    listing: ExportListing,
    previous: ExportRecord | None,
    later: Census,
    *,
    path: Path,
    paired: PairedServer,
    journal: JournalRecorder | None,
    last: LastExport,
    check: Checkpoint,
) -> LossFindings:
    """Record the bulk deletions between the previous export and the export at `path`."""
    if journal:
        journal.keys.end_export()
        journal.load_job_relations(path, later.time_ms)
    if previous is None:
        return LossFindings()
    synced = journal.sync() if journal else None
    followed = synced or ()
    cached = journal.uploader.store if journal and journal.uploader else store
    with Masters(paired.masters.entry) as masters:  # slots may have moved during the export
        # A flush during the export must count for this comparison, and for the next.
        now = replace(later, counters=live.read_counters(masters), is_journaled=synced is not None)
        paired = replace(paired, masters=masters)
        if paired.pairing.is_source:  # jobs of databases that are no longer exported are not lost
            now = replace(now, only_db=paired.pairing.into_db)

        losses = retention.list_recorded_losses(previous, listing)
        request = review.Review(cached, paired, store, losses, listing, check, last.read_lines)

        def read_export() -> Iterator[QueueRecord]:
            return (line for _offset, line in restore_file.iter_queue_lines(path))

        def compare(base: ExportRecord) -> LossFindings:
            return review.compare_with_export(request, base, now, read_export, followed)

        with suppress_codes(*key_periods.UNREADABLE_ERROR_CODES):
            return review.compare_with_fallback(store, previous, compare)
        missed = MissedEvents(previous.time_ms, later.end_ms, "damaged")
        return LossFindings(earlier=losses, missed=[missed])


def _find_base_export(
    server: ConnectedServer,
    store: Store,
    previous: ExportRecord | None,
    checkpoint: Checkpoint,
    journal: JournalRecorder | None,
    *,
    adopt: bool,
) -> tuple[ExportListing, ExportRecord | None]:
    """Find the last export, after waiting for the old master's backup if there was a failover."""
    listing, newest = _find_last_export(store, previous)
    if previous or adopt or newest is None:
        return listing, newest
    on_wait = journal.report_waiting if journal else None
    if promotion.wait_for_handover(store, newest, server, checkpoint, on_wait):
        return _find_last_export(store, None)
    return listing, newest


def _find_last_export(
    store: Store, previous: ExportRecord | None
) -> tuple[ExportListing, ExportRecord | None]:
    if previous and (listing := storage.list_required_objects(store, previous)):
        return listing, previous
    listing = storage.require_usable(store)
    return listing, next(storage.iter_newest_records(store, listing.times), None)


def _pair_server(
    store: Store,
    previous: ExportRecord | None,
    server: ConnectedServer,
    masters: Masters,
    run_ids: Sequence[str],
    *,
    adopt: bool,
) -> PairedServer:
    """Pair the backup with the server, rejecting a different source unless `adopt` is set."""
    if previous is None:
        return PairedServer(masters, DatabasePairing(is_source=True, from_db=None, into_db=None))
    paired = live.pair_server(masters, server.sentinels, previous, known_run_ids=run_ids)
    paired = promotion.follow_promotion(store, previous, paired)
    is_same = paired.pairing.is_source and previous.server.db == server.address.explicit_db
    if not (is_same or adopt):
        sources = live.list_source_addresses(server, masters)
        raise ArchiveError(
            "archive.not_ours",
            f"the backup at {store} belongs to another server or database",
            why=f"the last export came from {units.format_list(previous.sources, 3)}, "
            "but the server "
            f"you are backing up now is {sources[0]}",
            do="use an empty directory or bucket prefix. If this server has replaced the old "
            "one, add --adopt",
        )
    return paired


def _export(
    conn: RedisConnection, name: str, path: Path, baseline: ExportBaseline, checkpoint: Checkpoint
) -> tuple[dict[Queue, QueueObservation], int]:
    """Write the export, and return its queues and the command count for other masters."""
    commands = 0
    for attempts_left in reversed(range(MAX_ATTEMPTS)):
        logger.debug("export, attempt %d of %d", MAX_ATTEMPTS - attempts_left, MAX_ATTEMPTS)
        path.unlink(missing_ok=True)
        with Masters(conn) as masters:
            _require_current(conn)
            queue_changes = _find_changes(masters, baseline)
            live.require_complete([*live.describe_migrating_queues(masters, [*queue_changes.now])])
            try:
                with ExportFile(path, ExportSource(name, conn.db)) as file:
                    export_counts, copied = _write(
                        masters, queue_changes, baseline, file=file, checkpoint=checkpoint
                    )
                    file.finish()
            except OutputError as error:
                raise storage.temp_file_error(error.why) from error
            live.require_complete([*live.describe_migrating_queues(masters, [*queue_changes.now])])
            after = _collect_exported_queues(masters, queue_changes.now, export_counts, copied)
            deleted = {*queue_changes.now} - {*after}
            if deleted and not attempts_left:  # some applications delete queues all the time
                deleted &= {*live.scan_queues(masters)}
            commands += sum(
                master_link.sent
                for master_link in masters.conns.values()
                if master_link is not conn
            )
        if not deleted:
            baseline.displaced = baseline.displaced.intersection(copied) | export_counts.displaced
            return after, commands
    raise TargetError(
        "target.refused",
        f"the queues of {name} changed during each of {MAX_ATTEMPTS} attempts to export them",
        why=f"{min(map(str, deleted))} was deleted or created during the export",
        do="run the command again",
    )


def _find_changes(masters: Masters, baseline: ExportBaseline) -> QueueChanges:
    """Find all queues and read the state of any that changed since the baseline."""
    live.require_complete([*masters.failures.values()])

    def pulse(queue: Queue, earlier: QueueFingerprint | None = None) -> QueueFingerprint:
        with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
            return live.read_fingerprint(conn, queue, earlier)

    before, edited = baseline.queues, baseline.edited or {}
    pulses = {queue: pulse(queue, observation.pulse) for queue, observation in before.items()}
    tracked_queues = {
        queue: observation
        for queue, observation in before.items()
        if observation.pulse.last_event or queue in baseline.published
    }
    now = {
        queue: replace(
            observation, state=replace(observation.state, before=observation.state.progress)
        )
        for queue, observation in tracked_queues.items()
        if observation.pulse.is_idle_until(pulses[queue])
        and not baseline.has_evictions
        and not (baseline.published.get(queue) or edited.get(queue))
        and observation.state.master == masters.get_master_name(queue)
    }
    idle = {*now}
    snapshots, coverage = (
        discovery.rediscover_queues(masters, before, idle)
        if before
        else discovery.find_queues(masters)
    )
    live.require_complete(coverage.gaps)
    states = live.read_snapshot_states(masters, snapshots)
    for snapshot in snapshots:
        fingerprint = pulses.get(snapshot.queue) or pulse(snapshot.queue)
        now[snapshot.queue] = QueueObservation(
            states[snapshot.queue], fingerprint, export_run.get_major_version(snapshot)
        )
    published = baseline.published
    if any(_was_deleted(observation, now.get(queue)) for queue, observation in before.items()):
        # After a flush, new Bull jobs can quickly reproduce the old IDs, states and counter.
        stale = published.keys() - idle
        published = {queue: jobs for queue, jobs in published.items() if queue in idle}
        tracked_queues = {queue: tracked_queues[queue] for queue in tracked_queues.keys() - stale}
    sorted_queues = sorted(now, key=lambda queue: (queue.db or 0, queue.prefix, queue.name))
    return QueueChanges(
        {queue: now[queue] for queue in sorted_queues}, tracked_queues, idle, published, edited
    )


def _was_deleted(before: QueueObservation, now: QueueObservation | None) -> bool:
    return now is None or retention.was_deleted(before.state.progress, now.state.progress)


def _write(
    masters: Masters,
    queue_changes: QueueChanges,
    baseline: ExportBaseline,
    file: ExportFile,
    checkpoint: Checkpoint,
) -> tuple[QueueExportStats, Collection[Queue]]:
    """Export the queues. Return the counts and the queues that were copied unchanged."""
    if baseline.file is not None:
        return changes.write(
            masters, changes=queue_changes, previous=baseline.file, file=file, checkpoint=checkpoint
        )
    majors = {queue: observation.major for queue, observation in queue_changes.now.items()}
    return export_run.write_queues(masters, majors, file, lambda _jobs: checkpoint()), ()


def _require_current(conn: RedisConnection) -> None:
    info = client.info(conn, "replication")
    if not isinstance(info, Unavailable) and (cause := diagnose_master_link(info)):
        raise TargetError(
            "target.replica",
            "the export would contain stale data",
            why=cause,
            do="pass the address of the master",
        )


def _collect_exported_queues(
    masters: Masters,
    before: Mapping[Queue, QueueObservation],
    export_counts: QueueExportStats,
    copied: Collection[Queue],
) -> dict[Queue, QueueObservation]:
    """Return the exported queues and their job counts, excluding queues deleted mid-export."""
    counts: dict[Queue, dict[str, int]] = {}
    for (queue, state), number in export_counts.jobs.items():
        counts.setdefault(queue, {})[state] = number
    observations = {}
    for queue, observation in before.items():
        now = observation.state.progress
        if queue not in copied:
            with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
                now = live.read_progress(conn, queue)
        if not retention.was_deleted(observation.state.progress, now):
            exported = replace(observation.state, counts=counts.get(queue, {}), progress=now)
            observations[queue] = replace(observation, state=exported)
    return observations
