"""Maps findings to pager incidents.

Findings are grouped into incidents by urgency and by queue or server category. This keeps the set
of possible incidents small, so a watcher that has lost its state can enumerate them and resolve any
stale ones.
"""

from collections.abc import Iterable

from sturdis.health.doctor.diagnosis import SEVERITY_ORDER, Diagnosis
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.notices import Notice, get_finding_key, get_urgency
from sturdis.health.watch.notify import legacy
from sturdis.health.watch.rounds import UNREACHABLE_FINDING_ID

RISKS_INCIDENT = "risks"

SERVER_CATEGORIES = ("archive", "memory", "persistence", UNREACHABLE_FINDING_ID, "other")
"""ID prefixes used to group server-wide findings into incidents."""

PROBLEM_URGENCY_LEVELS = range(len(SEVERITY_ORDER) + 1, 2 * len(SEVERITY_ORDER) + 1)
"""The urgency levels of current problems. Configuration warnings rank lower."""


def _format_incident_name(finding: Diagnosis, level: int) -> str:
    if level not in PROBLEM_URGENCY_LEVELS:
        return RISKS_INCIDENT
    if finding.queue_label:
        return f"queue {finding.queue_label} {level}"
    part = next(
        (part for part in SERVER_CATEGORIES if finding.id.startswith(part)), SERVER_CATEGORIES[-1]
    )
    return f"server {part} {level}"


def get_incident_name(notice: Notice) -> str:
    """Return the incident name for a notice, or an empty string if it should not page."""
    if notice.merged_into:
        return ""
    if notice.kind in ("event", "test"):
        return f"{notice.kind} {get_finding_key(notice.finding)} {notice.at}"
    if notice.kind in ("resolved", "digest", "ready"):
        return ""
    return _format_incident_name(notice.finding, get_urgency(notice.finding))


def get_active_incidents(findings: Iterable[TrackedFinding]) -> set[str]:
    """Return the names of the pager incidents that still have an open finding."""
    names = set()
    for tracked in findings:
        if tracked.is_open:
            levels = {tracked.notified_urgency, get_urgency(tracked.finding)} - {0}
            # A partial resolution pages nobody, so the earlier incident has to stay open.
            if tracked.easings and tracked.finding.queue and tracked.notified_urgency:
                levels |= {level for level in PROBLEM_URGENCY_LEVELS if level > min(levels)}
            names |= {_format_incident_name(tracked.finding, level) for level in levels}
            names.add(legacy.format_incident_name(tracked.finding.id))
    return names


def list_possible_incidents(queues: Iterable[str]) -> list[str]:
    """List all possible incident names for a server with these queues, excluding events."""
    scopes = [
        *(f"server {part}" for part in SERVER_CATEGORIES),
        *(f"queue {name}" for name in queues),
    ]
    return [
        RISKS_INCIDENT,
        *(f"{scope} {level}" for scope in scopes for level in PROBLEM_URGENCY_LEVELS),
    ]
