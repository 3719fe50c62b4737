"""Checks the lost jobs that the server marks as restored, although the stream has not shown it."""

from collections.abc import Sequence

from sturdis.access.bullmq.history import filter_markers, iter_records
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.records.losses import RestoreMarkers
from sturdis.data.archive.stream.loss import restored_jobs
from sturdis.data.archive.stream.loss.repeat_deletions import (
    DeletionEvidence,
    RestorePlacement,
    iter_written_jobs,
)
from sturdis.data.archive.stream.loss.restored_jobs import JobHashes, RestoredJob
from sturdis.data.restore.queues.earlier_restores import could_have_started
from sturdis.data.restore.queues.history import QueueReplayState
from sturdis.data.restore.queues.job_records import DeletedJob
from sturdis.data.restore.queues.lost_jobs import LineLoader, build_job_line
from sturdis.data.restore.queues.replay import StreamReplay
from sturdis.model.bullmq.identity import get_scheduler_prefix
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_text


def check_marked_jobs(
    replay: StreamReplay, target: RedisConnection, file: str, *, again: bool, is_behind: bool
) -> None:
    """Flag the marked jobs that may have been deleted again, and unflag the others.

    Raises:
        RefusedError: The user lacks permission to read a queue.
    """
    with Masters(target) as masters:
        queues = [
            _MarkedJobs(target, queue, replay.histories[queue], [*filter_markers(fields, file)])
            for queue, fields in iter_records(masters, replay.histories)
            if fields
        ]
    for jobs in queues:
        jobs.find_unexplained()
    doubtful = [jobs for jobs in queues if jobs.was_deleted or (is_behind and jobs.is_emptied)]
    # If there are such queues, `again` is the answer to them, and the others' jobs have run.
    if again and not doubtful:
        doubtful = [jobs for jobs in queues if jobs.unexplained]
    for jobs in doubtful:
        jobs.flag(replay.exports.load, again=again)
    # To write one marked job again, the restore has to ignore the markers of all queues.
    for jobs in queues if doubtful else ():
        jobs.settle_others()


class _MarkedJobs:
    """A queue's lost jobs that have a restore marker, and what the server has under their IDs."""

    def __init__(
        self,
        conn: RedisConnection,
        queue: Queue,
        history: QueueReplayState,
        marks: Sequence[tuple[bytes, bytes]],
    ) -> None:
        self._conn = conn
        self._queue = queue
        self._history = history
        lost = [loss for loss in history.losses if loss.fate in ("lost", "added again")]
        with keyspace.using_database(conn, queue.db):
            marked = {*RestoreMarkers().read(marks)}
            self._written = {*iter_written_jobs(marks)}
            self._placement = RestorePlacement.parse(marks)
            jobs = ((_identify(loss), loss) for loss in lost)
            self._losses = {job: loss for job, loss in jobs if job.identity in marked}
            self._hashes = restored_jobs.locate_jobs(conn, queue, [*self._losses])
        self.unexplained: list[RestoredJob] = []
        """The jobs that are gone, although no event shows that they have run."""
        self.was_deleted = False

    @property
    def is_emptied(self) -> bool:
        """Whether no job is left waiting. Only the backup can tell if workers took them all."""
        return bool(self.unexplained) and not any(map(self._is_waiting, self._hashes.items()))

    def find_unexplained(self) -> None:
        """Set `unexplained` and `was_deleted`, and unflag all marked jobs."""
        # A job that is not written again needs no pause.
        for loss in self._losses.values():
            loss.may_have_run = loss.was_restored = False
        written = (job for job in self._losses if job.identity in self._written)
        missing = [job for job in written if self._hashes[job].is_missing]
        if not missing:
            return
        evidence = self._read_evidence(missing)
        self.unexplained = [
            job
            for job in missing
            if evidence.has_counter_fallen or _runs_once(self._losses[job])
            if not evidence.may_have_ended(*job.identity)
        ]
        self.was_deleted = any(evidence.was_deleted(*job.identity) for job in self.unexplained)

    def flag(self, load: LineLoader, *, again: bool) -> None:
        """Flag the unexplained jobs, so that those which may have run need `again`."""
        now_ms = clock.now_ms()
        for loss in map(self._losses.__getitem__, self.unexplained):
            loss.has_marker = True
            if not self.was_deleted or could_have_started(build_job_line(loss.job, load), now_ms):
                loss.may_have_run = True
                loss.was_restored = loss.was_held_job_restored = not again

    def settle_others(self) -> None:
        """Mark the jobs without doubts as restored, unless they have lost their place again."""
        others = [job for job, loss in self._losses.items() if not loss.has_marker]
        with keyspace.using_database(self._conn, self._queue.db):
            orphans = restored_jobs.find_damaged_jobs(
                self._conn, self._queue, others, has_evictions=False
            )
        for job in (job for job in others if job.id not in orphans):
            loss = self._losses[job]
            loss.fate = "back"
            if (own_id := self._hashes[job].own_id) and own_id != loss.job.id:
                loss.new_id = own_id

    def _read_evidence(self, missing: Sequence[RestoredJob]) -> DeletionEvidence:
        conn, queue, history = self._conn, self._queue, self._history
        lost_ms = min(self._losses[job].time_ms for job in missing)
        with keyspace.using_database(conn, queue.db):
            return DeletionEvidence(
                events=restored_jobs.summarize_live_events(conn, queue, (lost_ms, 0)),
                placement=self._placement,
                keeps_events=history.major > LEGACY_BULL_VERSION,
                has_counter_fallen=restored_jobs.has_counter_fallen(conn, queue, history.last_id),
                dangling=restored_jobs.find_dangling_ids(
                    conn, queue, {name for job in missing for name in job.ids}
                ),
            )

    def _is_waiting(self, located: tuple[RestoredJob, JobHashes]) -> bool:
        job, hashes = located
        loss = self._losses[job]
        return hashes.unfinished_id is not None and loss.job.state == "waiting" and _runs_once(loss)


def _identify(loss: DeletedJob) -> RestoredJob:
    job_id, timestamp = to_text(loss.job.id), to_text(loss.job.timestamp)
    return RestoredJob(job_id, f"{job_id}-{timestamp}", timestamp, major=None, due_ms=0)


def _runs_once(loss: DeletedJob) -> bool:
    """Return whether only a run can remove a job. An active one was restored as failed."""
    is_finished = loss.job.state in (*FINISHED_STATES, "active")
    return not (is_finished or get_scheduler_prefix(loss.job.id))
