"""Drill reports: the stored result, the timeline, and every lost or duplicated job.

A run is one execution of a drill. It ends with a scan of all its jobs in Redis, and its ledger
records the outcome of each job, such as processed or lost.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

import msgspec

from sturdis.drill import ledger
from sturdis.drill import verdict as verdicts
from sturdis.drill.events import Acknowledged, Done, Event, InDoubt, Phase, Rejected, Survey
from sturdis.drill.ledger import Account, Cause, Fate, LostJob
from sturdis.drill.verdict import Outcome, Timing
from sturdis.model import address, formats
from sturdis.model.commands import PLAIN, option_words
from sturdis.model.report import Verdict
from sturdis.text.units import counted

LOCAL, UP = "local", "up"
"""Special `--target` values for a temporary server and for the running local server."""


class StoredReason(msgspec.Struct, frozen=True):
    """One of the reasons for a verdict."""

    verdict: Verdict
    what: str


class Choices(msgspec.Struct, frozen=True):
    """The command-line options of a drill, with their defaults."""

    target: str = LOCAL
    """`local`, `up`, an address, or a cluster's context."""
    server: str | None = None
    guarded: bool = True
    configuration: str | None = None
    modules: str | None = None
    hooks: str | None = None
    namespace: str | None = None
    spec: str | None = None
    environment: str | None = None
    in_cluster: bool = False
    """Whether `target` is a context."""

    def without_password(self) -> "Choices":
        """Return these options with any password removed from the target's address.

        Raises:
            UsageError: `usage.address`.
        """
        if self.in_cluster or self.target in (LOCAL, UP):
            return self
        return msgspec.structs.replace(self, target=str(address.parse(self.target)))


class StoredRun(msgspec.Struct, frozen=True):
    """One run of a drill. Times are in milliseconds since 1970."""

    drill: str
    """The drill's name, or the path of its file."""
    hypothesis: str
    fault: str
    """The type of fault that was injected."""
    undo: str
    seed: int
    rounds: int
    choices: Choices
    server: str
    """Product and version of the server under test, or empty if unknown."""
    began: int
    ended: int
    reasons: tuple[StoredReason, ...]
    """Sorted worst first. The first one is the run's verdict."""
    figures: Mapping[str, float | None] = {}
    longest_fsync: int | None = None
    """The longest fsync in milliseconds; None if it was not measured."""
    lock_duration: int = 0
    stalled_interval: int = 0
    """In milliseconds, like `lock_duration`; 0 if the drill has no load."""
    bullmq: str = ""
    """Version of BullMQ for Node.js that generated load, or empty if unused or unknown."""
    format: int = formats.FIRST

    @property
    def verdict(self) -> Verdict:
        """Pass, fail or unknown."""
        return self.reasons[0].verdict

    @property
    def version_labels(self) -> tuple[str, ...]:
        """The server and BullMQ versions of the run, for display."""
        return tuple(filter(None, (self.server, self.bullmq and f"BullMQ {self.bullmq}")))

    @property
    def command(self) -> str:
        """The command line that repeats this run."""
        choices = self.choices
        target = None if choices.target == LOCAL else choices.target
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
        args = (*option_words(options), *guard_args, *option_words(repeat_options))
        return PLAIN.sturdis("drill run", self.drill, *args)


BUCKET = 100
"""Initial timeline bucket width, multiplied by 10 until the run fits in `MOST_BUCKETS`."""

MOST_BUCKETS = 6_000
"""Ten minutes in steps of 100 ms."""

COUNTED: Mapping[type[Event], str] = {
    Acknowledged: "acknowledged",
    Done: "done",
    Rejected: "refused",
    InDoubt: "in_doubt",
}
"""Maps each event type to the bucket field that counts it."""


@dataclass(frozen=True)
class Bucket:
    """Event counts for one interval, starting `at` ms into the timeline."""

    at: int
    acknowledged: int = 0
    done: int = 0
    refused: int = 0
    in_doubt: int = 0


@dataclass(frozen=True)
class NotedJob:
    """A lost or duplicated job. `at` is in epoch milliseconds."""

    uuid: str
    at: int
    what: str


@dataclass(frozen=True)
class Report:
    """The full report for one drill run."""

    run: StoredRun
    folder: str
    step: int
    """The width of each bucket in milliseconds."""
    buckets: tuple[Bucket, ...]
    """Covers the time from the first phase to the last event of the load, without gaps."""
    phases: tuple[Phase, ...]
    origin: int
    """Where the timeline begins, in milliseconds since 1970."""
    account: Account | None
    """The job ledger, or None if there was no load or no final scan."""
    timing: Timing
    lost: tuple[NotedJob, ...]
    doubled: tuple[NotedJob, ...]


