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
from sturdis.drill.events import Event, JobScan, ServerKilled
from sturdis.drill.ledger import (
    ID_REUSE_LOSS_METRIC,
    JobLedger,
    JobOutcome,
    LostJob,
    find_lost_jobs,
)
from sturdis.drill.scenario import (
    AllowedLoss,
    LoadSpec,
    Measurements,
    PassCriteria,
    Scenario,
    evaluate_metrics,
)
from sturdis.model.report import VERDICT_ORDER, Verdict
from sturdis.text.units import pluralize

MIN_LOSS_WINDOW_MS = 2000
"""How long a server buffers writes while an fsync is in progress."""

FSYNC_INTERVAL_MS = 1000
"""The `everysec` fsync interval in milliseconds, which adds to the age of unsynced writes."""

STALLED_CHECKS = 2
"""Stalled checks needed to requeue an unlocked job: one to mark it and one to move it."""

LONGEST_FSYNC_METRIC = "longest_fsync"
"""Name of the metric for the longest measured fsync, in seconds."""

ID_REUSE_REASON = "because a worker mistook it for an older job with the same ID"
"""Reason shown when BullMQ reuses an ID after a rollback. Workers identify jobs only by ID."""


def compute_loss_window(longest_fsync: int) -> int:
    """Return the maximum age of a write that is allowed to be lost, in milliseconds."""
    return max(MIN_LOSS_WINDOW_MS, longest_fsync + FSYNC_INTERVAL_MS)


@dataclass(frozen=True)
class DrillTiming:
    """The workers' timing settings and the longest fsync, in milliseconds."""

    lock_duration: int = 30_000
    """BullMQ's `lockDuration`. The default matches BullMQ's."""
    stalled_interval: int = 30_000
    """BullMQ's `stalledInterval`. The default matches BullMQ's."""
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
        """Maximum age in milliseconds of a write that can be lost to a kill during fsync."""
        return compute_loss_window(self.longest_fsync or 0)

    @property
    def is_shortened(self) -> bool:
        """Whether the worker timings are shorter than BullMQ's defaults."""
        return self.settle_time_ms < DEFAULT_TIMING.settle_time_ms


DEFAULT_TIMING = DrillTiming()


Findings = Sequence[tuple[Verdict, str]]
"""Pairs of verdict and reason, worst first. The first determines the overall verdict."""


@dataclass(frozen=True)
class RunResult:
    """The raw results of a drill's rounds."""

    survey: JobScan | None
    """The final scan of the jobs, or None if there was no load or the run was aborted."""
    figures: Measurements = field(default_factory=dict)
    ended_by: Findings = ()
    """The findings that aborted the run, if any."""


@dataclass(frozen=True)
class DrillOutcome:
    """The result of a drill run."""

    found: Findings
    figures: Measurements = field(default_factory=dict)
    account: JobLedger | None = None
    """The job ledger, or None if there was no load or no final scan."""
    timing: DrillTiming = DEFAULT_TIMING
    metric_findings: Findings = field(default=(), kw_only=True)
    """The entries of `found` that compare a metric with its limits."""

    @property
    def verdict(self) -> Verdict:
        """The overall verdict: pass, fail or unknown."""
        return self.found[0][0]

    @property
    def reasons(self) -> tuple[str, ...]:
        """The reasons for the verdict, worst first."""
        return tuple(reason for _verdict, reason in self.found)


def build_skipped_outcome(reasons: Iterable[str]) -> DrillOutcome:
    """Return the outcome for a drill that was skipped for the given reasons."""
    return DrillOutcome(tuple((Verdict.UNKNOWN, reason) for reason in reasons))


def evaluate_run(scenario: Scenario, events: Sequence[Event], ran: RunResult) -> DrillOutcome:
    """Determine a run's outcome from its rounds, job ledger and expected metrics."""
    timing = DrillTiming.from_scenario(scenario, ran.figures.get(LONGEST_FSYNC_METRIC))
    job_ledger = ledger.build_ledger(events, ran.survey) if ran.survey else None
    metrics = {**ran.figures, **(ledger.compute_metrics(job_ledger, events) if job_ledger else {})}
    findings = list(ran.ended_by)
    if job_ledger and ran.survey:
        findings += evaluate_ledger(job_ledger, ran.survey.at, timing)
        findings += _check_allowed_loss(job_ledger, scenario.expect, findings)
    # An aborted run has incomplete metrics.
    metric_findings = [] if ran.ended_by else evaluate_metrics(metrics, scenario.expect.figures)
    findings += metric_findings
    if not findings:
        findings = [(Verdict.UNKNOWN, "the drill has no expectations and saw no jobs")]
    return DrillOutcome(
        sort_by_severity(findings),
        metrics,
        job_ledger,
        timing,
        metric_findings=tuple(metric_findings),
    )


