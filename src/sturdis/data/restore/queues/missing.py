"""Implements `archive missing`, which lists backed-up jobs that the server has lost.

After a power failure, the server only has what was written to disk, while the backup may have more.
The backup contains both states: the end of one chain and the next chain's first snapshot. Deletions
in the stream are also included if `archive status` reports them.
"""

from collections.abc import Container, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from msgspec import Struct

from sturdis.access.bullmq import reader
from sturdis.access.bullmq.rules import RESTORABLE_DECISIONS, RestorePolicy
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import AtTime
from sturdis.data.restore.queues import stream
from sturdis.data.restore.queues.bulk_deletions import RestartEvent
from sturdis.data.restore.queues.job_records import DeletedJob
from sturdis.data.restore.queues.lost_jobs import LostJobs
from sturdis.data.restore.queues.outcomes import SearchResult
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text

BATCH_SIZE = 1000

RUN_STATUS_BY_STATE = {"completed": "yes", "failed": "yes", "active": "perhaps"}
"""Maps a job's last backed-up state to whether it has run. Other states map to "no"."""


class LossInterval(Struct, frozen=True):
    """The time interval in which a restart or deletion changed the server's data."""

    since_ms: int
    """Time of the last restore point before the loss."""
    until_ms: int
    """Time when the backup resumed. Equal to `since_ms` for a deletion."""
    cause: str = "restart"
    raises_alert: bool = True
    """False if the jobs have probably run, or were removed on purpose."""
    point: str = ""
    """In export mode, the restore point that names the loss."""


class MissingRequest(Struct, frozen=True):
    """Where and how far back to search."""

    store: str
    """The backup location."""
    since_ms: int
    """Ignore gaps that ended before this time."""
    server: str | None = None
    """The temporary server's binary, or None to use a compatible installed one."""
    policy: RestorePolicy = RestorePolicy()


class MissingJobsKey(Struct, frozen=True):
    """Identifies a group of missing jobs by loss interval, queue and last known state."""

    gap: LossInterval
    queue: Queue
    state: str
    ran: str
    """Whether the jobs ran: `yes`, `no`, `perhaps` (active) or `unknown` (possibly in the gap)."""


class MissingJobsReport(Struct, frozen=True):
    """The jobs and schedulers that the server has lost."""

    ids: dict[MissingJobsKey, list[str]]
    """Job IDs by group. IDs reused by live jobs are replaced with the ID a restore would assign."""
    schedulers: dict[Queue, list[str]]
    found: SearchResult | None = None
    """Search details, or None if the backup has no gaps or losses."""
    saved: int | None = None
    """Number of jobs in the export file, or None if no file was written."""
    losses: Sequence[DetectedLoss] = ()
    """All losses that make `archive status` fail, including those before the search period."""
    problems: Sequence[str] = ()
    """In export mode, a description of each loss with suggested actions."""

    @property
    def has_missing(self) -> bool:
        """Whether any job or scheduler is lost, or `archive status` reports a loss."""
        has_lost_jobs = any(group.gap.raises_alert for group in self.ids)
        return bool(
            has_lost_jobs or self.losses or self.problems or (self.schedulers and not self.ids)
        )


def search(
    request: MissingRequest,
    live: RedisConnection | None,
    path: Path | None,
    on_progress: ProgressCallback,
) -> MissingJobsReport:
    """Report the jobs and schedulers that a server has lost, oldest loss first.

    Args:
        request: The backup location and period to search.
        live: The live server. If given, jobs that exist on it are excluded.
        path: A new export file for restorable jobs. Not created if there are none.
        on_progress: Progress callback.

    Raises:
        UsageError: `usage.store`.
        SturdisError: `output.file`, or any error raised by `restore`.
    """
    store = open_store(request.store)
    chains = segments.load_chains(store)
    all_losses = loss_detection.list_open_losses(
        store, chains, loss_detection.load_updated_review(store)
    )
    losses = [loss for loss in all_losses if not loss.unknown]
    deletions = [
        loss for loss in losses if loss.cause != "restart" and loss.time_ms >= request.since_ms
    ]
    starts_ms = [loss.time_ms - 1 for loss in deletions]
    for chain, following_chain in pairwise(chain for chain in chains if chain.snapshots):
        if following_chain.snapshots[0].time_ms >= request.since_ms:
            starts_ms.append(chain.snapshots[0].time_ms)
    if not starts_ms:
        return MissingJobsReport({}, {}, losses=losses)
    since = AtTime(min(starts_ms))
    undo_request = stream.UndoRequest(
        store=request.store, since=since, queues=(), policy=request.policy, server=request.server
    )
    with temporary_folder("missing") as folder:
        replay = stream.LostJobSearch(undo_request, folder, on_progress)
        lost = replay.find_losses(positions={loss.position for loss in deletions}, target=live)
        saved_count = None
        if path and not all(jobs.is_empty for jobs in lost):
            replay.write(lost, path, "pass another file with --export FILE")
            saved_count = sum(len(jobs.restored) for jobs in lost)
    result = replay.found(lost)
    schedulers = {
        jobs.queue: names for jobs in lost if (names := _list_lost_schedulers(live, jobs))
    }
    return MissingJobsReport(
        ids=_group_missing_ids(live, lost, result),
        schedulers=schedulers,
        found=result,
        saved=saved_count,
        losses=losses,
    )


