"""Decides which problems `queues repair` fixes, and how."""

from collections.abc import Container, Iterable, Mapping
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.model.bullmq.problems import Kind, Problem, Severity
from sturdis.model.bullmq.queues import Queue

Action = Literal[
    "collect", "delete", "drop", "fail", "forget", "move", "raise", "release", "relist", "requeue",
    "restart", "single", "unlist", "unschedule",
]  # fmt: skip
"""The name of a function in fix.lua."""


class Choices(Struct, frozen=True):
    """The user's choice for each kind of problem; an empty choice leaves that kind unfixed."""

    lost_jobs: Literal["", "requeue", "drop"] = ""
    stuck_parents: Literal["", "release", "fail"] = ""
    dead_schedulers: Literal["", "restart", "remove"] = ""
    displaced_jobs: Literal["", "move"] = ""
    abandoned: bool = False
    failed_jobs: Literal["", "relist", "drop"] = ""
    conflicts: Literal["", "unlist"] = ""
    unproven_keys: Literal["", "drop"] = ""


class Step(NamedTuple):
    """A problem and the action that fixes it."""

    problem: Problem
    action: Action

    @property
    def description(self) -> str:
        """A short description of the fix, for display."""
        return _DESCRIPTIONS[self.action]


class Plan(NamedTuple):
    """The ordered steps of a repair, and the problems it leaves unfixed."""

    steps: tuple[Step, ...]
    left: tuple[Problem, ...]
    stuck: tuple[Problem, ...] = ()
    """Parents left stuck because the repair failed or deleted a child; filled in afterwards."""


_DESCRIPTIONS: Mapping[Action, str] = {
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

_OPAQUE = (Kind.JOB_GROUPED, Kind.JOB_DISPLACED, Kind.JOB_CONFLICT, Kind.JOB_SHARED)
"""Kinds of problem that keep a queue from being exported completely."""


def plan(problems: Iterable[Problem], choices: Choices, partial: Container[Queue] = ()) -> Plan:
    """Plan the fixes. Queues in `partial` get none, since their states were not fully read."""
    parent_action = choices.stuck_parents or None
    # Order matters. The counter is raised first, so that new jobs cannot reuse a repaired id. A
    # parent collects a finished child's result before that child is deleted.
    actions: Mapping[Kind, Action | None] = {
        Kind.COUNTER_BEHIND: "raise",
        Kind.JOB_DISPLACED: choices.displaced_jobs or None,
        Kind.JOB_CONFLICT: choices.conflicts or None,
        Kind.JOB_TWICE: "single",
        Kind.JOB_MISSING: "unlist",
        Kind.DANGLING: "unlist",
        Kind.CHILD_COMPLETED: "collect",
        Kind.CHILD_FAILED: parent_action,
        Kind.CHILD_GONE: parent_action,
        Kind.NO_CHILDREN: parent_action,
        Kind.DEDUPLICATION_STALE: "forget",
        Kind.JOB_LOST: choices.lost_jobs or None,
        Kind.FAILED_ORPHAN: choices.failed_jobs or None,
        Kind.SCHEDULER_DEAD: (
            "unschedule" if choices.dead_schedulers == "remove" else choices.dead_schedulers or None
        ),
        Kind.FINISHED_ORPHAN: "drop",
        Kind.REMNANT: "drop",
        Kind.JOB_PARTS: "drop",
        Kind.UNPROVEN: choices.unproven_keys or None,
        Kind.DEDUPLICATION_UNPROVEN: "forget" if choices.unproven_keys else None,
        Kind.QUEUE_ABANDONED: "delete" if choices.abandoned else None,
    }
    problems = [*problems]
    unexportable_queues = {problem.queue for problem in problems if problem.kind in _OPAQUE}
    steps, unfixed = [], []
    for problem in problems:
        action = actions.get(problem.kind)
        is_unknown = problem.queue in partial or (
            action == "delete" and problem.queue in unexportable_queues
        )
        is_declined = problem.kind is Kind.SCHEDULER_STOPPED and choices.dead_schedulers
        if action and not is_unknown:
            steps.append(Step(problem, action))
        elif action or is_declined or problem.severity is not Severity.NOTE:
            unfixed.append(problem)
    order = [*actions]
    return Plan(
        tuple(sorted(steps, key=lambda step: order.index(step.problem.kind))), tuple(unfixed)
    )
