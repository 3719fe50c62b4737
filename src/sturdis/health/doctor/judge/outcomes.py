"""Finds jobs that end badly: they fail, stall, are retried in vain, or are never added."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.health.doctor.clients import library_of
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Failures, QueueSamples, ServerActivity
from sturdis.health.doctor.history import FEW, LOCK_ERRORS, History, is_scheduled
from sturdis.health.doctor.judge.advice import as_history, possible, queue_task, since, some
from sturdis.health.doctor.judge.held import SAME_TIME_SECONDS
from sturdis.health.doctor.logs import kinds
from sturdis.health.doctor.logs.evidence import likely_causes
from sturdis.model.bullmq.failures import FailedJob, FailureGroup, grouped, left_out, not_read
from sturdis.model.bullmq.signature import headline
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting, printable

FAILING_PERCENT = 50
"""Minimum share of failures among finished jobs for `jobs.failing`."""

FAILED_SECONDS = 7 * 86_400
"""A queue's failure rate is ignored once its newest failure is older than this."""

RAISED_COUNTER = 1_000_000
"""An id counter this high is not used as a job count: a restore or migration may have raised it."""

HOUR, DAY = 3600, 86_400

STALLED = "job stalled more than allowable limit"

NO_HANDLER = "Missing process handler for job type"


MIN_PUBLISHED_FAILURES = 5
"""Minimum number of failures on Bull's Pub/Sub channels for a meaningful failure rate."""

Failure = FailedJob


class KnownError(NamedTuple):
    """An error that BullMQ or Bull raises itself, not the job's code."""

    sign: str
    why: str
    do: str


KNOWN_ERRORS: Sequence[KnownError] = (
    KnownError(
        NO_HANDLER,
        "Bull gives a job to any process that handles the queue, and fails it there if that one "
        "has no handler for the job's name.",
        "call queue.process for every job name, or for '*', in every process that handles the "
        "queue; give another deployment on this Redis its own database",
    ),
    KnownError(
        "Unexpected exit code",
        "The child process of a sandboxed processor ended during the job: by SIGKILL (often the "
        "kernel, at a memory limit), SIGABRT (often Node's heap limit), or process.exit().",
        "look into the workers' log and memory limit; with less concurrency they need less",
    ),
    KnownError(
        "No function is exported in processor file",
        "The file of a sandboxed processor does not export the processor.",
        "export it as module.exports, or as the default export",
    ),
    KnownError(
        "job started more than allowable limit",
        "Workers fetched these jobs more often than maxStartedAttempts allows: each stall, rate "
        "limit and moveToDelayed counts.",
        "raise maxStartedAttempts, or put jobs back less often",
    ),
    KnownError(
        "Promise timed out",
        "The jobs ran longer than their timeout option. Bull fails them, but does not stop them.",
        "raise the timeout, or find what the jobs wait for",
    ),
)

_LIBRARY_ERRORS = (STALLED, *(known.sign for known in KNOWN_ERRORS))

RECOVERED = "jobs failed earlier, and newer ones succeed"
MIN_COMPLETED_SINCE = 10
"""Jobs that must have completed since the last failure for the failures to be over."""

CURED_SECONDS = 600
"""Time without a stall or an error of the library after which these may be over."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield diagnoses and notes on how the recent jobs of a queue ended."""
    history = queue.history or History()
    failures = failures_of(queue)
    explained = [
        *_stalling(queue, history, failures, activity, commands),
        *_known(queue, failures, activity, commands),
    ]
    faults = [*_stalls(history).values()]
    faults += (failure.age for failure in failures if _is_of_library(failure, history))
    for finding in explained:
        is_over = min(faults, default=0) >= CURED_SECONDS and _has_recovered(history, faults)
        yield (
            as_history(finding, RECOVERED)
            if is_over and isinstance(finding, Diagnosis)
            else finding
        )
    others = [failure for failure in failures if not _is_of_library(failure, history)]
    if not explained or 2 * len(others) > len(failures):
        yield from _failing(queue, failures, activity, commands)
    yield from _retrying(queue, history, activity, commands)
    yield from _looping(queue, history, activity, commands)
    yield from _ignored(queue, history, activity, commands)
    yield from _dropped(queue, history)


