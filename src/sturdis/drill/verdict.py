"""Evaluate whether a drill lost any jobs that should have survived.

Killing the server does not lose data already written to the AOF. During an fsync, however, the
server acknowledges writes and buffers them for up to 2s. A loss is therefore tolerated only within
that window before a kill, and only with evidence for the specific job: it was missing from the AOF
right after the kill, or was in the bytes lost in a power cut. If no file could be read, an fsync
that was in progress or delayed at the time of the kill is sufficient.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Self

from sturdis.drill import ledger
from sturdis.drill.events import Event, Killed, Survey
from sturdis.drill.ledger import LOST_TO_REUSED_IDS, Account, Fate, LostJob, losses
from sturdis.drill.scenario import AllowedLoss, Expected, Figures, LoadSpec, Scenario, judge_figures
from sturdis.model.report import SEVERITY, Verdict
from sturdis.text.units import counted

LEAST_WINDOW = 2000
"""How long a server buffers writes while an fsync is in progress."""

FSYNC_EVERY = 1000
"""Milliseconds between fsyncs with `everysec`, which add to the age of an unsynced write."""

STALLED_CHECKS = 2
"""Stalled checks needed to requeue an unlocked job: one to mark it and one to move it."""

LONGEST_FSYNC = "longest_fsync"
"""Name of the metric for the longest measured fsync, in seconds."""

REUSED = "because a worker mistook it for an older job with the same ID"
"""After a rollback BullMQ reuses job ids, and workers identify jobs only by id."""


def window_of(longest_fsync: int) -> int:
    """Return the age of the oldest write that may be lost, in milliseconds."""
    return max(LEAST_WINDOW, longest_fsync + FSYNC_EVERY)


@dataclass(frozen=True)
class Timing:
    """The workers' timing settings and the longest fsync, in milliseconds."""

    lock_duration: int = 30_000
    """BullMQ's `lockDuration`, with its default."""
    stalled_interval: int = 30_000
    """BullMQ's `stalledInterval`, with its default."""
    longest_fsync: int | None = None
    """Duration of the longest fsync during the drill, or None if not measured."""

    @classmethod
    def from_scenario(cls, scenario: Scenario, longest_fsync: float | None = None) -> Self:
        """Build a drill's timing. `longest_fsync` is in seconds, or None if not measured."""
        load = scenario.load or LoadSpec()
        measured = None if longest_fsync is None else round(longest_fsync * 1000)
        return cls(load.lock_duration, load.stalled_interval, measured)

    @property
    def settle_time_ms(self) -> int:
        """Milliseconds after the last fault until every stalled job has been redelivered."""
        return self.lock_duration + STALLED_CHECKS * self.stalled_interval

    @property
    def loss_window_ms(self) -> int:
        """Maximum age in milliseconds of a write that a kill during an fsync may lose."""
        return window_of(self.longest_fsync or 0)

    @property
    def is_shortened(self) -> bool:
        """Whether the worker timings are shorter than BullMQ's defaults."""
        return self.settle_time_ms < DEFAULT_TIMING.settle_time_ms


DEFAULT_TIMING = Timing()


Findings = Sequence[tuple[Verdict, str]]
"""Pairs of verdict and reason, worst first. The first determines the overall verdict."""


@dataclass(frozen=True)
class RunResult:
    """The raw results of a drill's rounds."""

    survey: Survey | None
    """The final scan of the jobs, or None if there was no load or the run was aborted."""
    figures: Figures = field(default_factory=dict)
    ended_by: Findings = ()
    """The findings that aborted the run; empty if it completed."""


@dataclass(frozen=True)
class Outcome:
    """The result of a run."""

    found: Findings
    figures: Figures = field(default_factory=dict)
    account: Account | None = None
    """The job ledger, or None if there was no load or no final scan."""
    timing: Timing = DEFAULT_TIMING

    @property
    def verdict(self) -> Verdict:
        """Pass, fail or unknown."""
        return self.found[0][0]

    @property
    def reasons(self) -> tuple[str, ...]:
        """The reasons for the verdict, worst first."""
        return tuple(reason for _verdict, reason in self.found)


def not_run(reasons: Iterable[str]) -> Outcome:
    """Return the outcome of a drill that was not run, for these reasons."""
    return Outcome(tuple((Verdict.UNKNOWN, reason) for reason in reasons))


def conclude(scenario: Scenario, events: Sequence[Event], ran: RunResult) -> Outcome:
    """Determine a run's outcome from its rounds, job ledger and expected metrics."""
    timing = Timing.from_scenario(scenario, ran.figures.get(LONGEST_FSYNC))
    job_ledger = ledger.account(events, ran.survey) if ran.survey else None
    metrics = {**ran.figures, **(ledger.figures(job_ledger, events) if job_ledger else {})}
    findings = list(ran.ended_by)
    if job_ledger and ran.survey:
        findings += judge_account(job_ledger, ran.survey.at, timing)
        findings += _unexpected(job_ledger, scenario.expect, findings)
    if not ran.ended_by:  # An aborted run has incomplete metrics.
        findings += judge_figures(metrics, scenario.expect.figures)
    if not findings:
        findings = [(Verdict.UNKNOWN, "the drill has no expectations and saw no jobs")]
    return Outcome(worst_first(findings), metrics, job_ledger, timing)


