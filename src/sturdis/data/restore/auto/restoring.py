"""Restores the losses of one restart into the live server, without pausing or asking."""

from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import restore_file, scripts
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore import plan as planning
from sturdis.access.bullmq.restore import targets
from sturdis.access.bullmq.rules import Policy
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.reach.reached import Reached
from sturdis.access.redis.client import Link
from sturdis.data.archive import blocked
from sturdis.data.archive.interface import Backup, Loss
from sturdis.data.restore.auto import decision
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.queues import by_loss
from sturdis.data.restore.queues.outcomes import Found, Options, Request
from sturdis.data.restore.queues.run import note_restored, source_of
from sturdis.errors import TargetError
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import FINISHED
from sturdis.queues import restore

OPTIONS = Options(Policy(rerun_active=True), pause=False)


class Restoring:
    """One automatic restore. Repeating it restores no job twice, even at the same time.

    Args:
        backup: Has the jobs.
        request: The backup's address, and the binary for its temporary Redis server.
        server: The server that lacks them.
        checkpoint: Called between two steps; raises to cancel.
    """

    def __init__(
        self, backup: Backup, request: Request, server: Reached, checkpoint: Callable[[], None]
    ) -> None:
        self._backup = backup
        self._request = replace(request, options=OPTIONS, sentinels=server.sentinels)
        self._source = source_of(backup, request.store)
        self._server = server
        self._checkpoint = checkpoint

    def run(self, losses: Sequence[Loss], started: AutoRestore) -> AutoRestore:
        """Restore the losses, and return the record of the result.

        Raises:
            SturdisError: As for a restore of queues.
        """
        record = replace(started, state="restored", jobs=0)
        with self._server.link() as link, scripts.allowed(link, "cannot read the queues"):
            for loss in losses:
                with temporary_folder("auto-restore") as folder:
                    path = folder / "lost.jsonl"
                    request = by_loss.request_for(loss, self._request)
                    found = self._source.find(request, link, path, lambda _step: self._checkpoint())
                    if not found.outcomes:
                        continue
                    if reason := self._obstacle(link, path, started):
                        return replace(started, state="failed", reason=reason)
                    record = self._write(link, path, found, record)
        return record

    def check(self, record: AutoRestore) -> blocked.Checked:
        """Find and record the parents and schedulers that a finished restore has left stuck."""
        with self._server.link() as link, scripts.allowed(link, "cannot read the queues"):
            checked = blocked.check(link, record.queues)
            blocked.record(self._backup.store, link, checked)
        return checked

    @staticmethod
    def _obstacle(link: Link, path: Path, started: AutoRestore) -> str:
        """Check the server again, since finding the jobs has taken some time."""
        facts = live.facts(link, with_flushes=True)
        if facts is None or facts.run_id != started.run_id:
            raise TargetError(
                "target.unreachable",
                "the server restarted again",
                why="its run_id changed while the lost jobs were read from the backup",
                do="check the server's log",
            )
        if started.cause == "restart" and (
            reason := decision.later_deletion(facts, _newest_ms(path))
        ):
            return reason
        size = path.stat().st_size
        return decision.deletion_since_start(facts) or decision.lack_of_memory(facts, size)

    def _write(self, link: Link, path: Path, found: Found, before: AutoRestore) -> AutoRestore:
        saved = restore_file.read(path)
        plan = planning.plan(link, path, saved, targets.Options())
        result = restore.restore(link, path, saved, lambda _jobs: self._checkpoint())
        note_restored(link, found.outcomes)
        by_state = [(state, jobs) for (_queue, state), jobs in plan.jobs.items()]
        finished = sum(jobs for state, jobs in by_state if state in FINISHED)
        reused = sum(outcome.jobs["reused"] for outcome in found.outcomes)
        skipped = len(result.conflicts) + len(result.duplicates) + result.in_flows
        return replace(
            before,
            jobs=before.jobs + max(0, result.back - finished),
            schedulers=before.schedulers + result.schedulers,
            were_active=before.were_active
            + sum(jobs for state, jobs in by_state if state == "active"),
            new_ids=before.new_ids + len(result.renamed),
            left_out=before.left_out + reused + skipped,
            paused=(*before.paused, *plan.pauses),
        )


def _newest_ms(path: Path) -> int:
    """Return when the newest job of a file was added."""
    jobs = (line for _offset, line in restore_file.lines(path) if isinstance(line, JobLine))
    timestamps = (job.fields["timestamp"] for job in jobs)
    return max((int(text) for text in timestamps if text.isdecimal()), default=0)


def request(address: str, program: str | None) -> Request:
    """Return the request that `Restoring` takes."""
    return Request(address, (), Latest(), server=program)
