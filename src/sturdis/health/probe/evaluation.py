"""Decides from samples of a queue whether workers are processing its jobs.

A healthy worker must never be restarted, so any possible explanation for waiting jobs passes.
"""

from collections.abc import Mapping
from enum import Enum

from msgspec import Struct

from sturdis.model.bullmq import bullmq_versions, suggest
from sturdis.model.bullmq.queues import FINISHED, Queue, QueueSnapshot
from sturdis.text.units import capitalized, counted

REFUSALS = ("MISCONF", "NOREPLICAS", "OOM", "READONLY")
"""Errors returned when the server rejects writes, which also stops workers from fetching jobs."""


class State(Enum):
    """Whether a queue's jobs are being processed."""

    TAKEN = "ok"
    STUCK = "stuck"
    UNKNOWN = "unknown"


class Verdict(Struct, frozen=True):
    """The probe result for one queue."""

    queue: str
    state: State
    why: str
    exists: bool | None = None
    """Whether the queue exists, or None if it could not be read."""
    nearest: Queue | None = None
    """The closest matching queue, suggested if this queue does not exist."""


class Sample(Struct, frozen=True):
    """The state of a queue at a point in time."""

    snapshot: QueueSnapshot
    locked: int = 0
    """Active jobs whose worker renews their lock."""
    is_busy: bool = False
    """Whether a worker is connected although no active job has a lock.

    A CPU-bound worker cannot renew its locks.
    """
    exists: bool = True

    @property
    def progress_marker(self) -> object:
        """A value that changes whenever a job is started or finished."""
        return self.snapshot.next_jobs, [self.snapshot.counts.get(state) for state in FINISHED]


def reason(first: Sample, now: Sample) -> str:
    """Return a reason to consider the workers healthy, or an empty string if there is none."""
    queue, waiting = now.snapshot, now.snapshot.waiting
    reasons = (
        (queue.is_paused, "the queue is paused"),
        (not waiting, "no jobs are waiting"),
        (queue.is_limited, f"the queue is rate limited, with {counted(waiting, 'job')} waiting"),
        (now.locked, f"{counted(now.locked, 'job')} active, {waiting:,} waiting"),
        (
            now.is_busy,
            "a worker is connected, and the active job has lost its lock (the worker may be busy)",
        ),
        (
            now.progress_marker != first.progress_marker,
            f"jobs are being processed, {waiting:,} waiting",
        ),
    )
    return next((why for applies, why in reasons if applies), "")


def missing(queue: Queue, nearest: Queue | None = None) -> Verdict:
    """Return the result for a queue with no keys or workers, which may simply be unused."""
    why = "queue not found"
    if nearest:
        why += f". {capitalized(suggest.question(nearest))}"
    elif queue.name.isdecimal() and queue.prefix != "bull":
        why += f". If this is a server address, write it as redis://{queue.base}"
    return Verdict(queue.base, State.UNKNOWN, why, exists=False, nearest=nearest)


def conclude(
    name: str, last: Sample, refused: Mapping[str, int], seconds: float, *, is_stale: bool = False
) -> Verdict:
    """Return the result for a queue that made no progress during the probe.

    Args:
        name: The queue's name.
        last: The last sample.
        refused: How often the server refused writes meanwhile, by error.
        seconds: For how long the queue was watched.
        is_stale: Whether the samples are from a replica that has lost its master.
    """
    if is_stale:
        why = "this replica has lost its master, so it cannot show whether jobs are being processed"
        return Verdict(name, State.UNKNOWN, why, exists=True)
    if refused:
        errors = ", ".join(sorted(refused))
        why = f"the server is rejecting writes ({errors}), so restarting the workers will not help"
        return Verdict(name, State.UNKNOWN, why, exists=True)
    waiting = counted(last.snapshot.waiting, "job is", "jobs are")
    why = f"{waiting} waiting, and no job was picked up in {seconds:.0f}s"
    version = last.snapshot.release
    known_bugs = bullmq_versions.defects(version, by_sentinels=False)
    upgrade = f", and upgrade BullMQ {version} to {known_bugs[0].better}" if known_bugs else ""
    return Verdict(name, State.STUCK, f"{why}. Restart the workers{upgrade}", exists=True)
