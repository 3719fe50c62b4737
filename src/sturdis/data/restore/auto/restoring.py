"""Restores jobs lost in a restart to the live server, without pausing or prompting."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import history, restore_file, scripts
from sturdis.access.bullmq.rules import Policy
from sturdis.access.connect.connected_server import Reached
from sturdis.access.local import clock
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import Link
from sturdis.data.archive import blocked
from sturdis.data.archive.interface import Backup, Loss
from sturdis.data.archive.restores import Outage
from sturdis.data.restore.auto import decision, files
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.auto.decision import ServerFacts
from sturdis.data.restore.auto.jobs import Doubts
from sturdis.data.restore.plan import Latest, parse_moment
from sturdis.data.restore.queues import by_loss
from sturdis.data.restore.queues.outcomes import Options, Request
from sturdis.data.restore.queues.run import note_restored, source_of
from sturdis.errors import TargetError
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import FINISHED
from sturdis.queues import restore

OPTIONS = Options(Policy(rerun_active=True), pause=False)

PROGRESS_MS = 5_000


class Progress(Struct, frozen=True):
    """Progress of a long-running restore. Both counts include finished jobs."""

    restored: int
    total: int
    """0 while the jobs are being read from the backup."""


class Restoring:
    """A single automatic restore. Repeated or concurrent runs never duplicate jobs.

    Args:
        backup: The backup to restore from.
        request: The backup's address, and the binary for the temporary Redis server.
        server: The server to restore to.
        checkpoint: Called between steps. Can cancel the restore by raising an exception.
        report: Called with progress every few seconds.
    """

    def __init__(
        self,
        backup: Backup,
        request: Request,
        server: Reached,
        checkpoint: Callable[[], None],
        report: Callable[[Progress], None],
    ) -> None:
        self._backup = backup
        self._request = replace(request, options=OPTIONS, sentinels=server.sentinels)
        self._source = source_of(backup, request.store)
        # Replication mode backs up all databases, regardless of the one in the URL.
        self._server = server.without_db() if backup.kind == "stream" else server
        self._checkpoint = checkpoint
        self._report = report
        self._reported_ms = clock.now_ms()

    def run(self, losses: Sequence[Loss], started: AutoRestore, outage: Outage) -> AutoRestore:
        """Restore the given losses and the record's other restore points, and return the result.

        Raises:
            SturdisError: As for a restore of queues.
        """
        record = replace(started, state="restored", jobs=0)
        with (
            self._server.link() as conn,
            scripts.allowed(conn, "cannot read the queues"),
            temporary_folder("auto-restore") as folder,
        ):
            splits = []
            for number, (request, is_open) in enumerate(self._build_requests(losses, started)):
                path = folder / f"{number}.jsonl"
                search_result = self._source.find(
                    request, conn, path, lambda _step: self._report_progress(0, 0)
                )
                if not search_result.outcomes:
                    continue
                rerun_risk = Doubts(started.doubtful_until_ms, had_data=not started.started_empty)
                split = files.split(path, rerun_risk, with_unfinished=is_open)
                if reason := _find_obstacle(_read_facts(conn, started), outage, split):
                    return replace(started, state="failed", reason=reason)
                restored_count = record.jobs + record.finished
                record = self._restore_file(conn, split.urgent, record, restored_count + split.jobs)
                note_restored(conn, search_result.outcomes)
                for outcome in search_result.outcomes:  # otherwise the loss stays unresolved
                    history.note_replaced(conn, outcome.queue, outcome.added_again)
                record = replace(
                    record,
                    may_have_run=record.may_have_run + split.withheld,
                    left_out=record.left_out
                    + sum(queue.jobs["reused"] for queue in search_result.outcomes),
                    queues=record.queues
                    or tuple(outcome.queue for outcome in search_result.outcomes),
                )
                splits.append(split)
            total = sum(split.jobs for split in splits)
            for split in splits:
                record = self._restore_file(conn, split.history, record, total)
            _read_facts(conn, started)  # a proxy may have kept the connection through a restart
        return decision.conclude(record)

    def check(self, record: AutoRestore) -> blocked.Checked:
        """Find and record the parents and schedulers that a finished restore has left stuck."""
        with self._server.link() as conn, scripts.allowed(conn, "cannot read the queues"):
            result = blocked.check(conn, record.queues)
            blocked.record(self._backup.store, conn, result)
        return result

    def _build_requests(
        self, losses: Sequence[Loss], record: AutoRestore
    ) -> Iterator[tuple[Request, bool]]:
        """Yield a request for each restore point, and whether its loss is still unresolved."""
        request = replace(self._request, started_empty=record.started_empty)
        # The newest first: restored jobs go to the front, so the oldest then run first.
        by_point = {loss.point: loss for loss in sorted(losses, key=lambda loss: -loss.time_ms)}
        for loss in by_point.values():
            yield by_loss.request_for(loss, request), True
        # A loss closes once its unfinished jobs are back, although finished ones may be missing.
        options = replace(OPTIONS, again=True)
        for point in record.points:
            if point not in by_point:
                restore_point = parse_moment(point)
                yield replace(request, wanted=restore_point, only=True, options=options), False

    def _restore_file(self, conn: Link, path: Path, record: AutoRestore, total: int) -> AutoRestore:
        if not path.stat().st_size:
            return record
        restored_count = record.jobs + record.finished
        export = restore_file.read(path)
        result = restore.restore(
            conn, path, export, lambda jobs: self._report_progress(restored_count + jobs, total)
        )
        finished = sum(result.by_state[state] for state in FINISHED)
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
        if clock.now_ms() - self._reported_ms >= PROGRESS_MS:
            self._reported_ms = clock.now_ms()
            self._report(Progress(restored, total))


def _read_facts(conn: Link, record: AutoRestore) -> ServerFacts:
    """Read the server's process info, and raise an error if it has restarted again."""
    facts = live.facts(conn, with_flushes=True)
    if facts is None or facts.run_id != record.run_id:
        raise TargetError(
            "target.unreachable",
            "the server restarted again",
            why="its run_id changed during the restore",
            do="check the server's log",
        )
    return facts


def _find_obstacle(server: ServerFacts, outage: Outage, split: files.Split) -> str:
    """Check the server again, since finding the jobs has taken some time."""
    size = split.urgent.stat().st_size + split.history.stat().st_size
    return (
        decision.later_deletion(outage, split.newest_ms)
        or decision.deletion_since_start(server)
        or decision.lack_of_memory(server, size)
    )


def request(address: str, program: str | None) -> Request:
    """Build the base request for an automatic restore."""
    return Request(address, (), Latest(), server=program)
