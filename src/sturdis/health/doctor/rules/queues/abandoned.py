"""Detect unused queues left behind by creating one queue per order, user or request."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.rules.advice import queue_command
from sturdis.health.verify.checks.advice import guard_steps
from sturdis.model.bullmq.queues import count_unfinished
from sturdis.model.commands import Commands
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Precaution, make_step

MIN_QUEUES = 1_000
"""Minimum number of unused queues worth reporting."""

MIN_QUEUES_READ = 250
"""Minimum number of unused queues needed to extrapolate to queues that were not read."""

NO_EXPIRY_ADVICE = (
    "do not set an expiry on these keys, and do not let the server evict them. That would also "
    "delete jobs"
)
SINGLE_QUEUE_ADVICE = (
    "use a single queue, and put the order or user ID in the job's data. Then call obliterate() "
    "on each old queue for which getJobCounts() shows no jobs"
)


def find_unused_queues(activity: ServerActivity) -> list[QueueSamples]:
    """Return queues with no workers or unfinished jobs, if there are enough to report."""
    if isinstance(activity.queues, Unavailable) or len(activity.queues) < MIN_QUEUES_READ:
        return []
    if isinstance(activity.clients, Unavailable) or activity.after.get("role") == "slave":
        return []
    unused = [queue for queue in activity.queues if _is_unused(queue, activity)]
    count = len(unused) - activity.nameless_workers
    estimate = count + activity.coverage.unread * count / len(activity.queues)
    return unused if count >= MIN_QUEUES_READ and estimate >= MIN_QUEUES else []


def _is_unused(queue: QueueSamples, activity: ServerActivity) -> bool:
    if count_unfinished(queue.after.counts) or queue.expected.workers != "always":
        return False
    return not (queue.after.is_checked or activity.get_named_clients(queue.queue))


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield one diagnosis for all unused queues."""
    if not (unused := find_unused_queues(activity)):
        return
    empty_queues = [queue for queue in unused if not any(queue.after.counts.values())]
    summary = (
        f"{len(unused):,} queues have no workers and no unfinished jobs, for example "
        f"{unused[0].name} and {unused[-1].name}"
    )
    evidence = [f"completely empty: {len(empty_queues):,}"]
    if activity.coverage.unread:
        evidence.append(f"possible queues that were not read: {activity.coverage.unread:,}")
    cleanup = None
    # `queues repair` needs a job or an event to determine how long a queue has been unused.
    repairable_queues = [
        queue for queue in unused if queue.after.events or any(queue.after.counts.values())
    ]
    if repairable_queues:
        repair = queue_command(commands, "repair", repairable_queues[0].queue, "--abandoned")
        cleanup = make_step(
            "to export and delete queues that have been unused for a week, pass their names to",
            repair,
        )
    yield Diagnosis.create(
        id="queues.abandoned",
        severity=Severity.MINOR,
        title="a large number of queues appear to be abandoned",
        summary=summary,
        evidence=evidence,
        impact="A queue's keys stay in Redis after close(). An application that creates a queue "
        "for each order, user or request eventually fills memory with them.",
        steps=guard_steps(Precaution(NO_EXPIRY_ADVICE), cleanup, SINGLE_QUEUE_ADVICE),
    )


def correct_expiry_advice(diagnosis: Diagnosis, facts: ServerFacts) -> Diagnosis:
    """Correct `keys.expiry` if the keys look like Bull ID counters with a custom prefix."""
    examples = () if isinstance(facts.sample, Unavailable) else facts.sample.examples
    if not examples or not all(key.endswith(":id") for key in examples):
        return diagnosis
    return diagnosis.revise(
        impact=f"{diagnosis.explanation.impact} These keys look like the ID counters that "
        "abandoned Bull queues leave behind.",
        steps=guard_steps(
            Precaution(f"if these are Bull's ID counters, {NO_EXPIRY_ADVICE}"), SINGLE_QUEUE_ADVICE
        ),
    )