def sort_by_severity(found: Iterable[tuple[Verdict, str]]) -> Findings:
    """Sort findings with the worst verdict first, preserving the order of ties."""
    return tuple(sorted(found, key=lambda finding: VERDICT_ORDER.index(finding[0]), reverse=True))


def _check_allowed_loss(
    account: JobLedger, expected: PassCriteria, findings: Findings
) -> Iterator[tuple[Verdict, str]]:
    """Yield a failure for losses explained by the fault but not allowed by the drill file."""
    if any(verdict is Verdict.FAIL for verdict, _reason in findings):
        return  # A failure has already been reported.
    count = sum(
        not (loss.is_id_collision or is_loss_allowed(loss, expected.lost))
        for loss in find_lost_jobs(account)
    )
    if count:
        yield Verdict.FAIL, f"{_format_lost_count(count)} (allowed loss: {expected.lost.value})"
    id_collisions = ledger.count_id_collisions(account)
    if (
        id_collisions
        and expected.lost is AllowedLoss.NONE
        and ID_REUSE_LOSS_METRIC not in expected.figures
    ):
        yield Verdict.FAIL, f"{ID_REUSE_LOSS_METRIC} {id_collisions}, but expected 0"


def is_loss_allowed(loss: LostJob, allowed: AllowedLoss) -> bool:
    """Return whether the drill allows this kind of loss, provided the fault explains it."""
    if allowed is AllowedLoss.ALL:
        return True
    if loss.destroyed is None:
        return allowed is not AllowedLoss.NONE
    return allowed is AllowedLoss.DAMAGE and not loss.destroyed.everything


def evaluate_ledger(account: JobLedger, surveyed_at: int, timing: DrillTiming) -> Findings:
    """Evaluate the ledger of a drill whose final scan ran at `surveyed_at` (epoch ms).

    The verdict is unknown if no job was acknowledged, the scan ran too early, jobs are still
    pending, or the evidence needed to explain a loss is missing.
    """
    findings = [
        *_check_scan_time(account, surveyed_at, timing),
        *_check_lost_jobs(account, timing),
        *_check_stuck_jobs(account),
        *_check_job_order(account),
        *_check_log_gaps(account),
    ]
    count = len(account.entries)
    jobs = "the 1 acknowledged job was" if count == 1 else f"all {count} acknowledged jobs were"
    all_done = (Verdict.PASS, f"{jobs} processed")
    return sort_by_severity(findings or [all_done])


def earliest_verdict_time(account: JobLedger, timing: DrillTiming) -> int | None:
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


def _check_scan_time(account: JobLedger, surveyed_at: int, timing: DrillTiming) -> Findings:
    settled = earliest_verdict_time(account, timing)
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


def _format_lost_count(count: int) -> str:
    return f"{pluralize(count, 'acknowledged job was', 'acknowledged jobs were')} lost"


def _check_lost_jobs(account: JobLedger, timing: DrillTiming) -> Findings:
    counts = Counter(evaluate_loss(loss, timing) for loss in find_lost_jobs(account))
    return [
        (verdict, f"{_format_lost_count(count)} {cause}")
        for (verdict, cause), count in counts.items()
    ]


def evaluate_loss(loss: LostJob, timing: DrillTiming) -> tuple[Verdict, str]:
    """Return (verdict, cause) for a lost job. The verdict is PASS if the fault explains it."""
    if loss.destroyed:
        what = "all data was" if loss.destroyed.everything else "part of the file was"
        return Verdict.PASS, f"when {what} destroyed in round {loss.destroyed.round}"
    if loss.is_id_collision:
        return Verdict.PASS, ID_REUSE_REASON
    if loss.kill is None:
        return Verdict.FAIL, "although the server was not killed afterward"
    if loss.named:
        return _evaluate_confirmed_loss(loss, loss.kill, timing)
    if loss.kill.files_read or (loss.cut and not loss.late):
        destination = "the data files" if loss.kill.most_lag is None else "the new master"
        return (
            Verdict.FAIL,
            (
                f"before {_describe_fault(loss, loss.kill)}, "
                f"although the write had reached {destination}"
            ),
        )
    return _evaluate_by_fsync_state(loss, loss.kill, timing)


def _evaluate_confirmed_loss(
    loss: LostJob, kill: ServerKilled, timing: DrillTiming
) -> tuple[Verdict, str]:
    """Evaluate a lost job that is known to have been unwritten, unsynced or unreplicated."""
    cut = loss.cut
    fault = _describe_fault(loss, kill)
    max_age = timing.loss_window_ms
    where = "before being written to disk"
    if cut:
        max_age = compute_loss_window(cut.longest_fsync)
        where = "before being fsynced"
    elif kill.most_lag is not None:
        max_age = kill.most_lag
        where = "before being replicated"
    if loss.late:
        return _ambiguous_timing_verdict(fault)
    if loss.age > max_age:
        return _evaluate_outside_window(loss, max_age, fault)
    return Verdict.PASS, f"within {max_age / 1000:g}s of {fault}, {where}"


