"""Reads the queues from a backup as they were just before a restart."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import restore_file, rules
from sturdis.access.bullmq.export_format import JobLine, QueueRecord, SchedulerLine
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local.memory_guard import MemoryGuard
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.exports.settled import get_settled_jobs
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.status.interface import Backup
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.ledger import lines, table
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.restore import plan
from sturdis.data.restore.queues.bulk_deletions import RestartEvent
from sturdis.data.restore.queues.stream import make_temp_server_factory
from sturdis.errors import ServerError, suppress_codes
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.identity import list_job_ids
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.queues import export_run

BULL_PAUSE_LIMIT = (
    "Bull does not record a pause or resume, so a restore can revert one made since the restart"
)

EXPORT_MODE_LIMIT = (
    "export mode cannot date a change without a job event, such as updateData, so a correction "
    "can revert one made since the restart"
)

UNTRACKED_LIMIT = (
    "without key tracking, export mode does not see changes without a job event, such as "
    "updateData, changePriority, clean, or a removal in Bull"
)

LineSink = Callable[[Iterable[QueueRecord]], None]


class ComparisonRequest(Struct, frozen=True):
    """How to read the backup."""

    address: str
    program: str | None
    """The temporary server's binary, or None to use an installed one."""
    checkpoint: Callable[[], None] = lambda: None
    """Called between steps. It raises to cancel."""


class BackupEnd(Struct, frozen=True, kw_only=True):
    """How far the backup had followed the server before it restarted."""

    since_ms: int
    """When the last chain or export began."""
    time_ms: int
    file: str
    last_events: Mapping[Queue, str]
    replication_id: str = ""
    offsets: range = range(0)
    """The restorable offsets before the end."""
    unread_jobs: frozenset[tuple[Queue, str]] = frozenset()
    """The jobs and schedulers whose state at the end is unknown."""
    lost_queues: Sequence[losses.LostQueue] = ()
    """In replication mode, the jobs of open losses. The application has not removed them."""
    followed_queues: frozenset[Queue] | None = None
    """In export mode, the queues without a gap in their change log."""
    is_untracked: bool = False
    """Whether changes without an event can be missing."""
    newest_ms: int = 0
    """In export mode, the latest timestamp of any job, even of one that was removed."""


def find_last_restart(backup: Backup, since_ms: int, started_ms: int) -> RestartReport | None:
    """Return a pending report for the backup's last restart, if it is recent enough."""
    store = backup.store
    if backup.kind == "stream":
        chains = [chain for chain in segments.load_chains(store) if chain.snapshots]
        steps: Iterable[tuple[str, int, bool]] = (
            (before.name, after.started_ms, _is_new_history(store, before, after))
            for after, before in pairwise(reversed(chains))
        )
    else:
        records = storage.iter_newest_records(store, storage.list_objects(store).times)
        steps = (
            (str(before.time_ms), after.time_ms, _has_restarted(before, after))
            for after, before in pairwise(records)
        )
    for point, noticed_ms, is_restart in steps:
        if noticed_ms < since_ms:
            break
        if is_restart:
            return RestartReport(
                point=point, restart_ms=started_ms, noticed_ms=noticed_ms, is_pending=True
            )
    return None


def _has_restarted(before: ExportRecord, after: ExportRecord) -> bool:
    """Compare the run IDs. If the server hides them, only its events can show a restart."""
    if before.run_ids or after.run_ids:
        return before.run_ids != after.run_ids
    return any(gap.cause == "set back" and gap not in before.missed for gap in after.missed)


def _is_new_history(store: Store, before: Chain, after: Chain) -> bool:
    return RestartEvent.from_chain_end(store, before).history[: len(after.history)] != after.history


