"""Store each bulk deletion in export format, as a job file and a metadata record.

A restore then needs neither the change log nor a search, however old the deletion is.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    ExportFooter,
    ExportHeader,
    ExportSource,
    QueueRecord,
    SchedulerLine,
)
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.ledger import (
    acknowledged,
    classify,
    evidence,
    held_jobs,
    mistaken_identity,
    partial,
    restarts,
    schedulers,
    stranded,
    verdicts,
)
from sturdis.data.archive.exports.ledger.classify import MissingJobGroup, ServerEvidence
from sturdis.data.archive.exports.ledger.job_table import JobTable
from sturdis.data.archive.exports.ledger.lag import BackupCoverage
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.verdicts import (
    DATA_LOSS_KINDS,
    SERVER_WIDE_KINDS,
    DeletionKind,
)
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import (
    MAX_DELETIONS_PER_EXPORT,
    DeletionDetails,
    ExportQueueState,
    ExportRecord,
    MissedEvents,
    QueueCounters,
    RecordedLoss,
    ServerCounters,
)
from sturdis.data.archive.exports.settled import SettledJobs, get_settled_jobs
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.losses import RestartDataState
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text
from sturdis.text.logs import Logger

logger = Logger(__name__)

_QUEUE_ORDER_SQL = "ORDER BY state = 'active' DESC, rank IS NULL, rank, step, serial"


class LossFindings(Struct, frozen=True):
    """The bulk deletions, losses and change log gaps found since an export."""

    accidents: Sequence[ExportRecord] = ()
    losses: Sequence[RecordedLoss] = ()
    """The deletions of jobs that the user may want to restore."""
    missed: Sequence[MissedEvents] = ()
    adopted: Collection[tuple[int, Queue]] = ()
    """(`export_ms`, queue) pairs for restored jobs that were lost again and are in `losses`."""
    hit: Collection[Queue] = ()
    """The queues that were deleted or rolled back."""
    coverage: BackupCoverage = BackupCoverage()
    """Only set when comparing against the live server."""
    overwritten: Mapping[Queue, Sequence[str]] = {}
    """The `ExportQueueState.overwritten` of the later export."""

    def reconcile_losses(
        self, recorded: Sequence[RecordedLoss], checked: Sequence[RecordedLoss]
    ) -> tuple[RecordedLoss, ...]:
        """Return the `checked` losses with an updated list of the queues that are restored.

        The check is ignored for queues in `hit`, which may have lost the jobs again since.
        """
        before = {loss.export_ms: loss for loss in recorded}
        unchecked = {"back": (), "reopened": None, "settled": None}
        return tuple(
            self._reconcile_loss(before.get(loss.export_ms) or replace(loss, **unchecked), loss)
            for loss in checked
        )

    def _reconcile_loss(self, before: RecordedLoss, checked: RecordedLoss) -> RecordedLoss:
        # The jobs of these queues now belong to a newer loss.
        adopted = {name for time_ms, name in self.adopted if time_ms == checked.export_ms}
        restored = {*before.back, *adopted, *{*checked.back}.difference(self.hit)}
        reopened = before.reopened
        if not any(name in self.hit for name in reopened or ()):
            reopened = checked.reopened
        settled = checked.settled
        if settled is not None:
            settled_by_queue = (
                get_settled_jobs(before.settled if name in self.hit else settled, name)
                for name in checked.queues
            )
            settled = tuple(filter(None, settled_by_queue))
        with_restored_jobs = {*checked.back, *(jobs.queue for jobs in checked.settled or ())}
        unconfirmed = with_restored_jobs.intersection(self.hit) - restored
        return replace(
            checked,
            back=tuple(name for name in checked.queues if name in restored),
            unconfirmed=tuple(name for name in checked.queues if name in unconfirmed),
            reopened=reopened and tuple(name for name in reopened if name not in adopted),
            settled=settled,
        )


class ObservedServerState(Struct, frozen=True):
    """The server state that an earlier export is compared against."""

    time_ms: int
    end_ms: int
    """The time at which reading the state finished. It started at `time_ms`."""
    queues: Mapping[Queue, ExportQueueState]
    counters: ServerCounters
    previous_ms: int
    """The previous export's time. Deletion records are named from it, 1 ms apart."""
    only_db: int | None = None
    """The backed-up database to compare with this state, or None for all databases."""
    size: int = 0
    """The size of the export file, if this state was exported."""
    losses: Sequence[RecordedLoss] = ()
    """The earlier losses, as they were checked just before this state was exported."""


