"""Language-independent configuration for the load generator's producers and workers.

A load generator reads the plan from standard input. The seed determines the sequence of jobs, so
runs are reproducible except for the UUIDs.
"""

import hashlib
from enum import Enum

import msgspec

from sturdis.model.address import Address, Sentinels


class JobKind(Enum):
    """The types of BullMQ jobs that the load generator adds."""

    PLAIN = "plain"
    DELAYED = "delayed"
    PRIORITISED = "prioritised"
    RETRIED = "retried"
    """A job that deliberately fails its first attempts."""
    FLOW = "flow"
    """A parent that waits for its children."""


REJECTION_PREFIXES = (
    "LOADING", "MASTERDOWN", "MISCONF", "NOAUTH", "NOPERM", "NOREPLICAS", "OOM", "READONLY",
)  # fmt: skip
"""Error prefixes that guarantee a job was not written.

BullMQ's add scripts are refused at or before their first write; see `processCommand` and
`scriptCall` in Redis.
"""

RETRY_BACKOFF_MS = 50
"""Backoff in milliseconds after a deliberate failure."""

PRIORITY_LEVELS = 10
"""Number of priorities used, starting at 1. BullMQ allows up to 2^21."""

CHILDREN_PER_FLOW = 2
"""Number of child jobs in each flow."""

END_COMMAND = b"end\n"
"""Input line that stops the load generator, since a pod's exec stream cannot send EOF."""


class LoadPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Configuration for a load generator process. Times are in milliseconds."""

    writer: str
    """The process name, used in the log file name and as the worker name in events."""
    folder: str
    """The directory for the event log."""
    address: Address
    queues: tuple[str, ...]
    sentinels: Sentinels | None = None
    """Sentinels for master discovery (using `address`'s password), or None to connect directly."""
    seed: int = 0
    prefix: str = "bull"
    rate: float = 50.0
    """Jobs added per second, or 0 to add none. A flow counts as one job."""
    adds_at_once: int = 50
    """Maximum number of concurrent job submissions."""
    mix: tuple[JobKind, ...] = tuple(JobKind)
    """Job kinds to choose from with equal probability. Repeat a kind to increase its share."""
    longest_delay: int = 1000
    """Maximum delay of a delayed job. The minimum is 1 ms."""
    most_failures: int = 2
    """Maximum number of deliberate failures per retried job. Each fails at least once."""
    workers: int = 1
    """Number of workers per queue, or 0 to process no jobs."""
    jobs_at_once: int = 10
    """Number of jobs each worker processes concurrently (BullMQ's `concurrency`)."""
    work: int = 5
    """Duration of each job."""
    filling: int = 0
    """Extra bytes in each job, to fill the server's memory."""
    lock_duration: int = 30_000
    """BullMQ's `lockDuration`. The default matches BullMQ's."""
    stalled_interval: int = 30_000
    """BullMQ's `stalledInterval`. The default matches BullMQ's."""
    most_stalls: int = 1
    """Stalls allowed before a job fails (`maxStalledCount`). The default matches BullMQ's."""
    settle: int = 10_000
    """How long to wait for pending submissions at shutdown before logging their outcome as unknown.
    """
    definite: tuple[str, ...] = REJECTION_PREFIXES
    """Error prefixes which guarantee that nothing was written."""


class PlannedJob(msgspec.Struct, frozen=True):
    """A job or flow to add."""

    kind: JobKind
    queue: str
    delay: int = 0
    priority: int = 0
    """The BullMQ job priority, or 0 for no priority."""
    failures: int = 0


def generate_job(plan: LoadPlan, number: int) -> PlannedJob:
    """Generate the job at index `number`. Deterministic for a given seed and writer."""
    digest = hashlib.sha256(f"{plan.seed}:{plan.writer}:{number}".encode()).digest()
    kind = plan.mix[int.from_bytes(digest[:4]) % len(plan.mix)]
    queue = plan.queues[int.from_bytes(digest[4:8]) % len(plan.queues)]
    random_value = int.from_bytes(digest[8:12])
    match kind:
        case JobKind.DELAYED:
            return PlannedJob(kind, queue, delay=1 + random_value % plan.longest_delay)
        case JobKind.PRIORITISED:
            return PlannedJob(kind, queue, priority=1 + random_value % PRIORITY_LEVELS)
        case JobKind.RETRIED:
            return PlannedJob(kind, queue, failures=1 + random_value % plan.most_failures)
    return PlannedJob(kind, queue)


def is_definite_rejection(reason: str, words: tuple[str, ...] = REJECTION_PREFIXES) -> bool:
    """Return whether an error reply means that nothing was written."""
    return reason.partition(" ")[0] in words
