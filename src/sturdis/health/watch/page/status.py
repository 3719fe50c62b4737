"""Determines the overall and per-queue statuses shown on the dashboard.

A status is only green if a recent check confirmed that there are no problems.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from sturdis.health.doctor.catalog import FindingTrait, get_entry, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import get_finding_key, get_urgency, is_problem
from sturdis.health.watch.rounds import has_sampled_lists, is_check_overdue
from sturdis.health.watch.view import WatchView
from sturdis.text.iso_times import format_utc
from sturdis.text.units import format_duration, pluralize

UNCONFIRMED_NOTE = "may have ended"
NO_ALERT_NOTE = "no open alert"

_WRITE_BLOCKING_IDS = get_ids_with_trait(FindingTrait.STOPS_WRITES)


class DashboardStatus(NamedTuple):
    """The status of the deployment, or of one queue."""

    rank: str
    """The CSS class, either a severity or `well`."""
    label: str
    note: str = ""


def is_stale(view: WatchView, now: float) -> bool:
    """Return whether the view is out of date because checks have stopped running."""
    return view.at is not None and is_check_overdue(now - view.at, view.every)


def iter_delivery_warnings(view: WatchView) -> Iterator[str]:
    """Yield the reasons why an alert might not reach anyone."""
    if view.silenced_until:
        yield f"Alerts are silenced until {format_utc(view.silenced_until)} UTC."
    if not view.is_delivered:
        yield "An alert could not be delivered. See the watcher's log."
    if view.is_heartbeat_lost:
        yield "The last heartbeat failed. See the watcher's log."


class HealthSummary:
    """The findings of a view, sorted for display.

    Args:
        view: The results of the last check.
        now: The current Unix time.
        concerns: Status words for queues that have no finding, but are not known to be healthy.
    """

    def __init__(self, view: WatchView, now: float, concerns: Mapping[str, str]) -> None:
        self._view = view
        self._now = now
        self._concerns = concerns
        self._paused = {str(queue.queue) for queue in view.snapshots if queue.is_paused}
        alerted = {
            get_finding_key(finding)
            for finding in view.findings
            if is_problem(finding) and finding not in view.ended
        }
        unalerted = [
            finding for finding in view.unalerted if get_finding_key(finding) not in alerted
        ]
        self._unalerted = frozenset(unalerted)
        self.ended = {finding: at for finding, at in view.ended.items() if is_problem(finding)}
        """The problems that are over, although their alerts are still open."""
        current = (finding for finding in view.findings if finding not in self.ended)
        self.problems = [*filter(is_problem, current), *unalerted]
        self.open_losses = [loss for finding in self.problems for loss in finding.losses]
        self.problems.sort(key=lambda finding: (finding in view.unconfirmed, -get_urgency(finding)))
        self.warnings = [finding for finding in view.findings if not is_problem(finding)]
        self.by_queue: dict[str, list[Diagnosis]] = {}
        for finding in (*self.problems, *self.warnings):
            if finding.queue_label:
                self.by_queue.setdefault(finding.queue_label, []).append(finding)
        # A Redis Cluster master only blocks its own queues.
        self._refuses_writes = any(
            problem.id in _WRITE_BLOCKING_IDS
            and not problem.node
            and problem not in view.unconfirmed
            for problem in self.problems
        )

    def note(self, finding: Diagnosis) -> str:
        """Return how long a finding was seen to last, or why it is not a confirmed alert."""
        if finding in self._unalerted:
            return NO_ALERT_NOTE
        if finding in self._view.unconfirmed:
            return UNCONFIRMED_NOTE
        # A digest entry is not ongoing: its `since` can be the start of the digest's period.
        if finding.since and self._view.at and finding not in self._view.unusual:
            return f"for {format_duration(self._view.at - finding.since)}"
        return ""

    def format_evidence(self, finding: Diagnosis) -> str:
        """Return a finding's evidence, with its time unless the last check collected it."""
        at = self._view.evidence_times.get(finding)
        if at and at != self._view.at:
            return f"{finding.seen} (as of {format_utc(at)})"
        return finding.seen

    def get_overall_status(self) -> DashboardStatus:
        view = self._view
        if view.at is None:
            return DashboardStatus("minor", "Running the first check")
        if is_stale(view, self._now):
            age = format_duration(self._now - view.at)
            return DashboardStatus(
                "serious stale", f"Status unknown: no check has finished for {age}"
            )
        if self.problems:
            return DashboardStatus(
                max(self.problems, key=get_urgency).severity.value, self._format_problem_count()
            )
        if view.unseen:
            return DashboardStatus(
                "minor", "No problems found, but not everything could be checked"
            )
        if any(iter_delivery_warnings(view)):
            return DashboardStatus("minor", "No problems, but alerts may not reach you")
        if self._concerns:
            return DashboardStatus(
                "minor", f"{pluralize(len(self._concerns), 'queue')} may need attention"
            )
        if self.warnings:
            warnings = pluralize(len(self.warnings), "configuration warning")
            return DashboardStatus("minor", f"No problems, but {warnings}")
        return DashboardStatus("well", "No problems")

    def _format_problem_count(self) -> str:
        unconfirmed = sum(problem in self._view.unconfirmed for problem in self.problems)
        confirmed = len(self.problems) - unconfirmed
        if not confirmed:
            problems = pluralize(unconfirmed, "problem")
            return f"{problems} {UNCONFIRMED_NOTE}, but no fix has been seen yet"
        if unconfirmed:
            return f"{pluralize(confirmed, 'problem')}, and {unconfirmed:,} that {UNCONFIRMED_NOTE}"
        return pluralize(confirmed, "problem")

    def get_queue_status(self, name: str) -> DashboardStatus:
        findings = self.by_queue.get(name, [])
        problems = [
            finding for finding in findings if is_problem(finding) or finding in self._unalerted
        ]
        if problems:
            return self._get_problem_status(problems[0], others=len(problems) - 1)
        if any(name in loss.places for loss in self.open_losses):
            return DashboardStatus("serious", "lost jobs")
        stats = self._view.queues.get(name)
        if stats is None or is_stale(self._view, self._now):
            return DashboardStatus("minor", "unknown")
        if self._refuses_writes:
            return DashboardStatus("serious", "blocked")
        # These states may be intended, so they are neither a problem nor "ok".
        if name in self._concerns:
            return DashboardStatus("minor", self._concerns[name])
        if name in self._paused:
            return DashboardStatus("minor", "paused")
        if stats.waiting and stats.workers == 0:
            return DashboardStatus("minor", "no workers")
        if findings:
            return DashboardStatus("minor", "warning")
        is_sampled = has_sampled_lists(self._view.counts.get(name, {}))
        return DashboardStatus("well", "ok", "partly checked" if is_sampled else "")

    def _get_problem_status(self, problem: Diagnosis, others: int) -> DashboardStatus:
        label = get_entry(problem.id).status or "problem"
        stats = self._view.queues.get(problem.queue_label)
        if problem.id == "queue.backlog" and stats and not stats.waiting:
            # Only slow jobs keep this alert confirmed after the backlog has drained.
            label = "recovering" if problem in self._view.unconfirmed else "slow"
        if others:
            label += f" +{others}"
        if problem in self._view.unconfirmed:
            return DashboardStatus("minor", label, "not confirmed")
        return DashboardStatus(
            problem.severity.value, label, NO_ALERT_NOTE if problem in self._unalerted else ""
        )