def read_from_stream(
    store: Store, report: RestartReport, request: ComparisonRequest, add: LineSink
) -> BackupEnd:
    """Read the end of the chain before the restart."""
    chain = next((c for c in segments.load_chains(store) if c.name == report.point), None)
    if chain is None or not chain.snapshots:
        raise plan.no_snapshot_error()
    end = RestartEvent.from_chain_end(store, chain)
    return BackupEnd(
        since_ms=chain.started_ms,
        time_ms=end.time_ms,
        file=losses.compute_file_id(end.history, end.end),
        last_events=read_position(plan.AtOffset(end.offset, end.history), request, add),
        replication_id=end.history,
        offsets=range(chain.snapshots[0].offset, end.offset),
        lost_queues=loss_detection.load_updated_review(store).lost_at_end.get(chain.name, ()),
    )


def read_position(
    position: plan.AtOffset, request: ComparisonRequest, add: LineSink
) -> dict[Queue, str]:
    """Export a point of the stream from a temporary server, and return each queue's last event."""
    guard = MemoryGuard(_build_memory_error)

    def check_step(_step: object) -> None:
        guard.raise_if_exhausted()
        request.checkpoint()

    start_server = make_temp_server_factory(request.address, request.program, check_step)
    last_events = {}
    with guard.running(), start_server(position) as conn:
        for queue in read_server(conn, check_step, add).queues:
            with keyspace.using_database(conn, queue.db):
                progress = live.read_progress(conn, queue)
            last_events[replace(queue, db=queue.db or None)] = progress.last_event
    return last_events


def read_server(
    conn: RedisConnection, progress: Callable[[int], None], add: LineSink
) -> export_run.QueueExportResult:
    """Export all of a server's queues."""
    with temporary_folder("compare") as folder:
        path = folder / "queues.jsonl"
        result = export_run.export(conn, path, progress=progress, skips_large=True)
        add(line for _offset, line in restore_file.iter_queue_lines(path))
    return result


def _build_memory_error(why: str) -> ServerError:
    what = "there is too little memory to load the backup"
    return ServerError("server.no_memory", what, why=why, do="add memory")


def read_from_exports(
    store: Store, report: RestartReport, request: ComparisonRequest, add: LineSink
) -> BackupEnd:
    """Apply the change log to the last export, up to the restart."""
    base = storage.read_record(store, int(report.point))
    with temporary_database(table.SCHEMA) as database:
        period = Period(database, base)
        ledger = period.ledger
        period.load(storage.read_lines(store, base, request.checkpoint))
        end_ms, is_untracked = _replay_until_restart(store, period, report, request.checkpoint)
        unread_jobs = {*_iter_lost_ids(store, base, ledger)}
        newest_query = "SELECT coalesce(max(CAST(timestamp AS INTEGER)), 0) FROM jobs"
        (newest_ms,) = database.execute(newest_query).fetchone()
        for name, queue in ledger.queues.items():
            add(_iter_jobs(ledger, queue))
            add(lines.iter_metadata(ledger, queue))
            is_unread = f"line IS NULL AND NOT is_removed AND state NOT IN {FINISHED_STATES}"
            unread_jobs |= {
                (name, to_text(job)) for (job,) in ledger.select(queue, "id", is_unread)
            }
    followed_queues = (
        name
        for name, queue in ledger.queues.items()
        if base.is_journaled and not (queue.wipes or queue.is_blind_after(0))
    )
    return BackupEnd(
        since_ms=base.time_ms,
        time_ms=end_ms,
        file=ledger.file,
        last_events={name: queue.cursor for name, queue in ledger.queues.items()},
        unread_jobs=frozenset(unread_jobs),
        followed_queues=frozenset(followed_queues),
        is_untracked=is_untracked,
        newest_ms=newest_ms,
    )


