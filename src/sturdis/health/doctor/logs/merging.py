"""Merges log findings into server findings.

Log findings only add evidence and fix steps. They never remove or replace server findings.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import SEVERITY_ORDER, Diagnosis, rank_diagnoses
from sturdis.health.doctor.logs import restarts, timeline
from sturdis.health.doctor.rules.advice import join_steps

_SAVE_FAILURE_FINDINGS = ("persistence.snapshots", "persistence.write", "ping MISCONF:")

SERVER_FINDINGS_BY_KIND: Mapping[str, tuple[str, ...]] = {
    "aof_failed": ("persistence.write",),
    "busy": ("ping BUSY",),
    "clusterdown": ("slots.served",),
    "data_denied": _SAVE_FAILURE_FINDINGS,
    "disk_full": _SAVE_FAILURE_FINDINGS,
    "eviction": ("memory.policy",),
    "loading": ("ping LOADING",),
    "masterdown": ("role",),
    "max_clients": ("clients",),
    "noreplicas": ("replicas",),
    "oom": ("memory.used",),
    "overcommit": ("memory.overcommit",),
    "quota": ("quota",),
    "readonly": ("role",),
    "save_failed": _SAVE_FAILURE_FINDINGS,
    "slow_disk": ("persistence.fsync", "disk.slow"),
    "snapshot_failed": ("persistence.snapshots",),
    "wrong_password": ("clients.denied WRONGPASS:",),
}
"""Maps each log error kind to the equivalent server findings. Each entry is an ID, optionally
followed by the first word of its evidence. Findings with the same headline also match."""

_STALL_FINDINGS = ("jobs.stalling", "jobs.stalled", "jobs.moved")

QUEUE_FINDINGS_BY_KIND: Mapping[str, tuple[str, ...]] = {
    "job_missing": ("jobs.displaced", "jobs.missing", "keys.evicted"),
    "job_state": _STALL_FINDINGS,
    "lock_lost": _STALL_FINDINGS,
    "moved": ("errors.rising",),
    "no_handler": ("jobs.aborted",),
    "process_restarts": ("workers.crashing",),
    "sandbox": ("jobs.aborted",),
    "stalled": _STALL_FINDINGS,
}
"""Maps each error kind to the active server findings that it only adds evidence to."""

_KINDS_WITH_EXTRA_ADVICE = ("data_denied", "disk_full", "max_clients", "readonly")
"""Error kinds that provide a cause or a client-side fix that the server finding lacks."""

_SUPERSEDING_FINDINGS = {"data_denied": "persistence.folder"}
"""Maps log error kinds to server findings that make their advice irrelevant. For example, changing
permissions cannot fix a deleted directory."""

_WORKER_BLOCKING_IDS = {
    f"logs.{kind}" for kind in (*timeline.BLOCKING_KINDS, restarts.PROCESS_RESTART_KIND)
}


def merge_findings(
    of_log: Sequence[Diagnosis], of_server: Sequence[Diagnosis]
) -> tuple[Diagnosis, ...]:
    """Merge both lists. Duplicates keep the server finding's ID and combine their evidence."""
    combined = [*of_server]
    log_only_findings = []
    id_map = {}
    server_ids = {finding.id for finding in of_server}
    for log_finding in of_log:
        kind = log_finding.id.removeprefix("logs.")
        is_refuted = _SUPERSEDING_FINDINGS.get(kind) in server_ids
        duplicate = next(
            (other for other in combined if _is_same_problem(kind, log_finding, other)), None
        )
        if is_refuted and duplicate is None:
            duplicate = next(other for other in combined if other.id == _SUPERSEDING_FINDINGS[kind])
        if duplicate is None:
            log_only_findings.append(log_finding)
            continue
        id_map[log_finding.id] = duplicate.id
        combined[combined.index(duplicate)] = _add_log_evidence(
            duplicate, log_finding, "" if is_refuted else kind
        )
    log_only_findings = [
        replace(log_finding, caused_by=id_map.get(log_finding.caused_by, log_finding.caused_by))
        for log_finding in log_only_findings
    ]
    return rank_diagnoses(
        (*(_attach_cause(finding, log_only_findings) for finding in combined), *log_only_findings)
    )


def _is_same_problem(kind: str, log_finding: Diagnosis, server_finding: Diagnosis) -> bool:
    names = {server_finding.id, f"{server_finding.id} {server_finding.seen.partition(' ')[0]}"}
    matching_ids = {
        *SERVER_FINDINGS_BY_KIND.get(kind, ()),
        *(QUEUE_FINDINGS_BY_KIND.get(kind, ()) if server_finding.is_active_problem else ()),
    }
    return log_finding.what == server_finding.what or (
        not log_finding.is_over and bool(names & matching_ids)
    )


def _add_log_evidence(finding: Diagnosis, log_finding: Diagnosis, kind: str) -> Diagnosis:
    why = finding.why
    advice = finding.do
    if kind == "wrong_password":  # only the log shows which client is refused
        why = f"{why}\n{log_finding.why}"
        advice = join_steps(log_finding.do, advice)
    elif kind in _KINDS_WITH_EXTRA_ADVICE:
        why = f"{why}\nThe log also shows that {log_finding.what}."
        advice = join_steps(advice, log_finding.do)
    return replace(
        finding,
        severity=min(finding.severity, log_finding.severity, key=SEVERITY_ORDER.index),
        seen=f"{finding.seen}\nin the log: {log_finding.seen.splitlines()[0]}",
        why=why,
        do=advice,
        since=finding.since or log_finding.since,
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