def record_deletions(
    store: Store,
    table: JobTable,
    later: ObservedServerState,
    server: PairedServer,
    *,
    into: Store,
    followed: Collection[Queue],
) -> LossFindings:
    """Group a table's missing jobs by bulk deletion, and store each group in `into`.

    Jobs that still exist on the server must be marked in the table first. See
    `bulk_deletions.record_between_exports` for the arguments.
    """
    evictions = later.counters.evictions_since(table.base.counters) or 0
    _collect_queue_evidence(table, later, server, followed, has_evictions=evictions > 0)
    if table.restart:
        restarts.evaluate_bull_queues(table, table.restart, later.queues.values(), server)
        restarts.exclude_held_jobs(table, server)
    by_queue = _collect_server_evidence(table, later, followed)
    for entry in table.changed_entries.values():
        table.requeue_scheduler_jobs(entry)
        schedulers.rewind_schedulers(table, entry)
    if evictions:
        _mark_evicted_jobs(table, server, evictions)
    else:
        _mark_drained_jobs(table, server)

    # Store one record per kind of deletion, real losses first, in order of detection.
    by_kind = _group_across_queues(table, by_queue)
    taken_times = acknowledged.exclude_jobs(store, table, later.queues) if by_kind else set()
    if taken_times:
        by_kind = _group_across_queues(table, by_queue)
    free_times = (time_ms for time_ms in count(later.previous_ms) if time_ms not in taken_times)
    deletions = []
    losses = []
    ordered = _order_deletions(table, by_kind, later.end_ms)
    for time_ms, (kind, noticed_ms, groups) in zip(free_times, ordered, strict=False):
        deletion = DeletionDetails(
            kind=kind, base_ms=table.base.time_ms, noticed_ms=noticed_ms, flags_orphans=True
        )
        record, settled = _store_deletion(
            table, groups=groups, later=later, into=into, deletion=deletion, time_ms=time_ms
        )
        deletions.append(record)
        if loss := _build_loss(record, groups):
            came_back = _classify_restart_data(store, table, later, server=server, kind=kind)
            losses.append(replace(loss, file=table.file, came_back=came_back, settled=settled))
    logger.debug("compared with the last export: queues=%d losses=%d", len(by_queue), len(losses))

    adopted = []
    affected_queues = []
    for name, entry in table.entries.items():
        adopted += [(time_ms, name) for time_ms in entry.adopted]
        if any(gap.is_data_loss for gap in entry.gaps):
            affected_queues.append(name)
    return LossFindings(
        accidents=deletions,
        losses=losses,
        missed=[*_iter_missed_events(table, later)],
        adopted=adopted,
        hit=affected_queues,
        overwritten={name: entry.overwritten_after_read for name, entry in table.entries.items()},
    )


def _collect_queue_evidence(
    table: JobTable,
    later: ObservedServerState,
    server: PairedServer,
    followed: Collection[Queue],
    *,
    has_evictions: bool,
) -> None:
    """Update each queue's entry and jobs with the evidence that events do not provide."""
    has_flush = bool(later.counters.flushes_since(table.base.counters))
    for name, entry in table.changed_entries.items():
        entry.has_evictions = has_evictions
        now = later.queues.get(name)
        signs = mistaken_identity.collect_reset_signs(entry, now, has_flush=has_flush)
        may_reuse_ids = bool(table.restart or signs.has_counter_fallen or signs.has_flush)
        with server.select(name) as (conn, queue):
            # An export does not find a queue whose `id` and `meta` were evicted.
            if has_evictions and name not in later.queues:
                evidence.mark_live_jobs(table, entry, conn, queue)
            held_jobs.fill_released_jobs(table, entry)
            held_jobs.find_unseen_releases(table, entry, conn, queue, may_reuse_ids=may_reuse_ids)
            evidence.load_restore_markers(table, entry, conn, queue)
        mistaken_identity.undo_events_of_other_jobs(table, entry, signs)
        evidence.mark_overwritten_jobs(table, entry, now)
        evidence.detect_counter_reset(
            table, entry, now.progress if now else None, is_followed=name in followed
        )
        if entry.inheritors and now:
            with server.select(name) as (conn, queue):
                stranded.mark_stranded_jobs(table, entry, conn, queue)