def worst_first(found: Iterable[tuple[Verdict, str]]) -> Findings:
    """Sort findings with the worst verdict first, preserving the order of ties."""
    return tuple(sorted(found, key=lambda finding: SEVERITY.index(finding[0]), reverse=True))


def _unexpected(
    account: Account, expected: Expected, findings: Findings
) -> Iterator[tuple[Verdict, str]]:
    """Yield a failure for lost jobs that the fault explains but the drill's file does not allow."""
    if any(verdict is Verdict.FAIL for verdict, _reason in findings):
        return  # A failure has already been reported.
    count = sum(
        not (loss.is_id_collision or may_be_lost(loss, expected.lost)) for loss in losses(account)
    )
    if count:
        yield Verdict.FAIL, f"{_lost_jobs(count)} (allowed loss: {expected.lost.value})"
    id_collisions = ledger.mistaken_jobs(account)
    if (
        id_collisions
        and expected.lost is AllowedLoss.NONE
        and LOST_TO_REUSED_IDS not in expected.figures
    ):
        yield Verdict.FAIL, f"{LOST_TO_REUSED_IDS} {id_collisions}, but expected 0"


def may_be_lost(loss: LostJob, allowed: AllowedLoss) -> bool:
    """Return whether the drill allows this kind of loss, provided the fault explains it."""
    if allowed is AllowedLoss.ALL:
        return True
    if loss.destroyed is None:
        return allowed is not AllowedLoss.NONE
    return allowed is AllowedLoss.DAMAGE and not loss.destroyed.everything


def judge_account(account: Account, surveyed_at: int, timing: Timing) -> Findings:
    """Evaluate the ledger of a drill whose final scan ran at `surveyed_at` (epoch ms).

    The verdict is unknown if no job was acknowledged, the scan ran too early, jobs are still
    pending, or the evidence needed to explain a loss is missing.
    """
    findings = [
        *_too_early(account, surveyed_at, timing),
        *_lost(account, timing),
        *_stuck(account),
        *_out_of_order(account),
        *_gaps(account),
    ]
    count = len(account.entries)
    jobs = "the 1 acknowledged job was" if count == 1 else f"all {count} acknowledged jobs were"
    all_done = (Verdict.PASS, f"{jobs} processed")
    return worst_first(findings or [all_done])


def settled_at(account: Account, timing: Timing) -> int | None:
    """Return the earliest time for a verdict (epoch ms), or None if a fault is ongoing."""
    if any(fault.round not in account.served for fault in account.faults):
        return None
    recovery_times = (account.served[fault.round] for fault in account.faults)
    return max(
        [
            account.last_due,
            *(recovered_at + timing.settle_time_ms for recovered_at in recovery_times),
        ]
    )


def _too_early(account: Account, surveyed_at: int, timing: Timing) -> Findings:
    settled = settled_at(account, timing)
    if settled is None:
        return [(Verdict.UNKNOWN, "the server was not seen to recover after a fault")]
    if surveyed_at < settled:
        seconds = (settled - surveyed_at) / 1000
        return [
            (
                Verdict.UNKNOWN,
                (
                    f"the jobs were checked {seconds:.1f}s too early, so some may still have been "
                    f"in progress"
                ),
            )
        ]
    return []


def _lost_jobs(count: int) -> str:
    return f"{counted(count, 'acknowledged job was', 'acknowledged jobs were')} lost"


def _lost(account: Account, timing: Timing) -> Findings:
    counts = Counter(judge_loss(loss, timing) for loss in losses(account))
    return [(verdict, f"{_lost_jobs(count)} {cause}") for (verdict, cause), count in counts.items()]


def judge_loss(loss: LostJob, timing: Timing) -> tuple[Verdict, str]:
    """Return the verdict on a lost job (PASS if the fault explains it) and the cause."""
    if loss.destroyed:
        what = "all data was" if loss.destroyed.everything else "part of the file was"
        return Verdict.PASS, f"when {what} destroyed in round {loss.destroyed.round}"
    if loss.is_id_collision:
        return Verdict.PASS, REUSED
    if loss.kill is None:
        return Verdict.FAIL, "although the server was not killed afterward"
    if loss.named:
        return _judge_named(loss, loss.kill, timing)
    if loss.kill.files_read or (loss.cut and not loss.late):
        destination = "the data files" if loss.kill.most_lag is None else "the new master"
        return (
            Verdict.FAIL,
            f"before {_fault(loss, loss.kill)}, although the write had reached {destination}",
        )
    return _judge_by_fsyncs(loss, loss.kill, timing)