def _is_of_library(failure: Failure, history: History) -> bool:
    return failure.error.startswith(_LIBRARY_ERRORS) or failure.job in _failed_by_stalls(history)


def _has_recovered(history: History, faults: Sequence[float]) -> bool:
    """Return whether more jobs have completed since the last fault than did between the faults."""
    later = sum(age < min(faults) for age in history.completions)
    between = sum(min(faults) < age < max(faults) for age in history.completions)
    return later >= max(MIN_COMPLETED_SINCE, between)


def completed_since(history: History, age: float) -> str:
    """Say how many jobs have completed since a fault, so that a user sees whether a cure worked."""
    jobs = sum(completion < age for completion in history.completions)
    # Only the newest events and jobs are read, and Bull leaves no trace of a removed one.
    is_exact = bool(history.events) and history.events[0].age >= age
    if not jobs:
        return "no job has completed since" if is_exact else "no later job was seen to complete"
    return f"{'' if is_exact else 'at least '}{counted(jobs, 'job')} completed since"


def failures_of(queue: QueueSamples) -> list[Failure]:
    """Return the recent failures from all sources, the newest first."""
    published = queue.published.failures if queue.published else ()
    sampled = queue.history.failures if queue.history else ()
    by_job = {failure.job: failure for failure in (*published, *sampled, *queue.failed_in_events)}
    return sorted(by_job.values(), key=lambda failure: failure.age)


def kept_groups(queue: QueueSamples) -> Sequence[FailureGroup]:
    """Return the jobs in `failed` grouped by error; sampled failures if the set was not read."""
    if queue.failed_groups is not None:
        return queue.failed_groups
    return grouped(failures_of(queue)) if queue.failed_jobs else ()


def current_signs(failures: Sequence[Failure]) -> tuple[str, ...]:
    """Return the prefixes of the library errors that are recent enough for their own finding."""
    return tuple(sign for sign in _LIBRARY_ERRORS if _current(failures, sign))


def _current(failures: Sequence[Failure], sign: str) -> list[Failure]:
    """Return the last day's failures whose error starts with `sign`.

    The result is empty unless there are at least `FEW`, or one is from the last hour.
    """
    matching = [
        failure for failure in failures if failure.error.startswith(sign) and failure.age < DAY
    ]
    return matching if len(matching) >= FEW or (matching and matching[0].age < HOUR) else []


def retry_advice(queue: QueueSamples, commands: Commands, *filters: str) -> str:
    """Return how to run the failed jobs of a queue again."""
    if not queue.failed_jobs:
        return (
            "no failed job is kept, as with removeOnFail or after a clean; restore the file of "
            "`queues clean` if there is one, and otherwise their producer has to add them again"
        )
    retry = f"{queue_task(commands, 'retry', queue.queue, *filters)}    then processes them again"
    return f"{retry}; {HOLD_THEIR_IDS}" if _has_custom_ids(queue) else retry


def promote_advice(queue: QueueSamples, commands: Commands) -> str:
    """Return how to end the backoff of all jobs, and to leave other delayed jobs alone."""
    promote = queue_task(commands, "promote", queue.queue, "--where", "attempts > 0")
    return f"{promote}    then skips the backoff of all jobs that have failed an attempt"


HOLD_THEIR_IDS = "while they are kept as failed, an add with their jobId is ignored"


def _has_custom_ids(queue: QueueSamples) -> bool:
    return queue.history is not None and any(job.has_custom_id for job in queue.history.failed)


def group_lines(
    queue: QueueSamples, groups: Sequence[FailureGroup], commands: Commands, shown: int = 1
) -> Iterator[str]:
    """Yield lines for the first error groups, their retry commands, and the number omitted."""
    kept = {group.signature: group.jobs for group in kept_groups(queue)}
    for group in groups[:shown]:
        # An error is the application's text, so it never shares a line with a command.
        yield str(group)
        if group.signature in kept:
            yield queue_task(commands, "retry", queue.queue, "--signature", group.signature)
        elif kept:
            yield "these are not kept, so only their producer can add them again"
    if others := groups[shown:]:
        yield left_out(others)
        if kept:
            yield f"{queue_task(commands, 'show', queue.queue)}    shows more"
    if (unread := queue.failed_jobs - sum(kept.values())) > 0:
        yield not_read(unread)