def _group_across_queues(
    table: JobTable, by_queue: dict[Queue, ServerEvidence]
) -> dict[DeletionKind, dict[Queue, MissingJobGroup]]:
    """Like `_group_missing_jobs`, but use what happened to the other queues as evidence."""
    by_kind = _group_missing_jobs(table, by_queue)
    groups = by_kind.get("obliterate", {}).values()
    loss_times = {group.noticed_ms for group in groups if group.lost}
    if loss_times and any(group.offered for group in groups):
        by_queue = {name: facts._replace(loss_times=loss_times) for name, facts in by_queue.items()}
        by_kind = _group_missing_jobs(table, by_queue)
    obliterated = {
        name: queue_evidence._replace(reset="eviction")
        for name, queue_evidence in by_queue.items()
        if queue_evidence.reset == "obliterate" and not table.entries[name].obliterated_ms
    }
    if "eviction" in by_kind and obliterated:  # an evicted event stream looks the same
        return _group_missing_jobs(table, by_queue | obliterated)
    return by_kind


def _group_by_time(table: JobTable, names: Collection[Queue], limit: int) -> dict[int, list[Queue]]:
    """Group queues by the time of their obliterate. Above `limit`, the oldest groups are merged."""
    times = sorted({table.entries[name].obliterated_ms for name in names})[-limit:]
    groups = defaultdict(list)
    for name in names:
        groups[max(times[0], table.entries[name].obliterated_ms)].append(name)
    return groups


def _order_deletions(
    table: JobTable, by_kind: Mapping[DeletionKind, Mapping[Queue, MissingJobGroup]], end_ms: int
) -> list[tuple[DeletionKind, int, Mapping[Queue, MissingJobGroup]]]:
    """Return the kind, detection time and queues of each record to store.

    Each obliterate that caused no export gets its own record, so that it is undone on its own.
    """
    ranked = {}
    spare_records = max(1, MAX_DELETIONS_PER_EXPORT - len(by_kind))
    for kind, groups in by_kind.items():
        postponed = {
            name: group
            for name, group in groups.items()
            if kind == "obliterate" and table.entries[name].obliterated_ms and not group.lost
        }
        for time_ms, names in _group_by_time(table, postponed, spare_records).items():
            ranked[False, time_ms, ""] = (
                kind,
                min(end_ms, time_ms),
                {name: groups[name] for name in names},
            )
        if rest := {name: groups[name] for name in groups if name not in postponed}:
            noticed_ms = min(end_ms, *(group.noticed_ms or end_ms for group in rest.values()))
            ranked[kind not in DATA_LOSS_KINDS, noticed_ms, kind] = (kind, noticed_ms, rest)
    # A record without jobs would hide the real deletion from `--to before:obliterate`.
    return [
        (kind, noticed_ms, groups)
        for kind, noticed_ms, groups in map(ranked.__getitem__, sorted(ranked))
        if kind != "obliterate" or any(group.doubts for group in groups.values())
    ]


def _classify_restart_data(
    store: Store,
    table: JobTable,
    later: ObservedServerState,
    server: PairedServer,
    kind: DeletionKind,
) -> RestartDataState:
    """Return whether a restart or failover left the server empty or with older data."""
    if kind == "restart":
        return "empty"
    if kind == "rollback" and restarts.has_backed_up_data(
        store, table, later.queues.values(), server
    ):
        return "older"
    return ""


