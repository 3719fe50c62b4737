"""Restores jobs lost in a restart to the live server, without prompting."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import history, restore_file, scripts
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.bullmq.rules import RestorePolicy, is_added_later
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.local.memory_guard import MemoryGuard
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.restores import Outage
from sturdis.data.archive.status import blocked
from sturdis.data.archive.status.interface import Backup, OpenLoss
from sturdis.data.restore.auto import decision, files
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.auto.decision import ServerProcessInfo
from sturdis.data.restore.auto.jobs import RerunRisk
from sturdis.data.restore.plan import Latest, parse_moment
from sturdis.data.restore.queues import by_loss
from sturdis.data.restore.queues.outcomes import (
    QueueRestoreOptions,
    QueueRestoreRequest,
    SearchResult,
)
from sturdis.data.restore.queues.run import WriteContext, restore_lost_jobs
from sturdis.errors import ServerError, TargetError
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes
from sturdis.queues import restore

PROGRESS_INTERVAL_MS = 5_000

EARLIER_RESTORE_REASON = "they may have run after an earlier restore"

FOREIGN_N8N_REASON = (
    "they may belong to another deployment, and n8n's queue cannot be paused until you have checked"
)


class AutoRestoreProgress(Struct, frozen=True):
    """Progress of a long-running restore. Both counts include finished jobs."""

    restored: int
    total: int
    """Total number of jobs, or 0 while they are still being read from the backup."""


class AutoRestoreAttempt:
    """A single automatic restore. Repeated or concurrent runs never duplicate jobs.

    Args:
        backup: The backup to restore from.
        request: The backup's address, the options, and the temporary server's binary.
        server: The server to restore to.
        checkpoint: Called between steps. Can cancel the restore by raising an exception.
        report: Called with progress every few seconds.
    """

    def __init__(
        self,
        backup: Backup,
        request: QueueRestoreRequest,
        server: ConnectedServer,
        checkpoint: Callable[[], None],
        report: Callable[[AutoRestoreProgress], None],
    ) -> None:
        self._backup = backup
        self._request = replace(request, sentinels=server.sentinels)
        # Replication mode backs up all databases, regardless of the one in the URL.
        self._server = server.without_db() if backup.kind == "stream" else server
        self._checkpoint = checkpoint
        self._report = report
        self._reported_ms = clock.now_ms()

    def run(self, losses: Sequence[OpenLoss], started: AutoRestore, outage: Outage) -> AutoRestore:
        """Restore the given losses and the record's other restore points, and return the result.

        Raises:
            SturdisError: Same as a manual queue restore, or `server.no_memory`.
        """
        record = replace(started, state="restored", jobs=0, has_written=True)
        untouched = [*map(parse_moment, started.untouched_points)]
        splits: list[files.SplitExport] = []

        def write_urgent_jobs(
            path: Path, found: SearchResult, writing: WriteContext, *, until_ms: int, is_open: bool
        ) -> AutoRestore | None:
            """Restore the jobs that workers wait for, or return the record of a refusal."""
            nonlocal record, started
            outcomes = found.outcomes
            # After a restart, a receipt with another address can still be of this server.
            is_in_doubt = bool(found.doubts.other_targets)
            rerun_risk = RerunRisk(
                clock.now_ms() if is_in_doubt else until_ms,
                had_data=not started.started_empty,
                may_have_cancellations=any(outcome.may_have_cancellations for outcome in outcomes),
            )
            split = files.split_export(path, rerun_risk, with_unfinished=is_open)
            if reason := _recheck_preconditions(_read_facts(conn, started), outage, split):
                return replace(started, state="failed", reason=reason)
            if any(one.is_n8n and one.may_be_foreign(self._request.options) for one in outcomes):
                return replace(started, state="skipped", reason=FOREIGN_N8N_REASON)
            if not started.has_written:  # from here on, workers may run the jobs
                started = replace(started, has_written=True)
                restores.update(self._backup.store, started)
            accounted = {outcome.queue.base: outcome.accounted for outcome in outcomes}
            for base, job in split.withheld_ids:
                accounted.get(base, {}).pop(job, None)
            total = record.jobs + record.finished + split.jobs
            with writing(conn, None) as check:
                record = self._restore_file(
                    conn, split.urgent, split.urgent_summary, record, total, require_intact=check
                )
            held = (outcome.queue for outcome in outcomes if outcome.pause_as)
            skipped = _count_restored_before(found)
            if skipped or (is_in_doubt and split.withheld):
                record = replace(record, reason=EARLIER_RESTORE_REASON)
            record = replace(
                record,
                held=tuple(dict.fromkeys((*record.held, *held))),
                may_have_run=record.may_have_run + split.withheld + skipped,
                left_out=record.left_out + sum(outcome.jobs["reused"] for outcome in outcomes),
                queues=record.queues or tuple(outcome.queue for outcome in outcomes),
            )
            splits.append(split)
            return None

        with (
            self._server.link() as conn,
            scripts.translate_redis_errors(conn, "cannot read the queues"),
            temporary_folder("auto-restore") as folder,
        ):
            for number, (request, is_open) in enumerate(self._build_requests(losses, started)):
                path = folder / f"{number}.jsonl"
                until_ms = 0 if request.wanted in untouched else started.doubtful_until_ms
                _found, refusal = restore_lost_jobs(
                    self._backup,
                    request,
                    self._server,
                    path,
                    mode="automatic",
                    searching=self._guard_search(conn),
                    write=partial(write_urgent_jobs, path, until_ms=until_ms, is_open=is_open),
                    warn=lambda _error: None,  # the backup process reports an unwritable location
                )
                if refusal:
                    return refusal
            total = sum(split.jobs for split in splits)
            for split in splits:
                record = self._restore_file(
                    conn, split.history, split.history_summary, record, total=total
                )
            _read_facts(conn, started)  # a proxy may have kept the connection through a restart
        return decision.finalize_record(record)

    def check(self, record: AutoRestore) -> blocked.StuckCheckResult:
        """Find and record parent jobs and schedulers left stuck after a restore."""
        with (
            self._server.link() as conn,
            scripts.translate_redis_errors(conn, "cannot read the queues"),
        ):
            result = blocked.check(conn, record.queues)
            blocked.record(self._backup.store, conn, result)
        return result

    @contextmanager
    def _guard_search(
        self, conn: RedisConnection
    ) -> Iterator[tuple[RedisConnection, Callable[[object], None]]]:
        """Guard the temporary server of replication mode. Yield `conn` and a progress callback."""
        guard = MemoryGuard(_build_memory_error)

        def report_step(_step: object) -> None:
            guard.raise_if_exhausted()
            self._report_progress(0, 0)

        with guard.running() if self._backup.kind == "stream" else nullcontext():
            yield conn, report_step

    def _build_requests(
        self, losses: Sequence[OpenLoss], record: AutoRestore
    ) -> Iterator[tuple[QueueRestoreRequest, bool]]:
        """Yield a request for each restore point, and whether its loss is still unresolved."""
        request = replace(self._request, started_empty=record.started_empty)
        # Restore the newest first. Restored jobs go to the front, so the oldest will run first.
        by_point = {loss.point: loss for loss in sorted(losses, key=lambda loss: -loss.time_ms)}
        for loss in by_point.values():
            yield by_loss.build_loss_request(loss, request), True
        # A loss is resolved once its unfinished jobs are restored, but finished ones may be
        # missing.
        options = replace(request.options, again=True)
        for point in record.points:
            if point not in by_point:
                restore_point = parse_moment(point)
                yield replace(request, wanted=restore_point, only=True, options=options), False

    def _restore_file(
        self,
        conn: RedisConnection,
        path: Path,
        export: restore_file.ExportSummary,
        record: AutoRestore,
        total: int,
        *,
        require_intact: Callable[[], None] = lambda: None,
    ) -> AutoRestore:
        if not path.stat().st_size:
            return record
        restored_count = record.jobs + record.finished
        result = restore.restore(
            conn,
            path,
            export,
            lambda jobs: self._report_progress(restored_count + jobs, total),
            after_restart=True,
            require_intact=require_intact,
        )
        _mark_added_again(conn, path, result.conflicts)
        finished = sum(result.by_state[state] for state in FINISHED_STATES)
        skipped = len(result.conflicts) + len(result.duplicates) + result.in_flows
        return replace(
            record,
            jobs=record.jobs + result.back - finished,
            finished=record.finished + finished,
            schedulers=record.schedulers + result.schedulers,
            were_active=record.were_active + result.by_state["active"],
            new_ids=record.new_ids + len(result.renamed),
            left_out=record.left_out + skipped,
            paused=(*record.paused, *result.paused),
        )

    def _report_progress(self, restored: int, total: int) -> None:
        self._checkpoint()
        if clock.now_ms() - self._reported_ms >= PROGRESS_INTERVAL_MS:
            self._reported_ms = clock.now_ms()
            self._report(AutoRestoreProgress(restored, total))


def _mark_added_again(conn: RedisConnection, path: Path, conflicts: Sequence[Conflict]) -> None:
    """Close the loss of each job whose custom ID a newer job has taken since the search."""
    ids = {conflict.id for conflict in conflicts}
    for _offset, job in restore_file.iter_queue_lines(path) if ids else ():
        if not isinstance(job, JobLine) or job.id not in ids or has_generated_id(job):
            continue
        queue = restore_file.get_line_queue(job)
        timestamp = job.fields["timestamp"]
        with keyspace.using_database(conn, queue.db):
            current = conn.call("HGET", queue.key(to_bytes(job.id)), "timestamp")
        if isinstance(current, bytes) and is_added_later(current, to_bytes(timestamp)):
            history.record_replaced_jobs(conn, queue, [(job.id, timestamp, job.file)])


def _build_memory_error(why: str) -> ServerError:
    return ServerError(
        "server.no_memory",
        "the backup process has too little memory for the restore",
        why=why,
        do="add memory, or run `restore` on a larger machine",
    )


def _read_facts(conn: RedisConnection, record: AutoRestore) -> ServerProcessInfo:
    """Read the server's process info, and raise an error if it has restarted again."""
    facts = live.read_process_info(conn, with_flushes=True)
    if facts is None or facts.run_id != record.run_id:
        raise TargetError(
            "target.unreachable",
            "the server restarted again",
            why="its run_id changed during the restore",
            do="check the server's log",
        )
    return facts