def _iter_lost_ids(
    store: Store, base: ExportRecord, ledger: table.Ledger
) -> Iterator[tuple[Queue, str]]:
    """Yield the jobs and schedulers of open losses. The application has not removed them."""
    for loss in retention.list_unresolved_losses(base, storage.list_objects(store)):
        numbers = Counter[Queue]()
        with suppress_codes(*UNREADABLE_ERROR_CODES):
            for line, _content in storage.read_lines(store, storage.read_loss_record(store, loss)):
                if (name := restore_file.get_line_queue(line)) not in loss.queues:
                    continue
                if isinstance(line, JobLine):
                    numbers[name] += 1
                    is_replaced = numbers[name] - 1 in get_settled_jobs(loss.replaced, name)
                    if line.doubt in ("removed", "reused") or is_replaced:
                        continue
                    if _has_successor(ledger, line, loss.noticed_ms):
                        continue
                    ids = list_job_ids(to_bytes(line.id), to_bytes(line.fields["timestamp"]))
                    yield from ((name, to_text(job)) for job in ids)
                elif isinstance(line, SchedulerLine):
                    queue = ledger.queues.get(name)
                    if not (queue and ledger.get_metadata(queue, line.kind, line.id)):
                        yield name, line.id


def _has_successor(ledger: table.Ledger, job: JobLine, since_ms: int) -> bool:
    """Return whether a job that was added after a loss has replaced a lost one."""
    queue = ledger.queues.get(restore_file.get_line_queue(job))
    if queue is None or not (since_ms and rules.is_deduplicated(job)):
        return False
    is_later = "deduplication = ? AND CAST(timestamp AS INTEGER) >= ?"
    rows = ledger.select(queue, "timestamp", is_later, to_bytes(job.fields["deid"]), since_ms)
    return any(rules.is_duplicate_at(job, int(timestamp)) for (timestamp,) in rows)


def _replay_until_restart(
    store: Store, period: Period, report: RestartReport, checkpoint: Callable[[], None]
) -> tuple[int, bool]:
    """Return the time of the last change, and whether keys were untracked before the restart.

    A queue's log ends at its first gap or interruption after the restart.
    """
    end_ms, is_tracked = period.base.time_ms, period.is_tracking_confirmed
    interrupted: set[Queue] = set()
    # Two exports can follow a restart at once, and the second merges these segments.
    for segment in history.read_since(store, period.base.time_ms):
        checkpoint()
        blocks = []
        for block in segment.blocks:
            if (block.gap or block.is_interrupted) and block.time_ms >= report.restart_ms:
                interrupted.add(block.name)
            if block.name not in interrupted and block.time_ms < report.noticed_ms:
                # A queue whose events continue has no gap, but its settings can have gone back.
                blocks.append(replace(block, settings=None) if interrupted else block)
                end_ms = end_ms if interrupted else max(end_ms, block.time_ms)
        if blocks or segment.time_ms < report.restart_ms:
            period.replay(replace(segment, blocks=blocks))
        else:
            period.segments.add(segment.name)
        if segment.time_ms < report.restart_ms:
            end_ms, is_tracked = max(end_ms, segment.time_ms), period.is_tracking_confirmed
    return end_ms, not is_tracked


def _iter_jobs(ledger: table.Ledger, queue: QueueHistory) -> Iterator[JobLine]:
    condition = "NOT (is_removed OR is_displaced) AND cause IS NULL AND state != ?"
    condition += " ORDER BY changed, serial"
    rows = ledger.select(queue, "serial, state, event, detail", condition, table.SUPERSEDED)
    for serial, state, event, result in rows:
        job = lines.get_job(ledger, queue, serial)
        if job and state == "completed" and job.state != state:  # such jobs are not read again
            finished_on = str(event_sort_key(event)[0])
            outcome = {"finishedOn": finished_on, "returnvalue": to_text(result or b"null")}
            job = replace(job, state=state, place=finished_on, fields={**job.fields, **outcome})
            job = rules.prepare_for_restore(job, "ran", 0)
        if job and not _is_deleted_on_finish(job):
            yield job


def _is_deleted_on_finish(job: JobLine) -> bool:
    option = {"completed": "removeOnComplete", "failed": "removeOnFail"}.get(job.state)
    return option is not None and identity.parse_options(job.fields.get("opts")).get(option) is True
