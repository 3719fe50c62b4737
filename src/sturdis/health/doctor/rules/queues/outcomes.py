"""Diagnose jobs that stall or that the library fails, and describe the errors of failed jobs."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from sturdis.health.doctor.attempts import JobAttempt
from sturdis.health.doctor.clients import detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import (
    DAY,
    HOUR,
    LOCK_ERROR_PREFIXES,
    MIN_PATTERN_JOBS,
    RecentQueueHistory,
)
from sturdis.health.doctor.logs import kinds
from sturdis.health.doctor.logs.evidence import assess_error, describe_deciding_facts
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    mark_resolved,
    queue_command,
    suggest_retry,
)
from sturdis.health.doctor.rules.clients import crashes
from sturdis.health.doctor.rules.queues import dropped_jobs, timeline, worker_time
from sturdis.health.doctor.rules.queues.blocked_jobs import AGE_TOLERANCE_SECONDS
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.applications import RESULT_ADVICE
from sturdis.model.bullmq.failures import (
    FailedJob,
    FailureGroup,
    describe_omitted_groups,
    describe_unread_jobs,
    group_failures,
)
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED, Explanation
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Step, Steps, collect_steps, make_step
from sturdis.text.units import capitalize, format_duration, make_printable, pluralize

MAX_GROUPS_SHOWN = 3
"""Maximum number of distinct errors shown in a finding. `queues show` lists them all."""

MAX_FAILURE_AGE_SECONDS = 7 * 86_400
"""Maximum age of a queue's latest failure for its failure rate to be considered."""

STALLED_ERROR = "job stalled more than allowable limit"

PUBLISHED_STALL_ERROR = "job stalled more than maxStalledCount"
"""The error that Bull publishes for a stalled job. The job's hash gets `STALLED_ERROR` instead."""

NO_HANDLER_ERROR = "Missing process handler for job type"


Failure = FailedJob


class KnownError(NamedTuple):
    """An error raised by BullMQ or Bull rather than by application code."""

    sign: str
    why: str
    do: str
    is_bull_only: bool = False
    """Whether the same text comes from the application in a BullMQ queue."""


KNOWN_ERRORS: Sequence[KnownError] = (
    KnownError(
        NO_HANDLER_ERROR,
        "Bull gives a job to any process that handles the queue. The job fails if that process "
        "has no handler for the job's name.",
        "call queue.process() for every job name, or for '*', in every process that handles the "
        "queue\nIf another deployment shares this Redis server, give it its own database",
    ),
    KnownError(
        "Unexpected exit code",
        "The child process of a sandboxed processor exited during the job. SIGKILL usually means "
        "that it reached a memory limit, and SIGABRT that it reached Node's heap limit. The "
        "processor may also have called process.exit().",
        "check the workers' log and their memory limit. A lower concurrency needs less memory",
    ),
    KnownError(
        "No function is exported in processor file",
        "The file of a sandboxed processor does not export the processor function.",
        "export the function as module.exports, or as the default export",
    ),
    KnownError(
        "job started more than allowable limit",
        "Workers started these jobs more often than maxStartedAttempts allows. Every stall, rate "
        "limit and call of moveToDelayed() causes another start.",
        "increase maxStartedAttempts, or move jobs back to the queue less often",
    ),
    KnownError(
        "Promise timed out",
        "The jobs ran longer than their timeout option. Bull marks such jobs as failed, but does "
        "not stop them.",
        "increase the timeout, or find out what the jobs are waiting for",
        is_bull_only=True,
    ),
)

FIX_CAUSE_ADVICE = "find and correct the cause of the error"

RECOVERED_MESSAGE = "jobs failed earlier, but newer jobs succeed"
MIN_RECOVERY_COMPLETIONS = 10
"""Completions required since the last failure to consider the queue recovered."""

