"""The plan of a load: what producers add and workers do, the same in every language.

A load process reads it from its standard input. The seed alone decides which job is the n-th, so a
load can be repeated; only the UUIDs are new each time.
"""

import hashlib
from enum import Enum

import msgspec

from sturdis.model.address import Address, Sentinels


class JobKind(Enum):
    """The kinds of BullMQ jobs that a load adds."""

    PLAIN = "plain"
    DELAYED = "delayed"
    PRIORITISED = "prioritised"
    RETRIED = "retried"
    """It fails its first attempts on purpose."""
    FLOW = "flow"
    """A parent that waits for its children."""


DEFINITE = (
    "LOADING", "MASTERDOWN", "MISCONF", "NOAUTH", "NOPERM", "NOREPLICAS", "OOM", "READONLY",
)  # fmt: skip
"""Error prefixes which guarantee that an add wrote nothing.

BullMQ's add scripts are refused at or before their first write; see `processCommand` and
`scriptCall` in Redis.
"""

RETRY_AFTER = 50
"""Backoff in milliseconds after a deliberate failure."""

PRIORITIES = 10
"""Number of priorities used, starting at 1. BullMQ allows up to 2^21."""

CHILDREN = 2
"""Children of a flow's parent."""

END = b"end\n"
"""An input line that stops a load like end of file, which a pod's exec stream cannot send."""


class LoadPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration of one load process. Times are in milliseconds."""

    writer: str
    """Names the process in its log's file name, and as the worker in its events."""
    folder: str
    """The folder for its log."""
    address: Address
    queues: tuple[str, ...]
    sentinels: Sentinels | None = None
    """Sentinels to ask for the master, with the password of `address`; None connects directly."""
    seed: int = 0
    prefix: str = "bull"
    rate: float = 50.0
    """Adds a second, a flow counting as one; 0: it adds nothing."""
    adds_at_once: int = 50
    """Maximum number of adds in flight."""
    mix: tuple[JobKind, ...] = tuple(JobKind)
    """Kinds of jobs, in even shares; a kind that is listed twice comes twice as often."""
    longest_delay: int = 1000
    """Delayed jobs wait from 1 ms up to this."""
    most_failures: int = 2
    """Maximum number of deliberate failures of a retried job; the minimum is one."""
    workers: int = 1
    """Workers for each queue; 0: it processes nothing."""
    jobs_at_once: int = 10
    """BullMQ's `concurrency`: jobs that one worker processes at once."""
    work: int = 5
    """Duration of each job."""
    filling: int = 0
    """Extra bytes in each job, to fill the server's memory."""
    lock_duration: int = 30_000
    """BullMQ's `lockDuration`, with its default."""
    stalled_interval: int = 30_000
    """BullMQ's `stalledInterval`, with its default."""
    most_stalls: int = 1
    """BullMQ's `maxStalledCount`, with its default. A job that stalls more often fails."""
    settle: int = 10_000
    """How long to wait for outstanding adds at the end, before logging them as in doubt."""
    definite: tuple[str, ...] = DEFINITE
    """First words of error replies that mean that nothing was written."""


class JobOrder(msgspec.Struct, frozen=True):
    """One job to add, or one flow."""

    kind: JobKind
    queue: str
    delay: int = 0
    priority: int = 0
    """BullMQ's priority; 0 for none."""
    failures: int = 0


def order(plan: LoadPlan, number: int) -> JobOrder:
    """Return the plan's `number`-th job to add; deterministic for a given seed and writer."""
    dice = hashlib.sha256(f"{plan.seed}:{plan.writer}:{number}".encode()).digest()
    kind = plan.mix[int.from_bytes(dice[:4]) % len(plan.mix)]
    queue = plan.queues[int.from_bytes(dice[4:8]) % len(plan.queues)]
    roll = int.from_bytes(dice[8:12])
    match kind:
        case JobKind.DELAYED:
            return JobOrder(kind, queue, delay=1 + roll % plan.longest_delay)
        case JobKind.PRIORITISED:
            return JobOrder(kind, queue, priority=1 + roll % PRIORITIES)
        case JobKind.RETRIED:
            return JobOrder(kind, queue, failures=1 + roll % plan.most_failures)
    return JobOrder(kind, queue)


def definite(reason: str, words: tuple[str, ...] = DEFINITE) -> bool:
    """Return whether an error reply means that nothing was written."""
    return reason.partition(" ")[0] in words
