"""Finds the thousands of unused queues that a queue per order, user or request leaves behind."""

from collections.abc import Iterator

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.judge.advice import queue_task
from sturdis.model.bullmq.queues import unfinished
from sturdis.model.commands import Commands
from sturdis.model.facts import ServerFacts, Unseen
from sturdis.model.report import Severity

MIN_QUEUES = 1_000
"""Fewer unused queues cost too little to be reported."""

MIN_QUEUES_READ = 250
"""Minimum number of unused queues from which their share is extrapolated to the unread queues."""

NO_EXPIRY = "give these keys no expiry, and do not let the server evict them: that also hits jobs"
ONE_QUEUE = (
    "use one queue for all of them, and put the order or user into the job's data. Then "
    "obliterate() each former queue for which getJobCounts() shows no job"
)


def unused_queues(activity: ServerActivity) -> list[QueueSamples]:
    """Return the queues without a worker or an unfinished job; empty unless there are very many."""
    if isinstance(activity.queues, Unseen) or len(activity.queues) < MIN_QUEUES_READ:
        return []
    if isinstance(activity.clients, Unseen) or activity.after.get("role") == "slave":
        return []
    unused = [queue for queue in activity.queues if _is_unused(queue, activity)]
    count = len(unused) - activity.nameless_workers
    estimate = count + activity.coverage.unread * count / len(activity.queues)
    return unused if count >= MIN_QUEUES_READ and estimate >= MIN_QUEUES else []


def _is_unused(queue: QueueSamples, activity: ServerActivity) -> bool:
    if unfinished(queue.after.counts) or queue.expected.workers != "always":
        return False
    return not (queue.after.is_checked or activity.named_for(queue.queue))


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield one diagnosis for all unused queues."""
    if not (unused := unused_queues(activity)):
        return
    empty = [queue for queue in unused if not any(queue.after.counts.values())]
    evidence = (
        f"{len(unused):,} queues have no worker and no unfinished job, such as {unused[0].name} "
        f"and {unused[-1].name}; {len(empty):,} of them are empty"
    )
    if activity.coverage.unread:
        evidence += f"; {activity.coverage.unread:,} more names were not read"
    steps = [NO_EXPIRY]
    # `queues repair` needs a job or an event to tell for how long a queue has been unused.
    dated = [queue for queue in unused if queue.after.events or any(queue.after.counts.values())]
    if dated:
        repair = queue_task(commands, "repair", dated[0].queue, "--abandoned")
        steps.append(f"{repair}    saves and deletes the named queues if unused for a week")
    yield Diagnosis(
        "queues.abandoned",
        Severity.MINOR,
        "very many queues look abandoned",
        evidence,
        "A queue's keys stay after close(). An application that opens a queue for each order, user "
        "or request fills the memory with them.",
        "\n".join((*steps, ONE_QUEUE)),
    )


def without_expiry_advice(diagnosis: Diagnosis, facts: ServerFacts) -> Diagnosis:
    """Correct `keys.expiry` if the keys look like id counters of Bull under a custom prefix."""
    examples = () if isinstance(facts.sample, Unseen) else facts.sample.examples
    if not examples or not all(key.endswith(":id") for key in examples):
        return diagnosis
    return replace(
        diagnosis,
        why=f"{diagnosis.why} These look like the id counters that abandoned queues of Bull leave.",
        do=f"if they are, {NO_EXPIRY}\n{ONE_QUEUE}",
    )