def _describe_fault(loss: LostJob, kill: ServerKilled) -> str:
    return f"power cut {kill.round}" if loss.cut else f"kill {kill.round}"


def _ambiguous_timing_verdict(fault: str) -> tuple[Verdict, str]:
    return Verdict.UNKNOWN, f"around {fault}, and may have been acknowledged before or after it"


def _evaluate_by_fsync_state(
    loss: LostJob, kill: ServerKilled, timing: DrillTiming
) -> tuple[Verdict, str]:
    """Evaluate a lost job from the fsync state, when the AOF was not read after the kill.

    Earlier delayed fsyncs do not count, because the server has flushed its buffer since then.
    """
    if kill.fsync_pending or kill.late_fsyncs:
        return _evaluate_by_age(loss, kill, timing)
    if loss.late:
        return _ambiguous_timing_verdict(f"kill {kill.round}")
    if kill.fsyncs_seen_at is not None and loss.entry.acknowledged_at >= kill.fsyncs_seen_at:
        return Verdict.UNKNOWN, f"right before kill {kill.round}, possibly during an fsync"
    if kill.fsync_pending is False:
        return (
            Verdict.FAIL,
            f"before kill {kill.round}, although no fsync was delayed or in progress",
        )
    if loss.age > timing.loss_window_ms:
        return _evaluate_outside_window(loss, timing.loss_window_ms, f"kill {kill.round}")
    return (
        Verdict.UNKNOWN,
        f"before kill {kill.round}, and it is unknown whether an fsync was delayed",
    )


def _evaluate_by_age(loss: LostJob, kill: ServerKilled, timing: DrillTiming) -> tuple[Verdict, str]:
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
    return _evaluate_outside_window(loss, timing.loss_window_ms, f"kill {kill.round}")


def _evaluate_outside_window(loss: LostJob, window: int, fault: str) -> tuple[Verdict, str]:
    """Return FAIL for a job lost outside the window, or UNKNOWN if the server was stalled."""
    cause = f"more than {window / 1000:g}s before {fault}"
    if loss.buffered_ms > window:
        return Verdict.FAIL, cause
    return Verdict.UNKNOWN, f"{cause}, but the server had been unresponsive for some time"


def _check_stuck_jobs(account: JobLedger) -> Findings:
    kinds = (
        (JobOutcome.ORPHAN, Verdict.FAIL, "orphaned and will never reach a worker"),
        (JobOutcome.FAILED, Verdict.FAIL, "moved to `failed` unexpectedly"),
        (JobOutcome.STALLED, Verdict.PASS, "moved to `failed` after stalling"),
        (JobOutcome.HELD, Verdict.PASS, "left in `waiting-children` because a child job failed"),
        (JobOutcome.PENDING, Verdict.UNKNOWN, "still pending"),
    )
    counts = account.outcome_counts
    return [
        (
            verdict,
            (
                f"{pluralize(counts[outcome], 'acknowledged job was', 'acknowledged jobs were')} "
                f"{what}"
            ),
        )
        for outcome, verdict, what in kinds
        if counts[outcome]
    ]


def _check_job_order(account: JobLedger) -> Findings:
    findings: list[tuple[Verdict, str]] = []
    if count := len(account.parents_early):
        findings.append(
            (
                Verdict.FAIL,
                f"{pluralize(count, 'parent job')} started before all child jobs had finished",
            )
        )
    if count := len(account.delayed_early):
        findings.append((Verdict.FAIL, f"{pluralize(count, 'delayed job')} started too early"))
    return findings


def _check_log_gaps(account: JobLedger) -> Findings:
    findings: list[tuple[Verdict, str]] = []
    if not account.entries:
        findings.append((Verdict.UNKNOWN, "no jobs were acknowledged"))
    unlogged = account.filter_by_outcome(JobOutcome.UNLOGGED)
    if count := sum(bool(entry.taken_for) for entry in unlogged):
        findings.append(
            (
                Verdict.PASS,
                (
                    f"{pluralize(count, 'job')} completed in Redis without being processed, "
                    f"{ID_REUSE_REASON}"
                ),
            )
        )
    if count := sum(not entry.taken_for for entry in unlogged):
        findings.append(
            (
                Verdict.UNKNOWN,
                f"{pluralize(count, 'job')} completed in Redis without being logged by a worker",
            )
        )
    if account.strangers:
        findings.append(
            (
                Verdict.UNKNOWN,
                (
                    f"{pluralize(len(account.strangers), 'job was', 'jobs were')} not logged by "
                    "any "
                    f"client"
                ),
            )
        )
    return findings
