"""Merges log findings into server findings.

A log adds evidence and steps. It never removes or replaces what the server itself shows.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import RANKS, Diagnosis, ranked
from sturdis.health.doctor.judge.advice import steps
from sturdis.health.doctor.logs import restarts, timeline

_CANNOT_SAVE = ("persistence.snapshots", "persistence.write", "ping MISCONF:")

ON_SERVER: Mapping[str, tuple[str, ...]] = {
    "aof_failed": ("persistence.write",),
    "busy": ("ping BUSY",),
    "clusterdown": ("slots.served",),
    "data_denied": _CANNOT_SAVE,
    "disk_full": _CANNOT_SAVE,
    "eviction": ("memory.policy",),
    "loading": ("ping LOADING",),
    "masterdown": ("role",),
    "max_clients": ("clients",),
    "noreplicas": ("replicas",),
    "oom": ("memory.used",),
    "overcommit": ("memory.overcommit",),
    "quota": ("quota",),
    "readonly": ("role",),
    "save_failed": _CANNOT_SAVE,
    "slow_disk": ("persistence.fsync", "disk.slow"),
    "snapshot_failed": ("persistence.snapshots",),
    "wrong_password": ("clients.denied WRONGPASS:",),
}
"""For each kind, the server's findings that report the same problem. Each is an id, optionally
followed by the first word of its evidence. Findings with the same headline match too."""

_OF_STALLS = ("jobs.stalling", "jobs.stalled", "jobs.moved")

IN_QUEUES: Mapping[str, tuple[str, ...]] = {
    "job_missing": ("jobs.displaced", "jobs.missing", "keys.evicted"),
    "job_state": _OF_STALLS,
    "lock_lost": _OF_STALLS,
    "moved": ("errors.rising",),
    "no_handler": ("jobs.aborted",),
    "process_restarts": ("workers.crashing",),
    "sandbox": ("jobs.aborted",),
    "stalled": _OF_STALLS,
}
"""Maps each error kind to the active server findings that it only adds evidence to."""

_ADDS_STEPS = ("data_denied", "disk_full", "max_clients", "readonly")
"""Error kinds that provide a cause or a client-side fix that the server finding lacks."""

_REFUTED_BY = {"data_denied": "persistence.folder"}
"""Kinds whose advice cannot help if the server has this finding: a deleted directory has no
permissions to change."""

_STOPS_WORKERS = {f"logs.{kind}" for kind in (*timeline.BLOCKING, restarts.OF_PROCESS)}


def merged(of_log: Sequence[Diagnosis], of_server: Sequence[Diagnosis]) -> tuple[Diagnosis, ...]:
    """Merge both lists. Duplicates keep the server finding's ID and combine their evidence."""
    combined, only_logged, renamed = [*of_server], [], {}
    server_ids = {finding.id for finding in of_server}
    for logged in of_log:
        kind = logged.id.removeprefix("logs.")
        is_refuted = _REFUTED_BY.get(kind) in server_ids
        same = next((other for other in combined if _is_same(kind, logged, other)), None)
        if is_refuted and same is None:
            same = next(other for other in combined if other.id == _REFUTED_BY[kind])
        if same is None:
            only_logged.append(logged)
            continue
        renamed[logged.id] = same.id
        combined[combined.index(same)] = _with_log(same, logged, "" if is_refuted else kind)
    only_logged = [
        replace(logged, caused_by=renamed.get(logged.caused_by, logged.caused_by))
        for logged in only_logged
    ]
    return ranked((*(_with_cause(finding, only_logged) for finding in combined), *only_logged))


def _is_same(kind: str, of_log: Diagnosis, of_server: Diagnosis) -> bool:
    names = {of_server.id, f"{of_server.id} {of_server.seen.partition(' ')[0]}"}
    same = {*ON_SERVER.get(kind, ()), *(IN_QUEUES.get(kind, ()) if of_server.is_wrong_now else ())}
    return of_log.what == of_server.what or (not of_log.is_over and bool(names & same))


def _with_log(finding: Diagnosis, logged: Diagnosis, kind: str) -> Diagnosis:
    why, do = finding.why, finding.do
    if kind == "wrong_password":  # only the log shows which client is refused
        why, do = f"{why}\n{logged.why}", steps(logged.do, do)
    elif kind in _ADDS_STEPS:
        why, do = f"{why}\nThe log also shows that {logged.what}.", steps(do, logged.do)
    return replace(
        finding,
        severity=min(finding.severity, logged.severity, key=RANKS.index),
        seen=f"{finding.seen}\nin the log: {logged.seen.splitlines()[0]}",
        why=why,
        do=do,
        since=finding.since or logged.since,
    )


def _with_cause(finding: Diagnosis, of_log: Sequence[Diagnosis]) -> Diagnosis:
    """Link missing workers to the logged error that keeps a client from running."""
    if finding.id not in ("workers.none", "workers.crashing") or finding.caused_by:
        return finding
    causes = (logged for logged in of_log if logged.is_wrong_now and logged.id in _STOPS_WORKERS)
    return replace(finding, caused_by=next((cause.id for cause in causes), ""))
