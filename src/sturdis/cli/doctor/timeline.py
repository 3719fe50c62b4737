"""Formats doctor's timeline, which is shown if the order of events supports or refutes a cause."""

from collections.abc import Sequence

from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.shared import screen
from sturdis.health.doctor.diagnosis import Diagnosis, TimelineEntry
from sturdis.text.units import format_duration

MAX_TIMELINE_QUEUES = 3
"""Maximum number of affected queues in the timeline, most severe first."""

MAX_ONSET_SECONDS = 120
"""A restart may be the cause of a problem that began within this time of it."""


def format_timeline(summary: ReportSummary, *, verbose: bool) -> str:
    """Format the timeline as a table, or return an empty string if it is not needed."""
    result = summary.result
    events = list(result.timeline) if verbose else _select_events(summary)
    events += (
        TimelineEntry(loss.at, f"jobs were lost ({loss.kind or 'deletion'})")
        for finding in result.found
        for loss in finding.losses
    )
    is_evidence = any(
        finding.depends_on_order or _began_with_restart(finding, events)
        for problem in (*summary.problems, *summary.explained_warnings)
        for finding in problem.findings
    )
    if len(events) <= 1 or not (verbose or is_evidence):
        return ""
    now = result.examined_at
    rows = (
        (
            summary.format_time(event.at),
            format_duration(max(0, now - event.at)) if now else "",
            f"{summary.name(event.queue_label)}: {event.event}"
            if event.queue_label
            else event.event,
        )
        for event in sorted(events, key=lambda event: event.at)
    )
    headers = ("time (UTC)", "ago", "event")
    return screen.format_table(headers, rows, right=["ago"], indent=screen.INDENT)


def _select_events(summary: ReportSummary) -> list[TimelineEntry]:
    """Return the events of the server, the logs and the affected queues."""
    timeline = summary.result.timeline
    queue_names = list(summary.statuses)[:MAX_TIMELINE_QUEUES]
    if not queue_names:  # a server problem is most visible in the most recently active queue
        newest_first = sorted(timeline, key=lambda event: -event.at)
        queue_names = [event.queue_label for event in newest_first if event.queue_label][:1]
    return [event for event in timeline if event.queue_label in ("", *queue_names)]


def _began_with_restart(finding: Diagnosis, events: Sequence[TimelineEntry]) -> bool:
    """Return whether a queue worked until Redis or a worker restarted, and not since."""
    if finding.since is None:
        return False
    related = [
        event
        for event in events
        if not finding.queue or event.queue_label in ("", finding.queue_label)
    ]
    completions = [event.at for event in related if event.kind == "completion"]
    return bool(completions) and any(
        event.kind == "start"
        and max(completions) < event.at - 1  # start times are rounded to seconds
        and abs(finding.since - event.at) <= MAX_ONSET_SECONDS
        for event in related
    )
