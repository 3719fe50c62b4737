"""The daily digest of failed jobs and anomalies that did not trigger an alert."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.rules.advice import queue_command
from sturdis.health.watch.alerting.queue_context import MAX_NAMES_SHOWN
from sturdis.health.watch.history import RoundMetrics
from sturdis.health.watch.notices import get_finding_key
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.event_counts import MAX_NAMES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_list, make_printable

DIGEST_ID = "watch.digest"
"""The ID to pass to `--ignore` to disable the digest."""

SEND_TIME_SECONDS = 9 * 3600
"""When the digest is sent, in seconds after midnight in the watcher's time zone."""

MAX_UNUSUAL_FINDINGS = 200


class QueueOutcomes(Struct):
    """A queue's job outcomes since the last digest."""

    queue: Queue
    finished: int = 0
    failed: int = 0
    retried: int = 0
    names: dict[str, int] = {}
    """Number of failed jobs by name, where the name is known."""


class Digest(Struct):
    """The data collected for the next daily digest."""

    since: float = 0
    outcomes: dict[str, QueueOutcomes] = {}
    unusual: dict[str, Diagnosis] = {}

    def add(
        self, round_: CheckRound, unusual: Iterable[Diagnosis], figures: Mapping[str, RoundMetrics]
    ) -> None:
        """Add a check's results. `figures` has estimates for queues with missed events."""
        self.since = self.since or round_.began
        for finding in unusual:
            if len(self.unusual) < MAX_UNUSUAL_FINDINGS or get_finding_key(finding) in self.unusual:
                time = f"{datetime.fromtimestamp(round_.at, UTC):%H:%M} UTC"
                dated = finding.revise(
                    subject="", summary=f"at {time}: {finding.explanation.summary}"
                )
                entry = replace(dated, severity=Severity.MINOR)
                self.unusual[get_finding_key(finding)] = entry
        for queue_name, activity in round_.activity.items():
            counts = (
                figures[queue_name] if queue_name in figures and not activity.is_complete else None
            )
            failed = max(activity.recent.failed, counts.failed if counts else 0)
            completed = max(activity.recent.completed, counts.completed if counts else 0)
            if failed or completed:
                outcomes = self.outcomes.setdefault(
                    queue_name, QueueOutcomes(round_.queues[queue_name].queue)
                )
                outcomes.finished += failed + completed
                outcomes.failed += failed
                outcomes.retried += activity.recent.retried
                for name, jobs in activity.failed_names.items():
                    if name and (len(outcomes.names) < MAX_NAMES or name in outcomes.names):
                        outcomes.names[name] = outcomes.names.get(name, 0) + jobs

    def is_due(self, now: float) -> bool:
        """Return whether the daily send time has passed since collection started."""
        first, last = (
            datetime.fromtimestamp(timestamp - SEND_TIME_SECONDS).date()  # noqa: DTZ006
            for timestamp in (self.since, now)
        )
        return last > first

    def findings(self, commands: Commands) -> list[Diagnosis]:
        """Return the digest entries, starting with the queues that had the most failures."""
        entries = []
        for outcomes in sorted(self.outcomes.values(), key=lambda outcomes: -outcomes.failed):
            if not outcomes.failed:
                break
            by_failure_count = sorted(outcomes.names.items(), key=lambda item: -item[1])
            names = [f"{jobs:,} named {make_printable(name)}" for name, jobs in by_failure_count]
            counts = f"{outcomes.failed:,} of {outcomes.finished:,} finished jobs"
            if names:
                counts += f" ({format_list(names, MAX_NAMES_SHOWN)})"
            if outcomes.retried:
                counts += f". Retried since: {outcomes.retried:,}"
            entry = Diagnosis.create(
                id="jobs.failed",
                severity=Severity.MINOR,
                title="jobs failed after all attempts",
                subject=str(outcomes.queue),
                summary=counts,
                impact="A job that fails again after a manual retry is counted twice.",
                steps=make_step("list the errors", queue_command(commands, "show", outcomes.queue)),
                since=self.since,
            )
            entries.append(entry.with_queue(outcomes.queue))
        return [*entries, *self.unusual.values()]
