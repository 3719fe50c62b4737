"""Merges log findings into server findings.

Log findings only add evidence and fix steps. They never remove or replace server findings.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import SEVERITY_ORDER, Diagnosis, rank_diagnoses
from sturdis.health.doctor.logs import restarts, timeline
from sturdis.health.doctor.logs.kinds import LogErrorKind, expand_kind_ids, load_kinds

_WORKER_BLOCKING_IDS = {
    f"logs.{kind}" for kind in (*timeline.BLOCKING_KINDS, restarts.PROCESS_RESTART_KIND)
}


def merge_findings(
    of_log: Sequence[Diagnosis],
    of_server: Sequence[Diagnosis],
    places: Mapping[str, str] | None = None,
) -> tuple[Diagnosis, ...]:
    """Merge both lists. Duplicates keep the server finding's ID and combine their evidence.

    A log finding whose ID is in `places` is only merged into a finding for that queue.
    """
    combined = [*of_server]
    log_only_findings = []
    id_map = {}
    server_ids = {finding.id for finding in of_server}
    for log_finding in of_log:
        kind = load_kinds()[log_finding.id.removeprefix("logs.")]
        is_refuted = kind.superseded_by in server_ids
        queue_label = (places or {}).get(log_finding.id)
        candidates = (other for other in combined if queue_label in (None, other.queue_label))
        duplicate = next(
            (other for other in candidates if _is_same_problem(kind, log_finding, other)), None
        )
        if is_refuted and duplicate is None:
            duplicate = next(other for other in combined if other.id == kind.superseded_by)
        if duplicate is None:
            log_only_findings.append(log_finding)
            continue
        id_map[log_finding.id] = duplicate.id
        combined[combined.index(duplicate)] = _add_log_evidence(
            duplicate, log_finding, "" if is_refuted else kind.adds_advice
        )
    log_only_findings = [
        replace(log_finding, caused_by=id_map.get(log_finding.caused_by, log_finding.caused_by))
        for log_finding in log_only_findings
    ]
    return rank_diagnoses(
        (*(_attach_cause(finding, log_only_findings) for finding in combined), *log_only_findings)
    )


def find_server_cause(kind: LogErrorKind, of_server: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return the first active server finding that can cause a kind of error."""
    earlier_kinds = [load_kinds()[name] for name in expand_kind_ids(kind.follows)]
    for finding in of_server:
        if finding.is_active_problem and (
            _is_listed(finding, kind.follows_findings)
            or any(_is_equivalent(earlier, finding) for earlier in earlier_kinds)
        ):
            return finding
    return None


def _is_listed(finding: Diagnosis, names: Sequence[str]) -> bool:
    return finding.id in names or f"{finding.id} {finding.variant}" in names


def _is_equivalent(kind: LogErrorKind, finding: Diagnosis) -> bool:
    has_same_code = bool(kind.refusal) and finding.variant == kind.refusal
    return has_same_code or _is_listed(finding, kind.same_as)


def _is_same_problem(kind: LogErrorKind, log_finding: Diagnosis, server_finding: Diagnosis) -> bool:
    return not (log_finding.is_over or server_finding.is_over) and (
        _is_equivalent(kind, server_finding)
        or _is_listed(server_finding, kind.explains)
        or (server_finding.is_active_problem and _is_listed(server_finding, kind.evidence_for))
    )


def _add_log_evidence(finding: Diagnosis, log_finding: Diagnosis, adds_advice: str) -> Diagnosis:
    current = finding.explanation
    logged = log_finding.explanation
    impact, causes, steps = "", current.causes, current.steps
    if adds_advice == "before":
        impact = logged.impact
        causes += logged.causes
        steps = logged.steps + steps
    elif adds_advice == "after":
        impact = f"The log also shows that {log_finding.title}."
        steps += logged.steps
    ordered_steps = sorted(steps, key=lambda step: step.is_fallback)
    return replace(
        finding,
        severity=min(finding.severity, log_finding.severity, key=SEVERITY_ORDER.index),
        since=finding.since or log_finding.since,
    ).revise(
        listing=(*current.listing, f"in the log: {logged.summary}"),
        impact="\n".join(filter(None, (current.impact, impact))),
        causes=causes,
        steps=ordered_steps,
    )


def _attach_cause(finding: Diagnosis, log_findings: Sequence[Diagnosis]) -> Diagnosis:
    """Link missing workers to the logged error that keeps a client from running."""
    if finding.id not in ("workers.none", "workers.crashing") or finding.caused_by:
        return finding
    causes = (
        log_finding
        for log_finding in log_findings
        if log_finding.is_active_problem and log_finding.id in _WORKER_BLOCKING_IDS
    )
    return replace(finding, caused_by=next((cause.id for cause in causes), ""))
