"""Decides which problems `queues repair` fixes, and how."""

from collections.abc import Container, Iterable, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.model.bullmq.problems import ProblemKind, ProblemSeverity, QueueProblem
from sturdis.model.bullmq.queues import Queue

RepairAction = Literal[
    "collect", "delete", "drop", "fail", "forget", "move", "raise", "release", "relist", "requeue",
    "restart", "single", "unlist", "unschedule",
]  # fmt: skip
"""The name of a function in fix.lua."""


class RepairChoices(Struct, frozen=True):
    """The chosen fix for each problem kind. An empty value leaves the problem unfixed."""

    lost_jobs: Literal["", "requeue", "drop"] = ""
    stuck_parents: Literal["", "release", "fail"] = ""
    dead_schedulers: Literal["", "restart", "remove"] = ""
    displaced_jobs: Literal["", "move"] = ""
    abandoned: bool = False
    failed_jobs: Literal["", "relist", "drop"] = ""
    conflicts: Literal["", "unlist"] = ""
    unproven_keys: Literal["", "drop"] = ""


class RepairStep(NamedTuple):
    """A problem and the action that fixes it."""

    problem: QueueProblem
    action: RepairAction

    @property
    def description(self) -> str:
        """A short description of the fix, for display."""
        return _DESCRIPTIONS[self.action]


class QueueRepairPlan(NamedTuple):
    """The ordered steps of a repair, and the problems it leaves unfixed."""

    steps: tuple[RepairStep, ...]
    left: tuple[QueueProblem, ...]
    stuck: tuple[QueueProblem, ...] = ()
    """Parents left stuck because the repair failed or deleted a child; filled in afterwards."""


_DESCRIPTIONS: Mapping[RepairAction, str] = {
    "collect": "pass the results to the parents",
    "delete": "export and delete the queue",
    "drop": "delete",
    "fail": "fail",
    "forget": "delete",
    "move": "move the hashes into the queue",
    "raise": "raise the ID counter",
    "release": "run the parents",
    "relist": "move back to failed",
    "requeue": "requeue",
    "restart": "schedule the next job (a `limit` is lost if BullMQ did not store it)",
    "single": "remove the duplicate entries",
    "unlist": "remove the IDs",
    "unschedule": "remove",
}

_UNEXPORTABLE_KINDS = (
    ProblemKind.JOB_GROUPED,
    ProblemKind.JOB_DISPLACED,
    ProblemKind.JOB_CONFLICT,
    ProblemKind.JOB_SHARED,
)
"""Problem kinds that prevent a complete queue export."""


def plan_repair(
    problems: Iterable[QueueProblem], choices: RepairChoices, partial: Container[Queue] = ()
) -> QueueRepairPlan:
    """Plan the fixes, skipping queues in `partial` because they were not fully read."""
    parent_action = choices.stuck_parents or None
    # Order matters. The counter is raised first, so that new jobs cannot reuse a repaired id. A
    # parent collects a finished child's result before that child is deleted.
    actions: Mapping[ProblemKind, RepairAction | None] = {
        ProblemKind.COUNTER_BEHIND: "raise",
        ProblemKind.JOB_DISPLACED: choices.displaced_jobs or None,
        ProblemKind.JOB_CONFLICT: choices.conflicts or None,
        ProblemKind.JOB_TWICE: "single",
        ProblemKind.JOB_MISSING: "unlist",
        ProblemKind.DANGLING: "unlist",
        ProblemKind.CHILD_COMPLETED: "collect",
        ProblemKind.CHILD_FAILED: parent_action,
        ProblemKind.CHILD_GONE: parent_action,
        ProblemKind.NO_CHILDREN: parent_action,
        ProblemKind.DEDUPLICATION_STALE: "forget",
        ProblemKind.JOB_LOST: choices.lost_jobs or None,
        ProblemKind.FAILED_ORPHAN: choices.failed_jobs or None,
        ProblemKind.SCHEDULER_DEAD: (
            "unschedule" if choices.dead_schedulers == "remove" else choices.dead_schedulers or None
        ),
        ProblemKind.FINISHED_ORPHAN: "drop",
        ProblemKind.REMNANT: "drop",
        ProblemKind.JOB_PARTS: "drop",
        ProblemKind.UNPROVEN: choices.unproven_keys or None,
        ProblemKind.DEDUPLICATION_UNPROVEN: "forget" if choices.unproven_keys else None,
        ProblemKind.QUEUE_ABANDONED: "delete" if choices.abandoned else None,
    }
    problems = [*problems]
    unexportable_queues = {
        problem.queue for problem in problems if problem.kind in _UNEXPORTABLE_KINDS
    }
    steps = []
    unfixed = []
    for problem in problems:
        action = actions.get(problem.kind)
        is_unknown = problem.queue in partial or (
            action == "delete" and problem.queue in unexportable_queues
        )
        is_declined = problem.kind is ProblemKind.SCHEDULER_STOPPED and choices.dead_schedulers
        if action and not is_unknown:
            steps.append(RepairStep(problem, action))
        elif action or is_declined or problem.severity is not ProblemSeverity.NOTE:
            unfixed.append(problem)
    order = [*actions]
    return QueueRepairPlan(
        tuple(sorted(steps, key=lambda step: order.index(step.problem.kind))), tuple(unfixed)
    )
