"""Defers the steps that would fail, or do harm, because of another finding in the same report."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.explanation import Explanation
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Step, Steps, select_first_step


class _Conflict(NamedTuple):
    findings: tuple[str, ...]
    """Finding IDs, each optionally followed by a variant."""
    remedy: str
    effects: tuple[Effect, ...]
    is_per_queue: bool = False


_ADDS_WORK = (Effect.ADDS_WORKERS, Effect.QUEUES_JOBS)

_CONFLICTS = (
    # A worker that starts while memory is full cannot pick up jobs, and retries in a loop.
    _Conflict(
        ("memory.used", "workers.refused", "errors.rising OOM"),
        "free memory",
        (*_ADDS_WORK, Effect.STARTS_WORKERS),
    ),
    _Conflict(("keys.evicted",), "stop the eviction", (Effect.QUEUES_JOBS,)),
    _Conflict(("persistence.write",), "fix the disk", (Effect.RESTARTS_SERVER,)),
    _Conflict(
        (
            *get_ids_with_trait(FindingTrait.STOPS_WRITES),
            *(f"errors.rising {code}" for code in ("MISCONF", "NOREPLICAS", "READONLY")),
        ),
        "make Redis accept writes",
        _ADDS_WORK,
    ),
    # The file is the only copy of those writes.
    _Conflict(("aof.skipped recoverable",), "recover the skipped writes", (Effect.REWRITES_AOF,)),
    _Conflict(("clients",), "free some connections", (Effect.ADDS_WORKERS,)),
    _Conflict(
        ("load.costly", "load.polling", "server.slow", "errors.rising BUSY"),
        "reduce the load on Redis",
        (Effect.ADDS_WORKERS,),
    ),
    _Conflict(("workers.crashing",), "stop the crashes", (Effect.ADDS_WORKERS,), is_per_queue=True),
)

_ACTIONS = {
    Effect.ADDS_WORKERS: "add workers or concurrency",
    Effect.STARTS_WORKERS: "start or restart workers",
    Effect.QUEUES_JOBS: "add, retry or promote jobs",
    Effect.REWRITES_AOF: "rewrite the append-only file",
    Effect.RESTARTS_SERVER: "make a change that may restart Redis",
}

_Blockers = Sequence[tuple[Diagnosis, _Conflict]]


def defer_conflicting_steps(report: Diagnoses) -> Diagnoses:
    """Replace each step that a current problem rules out with a reference to that problem."""
    blockers = [
        (finding, conflict)
        for conflict in _CONFLICTS
        for finding in report.found
        if finding.is_active_problem
        and not {finding.id, f"{finding.id} {finding.variant}"}.isdisjoint(conflict.findings)
    ]
    if not blockers:
        return report
    findings = []
    for finding in report.found:
        others = [
            (other, conflict)
            for other, conflict in blockers
            if other is not finding and other.node in ("", finding.node)
        ]
        findings.append(
            finding.with_explanation(_defer_steps(finding.explanation, finding.queue_label, others))
        )
    notes = [
        replace(note, explanation=_defer_steps(note.explanation, note.queue_label, blockers))
        for note in report.structured_notes
    ]
    return replace(report, found=findings, notes=()).with_findings(notes=notes)


def _defer_steps(explanation: Explanation, queue_label: str, blockers: _Blockers) -> Explanation:
    steps: list[Step] = []
    remaining = explanation.steps
    while procedure := select_first_step(remaining):  # half a procedure is not safe to show
        remaining = remaining[len(procedure) :]
        deferral = next(_iter_deferrals(procedure, queue_label, blockers), None)
        if deferral is None:
            steps += procedure
            continue
        blocker, step = deferral
        if all(other.text != step.text for other in steps):
            is_urgent = blocker.severity is Severity.CRITICAL and not step.is_fallback
            steps.insert(0 if is_urgent else len(steps), step)
    return explanation.revise(steps=steps)


def _iter_deferrals(
    procedure: Steps, queue_label: str, blockers: _Blockers
) -> Iterator[tuple[Diagnosis, Step]]:
    """Yield each finding that rules out a procedure, with the step to show instead."""
    for step in procedure:
        effect = Effect.RESTARTS_SERVER if step.may_lose_data else step.effect
        # "Restore first" still applies afterwards, unlike the export around a restart.
        precautions = () if step.may_lose_data else step.precautions
        for blocker, conflict in blockers:
            if effect in conflict.effects and (
                blocker.queue_label == queue_label or not conflict.is_per_queue
            ):
                text = (
                    f"{conflict.remedy} first (see the {blocker.id} finding), and check again. "
                    f"Until then, do not {_ACTIONS[effect]}"
                )
                yield blocker, Step(text, precautions=precautions, is_fallback=step.is_fallback)
