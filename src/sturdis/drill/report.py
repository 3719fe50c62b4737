"""Drill reports: the stored result, the timeline, and every lost or duplicated job.

A run is one execution of a drill. It ends with a scan of all its jobs in Redis, and its ledger
records the outcome of each job, such as processed or lost.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass

import msgspec

from sturdis.drill import ledger
from sturdis.drill import verdict as verdicts
from sturdis.drill.events import (
    AddAcknowledged,
    AddOutcomeUnknown,
    AddRejected,
    Event,
    JobProcessed,
    JobScan,
    PhaseEvent,
)
from sturdis.drill.ledger import DuplicateCause, JobLedger, JobOutcome
from sturdis.drill.verdict import DrillTiming
from sturdis.model import address, formats
from sturdis.model.commands import DEFAULT_COMMANDS, options_to_args
from sturdis.model.report import Verdict
from sturdis.text.iso_times import format_utc
from sturdis.text.units import pluralize

# Special `--target` values for a temporary server and for the running local server.
LOCAL_TARGET = "local"
UP_TARGET = "up"


class StoredReason(msgspec.Struct, frozen=True):
    """One of the reasons for a verdict."""

    verdict: Verdict
    what: str
    is_metric: bool = False
    """Whether this reason compares a metric with its limits."""


class DrillOptions(msgspec.Struct, frozen=True):
    """The command-line options of a drill, with their defaults."""

    target: str = LOCAL_TARGET
    """`local`, `up`, a server address, or a Kubernetes context."""
    server: str | None = None
    guarded: bool = True
    configuration: str | None = None
    modules: str | None = None
    hooks: str | None = None
    namespace: str | None = None
    spec: str | None = None
    environment: str | None = None
    in_cluster: bool = False
    """Whether `target` is a Kubernetes context."""

    def without_password(self) -> "DrillOptions":
        """Return these options with any password removed from the target's address.

        Raises:
            UsageError: `usage.address`.
        """
        if self.in_cluster or self.target in (LOCAL_TARGET, UP_TARGET):
            return self
        return msgspec.structs.replace(self, target=str(address.parse(self.target)))


class StoredRun(msgspec.Struct, frozen=True):
    """A saved drill run. Timestamps are Unix time in milliseconds."""

    drill: str
    """The drill's name, or the path of its file."""
    hypothesis: str
    fault: str
    """The type of fault that was injected."""
    undo: str
    seed: int
    rounds: int
    choices: DrillOptions
    server: str
    """Product and version of the server under test, or empty if unknown."""
    began: int
    ended: int
    reasons: tuple[StoredReason, ...]
    """Reasons for the verdict, worst first. The first one determines the overall verdict."""
    figures: Mapping[str, float | None] = {}
    longest_fsync: int | None = None
    """Maximum fsync duration in milliseconds, or None if not measured."""
    lock_duration: int = 0
    stalled_interval: int = 0
    """Stalled job check interval in milliseconds (like `lock_duration`), or 0 if there is no load.
    """
    bullmq: str = ""
    """Version of BullMQ for Node.js that generated load, or empty if unused or unknown."""
    format: int = formats.FIRST_VERSION

    @property
    def verdict(self) -> Verdict:
        """The overall verdict: pass, fail or unknown."""
        return self.reasons[0].verdict

    @property
    def version_labels(self) -> tuple[str, ...]:
        """The server and BullMQ versions of the run, for display."""
        return tuple(filter(None, (self.server, self.bullmq and f"BullMQ {self.bullmq}")))

    @property
    def command(self) -> str:
        """The command line to reproduce this run."""
        choices = self.choices
        target = None if choices.target == LOCAL_TARGET else choices.target
        options = {
            "--context" if choices.in_cluster else "--target": target,
            "-n": choices.namespace,
            "--spec": choices.spec,
            "--env": choices.environment,
            "--server": choices.server,
            "--configuration": choices.configuration,
            "--modules": choices.modules,
            "--hooks": choices.hooks,
        }
        guard_args = () if choices.guarded else ("--no-guard",)
        repeat_options = {"--seed": str(self.seed), "--rounds": str(self.rounds)}
        args = (*options_to_args(options), *guard_args, *options_to_args(repeat_options))
        return DEFAULT_COMMANDS.sturdis("drill run", self.drill, *args)