def _retry_groups(queue: QueueSamples, groups: Sequence[FailureGroup], commands: Commands) -> str:
    """Return advice to retry only the jobs with these errors; others may have failed on purpose."""
    if not groups:
        return retry_advice(queue, commands)
    if queue.failed_groups is None:  # a sample names the error, but cannot count its jobs
        return retry_advice(queue, commands, "--signature", groups[0].signature)
    ids = [HOLD_THEIR_IDS] if _has_custom_ids(queue) else []
    return "\n".join(("then retry them:", *group_lines(queue, groups, commands), *ids))


ONE_INCIDENT_SECONDS = 90
"""Stalls within this span may stem from one restart: lockDuration plus two stalled checks."""


def _stalling(
    queue: QueueSamples,
    history: History,
    failures: Sequence[Failure],
    activity: ServerActivity,
    commands: Commands,
) -> Iterator[Diagnosis | str]:
    late = _failed_by_stalls(history)
    failed = [failure for failure in failures if failure.job in late and failure.age < HOUR]
    failed += _current(failures, STALLED)
    stalls = _stalls(history) | {failure.job: failure.age for failure in failed}
    if not stalls:
        return
    newest, workers = min(stalls.values()), activity.workers_of(queue.queue)
    evidence = f"{queue.name}: {counted(len(stalls), 'recent job')} stalled"
    evidence += f", {len(failed)} failed for good" if failed else ""
    evidence += f"; the last one {lasting(newest)} ago, and {completed_since(history, newest)}"
    lead = min((worker.age or 0 for worker in workers), default=-HOUR) - newest - _ran(history)
    # A worker that reports the lost lock is alive. Ages are whole seconds, so one that is
    # restarted at once looks like the first one.
    is_late = any(job.stalls and job.has_lock_error for job in history.jobs)
    # Jobs that lose their worker or server together stall once, and at about the same time.
    is_repeated = any(job.stalls > 1 for job in (*history.completed, *history.pending))
    is_one_incident = max(stalls.values()) - newest < ONE_INCIDENT_SECONDS and lead <= -1
    library = library_of(queue, activity)
    if not (failed or is_repeated) and (len(stalls) < FEW or is_one_incident):
        yield (
            f"{evidence}. They may run twice. If no worker was restarted then, a job may block "
            f"the event loop; {library.change('lock_duration')}"
        )
        return
    facts = _stall_facts(history, stalls, activity, survived=is_late or lead > SAME_TIME_SECONDS)
    if workers and max(worker.age or HOUR for worker in workers) < newest - SAME_TIME_SECONDS:
        facts = facts or ["replaced"]
    causes, deciding = likely_causes(kinds.load()["stalled"], facts)
    yield Diagnosis(
        "jobs.stalling",
        Severity.SERIOUS if failed or is_repeated else Severity.MINOR,
        "jobs fail by stalling" if failed else "jobs stall, and run again",
        "; ".join((evidence, *deciding)),
        f"{possible(cause.why for cause in causes)}\n{STALLING}",
        library.advice(causes, *([_retry_stalled(queue, failed, commands)] if failed else ())),
        since=since(activity, max(stalls.values())),
        now=True,
    )


def _stall_facts(
    history: History, stalls: Mapping[str, float], activity: ServerActivity, *, survived: bool
) -> list[str]:
    """Return the facts that select the causes of stalls, by their names in `evidence.FACTS`."""
    uptime = activity.number("uptime_in_seconds")
    starts = (event.age for event in history.of_kind("active") if event.job in stalls)
    facts = {
        "evicted": activity.number("evicted_keys") > 0,
        "restarted": min(stalls.values()) < uptime < max(starts, default=0) - 1,
        "survived": survived,
    }
    return [name for name, holds in facts.items() if holds]


def _retry_stalled(queue: QueueSamples, failed: Sequence[Failure], commands: Commands) -> str:
    """Return the advice to retry jobs that failed by stalling, whatever error they were left."""
    signs = (STALLED, *LOCK_ERRORS)
    left = (sign for sign in signs if any(failure.error.startswith(sign) for failure in failed))
    return "\n".join(retry_advice(queue, commands, "--reason", sign.strip()) for sign in left)