def _group_missing_jobs(
    table: JobTable, by_queue: Mapping[Queue, ServerEvidence]
) -> dict[DeletionKind, dict[Queue, MissingJobGroup]]:
    """Group the missing jobs by kind of deletion and by queue."""
    by_kind: dict[DeletionKind, dict[Queue, MissingJobGroup]] = defaultdict(dict)
    for name, entry in table.changed_entries.items():
        for kind, group in classify.classify_missing_jobs(table, entry, by_queue[name]).items():
            by_kind[kind][name] = group
    for name, entry in table.entries.items():  # queues without jobs lose their settings
        if not any(gap.is_data_loss for gap in entry.gaps):
            continue
        kind = by_queue[name].reset if entry.was_reset else "rollback"
        if kind in by_kind or kind == "restart":
            by_kind[kind].setdefault(name, MissingJobGroup())
    return by_kind


def _mark_drained_jobs(table: JobTable, server: PairedServer) -> None:
    """Mark jobs that ran without data because a drain left their IDs in the wait list."""
    for name, entry in table.changed_entries.items():
        if partial.may_have_drained_ids(table, entry):
            with server.select(name) as (conn, queue):
                partial.mark_stub_jobs(table, entry, conn, queue)


def _mark_evicted_jobs(table: JobTable, server: PairedServer, evictions: int) -> None:
    """Mark the jobs that ran, or may have run, without their data after an eviction."""
    traceless = {}
    unexplained = evictions
    for name, entry in table.changed_entries.items():
        with server.select(name) as (conn, queue):
            partial.exclude_completed_orphans(table, entry, conn, queue)
            traceless[name] = partial.mark_stub_jobs(table, entry, conn, queue)
            unexplained -= partial.count_missing(table, entry)
            unexplained -= partial.count_missing_lists(table, entry)
            unexplained -= partial.mark_childless_parents(table, entry, conn, queue)
    # Jobs that left no hash are suspect only if the known missing jobs do not cover all evictions.
    may_evict_jobs = unexplained > 0 and live.may_any_master_evict_jobs(server.masters)
    changes = "state = 'waiting', presence = 'traceless'"
    for name, entry in table.changed_entries.items():
        for serial in traceless[name] if may_evict_jobs else ():
            table.update(entry, changes, "serial = ? AND state != 'active'", serial)
        # If both of its keys are evicted, a scheduler looks as if the application had removed it.
        if unexplained < evictions:
            entry.unscheduled.clear()
        with server.select(name) as (conn, queue):
            partial.mark_stopped_schedulers(table, entry, conn, queue)


def _collect_server_evidence(
    table: JobTable, later: ObservedServerState, followed: Collection[Queue]
) -> dict[Queue, ServerEvidence]:
    """Collect the server-wide evidence used to classify each queue's missing jobs."""
    before = table.base.counters
    after = later.counters
    has_restarted = table.restart is not None
    flushes = after.flushes_since(before)
    unexplained = table.count_unexplained_removals(after)
    logger.debug("since the last export: restarted=%s flushes=%s", has_restarted, flushes)

    # A flush or restart affects every queue in a database on one master.
    databases: dict[tuple[int | None, str], list[QueueEntry]] = defaultdict(list)
    by_queue = {}
    for name, entry in table.entries.items():
        # The queue was already gone, unless an older snapshot has brought it back.
        if entry.obliterated_ms and name not in later.queues:
            by_queue[name] = ServerEvidence(later.end_ms, "obliterate", None, unexplained)
            continue
        state = later.queues.get(name) or entry.exported
        databases[name.db, state.master if state else ""].append(entry)
    rolled_back = {
        master
        for (_db, master), entries in databases.items()
        if has_restarted and any(_was_rolled_back(table, entry) for entry in entries)
    }
    for (_db, master), entries in databases.items():
        if flushes or has_restarted:
            evidence.propagate_database_reset(table, entries, followed)
        with_jobs = [entry for entry in entries if entry.exported and entry.exported.jobs]
        took_database = all(entry.was_reset for entry in with_jobs)
        reset = verdicts.classify_reset(
            has_restarted=has_restarted, flushes=flushes, took_database=took_database
        )
        # Queues created after the data that the server reloaded are gone entirely.
        if master in rolled_back:
            reset = "rollback"
        for entry in entries:
            now = later.queues.get(entry.name)
            progress = now.progress if now else None
            by_queue[entry.name] = ServerEvidence(
                later.end_ms,
                reset,
                progress,
                unexplained,
                has_reset_statistics=after.was_reset_since(before),
            )
    return by_queue