MIN_RECOVERY_SECONDS = 600
"""Time without stalls or library errors before they can be considered resolved."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield diagnoses and notes about the outcomes of a queue's recent jobs."""
    history = queue.short_history
    failures = get_recent_failures(queue)
    library_findings = [
        *_diagnose_stalls(queue, history, failures, activity=activity, commands=commands),
        *_diagnose_library_errors(queue, failures, activity, commands),
    ]
    fault_ages = [*_get_recent_stalls(history).values()]
    fault_ages += (failure.age for failure in failures if _is_library_failure(failure, queue))
    for finding in library_findings:
        is_over = min(fault_ages, default=0) >= MIN_RECOVERY_SECONDS and _has_recovered(
            history, fault_ages
        )
        yield (
            mark_resolved(finding, RECOVERED_MESSAGE)
            if is_over and isinstance(finding, Diagnosis)
            else finding
        )
    yield from dropped_jobs.diagnose(queue, activity, commands)


def _list_known_errors(queue: QueueSamples) -> list[KnownError]:
    return [known for known in KNOWN_ERRORS if queue.after.is_bull or not known.is_bull_only]


def _list_library_prefixes(queue: QueueSamples) -> tuple[str, ...]:
    return STALLED_ERROR, *(known.sign for known in _list_known_errors(queue))


def _is_library_failure(failure: Failure, queue: QueueSamples) -> bool:
    if failure.error.startswith(_list_library_prefixes(queue)):
        return True
    return failure.job in _find_stall_failures(queue.short_history)


def are_reported_as_library_failures(queue: QueueSamples, attempts: Sequence[JobAttempt]) -> bool:
    """Return whether `jobs.stalling` or `jobs.aborted` reports most of these very failures."""
    prefixes = get_recent_error_prefixes(queue, get_recent_failures(queue))
    stalled_ids = _find_stall_failures(queue.best_history)
    reported = sum(
        attempt.error.startswith(prefixes) or (attempt.job in stalled_ids and attempt.ended < HOUR)
        for attempt in attempts
    )
    return 2 * reported >= len(attempts)


def _has_recovered(history: RecentQueueHistory, fault_ages: Sequence[float]) -> bool:
    """Return whether more jobs completed after the last failure than between failures."""
    later_completions = sum(age < min(fault_ages) for age in history.completions)
    interim_completions = sum(
        min(fault_ages) < age < max(fault_ages) for age in history.completions
    )
    return later_completions >= max(MIN_RECOVERY_COMPLETIONS, interim_completions)


def describe_later_completions(queue: QueueSamples, age: float) -> str:
    """Describe how many jobs completed since a failure, to show whether a fix worked."""
    history = queue.best_history
    jobs = sum(completion < age for completion in history.completions)
    if not jobs and queue.published and queue.published.results and not history.completed:
        return f"{pluralize(len(queue.published.results), 'job')} completed during the check"
    # Only recent events and jobs are read, and Bull keeps no record of removed jobs.
    is_exact = bool(history.events) and history.events[0].age >= age
    if not jobs:
        return "no job has completed since" if is_exact else "no later completion was found"
    subject = pluralize(jobs, "job has", "jobs have")
    return f"{'' if is_exact else 'at least '}{subject} completed since"


def get_recent_failures(queue: QueueSamples) -> list[Failure]:
    """Return recent failures from all sources, newest first."""
    published = queue.published.failures if queue.published else ()
    sampled = queue.history.failures if queue.history else ()
    by_job = {failure.job: failure for failure in (*published, *sampled, *queue.failed_in_events)}
    return sorted(by_job.values(), key=lambda failure: failure.age)


def get_stored_failure_groups(queue: QueueSamples) -> Sequence[FailureGroup]:
    """Group the jobs in `failed` by error, using sampled failures if the set was not read."""
    if queue.failed_groups is not None:
        return queue.failed_groups
    return group_failures(get_recent_failures(queue)) if queue.failed_jobs else ()


def get_recent_error_prefixes(queue: QueueSamples, failures: Sequence[Failure]) -> tuple[str, ...]:
    """Return the prefixes of library errors recent enough to be reported separately."""
    prefixes = _list_library_prefixes(queue)
    return tuple(prefix for prefix in prefixes if _filter_recent_failures(failures, prefix))


def _filter_recent_failures(failures: Sequence[Failure], prefix: str) -> list[Failure]:
    """Return the last day's failures whose error starts with the given prefix.

    The result is empty unless there are at least `MIN_PATTERN_JOBS`, or one is from the last hour.
    """
    matches = [
        failure for failure in failures if failure.error.startswith(prefix) and failure.age < DAY
    ]
    return (
        matches if len(matches) >= MIN_PATTERN_JOBS or (matches and matches[0].age < HOUR) else []
    )


