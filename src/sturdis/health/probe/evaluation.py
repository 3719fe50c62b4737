"""Decides from samples of a queue whether workers are processing its jobs.

A healthy worker must never be restarted, so the probe passes if there is any plausible reason for
jobs to be waiting.
"""

from collections.abc import Mapping
from enum import Enum
from operator import gt

from msgspec import Struct

from sturdis.model.bullmq import bullmq_versions, suggest
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, QueueSnapshot
from sturdis.text.units import capitalize, pluralize

WRITE_REJECTION_ERRORS = ("MISCONF", "NOREPLICAS", "OOM", "READONLY")
"""Errors returned when the server rejects writes, which also stops workers from fetching jobs."""


class ProbeStatus(Enum):
    """Whether a queue's jobs are being processed."""

    TAKEN = "ok"
    STUCK = "stuck"
    UNKNOWN = "unknown"


class QueueProbeResult(Struct, frozen=True):
    """The probe result for one queue."""

    queue: str
    state: ProbeStatus
    why: str
    exists: bool | None = None
    """Whether the queue exists, or None if it could not be read."""
    nearest: Queue | None = None
    """The closest matching queue, suggested if this queue does not exist."""


class ProbeSample(Struct, frozen=True):
    """The state of a queue at a point in time."""

    snapshot: QueueSnapshot
    locked: int = 0
    """Number of active jobs whose locks are being renewed."""
    is_busy: bool = False
    """Whether a worker is connected although no active job has a lock.

    A CPU-bound worker cannot renew its locks.
    """
    exists: bool = True
    last_finished: tuple[int, ...] = ()
    """When the newest retained job of each finished state ended, in Unix milliseconds."""
    start_times: Mapping[str, int] = {}
    """When each of the next jobs last started, or 0 if it has never run."""
    has_started_job: bool = False
    """Whether a worker has started one of the previous sample's next jobs."""

    @property
    def progress_marker(self) -> tuple[int, ...]:
        """Values that only rise if a job is started or finished.

        The head of the queue is not among them, because `lifo` and priorities also change it.
        """
        finished = (self.snapshot.counts.get(state, 0) for state in FINISHED_STATES)
        return self.has_started_job, *finished, *self.last_finished


def find_healthy_reason(first: ProbeSample, now: ProbeSample) -> str:
    """Return a reason to consider the workers healthy, or an empty string if there is none."""
    queue = now.snapshot
    waiting = now.snapshot.waiting
    reasons = (
        (queue.is_paused, "the queue is paused"),
        (not waiting, "no jobs are waiting"),
        (queue.is_limited, f"the queue is rate limited, with {pluralize(waiting, 'job')} waiting"),
        (now.locked, f"{pluralize(now.locked, 'job')} active, {waiting:,} waiting"),
        (
            now.is_busy,
            "a worker is connected, and the active job has lost its lock (the worker may be busy)",
        ),
        (
            any(map(gt, now.progress_marker, first.progress_marker)),
            f"jobs are being processed, {waiting:,} waiting",
        ),
    )
    return next((why for applies, why in reasons if applies), "")


def report_missing_queue(queue: Queue, nearest: Queue | None = None) -> QueueProbeResult:
    """Return the result for a queue with no keys or workers, which may simply be unused."""
    why = "queue not found"
    if nearest:
        why += f". {capitalize(suggest.format_suggestion(nearest))}"
    elif queue.name.isdecimal() and queue.prefix != "bull":
        why += f". If this is a server address, write it as redis://{queue.base}"
    return QueueProbeResult(queue.base, ProbeStatus.UNKNOWN, why, exists=False, nearest=nearest)


def evaluate_stuck_queue(
    name: str,
    last: ProbeSample,
    refused: Mapping[str, int],
    seconds: float,
    *,
    is_stale: bool = False,
    are_writes_paused: bool = False,
) -> QueueProbeResult:
    """Return the result for a queue that made no progress during the probe.

    Args:
        name: The queue name.
        last: The most recent sample.
        refused: Number of writes rejected during the probe, by error code.
        seconds: How long the queue was observed.
        is_stale: Whether the samples are from a replica that has lost its master.
        are_writes_paused: Whether CLIENT PAUSE or FAILOVER is blocking the workers.
    """
    if is_stale:
        why = "this replica has lost its master, so it cannot show whether jobs are being processed"
        return QueueProbeResult(name, ProbeStatus.UNKNOWN, why, exists=True)
    if are_writes_paused:
        why = "the server has paused writes, so restarting the workers will not help"
        return QueueProbeResult(name, ProbeStatus.UNKNOWN, why, exists=True)
    if refused:
        errors = ", ".join(sorted(refused))
        why = f"the server is rejecting writes ({errors}), so restarting the workers will not help"
        return QueueProbeResult(name, ProbeStatus.UNKNOWN, why, exists=True)
    waiting = pluralize(last.snapshot.waiting, "job is", "jobs are")
    why = f"{waiting} waiting, and no job was picked up in {seconds:.0f}s"
    version = last.snapshot.release
    known_bugs = bullmq_versions.find_worker_hang_bugs(version, by_sentinels=False)
    upgrade = f", and upgrade BullMQ {version} to {known_bugs[0].better}" if known_bugs else ""
    return QueueProbeResult(
        name, ProbeStatus.STUCK, f"{why}. Restart the workers{upgrade}", exists=True
    )
