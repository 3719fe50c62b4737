"""Facts that need no rule: an engineer sees the cause in them, whether or not doctor does."""

from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from statistics import median

from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import FEW, History
from sturdis.health.doctor.judge import outcomes, refusals
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.facts import Unseen
from sturdis.text.units import counted, human_bytes, lasting, lasting_precisely, printable

LARGE_BYTES = 100 << 10
"""A field of this size is unusual: a thousand kept jobs then take 100Mi."""

RATE_FACTOR = 2
"""A scheduler is unusual if it runs this many times as often as planned, or as seldom."""


def unusual(activity: ServerActivity, troubled: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield the unusual facts of a server and of its queues, as in `Diagnoses.facts`."""
    yield from (("", fact) for fact in refusals.rising_counts(activity).values())
    for queue in activity.seen_queues:
        facts = of_queue(queue, has_finding=queue.name in troubled)
        yield from ((queue.name, fact) for fact, is_unusual in facts if is_unusual)


def of_queue(queue: QueueSamples, *, has_finding: bool = False) -> Iterator[tuple[str, bool]]:
    """Yield each fact of a queue, and whether it is unusual."""
    history = queue.history or History()
    if queue.stands_still and not has_finding:  # whose evidence would say it again
        waiting, busy = max(queue.after.waiting, queue.after.held), queue.standstill.busy
        running = "" if busy is None else f"; the newest active one has run for {lasting(busy)}"
        yield f"{counted(waiting, 'job')} waiting, none fetched{running}", True
    job = max(history.jobs, key=lambda job: (job.stalls, job.starts - job.attempts), default=None)
    if job and (job.starts or job.stalls):
        starts = f"{counted(job.starts, 'start')} and " if job.starts else ""
        fact = f"job {printable(job.id)} has had {starts}{counted(job.stalls, 'stall')}"
        yield fact, job.stalls > 0 and (job.started or 0) < outcomes.DAY
    if failures := outcomes.failures_of(queue):
        age, kept = failures[0].age, queue.failed_jobs
        fact = f"{counted(kept, 'failed job')} kept; " if kept else ""
        fact += f"the last failure was {lasting(age)} ago; {outcomes.completed_since(history, age)}"
        yield fact, age < outcomes.DAY
    if queue.largest:
        size, field, job_id = queue.largest
        fact = f"the largest field is {field} of job {printable(job_id)}: {human_bytes(size)}"
        yield fact, size >= LARGE_BYTES
    for scheduler, prefix in queue.schedulers:
        yield _of_scheduler(scheduler, prefix, history)


def _of_scheduler(scheduler: Scheduler, prefix: str, history: History) -> tuple[str, bool]:
    pending = sum(job.id.startswith(prefix) for job in history.pending if job not in history.active)
    fact = f"scheduler {scheduler} has {counted(pending, 'pending job')} in the sample"
    starts = {job.id: job.started for job in history.jobs if job.started is not None}
    starts |= {event.job: event.age for event in history.of_kind("active")}
    runs = {
        int(due) / 1000: age
        for job, age in starts.items()
        if job.startswith(prefix) and (due := job.removeprefix(prefix)).isdecimal()
    }
    if len(runs) < FEW:
        return fact, pending > 1
    # A job's id ends in the time for which it was planned, so a cron pattern needs no parser.
    actual, planned = _median_gap([*runs.values()]), scheduler.every / 1000 or _median_gap([*runs])
    is_off = not planned / RATE_FACTOR <= actual <= planned * RATE_FACTOR
    return f"{fact}, and has run every {lasting_precisely(actual)}", is_off or pending > 1


def _median_gap(times: Sequence[float]) -> float:
    return median(later - earlier for earlier, later in pairwise(sorted(times)))


def doubtful(activity: ServerActivity) -> Iterator[str]:
    """Yield the queues that stand still, although it is too early for a finding."""
    for queue in activity.seen_queues:
        has_worker = activity.workers_of(queue.queue) or activity.nameless_workers
        is_deserted = queue.stands_still and not (has_worker or queue.after.is_paused)
        is_deserted &= not isinstance(activity.clients, Unseen)
        if (queue.may_hang or is_deserted) and queue.expected.accepted_wait is None:
            yield queue.name


def last_completion(queues: Sequence[QueueSamples]) -> float | None:
    """Return the seconds since a job of any queue completed; None if none was seen."""
    ages = [age for queue in queues if queue.history for age in queue.history.completions]
    ages += [heard.seconds for queue in queues if (heard := queue.published) and heard.completed]
    return max(0.001, min(ages)) if ages else None