def _was_rolled_back(table: JobTable, entry: QueueEntry) -> bool:
    """Return whether a queue was rolled back, even if just restored and without events."""
    has_older_events = any(gap.kind == "rollback" for gap in entry.gaps)
    return has_older_events or (entry.was_reset and evidence.has_surviving_job(table, entry))


def _store_deletion(
    table: JobTable,
    groups: Mapping[Queue, MissingJobGroup],
    later: ObservedServerState,
    into: Store,
    deletion: DeletionDetails,
    *,
    time_ms: int,
) -> tuple[ExportRecord, tuple[SettledJobs, ...]]:
    """Store a bulk deletion under `time_ms`. Return its record, and the jobs that are back."""
    kind = deletion.kind
    states = list[ExportQueueState]()
    serials: dict[Queue, list[int]] = {name: [] for name in groups}

    def chunks() -> Iterator[bytes]:
        started = format_time_ms(table.base.time_ms)
        yield export_format.encode(
            ExportHeader(file=table.file, source=ExportSource(), started=started)
        )
        total = 0
        for line in _iter_deletion_lines(
            table, groups, later, states, serials, is_removal=kind == "remove"
        ):
            total += 1
            yield export_format.encode(line)
        yield export_format.encode(ExportFooter(file=table.file, lines=total))

    size, sha256 = storage.upload_deleted_jobs(into, time_ms, chunks())
    completed_counts = [table.count_completed(table.entries[name]) for name in groups]
    unsaved = sum(group.unsaved for group in groups.values())
    deletion = replace(deletion, unsaved=unsaved, ran=tuple(completed_counts))
    record = ExportRecord(
        time_ms=time_ms,
        took_ms=0,
        every_ms=0,
        sources=table.base.sources,
        size=size,
        masters=table.base.masters,
        sha256=sha256,
        queues=tuple(states),
        flushes=later.counters.flushes,
        total_commands=later.counters.total_commands,
        accident=deletion,
    )
    storage.write_record(into, record)
    settled = (
        SettledJobs.from_numbers(
            name, (number for number, job in enumerate(serials[name]) if job in group.restored)
        )
        for name, group in groups.items()
    )
    return record, tuple(filter(None, settled))


def _iter_deletion_lines(
    table: JobTable,
    groups: Mapping[Queue, MissingJobGroup],
    later: ObservedServerState,
    states: list[ExportQueueState],
    serials: Mapping[Queue, list[int]],
    *,
    is_removal: bool,
) -> Iterator[QueueRecord]:
    """Yield a deletion's lines in export order. Append its queues and jobs to the lists."""
    counts: dict[Queue, Counter[str]] = {name: Counter() for name in groups}
    positions = {
        name: _compute_list_positions(table, table.entries[name], group)
        for name, group in groups.items()
    }
    # Children come before their parents, as in an export; a flow is added from its root.
    orders = (
        f"NOT is_parent {_QUEUE_ORDER_SQL}",
        "is_parent ORDER BY is_exported, CASE WHEN is_exported THEN serial ELSE -serial END",
    )
    for condition in orders:
        for name, group in groups.items():
            entry = table.entries[name]
            if not group.doubts:
                continue
            for (serial,) in table.select(entry, "serial", condition):
                if serial not in group.doubts:
                    continue
                job = table.get_job(entry, serial)
                if job is None:
                    continue
                if job.state in LIST_STATES:
                    rank, previous_id = positions[name].get(serial, (0, ""))
                    job = replace(job, place=previous_id, rank=rank)
                counts[name][job.state] += 1
                serials[name].append(serial)
                yield replace(
                    job,
                    doubt=group.doubts[serial] or job.doubt,
                    is_untraced=job.is_untraced or serial in group.untraced,
                    was_restored=serial in group.maybe_done,
                    was_orphaned=serial in group.orphaned,
                )
    for name, group in groups.items():
        # An overwrite takes no scheduler. This copy would hide an intact one in an earlier loss.
        is_overwrite = group.doubts and group.doubts.keys() <= table.entries[name].overwritten
        for line in table.iter_metadata_lines(table.entries[name], is_removal=is_removal):
            if not (is_overwrite and isinstance(line, SchedulerLine)):
                yield line
        now = later.queues.get(name)
        progress, master = (now.progress, now.master) if now else (QueueCounters(), "")
        if now is None and table.entries[name].has_evictions:
            progress = QueueCounters(last_event=table.entries[name].cursor)
        queue_fields = (name.prefix, name.name, name.db or 0, master)
        states.append(ExportQueueState(*queue_fields, dict(counts[name]), progress, progress))