def report(run: StoredRun, events: Sequence[Event], survey: Survey | None, folder: str) -> Report:
    """Build a run's report from its event log and final scan."""
    sorted_events = sorted(set(events), key=lambda event: event.at)
    timing = Timing(run.lock_duration, run.stalled_interval, run.longest_fsync)
    job_ledger = ledger.account(sorted_events, survey) if survey else None
    phases = tuple(event for event in sorted_events if isinstance(event, Phase))
    origin = min((phase.at for phase in phases), default=run.began)
    times = (event.at for event in sorted_events if type(event) in COUNTED)
    span = max(0, max([0, *times, *(phase.until for phase in phases)]) - origin)
    step = BUCKET
    while span // step >= MOST_BUCKETS:
        step *= 10
    return Report(
        run=run,
        folder=folder,
        step=step,
        buckets=_buckets(sorted_events, origin, span, step),
        phases=phases,
        origin=origin,
        account=job_ledger,
        timing=timing,
        lost=tuple(_lost(job_ledger, timing)) if job_ledger else (),
        doubled=tuple(_doubled(sorted_events, survey)) if survey else (),
    )


def _buckets(events: Iterable[Event], origin: int, span: int, step: int) -> tuple[Bucket, ...]:
    counts: Counter[tuple[int, str]] = Counter()
    acknowledged: set[str] = set()
    for event in events:
        name = COUNTED.get(type(event))
        if name is None:
            continue
        if isinstance(event, Acknowledged):
            if event.uuid in acknowledged:
                continue  # the ledger counts a job once
            acknowledged.add(event.uuid)
        counts[max(0, event.at - origin) // step, name] += 1
    return tuple(
        Bucket(number * step, **{name: counts[number, name] for name in COUNTED.values()})
        for number in range(span // step + 1)
    )


def _lost(account: Account, timing: Timing) -> Iterable[NotedJob]:
    for loss in ledger.losses(account):
        verdict, cause = verdicts.judge_loss(loss, timing)
        what = f"{verdict.value}: lost {cause}"
        yield NotedJob(loss.entry.uuid, loss.entry.acknowledged_at, what)
    for outcome in (Fate.ORPHAN, Fate.FAILED, Fate.STALLED, Fate.HELD):
        for entry in account.filter_by_outcome(outcome):
            what = " ".join(filter(None, (outcome.value, entry.detail)))
            yield NotedJob(entry.uuid, entry.acknowledged_at, what)


def _doubled(events: Iterable[Event], survey: Survey) -> Iterable[NotedJob]:
    for uuid, job in sorted(ledger.by_job(events, survey).items()):
        causes = ledger.duplicate_causes(job)
        if causes:
            counts = _by_cause(causes)
            suffix = f", processed {len(job.done)} times" if len(job.done) > 1 else ""
            yield NotedJob(uuid, job.started[0].at, counts + suffix)


def per_second(report: Report) -> list[Bucket]:
    """Return the timeline merged into one-second buckets; wider buckets stay as they are."""
    size = max(1, 1000 // report.step)
    groups = (report.buckets[first : first + size] for first in range(0, len(report.buckets), size))
    return [
        Bucket(
            group[0].at,
            *(sum(getattr(bucket, name) for bucket in group) for name in COUNTED.values()),
        )
        for group in groups
    ]


LEDGER_FIGURES = ("acknowledged", "processed", "lost")
"""Stored metrics that must match the values recomputed from the logs and final scan."""


def differences(run: StoredRun, events: Sequence[Event], account: Account | None) -> str:
    """Describe any mismatch between the stored result and the logs or final scan.

    Return an empty string if they agree. This keeps a report from showing a verdict next to
    unrelated metrics. `account` is computed from the logs and the final scan, and is None if there
    was no scan.
    """
    stored = [name for name in LEDGER_FIGURES if run.figures.get(name) is not None]
    if run.verdict is not Verdict.UNKNOWN and not any(isinstance(event, Phase) for event in events):
        return "its logs do not contain any phase of the run"
    if not stored:
        return ""
    if account is None:
        return "the final snapshot of its jobs is missing"
    recomputed = ledger.figures(account, events)
    return "; ".join(
        f"{name} is {run.figures[name]} in the result, but {recomputed.get(name)} in the logs"
        for name in stored
        if recomputed.get(name) != run.figures[name]
    )


LABEL = 14
"""Width of the label column, in characters."""

SHOWN_LOSSES = 10
"""Maximum number of lost jobs to display. The log contains all of them."""


def outcome_lines(outcome: Outcome) -> list[str]:
    """Format a drill's job counts, first lost jobs and verdict reasons as lines of text."""
    account, lost = outcome.account, ledger.losses(outcome.account) if outcome.account else ()
    return [
        *(account_lines(account, outcome.timing) if account else []),
        *(_line("Lost", _loss(loss)) for loss in lost[:SHOWN_LOSSES]),
        *([_line("Lost", f"and {len(lost) - SHOWN_LOSSES} more")] if lost[SHOWN_LOSSES:] else []),
        *(_line(verdict.value, reason) for verdict, reason in outcome.found),
    ]


def account_lines(account: Account, timing: Timing) -> list[str]:
    """Return `account_fields` as plain lines."""
    return [_line(label, text) for label, text in account_fields(account, timing)]


def account_fields(account: Account, timing: Timing) -> list[tuple[str, str]]:
    """Return labels and values: job counts, and the timing settings behind the verdict."""
    return [
        ("Submitted", _asked(account)),
        ("Acknowledged", _fates(account)),
        ("Duplicates", _duplicates(account)),
        *_mistaken(account),
        *_kills(account),
        ("Timing", _times(timing)),
    ]


def _line(label: str, text: str) -> str:
    return f"{label:<{LABEL}}{text}"


def at(moment: int) -> str:
    """Format a time in milliseconds since 1970 as UTC."""
    return datetime.fromtimestamp(moment / 1000, UTC).isoformat(" ", "milliseconds")[:-6] + "Z"


def figure(value: float | None) -> str:
    """Format a metric for display."""
    return "not measured" if value is None else f"{value:.6g}"


def _asked(account: Account) -> str:
    unacknowledged = account.unpromised
    rejected = f"{unacknowledged.rejected} rejected{_added(unacknowledged.rejected_there)}"
    unknown = (
        f"{unacknowledged.in_doubt} with unknown outcome{_added(unacknowledged.in_doubt_there)}"
    )
    submitted = counted(account.asked, "job")
    return f"{submitted}: {len(account.entries):,} acknowledged, {rejected}, {unknown}"


def _added(count: int) -> str:
    """Return a suffix for jobs that were added without being acknowledged."""
    return f" ({count} added anyway)" if count else ""


def _fates(account: Account) -> str:
    outcomes = account.outcome_counts
    visible_outcomes = (
        outcome for outcome in Fate if outcomes[outcome] or outcome in (Fate.PROCESSED, Fate.LOST)
    )
    return ", ".join(
        f"{outcomes[outcome]:,} {outcome.value.lower()}" for outcome in visible_outcomes
    )


def _by_cause(duplicates: Mapping[Cause, int]) -> str:
    return ", ".join(f"{count} caused by {cause.value}" for cause, count in duplicates.items())


def _duplicates(account: Account) -> str:
    jobs = counted(account.done_twice, "job")
    return f"{_by_cause(account.duplicates) or 'none'} ({jobs} processed more than once)"


def _mistaken(account: Account) -> Iterator[tuple[str, str]]:
    if count := ledger.mistaken_jobs(account):
        jobs = counted(count, "job was", "jobs were")
        yield "Reused IDs", f"{jobs} mistaken for an older job and never processed"


def _kills(account: Account) -> Iterator[tuple[str, str]]:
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
    cuts = f", {counted(len(account.power_cuts), 'power cut')}" if account.power_cuts else ""
    yield "Kills", f"{len(account.faults)} ({kills_during_fsync} during an fsync{cuts})"
    unmeasured = f" (not measured for {counted(unknown, 'kill')})" if unknown else ""
    yield "Slow fsyncs", f"aof_delayed_fsync increased by {sum(delayed_counts)}{unmeasured}"


def _times(timing: Timing) -> str:
    return (
        f"lock duration {timing.lock_duration}ms, stalled interval {timing.stalled_interval}ms"
        f"{' (shortened)' if timing.is_shortened else ''}, loss window {timing.loss_window_ms}ms"
    )


def _loss(loss: LostJob) -> str:
    when = f"{loss.age}ms before kill {loss.kill.round}" if loss.kill else "after the last kill"
    return f"{loss.entry.uuid} acknowledged {at(loss.entry.acknowledged_at)}, {when}"


def values(report: Report) -> Mapping[str, object]:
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
