"""Reports failed flows as one problem, and orders their retries from the children up.

With failParentOnFailure, BullMQ fails the parent with the error `child PREFIX:QUEUE:ID failed`.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, has_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import HOUR
from sturdis.health.doctor.rules.advice import format_ids, queue_command, suggest_retry
from sturdis.health.doctor.rules.queues import outcomes
from sturdis.model.bullmq.failures import FailureGroup, group_failures
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.commands import Commands
from sturdis.model.explanation import Explanation, rank_causes
from sturdis.model.steps import Effect, Step, Steps, StepsLike, collect_steps, make_step

_CHILD_ERROR_PREFIX = "child "


class _Dependency(NamedTuple):
    """Jobs in `parent` have failed because of their children in `child`."""

    parent: QueueSamples
    child: QueueSamples


class FailedFlows:
    """The failures that spread from children to parents, across a server's queues."""

    def __init__(self, queues: Sequence[QueueSamples], commands: Commands) -> None:
        self._queues = {(queue.queue.db, queue.queue.base): queue for queue in queues}
        self._commands = commands

    def link_findings(
        self, findings: Sequence[Diagnosis], problems: Sequence[QueueProblem]
    ) -> list[Diagnosis]:
        """Attribute failed and stuck parents to the finding of their lowest child queue."""
        result = list(findings)
        queues = {queue.name: queue for queue in self._queues.values()}
        indexes = {
            finding.queue_label: index
            for index, finding in enumerate(findings)
            if has_trait(finding.id, FindingTrait.EXPLAINS_FAILURES) and not finding.is_over
        }
        effects: dict[int, list[int]] = {}
        awaited_queues = {
            (str(problem.queue), problem.kind.value): str(problem.related)
            for problem in problems
            if problem.kind is ProblemKind.CHILD_FAILED
        }
        for index, finding in enumerate(findings):
            if (
                queue_label := awaited_queues.get((finding.queue_label, finding.kind), "")
            ) in indexes:
                cause_id = findings[indexes[queue_label]].id
                result[index] = replace(finding, caused_by=cause_id, cause_place=queue_label)
            if finding.id != "jobs.failing" or not (
                chain := self._trace(queues[finding.queue_label])
            ):
                continue
            queue = queues[finding.queue_label]
            result[index] = finding.with_explanation(self.explain(queue, finding.explanation))
            if finding.is_over or not self._fails_mostly_by_children(queue):
                continue
            title = f"flows fail because child jobs in {chain[0].child.name} failed"
            result[index] = replace(result[index], what=title)
            lower = (indexes[link.child.name] for link in chain if link.child.name in indexes)
            if (cause := next(lower, index)) != index:
                effects.setdefault(cause, []).append(index)
        for cause, parents in effects.items():
            main = result[cause]
            steps = collect_steps(result[index].steps for index in parents)
            # Each command appears once, and in the order that the parents need.
            commands = {step.commands for step in steps if step.commands}
            own_steps = [step for step in main.steps if step.commands not in commands]
            result[cause] = main.revise(steps=dict.fromkeys((*own_steps, *steps)))
            for index in parents:
                result[index] = replace(
                    result[index], caused_by=main.id, cause_place=main.queue_label
                )
        return result

    def explain(self, queue: QueueSamples, explanation: Explanation) -> Explanation:
        """Add the children's errors to a queue's failures, and retry the children first."""
        if not (chain := self._trace(queue)):
            return explanation
        children = {link.child.name: link.child for link in chain}
        errors = [
            (source, group)
            for source in (children | {queue.name: queue}).values()
            for group in self._get_own_errors(source)
        ]
        unread = [child for child in children.values() if not child.is_examined]
        steps = collect_steps(
            [self._suggest_listing_errors(child) for child in unread],
            outcomes.FIX_CAUSE_ADVICE if errors else "",
            [self._suggest_retrying_error(source, group) for source, group in errors],
            map(self._suggest_retrying_parents, chain),
        )
        cause = f"child jobs in {format_ids(children)} failed, and have failParentOnFailure set"
        child_errors = (
            f"In {source.name}, {group}" for source, group in errors if source is not queue
        )
        return explanation.revise(
            listing=(*child_errors, *explanation.listing),
            causes=rank_causes(cause) if self._fails_mostly_by_children(queue) else (),
            steps=dict.fromkeys(steps),
        )

    def _trace(self, top: QueueSamples) -> list[_Dependency]:
        """Return the dependencies below a queue, the lowest first."""
        visited = {top.name}

        def descend(parent: QueueSamples) -> Iterator[_Dependency]:
            sources = (self._find_child(parent, error) for error in _iter_error_texts(parent))
            children = {child.name: child for child in sources if child}
            for name, child in children.items():
                if name not in visited:
                    visited.add(name)
                    yield from descend(child)
            for child in sorted(children.values(), key=lambda child: child is parent):
                yield _Dependency(parent, child)

        return [] if top.is_watched else list(descend(top))

    def _find_child(self, parent: QueueSamples, error: str) -> QueueSamples | None:
        if not error.startswith(_CHILD_ERROR_PREFIX):
            return None
        key = error.removeprefix(_CHILD_ERROR_PREFIX)
        while key := key.rpartition(":")[0]:  # prefixes and job IDs can contain colons
            if child := self._queues.get((parent.queue.db, key)):
                return child
        return None

    def _get_own_errors(self, queue: QueueSamples) -> list[FailureGroup]:
        groups = [
            group
            for group in _get_latest_errors(queue)
            if not self._find_child(queue, group.reason)
        ]
        return groups[: outcomes.MAX_GROUPS_SHOWN]

    def _fails_mostly_by_children(self, queue: QueueSamples) -> bool:
        groups = _get_latest_errors(queue)
        parents = sum(group.jobs for group in groups if self._find_child(queue, group.reason))
        return 2 * parents >= sum(group.jobs for group in groups)

    def _suggest_listing_errors(self, queue: QueueSamples) -> Step:
        show = queue_command(self._commands, "show", queue.queue)
        return make_step(f"list the errors in {queue.name}, fix them, and retry those jobs", show)

    def _suggest_retrying_error(self, queue: QueueSamples, group: FailureGroup) -> StepsLike:
        if not queue.failed_jobs:
            return _suggest_adding_again(queue)
        # Error text comes from the application, so it is never part of a step.
        rank = self._get_own_errors(queue).index(group)
        error = ("most", "second most", "third most")[rank]
        purpose = f"after you fix the {error} frequent error in {queue.name}, retry its jobs"
        return suggest_retry(purpose, queue.queue, self._commands, "--signature", group.signature)

    def _suggest_retrying_parents(self, link: _Dependency) -> StepsLike:
        if not link.parent.failed_jobs:
            return _suggest_adding_again(link.parent)
        reason = f"{_CHILD_ERROR_PREFIX}{link.child.queue.base}:"
        return make_step(
            f"once the children in {link.child.name} have completed, retry their parents"
            + (". Repeat this for each level of the flow" if link.child is link.parent else ""),
            queue_command(self._commands, "retry", link.parent.queue, "--reason", reason),
            effect=Effect.QUEUES_JOBS,
        )


def _suggest_adding_again(queue: QueueSamples) -> Steps:
    return collect_steps(
        f"if the failed jobs in {queue.name} were removed instead of retried, add their flows "
        "again, and do not retry their parents"
    )


def _iter_error_texts(queue: QueueSamples) -> Iterator[str]:
    """Yield the latest errors. One group can cover child queues whose names differ by a number."""
    groups = _get_latest_errors(queue)
    yield from (group.reason for group in groups)
    signatures = {group.signature for group in groups}
    for failure in outcomes.get_recent_failures(queue):
        if failure.signature in signatures:
            yield failure.error


def _get_latest_errors(queue: QueueSamples) -> list[FailureGroup]:
    """Return the errors of the queue's latest incident. Older failures may be intentional."""
    groups = outcomes.get_stored_failure_groups(queue) or group_failures(
        outcomes.get_recent_failures(queue)
    )
    latest = min((group.seconds for group in groups), default=0)
    return [group for group in groups if group.seconds <= latest + HOUR]