def _recheck_preconditions(
    server: ServerProcessInfo, outage: Outage, split: files.SplitExport
) -> str:
    """Recheck the server, since it may have changed during the search for lost jobs."""
    size = split.urgent.stat().st_size + split.history.stat().st_size
    return (
        decision.check_later_deletion(outage, split.newest_ms)
        or decision.check_flush_or_eviction(server)
        or decision.check_free_memory(server, size)
    )


def build_options(
    provisional_ms: int, losses: Sequence[OpenLoss], outage: Outage
) -> QueueRestoreOptions:
    """Return the options of an automatic restore, which only pauses another deployment's jobs."""
    lost_ms = min((outage.last_contact.current_ms, *(loss.time_ms for loss in losses)))
    may_be_foreign = provisional_ms and lost_ms <= provisional_ms
    return QueueRestoreOptions(
        RestorePolicy(rerun_active=True),
        pause=None if may_be_foreign else False,
        provisional_ms=provisional_ms,
    )


def build_request(address: str, program: str | None) -> QueueRestoreRequest:
    """Build the base request for an automatic restore."""
    return QueueRestoreRequest(address, (), Latest(), server=program)


def _count_restored_before(search: SearchResult) -> int:
    """Count the jobs that are withheld because an earlier restore has written them."""
    outcomes = (outcome for outcome in search.outcomes if outcome.has_withheld_jobs)
    return sum(outcome.jobs["restored_before"] for outcome in outcomes)
