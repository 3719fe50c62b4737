"""Finds calls that BullMQ and Bull accept, but that do not do what the application means."""

from collections.abc import Iterator
from difflib import get_close_matches
from itertools import islice

from sturdis.health.doctor.clients import library_of
from sturdis.health.doctor.diagnosis import OTHERWISE, Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import History, Job
from sturdis.health.doctor.judge.advice import SHOWN, possible, since, some
from sturdis.model.report import Severity
from sturdis.text.units import printable

OPTIONS = (
    "attempts", "backoff", "deduplication", "delay", "jobId", "priority", "removeOnComplete",
    "removeOnFail", "repeat",
)  # fmt: skip
"""Job options whose misspelling loses, repeats or keeps jobs."""

SIMILARITY = 0.85
"""How much a name must resemble an option: `removeOnFailed` does, and `repeatJobKey` does not."""

OF_OTHER_LIBRARIES = {"retries": "attempts", "maxRetries": "attempts", "cron": "repeat"}

OF_WORKERS = ("concurrency", "limiter", "lockDuration", "maxStalledCount", "stalledInterval")

RECENT_SECONDS = 3600
"""Maximum age of the jobs and events that these rules consider."""

MOVES_ITSELF = (
    "the processor calls moveToCompleted() or moveToFailed(), which also fetches a job that nobody "
    "runs"
)


def diagnose(
    queue: QueueSamples, activity: ServerActivity | None = None
) -> Iterator[Diagnosis | str]:
    """Yield findings for wrong job options, swallowed errors, duplicate adds and lock errors."""
    history = queue.history or History()
    jobs = history.jobs
    mistakes = {
        mistake: job.id
        for job in jobs
        for mistake in _mistakes(job, is_of_bull=queue.after.is_of_bull)
    }
    if mistakes:
        shown = (f"job {printable(job)} {what}" for what, job in islice(mistakes.items(), SHOWN))
        yield f"{queue.name}: {'; '.join(shown)}"
    yield from _swallowed(queue, history)
    yield from _added_twice(queue)
    moved = [job for job in jobs if _is_recent_lock_error(job)]
    first = max((job.started or 0 for job in moved), default=None)
    yield from _not_finished(queue, moved, since(activity, first) if activity else None)


def _mistakes(job: Job, *, is_of_bull: bool) -> Iterator[str]:
    for name in sorted(job.options.difference(OPTIONS)):
        if name == "timeout" and not is_of_bull:
            yield "has the option timeout, which only Bull knows: the processor has to end itself"
        elif name in OF_WORKERS:
            owner = "the queue or to process()" if is_of_bull else "the worker"
            yield f"has the option {name}, which has no effect on a job: give it to {owner}"
        elif meant := _meant(name):
            yield f"has the option {printable(name)}, which has no effect, unlike {meant}"
    if "backoff" in job.options and job.error and not (job.may_retry or job.has_lock_error):
        yield "has failed without a retry: its backoff needs attempts above 1"
    if "repeat" in job.options and not job.is_scheduled:
        method = "add()" if is_of_bull else "upsertJobScheduler(), or add() before BullMQ 6"
        yield (
            "has the option repeat, but no scheduler added it: addBulk() and flows run it only "
            f"once. Use {method}"
        )


def _meant(name: str) -> str | None:
    """Return the option that an unknown name probably stands for."""
    by_lower = {option.lower(): option for option in OPTIONS}
    close = get_close_matches(name.lower(), by_lower, 1, SIMILARITY)
    return by_lower[close[0]] if close else OF_OTHER_LIBRARIES.get(name)


def _swallowed(queue: QueueSamples, history: History) -> Iterator[str]:
    completed = [event for event in history.of_kind("completed") if event.age < RECENT_SECONDS]
    if jobs := [event.job for event in completed if event.returns_error]:
        yield (
            f"{queue.name}: {len(jobs)} of the last {len(completed)} completed jobs returned what "
            f"looks like an error ({some(set(jobs))}); a job fails and is retried only if it throws"
        )


def _added_twice(queue: QueueSamples) -> Iterator[str]:
    if not (sets := queue.twins.sets):
        return
    extra = sum(len(copies) - 1 for copies in sets)
    example = " and ".join(printable(add.job) for add in sets[0][:2])
    yield (
        f"{queue.name}: jobs were added twice: {extra:,} of {queue.twins.compared:,} recent jobs "
        f"have the name and data of one that was added just before, such as {example} "
        f"({printable(sets[0][0].name)}). If that is not meant, several instances may run the same "
        "timer, or a caller retries; a jobId that is made from the data prevents it"
    )


def _is_recent_lock_error(job: Job) -> bool:
    is_recent = job.started is not None and job.started < RECENT_SECONDS
    return job.has_lock_error and is_recent and not job.stalls


def _not_finished(queue: QueueSamples, jobs: list[Job], began: float | None) -> Iterator[Diagnosis]:
    """Yield a diagnosis for jobs that lost their lock without stalling."""
    if not jobs:
        return
    causes = [MOVES_ITSELF]
    if not queue.after.is_of_bull:
        causes.append(
            "it calls moveToDelayed() or moveToWaitingChildren() without the token, or then returns"
        )
    causes.append("another client moved the job")
    causes.append("the lock expired, as the event loop was blocked for lockDuration")
    library = library_of(queue, None)
    yield Diagnosis(
        "jobs.moved",
        Severity.MINOR,
        "workers cannot finish jobs that are no longer theirs",
        f"{queue.name}: {len(jobs)} sampled jobs ({some(job.id for job in jobs)}) have an error "
        f"such as: {printable(jobs[0].error)}",
        f"A worker finishes a job when its processor ends, and needs its lock. {possible(causes)}",
        f"{library.change('own_moves')}\n{OTHERWISE}\n{library.change('lock_duration')}",
        since=began,
        now=True,
    )
