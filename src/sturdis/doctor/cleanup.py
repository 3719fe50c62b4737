"""`doctor --free-memory`: delete completed jobs and old events until memory is no longer full."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import starmap

from sturdis.address import Address
from sturdis.bullmq import queues
from sturdis.bullmq.queues import MemoryShare, Queue
from sturdis.commands import Commands
from sturdis.doctor import memory, observe_queues
from sturdis.queues import clean, scripts
from sturdis.queues.clean import CleanPlan, Part
from sturdis.queues.export import Export
from sturdis.queues.memory import ENOUGH_PERCENT, MemoryUse, measure, memory_use
from sturdis.redis.client import Link
from sturdis.units import human_bytes

ALWAYS = 1 << 53
"""A time that is after any job's, in milliseconds."""


@dataclass(frozen=True)
class CleanupPlan:
    """What `--free-memory` deletes."""

    target: str
    use: MemoryUse
    shares: Sequence[MemoryShare]
    agreed: str
    """The command that does it without asking."""

    def __str__(self) -> str:
        """Return the plan as it is shown before it is confirmed."""
        lines = "\n".join(f"  {_deleted(share)}" for share in self.shares)
        return (
            f"doctor --free-memory deletes from {self.target}, until {ENOUGH_PERCENT} % of "
            f"maxmemory are in use (now {self.use}):\n{lines}\n"
            "Jobs that wait, run, are delayed or have failed are kept. The jobId of a deleted job "
            "can be added again."
        )


def _deleted(share: MemoryShare) -> str:
    size = human_bytes(share.size)
    if share.kind == "events":
        return f"{share.what}, all but the newest {queues.EVENTS_KEPT} of {share.count} ({size})"
    return f"{share.what}, the oldest of {share.count} first ({size})"


@dataclass(frozen=True)
class Freed:
    """What was deleted."""

    target: str
    before: MemoryUse
    after: MemoryUse
    jobs: int = 0
    events: int = 0


def free_memory(
    address: Address, name: str, commands: Commands, agree: Callable[[CleanupPlan], None]
) -> Freed:
    """Delete completed jobs and old events, if memory is full and there are any.

    Args:
        address: The server's address.
        name: Its name for people.
        commands: Commands for that server.
        agree: Called with the plan first; if it raises, nothing is deleted.

    Raises:
        TargetError: The server does not answer.
        AccessError: The server refuses the credentials.
    """
    what = f"{name} does not show what uses its memory"
    with Link(address) as link, scripts.allowed(link, what):
        before = memory_use(link)
        measured = measure(link, observe_queues.find_queues(link))
        parts = memory.deletable(measured)
        if before.is_low or not parts:
            return Freed(name, before, before)
        agreed = commands.sturdis("doctor", "--free-memory", "--yes")
        agree(CleanupPlan(name, before, [share for _queue, share in parts], agreed))
        done = clean.clean(
            link,
            CleanPlan(before, tuple(starmap(_part, parts))),
            Export(None),
            is_enough=lambda: memory_use(link).is_low,
            done=lambda _cleaned: None,
        )
        return Freed(name, before, memory_use(link), done.jobs, done.events)


def _part(queue: Queue, share: MemoryShare) -> Part:
    return Part(queue, share.kind, share.count, share.size, before_ms=ALWAYS)