MIN_BUCKET_MS = 100
"""Initial timeline bucket width, multiplied by 10 until the run fits in `MAX_BUCKETS`."""

MAX_BUCKETS = 6_000
"""Maximum number of timeline buckets (ten minutes at 100 ms each)."""

BUCKET_FIELDS: Mapping[type[Event], str] = {
    AddAcknowledged: "acknowledged",
    JobProcessed: "done",
    AddRejected: "refused",
    AddOutcomeUnknown: "in_doubt",
}
"""Maps each event type to the bucket field that counts it."""


@dataclass(frozen=True)
class TimelineBucket:
    """Event counts for one interval, starting `at` ms into the timeline."""

    at: int
    acknowledged: int = 0
    done: int = 0
    refused: int = 0
    in_doubt: int = 0


@dataclass(frozen=True)
class AffectedJob:
    """A lost or duplicated job. `at` is in epoch milliseconds."""

    uuid: str
    at: int
    what: str


@dataclass(frozen=True)
class DrillReport:
    """The full report for one drill run."""

    run: StoredRun
    folder: str
    step: int
    """The width of each bucket in milliseconds."""
    buckets: tuple[TimelineBucket, ...]
    """Contiguous timeline buckets, from the first phase to the last load event."""
    phases: tuple[PhaseEvent, ...]
    origin: int
    """Start of the timeline, as Unix time in milliseconds."""
    account: JobLedger | None
    """The job ledger, or None if there was no load or no final scan."""
    timing: DrillTiming
    lost: tuple[AffectedJob, ...]
    doubled: tuple[AffectedJob, ...]


def build_report(
    run: StoredRun, events: Sequence[Event], survey: JobScan | None, folder: str
) -> DrillReport:
    """Build a run's report from its event log and final scan."""
    sorted_events = sorted(set(events), key=lambda event: event.at)
    timing = DrillTiming(run.lock_duration, run.stalled_interval, run.longest_fsync)
    job_ledger = ledger.build_ledger(sorted_events, survey) if survey else None
    phases = tuple(event for event in sorted_events if isinstance(event, PhaseEvent))
    origin = min((phase.at for phase in phases), default=run.began)
    times = (event.at for event in sorted_events if type(event) in BUCKET_FIELDS)
    span = max(0, max([0, *times, *(phase.until for phase in phases)]) - origin)
    step = MIN_BUCKET_MS
    while span // step >= MAX_BUCKETS:
        step *= 10
    return DrillReport(
        run=run,
        folder=folder,
        step=step,
        buckets=_build_buckets(sorted_events, origin, span, step),
        phases=phases,
        origin=origin,
        account=job_ledger,
        timing=timing,
        lost=tuple(_iter_lost_jobs(job_ledger, timing)) if job_ledger else (),
        doubled=tuple(_iter_duplicated_jobs(sorted_events, survey)) if survey else (),
    )


