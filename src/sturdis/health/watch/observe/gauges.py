"""Extracts metric values from check samples, which are too large to retain in full."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.health.doctor.facts import KeyCheck, QueueSamples
from sturdis.health.watch.rounds import UNREACHABLE_FINDING_ID, CheckRound
from sturdis.model.bullmq.problems import FINDING_IDS, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unavailable


class Gauges(Struct, frozen=True):
    """Metric values from a single check. Unobserved values are None or omitted."""

    is_up: bool | None = None
    info: Mapping[str, str] | None = None
    """The INFO fields, if the target is a single server."""
    stuck_parents: Mapping[Queue, int] = {}
    dead_schedulers: Mapping[Queue, int] = {}
    has_archive_problem: bool | None = None
    """Whether `doctor` found a backup problem. Only meaningful if a backup is configured."""


def extract_gauges(round_: CheckRound) -> Gauges:
    """Extract the gauge values from a check, including ignored findings."""
    diagnoses = round_.diagnoses
    ids = {finding.id for finding in (*diagnoses.found, *diagnoses.accepted)}
    if not round_.masters:
        return Gauges(is_up=False if UNREACHABLE_FINDING_ID in ids else None)
    parents: dict[Queue, int] = {}
    schedulers: dict[Queue, int] = {}
    for master in round_.masters:
        if isinstance(master.queues, Unavailable):
            continue
        for samples in master.queues:
            if samples.after.counts.get("waiting-children") == 0:
                parents[samples.queue] = 0
            if _is_on_time(round_, samples):
                schedulers[samples.queue] = 0
        if isinstance(check := master.check, KeyCheck):
            parents |= _count_occurrences(check, "flows.stuck")
            schedulers |= _count_occurrences(check, "schedulers.dead")
    unavailable_ids = {
        name for fact in (*diagnoses.unseen, *diagnoses.accepted_unseen) for name in fact.ids
    }
    info = round_.masters[0].after
    return Gauges(
        is_up=True,
        info=None if round_.masters[1:] or info.get("cluster_enabled") == "1" else info,
        stuck_parents=parents,
        dead_schedulers=schedulers,
        has_archive_problem=True
        if "archive" in ids
        else None
        if "archive" in unavailable_ids
        else False,
    )


def _is_on_time(round_: CheckRound, queue: QueueSamples) -> bool:
    activity = round_.activity.get(queue.name)
    return activity is not None and all(
        scheduler.next_run is None or scheduler.next_run > round_.began
        for scheduler in activity.schedulers
    )


def _count_occurrences(check: KeyCheck, finding_id: str) -> dict[Queue, int]:
    """Count a finding's occurrences per queue, with 0 for queues that passed the check."""
    problems: dict[Queue, list[QueueProblem]] = {queue: [] for queue in check.examined}
    for problem in check.problems:
        if FINDING_IDS.get(problem.kind) == finding_id:
            problems.setdefault(problem.queue, []).append(problem)
    return {queue: _count_distinct(queue_problems) for queue, queue_problems in problems.items()}


def _count_distinct(problems: Sequence[QueueProblem]) -> int:
    """Return a lower bound on distinct cases, since a parent job can have several problems."""
    example_names = {name for problem in problems for name in problem.examples}
    return max((len(example_names), *(problem.count for problem in problems)))