def _group_missing_ids(
    live: RedisConnection | None, lost: Sequence[LostJobs], result: SearchResult
) -> dict[MissingJobsKey, list[str]]:
    """Return the missing job IDs by group, oldest loss first."""
    gaps = {gap.since_ms: LossInterval(gap.since_ms, gap.until_ms) for gap in result.gaps}
    deletions = [event for event in result.events if not isinstance(event, RestartEvent)]
    ids: dict[MissingJobsKey, list[str]] = {}
    for jobs in lost:
        for loss, name in _iter_missing_jobs(live, jobs):
            gap = gaps[loss.time_ms] if loss.is_of_gap else _find_cause(loss, jobs.queue, deletions)
            run_status = (
                "unknown"
                if loss.fate == "vanished" or (loss.may_have_run and loss.job.state != "active")
                else RUN_STATUS_BY_STATE.get(loss.job.state, "no")
            )
            if gap is not None:
                ids.setdefault(
                    MissingJobsKey(gap, jobs.queue, loss.job.state, run_status), []
                ).append(name)
    return dict(sorted(ids.items(), key=lambda pair: pair[0].gap.since_ms))


def _find_cause(
    loss: DeletedJob, queue: Queue, deletions: Sequence[DeletionEvent]
) -> LossInterval | None:
    """Return the most recent deletion that could have removed a job."""
    for event in reversed(deletions):
        affects_queue = event.db in (None, queue.db or 0) and event.base in (b"", queue.base_bytes)
        if affects_queue and event.time_ms <= loss.time_ms:
            return LossInterval(event.time_ms, event.time_ms, event.kind)
    return None


def _iter_missing_jobs(
    live: RedisConnection | None, lost: LostJobs
) -> Iterator[tuple[DeletedJob, str]]:
    """Yield lost jobs and their IDs, skipping any found on the live server if one is given."""
    losses = [loss for loss in lost.history.losses if loss.is_of_gap or loss.fate == "lost"]
    if live is None:
        yield from ((loss, to_text(loss.job.id)) for loss in losses)
        return
    losses = [
        loss for loss in losses if lost.decide_outcome(loss) in (*RESTORABLE_DECISIONS, "vanished")
    ]
    orphans = {loss.job.id for loss in losses if loss.has_hash}
    with keyspace.using_database(live, lost.queue.db or 0):
        for page in reader.scan_state_ids(live, lost.queue, ()) if orphans else ():
            orphans.difference_update(page)
    for start in range(0, len(losses), BATCH_SIZE):
        yield from _filter_missing(live, lost.queue, losses[start : start + BATCH_SIZE], orphans)


def _filter_missing(
    live: RedisConnection, queue: Queue, losses: Sequence[DeletedJob], orphans: Container[bytes]
) -> Iterator[tuple[DeletedJob, str]]:
    names = [(loss.job.id, loss.job.id + b"-" + loss.job.timestamp) for loss in losses]
    commands = [("HGET", queue.key(name), "timestamp") for ids in names for name in ids]
    with keyspace.using_database(live, queue.db or 0):
        replies = iter(execute_pipeline(live, commands))
    for loss, (old_id, new_id), old_timestamp, new_timestamp in zip(
        losses, names, replies, replies, strict=True
    ):
        is_orphan = old_id in orphans and old_timestamp == loss.job.timestamp
        if is_orphan or (old_timestamp is None and new_timestamp is None):
            yield loss, to_text(old_id)
        elif loss.job.timestamp not in (old_timestamp, new_timestamp) and loss.job.has_generated_id:
            yield loss, to_text(new_id)


def _list_lost_schedulers(live: RedisConnection | None, lost: LostJobs) -> list[str]:
    names = sorted(lost.history.lost_schedulers)
    if live and names:
        queue = lost.queue
        with keyspace.using_database(live, queue.db or 0):
            scores = execute_pipeline(
                live, [("ZSCORE", queue.key("repeat"), name) for name in names]
            )
        names = [name for name, score in zip(names, scores, strict=True) if score is None]
    return [*map(to_text, names)]