def format_retry_advice(queue: QueueSamples, commands: Commands, *filters: str) -> Steps:
    """Return instructions for retrying a queue's failed jobs."""
    if queue.failed_results and not queue.failed_jobs:
        return collect_steps(RESULT_ADVICE)
    if not queue.failed_jobs:
        may_be_n8n = detect_library(queue, None).may_be_n8n
        return collect_steps(
            f"if you use n8n, {n8n.FAILURE_ADVICE}" if may_be_n8n else "",
            "no failed job is stored. If removeOnFail has removed them, their producer must add "
            "them again. If `queues clean` removed them, restore its file instead",
        )
    if queue.is_watched:
        return collect_steps(RESERVED_JOB_ID_NOTE if _has_custom_ids(queue) else "")
    retry = suggest_retry("then retry the failed jobs", queue.queue, commands, *filters)
    return collect_steps(retry, RESERVED_JOB_ID_NOTE if _has_custom_ids(queue) else "")


def format_promote_advice(queue: QueueSamples, commands: Commands, signature: str) -> Step | None:
    """Return instructions for promoting only the delayed jobs that have the given error."""
    if queue.is_watched:
        return None
    promote = queue_command(commands, "promote", queue.queue, "--signature", signature)
    return make_step(
        "then skip the backoff of the jobs that failed with this error",
        promote,
        effect=Effect.QUEUES_JOBS,
    )


RESERVED_JOB_ID_NOTE = (
    "as long as a failed job is stored, adding a job with the same jobId has no effect"
)


def _has_custom_ids(queue: QueueSamples) -> bool:
    return queue.history is not None and any(job.has_custom_id for job in queue.history.failed)


def describe_failure_groups(
    queue: QueueSamples, groups: Sequence[FailureGroup], commands: Commands, shown: int = 1
) -> Explanation:
    """Return a listing of the first error groups, and the steps that retry their jobs."""
    stored_counts = {group.signature: group.jobs for group in get_stored_failure_groups(queue)}
    described = groups[: min(shown, MAX_GROUPS_SHOWN)]
    listing = [str(group) for group in described]
    steps = []
    # Error text comes from the application, so a step refers to it by its position in the list.
    for group, ordinal in zip(described, ("first", "second", "third"), strict=False):
        error = f"the {ordinal} error" if described[1:] else "this error"
        if group.signature in stored_counts:
            purpose = f"after you fix {error}, retry these jobs"
            steps.append(
                suggest_retry(purpose, queue.queue, commands, "--signature", group.signature)
            )
        elif stored_counts:
            steps.append(
                make_step(
                    f"the jobs with {error} were removed, so their producer must add them again"
                )
            )
    if others := groups[len(described) :]:
        listing.append(capitalize(describe_omitted_groups(others)))
        if stored_counts:
            steps.append(make_step("list all errors", queue_command(commands, "show", queue.queue)))
    if (unread := queue.failed_jobs - sum(stored_counts.values())) > 0:
        listing.append(describe_unread_jobs(unread))
    return Explanation(listing=tuple(listing), steps=tuple(steps))


def describe_errors(
    queue: QueueSamples, recent_groups: Sequence[FailureGroup], age: float, commands: Commands
) -> Explanation:
    """Advise retrying only the jobs with recent errors. Other failures may be intentional.

    `age` is the age of the latest failure.
    """
    if not queue.failed_jobs:
        listed = recent_groups if recent_groups[1:] else ()
        errors = describe_failure_groups(queue, listed, commands, MAX_GROUPS_SHOWN)
        return errors.revise(steps=format_retry_advice(queue, commands))
    # An old failure group may be larger than the current one.
    groups = sorted(get_stored_failure_groups(queue), key=lambda group: group.seconds > age + HOUR)
    if not groups:
        return Explanation(steps=format_retry_advice(queue, commands))
    if queue.failed_groups is None:  # A sample identifies the error but not the job count.
        return Explanation(
            steps=format_retry_advice(queue, commands, "--signature", groups[0].signature)
        )
    current = sum(group.seconds <= age + HOUR for group in groups[:MAX_GROUPS_SHOWN])
    errors = describe_failure_groups(queue, groups, commands, max(1, current))
    return errors.revise(
        steps=(errors.steps, RESERVED_JOB_ID_NOTE if _has_custom_ids(queue) else "")
    )