def _build_buckets(
    events: Iterable[Event], origin: int, span: int, step: int
) -> tuple[TimelineBucket, ...]:
    counts: Counter[tuple[int, str]] = Counter()
    acknowledged: set[str] = set()
    for event in events:
        name = BUCKET_FIELDS.get(type(event))
        if name is None:
            continue
        if isinstance(event, AddAcknowledged):
            if event.uuid in acknowledged:
                continue  # the ledger counts a job once
            acknowledged.add(event.uuid)
        counts[max(0, event.at - origin) // step, name] += 1
    return tuple(
        TimelineBucket(
            number * step, **{name: counts[number, name] for name in BUCKET_FIELDS.values()}
        )
        for number in range(span // step + 1)
    )


def _iter_lost_jobs(account: JobLedger, timing: DrillTiming) -> Iterable[AffectedJob]:
    for loss in ledger.find_lost_jobs(account):
        verdict, cause = verdicts.evaluate_loss(loss, timing)
        what = f"{verdict.value}: lost {cause}"
        yield AffectedJob(loss.entry.uuid, loss.entry.acknowledged_at, what)
    for outcome in (JobOutcome.ORPHAN, JobOutcome.FAILED, JobOutcome.STALLED, JobOutcome.HELD):
        for entry in account.filter_by_outcome(outcome):
            what = " ".join(filter(None, (outcome.value, entry.detail)))
            yield AffectedJob(entry.uuid, entry.acknowledged_at, what)


def _iter_duplicated_jobs(events: Iterable[Event], survey: JobScan) -> Iterable[AffectedJob]:
    for uuid, job in sorted(ledger.build_job_histories(events, survey).items()):
        causes = ledger.count_duplicates_by_cause(job)
        if causes:
            counts = _format_causes(causes)
            suffix = f", processed {len(job.completions)} times" if len(job.completions) > 1 else ""
            yield AffectedJob(uuid, job.started[0].at, counts + suffix)


def aggregate_by_second(report: DrillReport) -> list[TimelineBucket]:
    """Merge the timeline into one-second buckets, leaving wider buckets unchanged."""
    size = max(1, 1000 // report.step)
    groups = (report.buckets[first : first + size] for first in range(0, len(report.buckets), size))
    return [
        TimelineBucket(
            group[0].at,
            *(sum(getattr(bucket, name) for bucket in group) for name in BUCKET_FIELDS.values()),
        )
        for group in groups
    ]


VERIFIED_METRICS = ("acknowledged", "processed", "lost")
"""Stored metrics that must match the values recomputed from the logs and final scan."""


def describe_inconsistencies(
    run: StoredRun, events: Sequence[Event], account: JobLedger | None
) -> str:
    """Describe any mismatch between the stored result and the logs or final scan.

    Return an empty string if they agree. This keeps a report from showing a verdict next to
    unrelated metrics. `account` is computed from the logs and the final scan, and is None if there
    was no scan.
    """
    stored = [name for name in VERIFIED_METRICS if run.figures.get(name) is not None]
    if run.verdict is not Verdict.UNKNOWN and not any(
        isinstance(event, PhaseEvent) for event in events
    ):
        return "its logs do not contain any phase of the run"
    if not stored:
        return ""
    if account is None:
        return "the final snapshot of its jobs is missing"
    recomputed = ledger.compute_metrics(account, events)
    return "; ".join(
        f"{name} is {run.figures[name]} in the result, but {recomputed.get(name)} in the logs"
        for name in stored
        if recomputed.get(name) != run.figures[name]
    )


LABEL_WIDTH = 14
"""Width of the label column, in characters."""


def format_ledger(account: JobLedger, timing: DrillTiming) -> list[str]:
    """Format the output of `summarize_ledger` as plain text lines."""
    return [_format_line(label, text) for label, text in summarize_ledger(account, timing)]


def summarize_ledger(account: JobLedger, timing: DrillTiming) -> list[tuple[str, str]]:
    """Return (label, value) pairs for the job counts and timings used in the verdict."""
    return [
        ("Submitted", _format_submitted(account)),
        ("Acknowledged", _format_job_outcomes(account)),
        ("Duplicates", _format_duplicates(account)),
        *_summarize_id_collisions(account),
        *_summarize_kills(account),
        ("Timing", _format_timing(timing)),
    ]


def _format_line(label: str, text: str) -> str:
    return f"{label:<{LABEL_WIDTH}}{text}"


def format_timestamp(moment: int) -> str:
    """Format a Unix timestamp in milliseconds as UTC."""
    return f"{format_utc(moment // 1000)}.{moment % 1000:03}Z"


def format_metric(value: float | None) -> str:
    """Format a metric for display."""
    return "not measured" if value is None else f"{value:.6g}"


def _format_submitted(account: JobLedger) -> str:
    unacknowledged = account.unpromised
    rejected = (
        f"{unacknowledged.rejected} rejected{_format_added_suffix(unacknowledged.rejected_there)}"
    )
    unknown = (
        f"{unacknowledged.in_doubt} with unknown "
        f"outcome{_format_added_suffix(unacknowledged.in_doubt_there)}"
    )
    submitted = pluralize(account.asked, "job")
    return f"{submitted}: {len(account.entries):,} acknowledged, {rejected}, {unknown}"


def _format_added_suffix(count: int) -> str:
    """Return a suffix for jobs that were added without being acknowledged."""
    return f" ({count} added anyway)" if count else ""


def _format_job_outcomes(account: JobLedger) -> str:
    outcomes = account.outcome_counts
    visible_outcomes = (
        outcome
        for outcome in JobOutcome
        if outcomes[outcome] or outcome in (JobOutcome.PROCESSED, JobOutcome.LOST)
    )
    return ", ".join(
        f"{outcomes[outcome]:,} {outcome.value.lower()}" for outcome in visible_outcomes
    )


def _format_causes(duplicates: Mapping[DuplicateCause, int]) -> str:
    return ", ".join(f"{count} caused by {cause.value}" for cause, count in duplicates.items())


def _format_duplicates(account: JobLedger) -> str:
    jobs = pluralize(account.done_twice, "job")
    return f"{_format_causes(account.duplicates) or 'none'} ({jobs} processed more than once)"


def _summarize_id_collisions(account: JobLedger) -> Iterator[tuple[str, str]]:
    if count := ledger.count_id_collisions(account):
        jobs = pluralize(count, "job was", "jobs were")
        yield "Reused IDs", f"{jobs} mistaken for an older job and never processed"


def _summarize_kills(account: JobLedger) -> Iterator[tuple[str, str]]:
    if not account.faults:
        return
    if lags := [kill.most_lag for kill in account.faults if kill.most_lag is not None]:
        yield "Failovers", f"{len(lags)} (replicas may have missed the last {max(lags)}ms)"
        return
    delayed_counts = [
        kill.delayed_fsyncs for kill in account.faults if kill.delayed_fsyncs is not None
    ]
    unknown = len(account.faults) - len(delayed_counts)
    kills_during_fsync = sum(bool(kill.fsync_pending) for kill in account.faults)
    cuts = f", {pluralize(len(account.power_cuts), 'power cut')}" if account.power_cuts else ""
    yield "Kills", f"{len(account.faults)} ({kills_during_fsync} during an fsync{cuts})"
    unmeasured = f" (not measured for {pluralize(unknown, 'kill')})" if unknown else ""
    yield "Slow fsyncs", f"aof_delayed_fsync increased by {sum(delayed_counts)}{unmeasured}"


def _format_timing(timing: DrillTiming) -> str:
    return (
        f"lock duration {timing.lock_duration}ms, stalled interval {timing.stalled_interval}ms"
        f"{' (shortened)' if timing.is_shortened else ''}, loss window {timing.loss_window_ms}ms"
    )


def report_to_dict(report: DrillReport) -> Mapping[str, object]:
    """Convert the report to a JSON-serializable mapping. Times are in epoch milliseconds."""
    return {
        "bucket_milliseconds": report.step,
        "origin": report.origin,
        "phases": [
            {"part": phase.part.value, "round": phase.round, "at": phase.at, "until": phase.until}
            for phase in report.phases
        ],
        "buckets": [asdict(bucket) for bucket in report.buckets],
        "not_done": [asdict(job) for job in report.lost],
        "doubled": [asdict(job) for job in report.doubled],
        "folder": report.folder,
    }