def _compute_list_positions(
    table: JobTable, entry: QueueEntry, group: MissingJobGroup
) -> dict[int, tuple[int, str]]:
    """Map each lost job's serial number to its list position and the preceding job's ID."""
    positions = {}
    previous_id = ""
    columns = "serial, id, presence = 'present' AND state != 'active'"
    rows = (
        table.select(entry, columns, f"state IN {LIST_STATES} {_QUEUE_ORDER_SQL}")
        if group.doubts
        else ()
    )
    for rank, (serial, job_id, is_in_line) in enumerate(rows, start=1):
        if serial in group.doubts:
            positions[serial] = (rank, previous_id)
        if serial in group.doubts or is_in_line:
            previous_id = to_text(job_id)
    return positions


def _build_loss(
    record: ExportRecord, groups: Mapping[Queue, MissingJobGroup]
) -> RecordedLoss | None:
    """Build the loss for a deletion, or None if it only hit completed or individual jobs."""
    deletion = record.accident
    if deletion is None or deletion.kind in ("remove", "del"):
        return None

    # Lost jobs raise an alert. A `clean` is deliberate, so its jobs are only offered for a restore.
    lost = {}
    offered = {}
    for name, group in groups.items():
        if group.lost and deletion.kind != "clean":
            lost[name] = group.lost
        if group.lost or group.offered:
            offered[name] = group.lost + group.offered

    counts = offered | lost
    # Restoring a whole server's loss covers its other queues anyway.
    if lost and deletion.kind in SERVER_WIDE_KINDS:
        counts = lost
    if not counts:
        return None

    restored = tuple(name for name in counts if len(groups[name].restored) == counts[name])
    return RecordedLoss(
        export_ms=record.time_ms,
        kind=deletion.kind,
        noticed_ms=deletion.noticed_ms,
        queues=tuple(counts),
        counts=tuple(counts.values()),
        jobs=sum(counts.values()),
        back=restored,
        reopened=(),
        is_made_up=len(restored) == len(counts),
        is_major=bool(lost) and deletion.kind != verdicts.UNKNOWN,
        is_finished=not lost,
        quiet=tuple(name for name in counts if name not in lost),
    )


def _iter_missed_events(table: JobTable, later: ObservedServerState) -> Iterator[MissedEvents]:
    """Yield the journal's gaps, the rollbacks and the evictions since the export."""
    since_ms = table.base.time_ms
    if table.base.is_journaled:
        for name, entry in table.entries.items():
            if blind_gaps := [gap for gap in entry.gaps if gap.is_blind]:
                yield MissedEvents(since_ms, blind_gaps[-1].time_ms, blind_gaps[0].kind, name)
            elif entry.late_ms and table.has_missing_jobs(entry, "line IS NULL"):
                yield MissedEvents(since_ms, entry.late_ms, "unsaved", name)
    for name, entry in table.entries.items():
        if rollbacks := [gap for gap in entry.gaps if gap.kind == "rollback"]:
            yield MissedEvents(since_ms, rollbacks[-1].time_ms, "set back", name)
    if evictions := later.counters.evictions_since(table.base.counters):
        yield MissedEvents(since_ms, later.end_ms, "evicted", keys=evictions)