INCIDENT_WINDOW_SECONDS = 90
"""Time window for attributing stalls to a single restart (lockDuration plus two stalled checks)."""


def _diagnose_stalls(
    queue: QueueSamples,
    history: RecentQueueHistory,
    failures: Sequence[Failure],
    activity: ServerActivity,
    commands: Commands,
) -> Iterator[Diagnosis | Note]:
    stall_failed_ids = _find_stall_failures(history)
    failed = [
        failure for failure in failures if failure.job in stall_failed_ids and failure.age < HOUR
    ]
    failed += _filter_recent_failures(failures, STALLED_ERROR)
    failed = [*{failure.job: failure for failure in failed}.values()]  # a job can match both
    stalls = _get_recent_stalls(history) | {failure.job: failure.age for failure in failed}
    if not stalls:
        return
    newest = min(stalls.values())
    workers = activity.get_workers(queue.queue)
    summary = f"{pluralize(len(stalls), 'recent job')} stalled"
    if failed:
        summary += f", and {len(failed):,} failed as a result"
    latest = (
        f"the latest stall was {format_duration(newest)} ago, "
        f"and {describe_later_completions(queue, newest)}"
    )
    # The clients are listed after the jobs are read, which can be many seconds later.
    listed_at = activity.get_info_number("server_time_usec") / 1e6
    read_gap = max(0.0, listed_at - history.read_ms / 1000) if history.read_ms else 0.0
    lead = (
        min((worker.age or 0 for worker in workers), default=-HOUR)
        - read_gap
        - newest
        - _get_last_stall_runtime(history)
    )
    # A worker that reports a lost lock is still alive. Ages are in whole seconds, so a worker that
    # restarted immediately is indistinguishable from the original.
    is_late = any(job.stalls and job.has_lock_error for job in history.jobs)
    # Jobs that lose their worker or server together stall once, and at about the same time.
    is_repeated = any(job.stalls > 1 for job in (*history.completed, *history.pending))
    is_one_incident = max(stalls.values()) - newest < INCIDENT_WINDOW_SECONDS and lead <= -1
    library = detect_library(queue, activity)
    if not (failed or is_repeated) and (len(stalls) < MIN_PATTERN_JOBS or is_one_incident):
        may_block = not timeline.has_steady_completions(queue, activity)
        steps = (
            "if no worker restarted at that time, a job may be blocking the event loop",
            library.format_option_advice("lock_duration"),
        )
        yield Note.create(
            "stalls",
            subject=queue.name,
            summary=summary,
            evidence=[latest],
            impact="Stalled jobs may run twice.",
            steps=steps if may_block else (),
        )
        return
    facts = _collect_stall_facts(
        queue, stalls, activity, survived=is_late or lead > AGE_TOLERANCE_SECONDS
    )
    worker_ages = [HOUR if worker.age is None else worker.age for worker in workers]
    if workers and max(worker_ages) < newest - AGE_TOLERANCE_SECONDS:
        facts = facts or ["replaced"]
    kind = kinds.load_kinds()["stalled"]
    retry = _format_stall_retry_advice(queue, failed, commands)
    assessment = assess_error(kind, facts, library, then=retry, is_logged=False)
    finding = Diagnosis.create(
        id="jobs.stalling",
        severity=Severity.SERIOUS if failed or is_repeated else Severity.MINOR,
        title="jobs fail because they stall" if failed else "jobs stall and run again",
        subject=queue.name,
        summary=summary,
        evidence=[latest, *describe_deciding_facts(kind, assessment)],
        depends_on_order=not {"restarted", "survived", "replaced", "crash_loop"}.isdisjoint(facts),
        impact=STALL_EXPLANATION,
        causes=assessment.causes,
        steps=assessment.steps,
        since=age_to_timestamp(activity, max(stalls.values())),
        now=True,
    )
    yield worker_time.explain_unstarted_stalls(finding, queue, stalls)