STALLING = (
    "A job stalls when its lock is not renewed within lockDuration (30s). It fails once it has "
    "stalled more often than maxStalledCount allows (1 by default, 0 in n8n), and else runs again."
)


def _failed_by_stalls(history: History) -> set[str]:
    """Return the failed jobs whose counter shows stalls: a late worker overwrites their error."""
    return {job.id for job in history.failed if job.stalls and job.has_lock_error}


def _stalls(history: History) -> dict[str, float]:
    """Return the seconds since each job's last stall, for stalls within the last hour."""
    stalls = {job.id: job.started for job in history.jobs if job.stalls and job.started is not None}
    stalls |= {event.job: event.age for event in history.of_kind("stalled")}
    return {job: age for job, age in stalls.items() if age < HOUR}


def _ran(history: History) -> float:
    """Return the seconds that the last stalled job was active; an estimate without events."""
    started: dict[str, float] = {}
    ran = float(ONE_INCIDENT_SECONDS)
    for event in history.events:
        if event.kind == "active":
            started[event.job] = event.age
        elif event.kind == "stalled" and event.job in started:
            ran = started[event.job] - event.age
    return ran


def _known(
    queue: QueueSamples, failures: Sequence[Failure], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    for known in KNOWN_ERRORS:
        if matching := _current(failures, known.sign):
            detail = _handlers(queue, matching[0]) if known.sign == NO_HANDLER else ""
            yield Diagnosis(
                "jobs.aborted",
                Severity.SERIOUS,
                "the queue's library fails jobs",
                f"{queue.name}: {len(matching)} recent jobs failed, the last one "
                f"{lasting(matching[0].age)} ago: {printable(matching[0].error)}",
                known.why + detail,
                f"{known.do}\n{retry_advice(queue, commands, '--reason', known.sign)}",
                since=since(activity, matching[-1].age),
            )


def _handlers(queue: QueueSamples, failure: Failure) -> str:
    """Return a sentence on why Bull found no handler, inferred from jobs of the same name."""
    name = failure.error.removeprefix(NO_HANDLER).strip()
    completed = queue.history.completed if queue.history else ()
    ages = [job.finished for job in completed if job.name == name and job.finished is not None]
    if ages and abs(min(ages) - failure.age) < HOUR:
        return " Other jobs of that name completed, so one process has it and another has not."
    if name == "__default__":
        causes = (
            "the jobs were added without a name, and the handlers have names",
            "the concurrency of process() is a string, as from process.env, and counts as a name",
        )
        return f" {possible(causes)}"
    return " A handler without a name only takes jobs without one."


def failure_share(queue: QueueSamples) -> Failures | None:
    """Return how many of the last jobs failed; None if too few did, or that is unknown."""
    history, published = queue.history or History(), queue.published
    if published and (failed := len(published.failures)) >= MIN_PUBLISHED_FAILURES:
        return Failures(failed, failed + published.completed, 0)
    share, failures = queue.failures, history.failures
    if share is None and len(failures) >= FEW:  # few are kept, or none
        if not history.events and queue.after.counter >= RAISED_COUNTER:
            return None
        completed = len(history.of_kind("completed"))
        finished = len(failures) + completed if history.events else queue.after.counter
        share = Failures(len(failures), max(finished, len(failures)), failures[0].age)
    if share and failures:  # with removeOnFail, only events know the newest
        share = replace(share, last=max(0, min(share.last, failures[0].age)))
    return share if share and share.failed and share.last <= FAILED_SECONDS else None


def _failing(
    queue: QueueSamples, failures: Sequence[Failure], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    share = failure_share(queue)
    if share is None or 100 * share.failed < FAILING_PERCENT * share.finished:
        return
    recent = grouped(failures)
    error = recent[0].reason if recent else headline(share.reason)
    evidence = (
        f"{queue.name}: {share.failed} of the last {share.finished} jobs failed for good, the last "
        f"one {lasting(share.last)} ago" + (f": {printable(error)}" if error else "")
    )
    history, last = queue.history or History(), failures[0].age if failures else share.last
    if not queue.failed_jobs:
        errors = group_lines(queue, recent, commands, shown=2) if len(recent) > 1 else ()
        do = "\n".join((f"remove the cause; {retry_advice(queue, commands)}", *errors))
    else:
        # An old group may be larger than the one that fails now.
        groups = sorted(kept_groups(queue), key=lambda group: group.seconds > share.last + HOUR)
        do = f"remove the cause of the error\n{_retry_groups(queue, groups, commands)}"
    why = "They have used up their attempts, and do not run again by themselves."
    began = since(activity, failures[-1].age if failures else None)
    finding = Diagnosis(
        "jobs.failing", Severity.CRITICAL, "most jobs fail", evidence, why, do, since=began
    )
    is_over = _has_recovered(history, [last])
    yield as_history(finding, RECOVERED) if is_over else finding


MANY_ATTEMPTS = 10
"""Failed attempts of one job from which retrying is unlikely to help."""


def _retrying(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    jobs = [job for job in history.pending if job.error and job.attempts and job.finished is None]
    jobs = [job for job in jobs if job.error != STALLED and not job.has_lock_error]
    if not jobs:
        return
    worst = max(jobs, key=lambda job: (job.attempts, job.due or 0))
    oldest = max(job.started or 0 for job in jobs)
    completions = [job.finished for job in history.completed]
    completions += [event.age for event in history.of_kind("completed")]
    succeeds = any(age is not None and age < oldest + 60 for age in completions)
    all_fail = len(jobs) >= FEW and not succeeds
    if not all_fail and worst.attempts < MANY_ATTEMPTS and (worst.due or 0) < DAY:
        return
    evidence = (
        f"{queue.name}: {len(jobs)} of {len(history.pending)} sampled unfinished jobs have failed "
        f"before; job {printable(worst.id)} in attempt {worst.attempts}"
    )
    if worst.due is not None and worst.due > 0:
        evidence += f", and its next attempt is in {lasting(worst.due)}"
    do = f"{queue_task(commands, 'show', queue.queue, worst.id)}    shows it; remove the cause"
    if worst.due is not None:
        do += f"\n{promote_advice(queue, commands)}"
    yield Diagnosis(
        "jobs.retrying",
        Severity.SERIOUS if all_fail else Severity.MINOR,
        "jobs fail, and wait for another attempt",
        f"{evidence}: {printable(worst.error)}",
        "Until its attempts are used up, a job that throws counts as delayed or waiting, not as "
        "failed. An exponential backoff doubles the delay each time.",
        do,
        since=since(activity, oldest or None),
        now=True,
    )


def _looping(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield a diagnosis if a job is put back again and again, and nothing else completes."""
    ended = {event.job for event in history.of_kind("completed", "failed", "removed", "stalled")}
    throwing = {job.id for job in history.pending if job.error}
    fetched = [event for event in history.of_kind("active") if event.age < HOUR]
    others = ended | throwing
    counts = Counter(event.job for event in fetched if event.job not in others)
    for job, times in counts.most_common(1):
        if times < MANY_ATTEMPTS:
            return
        first = next(event.age for event in fetched if event.job == job)
        evidence = (
            f"{queue.name}: job {printable(job)} was fetched and put back {times} times in "
            f"{lasting(first)}"
        )
        if queue.after.waiting <= 1 or any(
            event.age < first for event in history.of_kind("completed")
        ):
            yield evidence
            return
        fix = "let the processor give up by job.attemptsStarted"
        if library_of(queue, activity).is_node_bullmq:
            fix += ", or set maxStartedAttempts"
        yield Diagnosis(
            "jobs.looping",
            Severity.SERIOUS,
            "a job is put back again and again, and no other completes",
            f"{evidence}; {queue.after.waiting} jobs are waiting",
            "RateLimitError, DelayedError and moveToWait use up no attempt, and a rate-limited "
            "job returns to the head of the queue.",
            f"{fix}\n{queue_task(commands, 'show', queue.queue, job)}    shows it",
            since=since(activity, first),
        )


LAST_ADDS = 10
"""Number of most recent adds that are checked for duplicates."""


def _ignored(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield a diagnosis if new jobs are ignored, since a finished job still has their id."""
    adds = [
        event for event in history.of_kind("added", "duplicated") if not is_scheduled(event.job)
    ]
    adds = [event for event in adds[-LAST_ADDS:] if event.age < DAY]
    repeated = [event for event in adds if event.kind == "duplicated"]
    finished = {job.id: job.finished for job in history.duplicated if job.finished is not None}
    ignored = [
        event for event in repeated if event.job in finished and finished[event.job] >= event.age
    ]
    has_failed = any(job.error and job.id in finished for job in history.duplicated)
    if ignored and (has_failed or 2 * len(ignored) >= len(adds) or adds[-1] in ignored):
        blocking = sorted({event.job for event in ignored})
        free = f"{queue_task(commands, 'remove', queue.queue, *blocking)}    frees these ids now"
        if any(job.has_custom_id and job.id not in blocking for job in history.completed):
            free += f"\n{_free_ids(queue, commands)}"
        yield Diagnosis(
            "jobs.ignored",
            Severity.MINOR,
            "new jobs are ignored, since finished jobs have their jobId",
            f"{queue.name}: {len(ignored)} of the last {len(adds)} adds had the jobId of a "
            f"finished job: {some({event.job for event in ignored})}",
            "While a job with that jobId is kept, completed or failed, add() reports success and "
            "adds nothing.",
            f"if they are meant to run again:\n{free}\n"
            "set removeOnComplete and removeOnFail to true, or use the deduplication option "
            "instead of a jobId. Jobs that are kept already stay",
            since=since(activity, ignored[0].age),
            now=True,
        )
    elif repeated:
        yield (
            f"{queue.name}: {len(repeated)} of the last {len(adds)} adds were ignored, with their "
            f"data and delay, since a job had that jobId: {some({event.job for event in repeated})}"
        )
    elif not history.events:
        yield from _unaccounted(queue, history, commands)


def _free_ids(queue: QueueSamples, commands: Commands) -> str:
    remove = queue_task(commands, "remove", queue.queue, "--state", "completed")
    failed = "; failed jobs keep theirs until they are retried or removed"
    return (
        f"{remove}    saves all completed jobs in a file, and frees their ids"
        f"{failed if queue.after.counts.get('failed') else ''}"
    )


def _unaccounted(queue: QueueSamples, history: History, commands: Commands) -> Iterator[str]:
    """Yield a note if Bull, which records no duplicates, has counted more adds than it has jobs."""
    finished = [job for job in (*history.completed, *history.failed) if not job.is_scheduled]
    missing = min(
        sample.counter - sum(sample.counts.values()) for sample in (queue.before, queue.after)
    )
    if missing > 0 and finished and all(job.has_custom_id and job.is_kept for job in finished):
        yield (
            f"{queue.name}: {missing} of {queue.after.counter} adds left no job. They were "
            "removed, or ignored because a finished job is kept under the same jobId "
            f"({some(job.id for job in finished)}). If they are meant to run again, "
            f"{_free_ids(queue, commands)}\n"
            "set removeOnComplete and removeOnFail to true"
        )


def _dropped(queue: QueueSamples, history: History) -> Iterator[str]:
    """Yield notes on jobs that were deduplicated, or removed before they ran."""
    recent = [event for event in history.events if event.age < HOUR and not is_scheduled(event.job)]
    adds = [event for event in recent if event.kind in ("added", "deduplicated")][-LAST_ADDS:]
    dropped = [event.detail for event in adds if event.kind == "deduplicated"]
    if 2 * len(dropped) >= max(1, len(adds)):
        yield (
            f"{queue.name}: {len(dropped)} of the last {len(adds)} adds were merged by their "
            f"deduplication id: {some(set(dropped))}"
        )
    unfinished = ("wait", "waiting", "paused", "prioritized", "delayed")
    removed = [event for event in recent if event.kind == "removed" and event.detail in unfinished]
    if len(removed) >= FEW and not dropped:
        yield (
            f"{queue.name}: {len(removed)} jobs were removed by a client before they ran, the last "
            f"one {lasting(removed[-1].age)} ago"
        )
