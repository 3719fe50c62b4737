"""Adds a known bug to a diagnosis, if both the queue's BullMQ version and the symptom match."""

from collections.abc import Iterator

from sturdis.health.doctor.clients import detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.history import SampledJob
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.bullmq_versions import Symptom
from sturdis.model.bullmq.problems import ProblemKind

SYMPTOMS_BY_KIND = {
    ProblemKind.SCHEDULER_STRAY.value: Symptom.EXTRA_RUN,
    ProblemKind.SCHEDULER_DEAD.value: Symptom.DEAD_SCHEDULER,
    ProblemKind.FINISHED_ORPHAN.value: Symptom.UNLISTED,
}
"""Maps `queues check` problem kinds to known bug symptoms."""

MAX_BUGS_SHOWN = 2
"""Maximum number of bugs listed in a diagnosis."""


def add_known_bugs(found: Diagnosis, queue: QueueSamples, activity: ServerActivity) -> Diagnosis:
    """Add the known bugs that may have caused a diagnosis, and the version that fixes them."""
    symptoms = list(_iter_symptoms(found, queue, activity))
    version = queue.after.release
    if not symptoms or detect_library(queue, activity).client == "python":
        return found  # the known bugs are in BullMQ for Node
    # BullMQ ports use their own version numbers.
    matching_bugs = [
        bug
        for symptom in symptoms
        for bug in bullmq_versions.find_bugs_by_symptom(version, symptom)
    ]
    if not matching_bugs or not queue.after.major:
        return found
    bugs = " ".join(
        f"Known bug: {bug.what} ({bug.reference})." for bug in matching_bugs[:MAX_BUGS_SHOWN]
    )
    fixed_version = max(
        (bug.better for bug in matching_bugs),
        key=lambda bug: bullmq_versions.parse_version(bug) or (),
    )
    origin = f"The queue was last opened by BullMQ {version}, which can cause this problem."
    return found.revise(
        impact=f"{origin} {bugs}\n{found.explanation.impact}".rstrip(),
        steps=(
            found.steps,
            f"upgrade BullMQ to {fixed_version} or later, or this may happen again",
        ),
    )


def _iter_symptoms(
    diagnosis: Diagnosis, queue: QueueSamples, activity: ServerActivity
) -> Iterator[Symptom]:
    if diagnosis.kind in SYMPTOMS_BY_KIND:
        yield SYMPTOMS_BY_KIND[diagnosis.kind]
    elif diagnosis.id == "workers.idle":
        yield from _iter_idle_worker_symptoms(queue, activity)
    elif diagnosis.id in ("workers.busy", "jobs.overlong"):
        has_limit = queue.before.is_limited or (queue.history and queue.history.limits.rate)
        if queue.is_stuck and has_limit:
            yield Symptom.BEHIND_LONG_JOB
        yield Symptom.STAYS_ACTIVE
    elif diagnosis.kind == ProblemKind.DEDUPLICATION_STALE.value:
        problems = activity.check.problems if isinstance(activity.check, KeyCheck) else ()
        if any(problem.queue == queue.queue and problem.is_job_gone for problem in problems):
            yield Symptom.DEDUPLICATED
    elif diagnosis.kind == ProblemKind.CHILD_FAILED.value:
        for child in _iter_failed_jobs(activity):
            if "fpof" in child.options:  # BullMQ's abbreviated flow option names
                yield Symptom.PARENT_NOT_FAILED
                return
            if "rdof" in child.options and child.stalls:
                yield Symptom.PARENT_NOT_RELEASED
                return


def _iter_idle_worker_symptoms(queue: QueueSamples, activity: ServerActivity) -> Iterator[Symptom]:
    workers = activity.get_workers(queue.queue)
    if queue.after.waiting == queue.after.due and any(worker.is_blocked for worker in workers):
        yield Symptom.OVERDUE
        return
    if activity.after.get("cluster_enabled") == "1":
        yield Symptom.IDLE_IN_CLUSTER
    if (
        workers
        and queue.is_stalled_check_missing
        and not any(worker.is_blocked for worker in workers)
    ):
        yield Symptom.NOT_RESUMED


def _iter_failed_jobs(activity: ServerActivity) -> Iterator[SampledJob]:
    """Yield the sampled failed jobs from all queues, since a child can be in any queue."""
    for queue in activity.visible_queues:
        yield from queue.history.failed if queue.history else ()