def _collect_stall_facts(
    queue: QueueSamples, stalls: Mapping[str, float], activity: ServerActivity, *, survived: bool
) -> list[str]:
    """Return the keys of `evidence.FACT_DESCRIPTIONS` that apply to the stalls."""
    history = queue.short_history
    uptime = activity.get_info_number("uptime_in_seconds")
    is_steady = timeline.has_steady_completions(queue, activity)
    starts = (event.age for event in history.filter_events("active") if event.job in stalls)
    facts = {
        "evicted": activity.get_info_number("evicted_keys") > 0,
        "restarted": min(stalls.values()) < uptime < max(starts, default=0) - 1,
        "survived": survived or is_steady,
        "steady": is_steady,
        "crash_loop": crashes.is_crash_looping(queue, activity),
        "custom_backoff": is_steady
        and any(job.custom_backoff for job in history.jobs if job.stalls),
    }
    return [name for name, is_true in facts.items() if is_true]


def _format_stall_retry_advice(
    queue: QueueSamples, failed: Sequence[Failure], commands: Commands
) -> Steps:
    """Return advice for retrying jobs that failed by stalling, for each recorded error."""
    prefixes = (STALLED_ERROR, *LOCK_ERROR_PREFIXES)
    matching_prefixes = (
        prefix for prefix in prefixes if any(failure.error.startswith(prefix) for failure in failed)
    )
    return collect_steps(
        *(
            format_retry_advice(queue, commands, "--reason", prefix.strip())
            for prefix in matching_prefixes
        )
    )


STALL_EXPLANATION = (
    "A job stalls when its lock is not renewed within lockDuration (30s by default). It then runs "
    "again, or fails if it has stalled more often than maxStalledCount (1 by default, 0 in n8n)."
)


def _find_stall_failures(history: RecentQueueHistory) -> set[str]:
    """Return the IDs of failed jobs whose stall error was overwritten by a lock error."""
    return {job.id for job in history.failed if job.stalls and job.has_lock_error}


def _get_recent_stalls(history: RecentQueueHistory) -> dict[str, float]:
    """Return the seconds since each job's last stall, for stalls within the last hour."""
    return {job: age for job, age in history.stalls.items() if age < HOUR}


def _get_last_stall_runtime(history: RecentQueueHistory) -> float:
    """Return how many seconds the last stalled job was active, or an estimate without events."""
    start_ages: dict[str, float] = {}
    runtime = float(INCIDENT_WINDOW_SECONDS)
    for event in history.events:
        if event.kind == "active":
            start_ages[event.job] = event.age
        elif event.kind == "stalled" and event.job in start_ages:
            runtime = start_ages[event.job] - event.age
    return runtime


def _diagnose_library_errors(
    queue: QueueSamples, failures: Sequence[Failure], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    for known_error in _list_known_errors(queue):
        if matches := _filter_recent_failures(failures, known_error.sign):
            detail = (
                _explain_missing_handler(queue, matches[0])
                if known_error.sign == NO_HANDLER_ERROR
                else Explanation()
            )
            yield Diagnosis.create(
                id="jobs.aborted",
                severity=Severity.SERIOUS,
                title="BullMQ or Bull marks jobs as failed",
                subject=queue.name,
                summary=f"{pluralize(len(matches), 'recent job')} failed, most recently "
                f"{format_duration(matches[0].age)} ago: {make_printable(matches[0].error)}",
                impact=f"{known_error.why} {detail.impact}".rstrip(),
                causes=detail.causes,
                steps=(
                    detail.steps,
                    known_error.do,
                    format_retry_advice(queue, commands, "--reason", known_error.sign),
                ),
                since=age_to_timestamp(activity, matches[-1].age),
            )


def _explain_missing_handler(queue: QueueSamples, failure: Failure) -> Explanation:
    """Explain why Bull found no handler, based on other jobs with the same name."""
    # The error is shortened, so a long name is only complete in the job itself.
    name = failure.name or failure.error.removeprefix(NO_HANDLER_ERROR).strip()
    completed = queue.history.completed if queue.history else ()
    ages = [job.finished for job in completed if job.name == name and job.finished is not None]
    if ages and abs(min(ages) - failure.age) < HOUR:
        return Explanation(
            impact="Other jobs with that name completed, so one process has the handler and "
            "another does not."
        )
    if name == "__default__":
        check = make_step("check the arguments that your code passes to add() and process()")
        return Explanation(causes=UNCONFIRMED, steps=(check,))
    return Explanation(impact="A handler without a name only processes jobs without a name.")
