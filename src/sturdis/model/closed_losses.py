"""Losses that have ended. `archive status`, `doctor` and `watch` share this description."""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from sturdis.model.auto_restore import MAX_RECENT_AGE_MS
from sturdis.model.bullmq.queues import Queue
from sturdis.text.units import format_list, pluralize

MAX_CLOSED_LOSSES = 20

MAX_QUEUES_SHOWN = 5

RESTART_KINDS = ("restart", "rollback")

LossOutcome = Literal["restored", "acknowledged", "mixed"]
"""`mixed` means that not all jobs are known to have ended in the same way."""


class ClosedLoss(Struct, frozen=True, kw_only=True):
    """A confirmed loss whose jobs have all been restored or acknowledged."""

    point: str
    """The restore point, which also identified the loss while it was open."""
    time_ms: int
    """When the jobs were deleted, or found missing after a restart."""
    kind: str
    jobs: int
    """The number of jobs that were lost, or 0 if an earlier version did not record it."""
    outcome: LossOutcome

    def is_recent(self, now_ms: int) -> bool:
        """Return whether the loss is recent enough to show in the backup status."""
        return now_ms - self.time_ms <= MAX_RECENT_AGE_MS


class FlushCoverage(Struct, frozen=True, kw_only=True):
    """What a backup can prove about the flushes that a server has counted."""

    covered: int = 0
    """How many of the latest flushes it recorded well enough to know which jobs they deleted."""
    quiet_ms: int = 0
    """The time of the last flush that raised no alert, although it deleted restorable jobs."""
    is_current: bool = False
    """Whether the backup was just compared with the server, so that no loss is yet to be listed."""


def describe_closed_losses(losses: Sequence[ClosedLoss]) -> str:
    """Return a clause such as `21 lost jobs were restored`."""
    clauses = []
    for outcome in dict.fromkeys(loss.outcome for loss in losses):
        counts = [loss.jobs for loss in losses if loss.outcome == outcome]
        jobs = pluralize(sum(counts), "lost job was", "lost jobs were")
        ending = {
            "restored": "restored",
            "acknowledged": "acknowledged as lost",
            "mixed": "restored or acknowledged",
        }[outcome]
        if outcome == "acknowledged":
            jobs = pluralize(sum(counts), "job was", "jobs were")
        clauses.append(f"{jobs if all(counts) else 'the jobs were'} {ending}")
    return ", and ".join(clauses)


def describe_restore_pause(losses: Sequence[ClosedLoss], paused: Sequence[Queue]) -> str:
    """Return why restored losses are not over yet, given the queues that a restore has paused."""
    if not paused or all(loss.outcome == "acknowledged" for loss in losses):
        return ""
    names = format_list([queue.short_name for queue in paused], MAX_QUEUES_SHOWN)
    queues = f"the queues {names} are" if paused[1:] else f"the queue {names} is"
    return f"the lost jobs were restored, but {queues} still paused"