def _judge_named(loss: LostJob, kill: Killed, timing: Timing) -> tuple[Verdict, str]:
    """Evaluate a lost job that is known to have been unwritten, unsynced or unreplicated."""
    cut, fault = loss.cut, _fault(loss, kill)
    max_age, where = timing.loss_window_ms, "before being written to disk"
    if cut:
        max_age, where = window_of(cut.longest_fsync), "before being fsynced"
    elif kill.most_lag is not None:
        max_age, where = kill.most_lag, "before being replicated"
    if loss.late:
        return _either_side(fault)
    if loss.age > max_age:
        return _too_old(loss, max_age, fault)
    return Verdict.PASS, f"within {max_age / 1000:g}s of {fault}, {where}"


def _fault(loss: LostJob, kill: Killed) -> str:
    return f"power cut {kill.round}" if loss.cut else f"kill {kill.round}"


def _either_side(fault: str) -> tuple[Verdict, str]:
    return Verdict.UNKNOWN, f"around {fault}, and may have been acknowledged before or after it"


def _judge_by_fsyncs(loss: LostJob, kill: Killed, timing: Timing) -> tuple[Verdict, str]:
    """Evaluate a lost job from the fsync state, when the AOF was not read after the kill.

    Earlier delayed fsyncs do not count, because the server has flushed its buffer since then.
    """
    if kill.fsync_pending or kill.late_fsyncs:
        return _judge_by_age(loss, kill, timing)
    if loss.late:
        return _either_side(f"kill {kill.round}")
    if kill.fsyncs_seen_at is not None and loss.entry.acknowledged_at >= kill.fsyncs_seen_at:
        return Verdict.UNKNOWN, f"right before kill {kill.round}, possibly during an fsync"
    if kill.fsync_pending is False:
        return (
            Verdict.FAIL,
            f"before kill {kill.round}, although no fsync was delayed or in progress",
        )
    if loss.age > timing.loss_window_ms:
        return _too_old(loss, timing.loss_window_ms, f"kill {kill.round}")
    return (
        Verdict.UNKNOWN,
        f"before kill {kill.round}, and it is unknown whether an fsync was delayed",
    )


def _judge_by_age(loss: LostJob, kill: Killed, timing: Timing) -> tuple[Verdict, str]:
    window = f"{timing.loss_window_ms / 1000:g}s"
    if loss.age <= timing.loss_window_ms:
        return (
            Verdict.PASS,
            f"within {window} of kill {kill.round}, which happened during a slow fsync",
        )
    if timing.longest_fsync is None and kill.delayed_fsyncs:
        return (
            Verdict.UNKNOWN,
            f"more than {window} before a kill, and fsync times were not measured",
        )
    return _too_old(loss, timing.loss_window_ms, f"kill {kill.round}")


def _too_old(loss: LostJob, window: int, fault: str) -> tuple[Verdict, str]:
    """Return FAIL for a job lost outside the window, or UNKNOWN if the server was stalled."""
    cause = f"more than {window / 1000:g}s before {fault}"
    if loss.buffered_ms > window:
        return Verdict.FAIL, cause
    return Verdict.UNKNOWN, f"{cause}, but the server had been unresponsive for some time"


def _stuck(account: Account) -> Findings:
    kinds = (
        (Fate.ORPHAN, Verdict.FAIL, "orphaned and will never reach a worker"),
        (Fate.FAILED, Verdict.FAIL, "moved to `failed` unexpectedly"),
        (Fate.STALLED, Verdict.PASS, "moved to `failed` after stalling"),
        (Fate.HELD, Verdict.PASS, "left in `waiting-children` because a child job failed"),
        (Fate.PENDING, Verdict.UNKNOWN, "still pending"),
    )
    counts = account.outcome_counts
    return [
        (
            verdict,
            f"{counted(counts[outcome], 'acknowledged job was', 'acknowledged jobs were')} {what}",
        )
        for outcome, verdict, what in kinds
        if counts[outcome]
    ]


def _out_of_order(account: Account) -> Findings:
    findings: list[tuple[Verdict, str]] = []
    if count := len(account.parents_early):
        findings.append(
            (
                Verdict.FAIL,
                f"{counted(count, 'parent job')} started before all child jobs had finished",
            )
        )
    if count := len(account.delayed_early):
        findings.append((Verdict.FAIL, f"{counted(count, 'delayed job')} started too early"))
    return findings


def _gaps(account: Account) -> Findings:
    findings: list[tuple[Verdict, str]] = []
    if not account.entries:
        findings.append((Verdict.UNKNOWN, "no jobs were acknowledged"))
    unlogged = account.filter_by_outcome(Fate.UNLOGGED)
    if count := sum(bool(entry.taken_for) for entry in unlogged):
        findings.append(
            (
                Verdict.PASS,
                f"{counted(count, 'job')} completed in Redis without being processed, {REUSED}",
            )
        )
    if count := sum(not entry.taken_for for entry in unlogged):
        findings.append(
            (
                Verdict.UNKNOWN,
                f"{counted(count, 'job')} completed in Redis without being logged by a worker",
            )
        )
    if account.strangers:
        findings.append(
            (
                Verdict.UNKNOWN,
                (
                    f"{counted(len(account.strangers), 'job was', 'jobs were')} not logged by any "
                    f"client"
                ),
            )
        )
    return findings
