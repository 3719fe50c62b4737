"""Maps findings to the incidents of a pager.

One incident covers all findings of one urgency for one queue, or for one part of the server. That
keeps the possible incidents few, so a watcher that has lost its state can enumerate them and
resolve those that have ended.
"""

from collections.abc import Iterable, Mapping

from sturdis.health.doctor.diagnosis import RANKS, Diagnosis
from sturdis.health.watch.alerting.tracking import Tracked
from sturdis.health.watch.notices import Notice, fingerprint, key_of, urgency
from sturdis.health.watch.rounds import UNREACHABLE

RISKS = "risks"

SERVER_PARTS = ("archive", "memory", "persistence", UNREACHABLE, "other")
"""The id prefixes by which server-wide findings are grouped into incidents."""

LEVELS = range(len(RANKS) + 1, 2 * len(RANKS) + 1)
"""The urgency levels of current problems. Configuration warnings rank lower."""

_FORMER = "finding"
"""The name prefix of incidents from earlier versions, which opened one per finding ID."""


def _incident(finding: Diagnosis, level: int) -> str:
    if level not in LEVELS:
        return RISKS
    if finding.place:
        return f"queue {finding.place} {level}"
    part = next((part for part in SERVER_PARTS if finding.id.startswith(part)), SERVER_PARTS[-1])
    return f"server {part} {level}"


def of_notice(notice: Notice) -> str:
    """Return the name of the incident that a notice triggers; empty if it pages nobody."""
    if notice.kind in ("event", "test"):
        return f"{notice.kind} {key_of(notice.finding)} {notice.at}"
    if notice.kind in ("resolved", "digest"):
        return ""
    return _incident(notice.finding, urgency(notice.finding))


def holding(findings: Iterable[Tracked]) -> set[str]:
    """Return the names of the pager incidents that still have an open finding."""
    names = set()
    for tracked in findings:
        if tracked.is_open:
            levels = {tracked.notified_urgency, urgency(tracked.finding)} - {0}
            names |= {_incident(tracked.finding, level) for level in levels}
            names.add(f"{_FORMER} {tracked.finding.id}")
    return names


def possible(queues: Iterable[str]) -> list[str]:
    """List all possible incident names for a server with these queues, excluding events."""
    scopes = [*(f"server {part}" for part in SERVER_PARTS), *(f"queue {name}" for name in queues)]
    return [RISKS, *(f"{scope} {level}" for scope in scopes for level in LEVELS)]


def of_earlier_release(target: str, findings: Iterable[Tracked]) -> Mapping[str, str]:
    """Rebuild the keys of incidents opened by an earlier version that did not store them."""
    ids = {tracked.finding.id for tracked in findings if tracked.notified_urgency in LEVELS}
    return {f"{_FORMER} {name}": fingerprint(f"{target} {name} 0") for name in ids}
