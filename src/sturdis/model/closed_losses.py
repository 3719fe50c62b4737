"""Losses that have ended. `archive status`, `doctor` and `watch` share this description."""

from collections import Counter
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from sturdis.model.auto_restore import MAX_RECENT_AGE_MS
from sturdis.model.bullmq.queues import Queue
from sturdis.text.iso_times import format_utc
from sturdis.text.units import format_list, pluralize

MAX_CLOSED_LOSSES = 20

MAX_QUEUES_SHOWN = 5

RESTART_KINDS = ("restart", "rollback")

LossOutcome = Literal["restored", "acknowledged", "mixed"]
"""`mixed` means that not all jobs are known to have ended in the same way."""

JobOutcome = Literal["restored", "interrupted", "unsure", "skipped"]
"""See `LossAccount`. Here, `restored` does not include the next two."""

_ENDINGS = (
    ("restored", "lost job", "restored"),
    ("skipped", "job", "skipped as added again by the application"),
    ("restored rest", "other job", "already back"),
    ("acknowledged", "job", "acknowledged as lost"),
    ("acknowledged rest", "other job", "acknowledged as lost"),
    ("mixed", "lost job", "restored or acknowledged"),
    ("mixed rest", "other job", "acknowledged or already back"),
    ("repeated", "ended job", "brought back by the snapshot"),
)
"""The clauses of an account. `rest` is for the jobs of a loss that its restores did not write."""

_DETAILS = (("interrupted", "into failed"), ("unsure", "may have run before"))


class LossAccount(Struct, frozen=True, kw_only=True):
    """What the restores of a loss have done with its unfinished jobs."""

    restored: int = 0
    interrupted: int = 0
    """How many of those were put into failed, because a worker had them."""
    unsure: int = 0
    """How many of those may have run before."""
    skipped: int = 0
    """How many other jobs the application had added again."""
    queues: tuple[Queue, ...] = ()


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
    since_ms: int = 0
    """If the backup did not observe the loss, the earliest time at which it can have happened."""
    account: LossAccount | None = None
    """None unless a restore by `--loss` or an automatic one could write to the backup."""
    parts: tuple[str, ...] = ()
    """The other restore points of an eviction."""
    repeated: int = 0
    """How many jobs the restart has brought back that had ended."""
    restart_id: str = ""
    """The ID of the report that lists those jobs."""

    @property
    def needs_review(self) -> bool:
        """Whether any job is not simply back, and can be listed."""
        account = self.account or LossAccount()
        return bool(account.interrupted or account.unsure or account.skipped or self.repeated)

    def describe(self) -> str:
        """Return the cause, the time and the outcome as one clause."""
        when = describe_time(self.since_ms, self.time_ms)
        return f"{describe_closed_losses([self])} after the {self.kind or 'loss'} {when}"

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


def describe_time(since_ms: int, time_ms: int) -> str:
    """Return `at TIME`, or a range if `since_ms` is set, because the moment was not observed."""
    since, until = (format_utc(ms / 1000) for ms in (since_ms, time_ms))
    return f"between {since} and {until} UTC" if since_ms else f"at {until} UTC"


def describe_closed_losses(losses: Sequence[ClosedLoss]) -> str:
    """Return a clause such as `21 lost jobs were restored`."""
    counts: Counter[str] = Counter()
    for loss in losses:
        account = loss.account or LossAccount()
        others = max(0, loss.jobs - account.restored - account.skipped)
        outcome = f"{loss.outcome} rest" if loss.account else loss.outcome
        counts.update({"restored": account.restored, "skipped": account.skipped})
        counts.update({outcome: others, "repeated": loss.repeated})
        counts.update(interrupted=account.interrupted, unsure=account.unsure)
    # Before 0.7.0, a loss did not record its size.
    uncounted = {loss.outcome for loss in losses if not (loss.jobs or loss.account)}
    details = ", ".join(f"{counts[name]:,} {text}" for name, text in _DETAILS if counts[name])
    clauses = []
    for name, noun, ending in _ENDINGS:
        jobs = pluralize(counts[name], f"{noun} was", f"{noun}s were")
        if counts[name] or name in uncounted:
            clauses.append(f"{'the jobs were' if name in uncounted else jobs} {ending}")
        if name == "restored" and details:
            clauses[-1] += f" ({details})"
    return ", and ".join(clauses)


def describe_restore_pause(losses: Sequence[ClosedLoss], paused: Sequence[Queue]) -> str:
    """Return why restored losses are not over yet, given the queues that a restore has paused."""
    accounts = [loss.account for loss in losses if loss.account or loss.outcome != "acknowledged"]
    if all(accounts):  # otherwise, any pause may be from one of their restores
        restored = {queue.base for account in accounts if account for queue in account.queues}
        paused = [queue for queue in paused if queue.base in restored]
    if not paused:
        return ""
    names = format_list([queue.short_name for queue in paused], MAX_QUEUES_SHOWN)
    queues = f"the queues {names} are" if paused[1:] else f"the queue {names} is"
    return f"the lost jobs were restored, but {queues} still paused"
