"""Diagnose jobs that fail, stall, or keep being retried without success."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.health.doctor.clients import detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import FailureStats, QueueSamples, ServerActivity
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
from sturdis.health.doctor.rules import crashes, dropped_jobs, timeline, worker_time
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    join_sentences,
    mark_resolved,
    queue_command,
    suggest_retry,
)
from sturdis.health.doctor.rules.blocked_jobs import AGE_TOLERANCE_SECONDS
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.failures import (
    FailedJob,
    FailureGroup,
    describe_omitted_groups,
    describe_unread_jobs,
    group_failures,
)
from sturdis.model.bullmq.signature import extract_headline
from sturdis.model.commands import Commands
from sturdis.model.explanation import Explanation, list_possible_causes
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Step, Steps, collect_steps, make_step
from sturdis.text.units import capitalize, format_duration, make_printable, pluralize

CRITICAL_FAILURE_PERCENT = 50
"""Failure rate at which `jobs.failing` becomes critical."""

# Failure rate and count that make `jobs.failing` serious, if a job failed within an hour.
SERIOUS_FAILURE_PERCENT = 20
MIN_SERIOUS_FAILURES = 10

MAX_GROUPS_SHOWN = 3
"""Maximum number of distinct errors shown in a finding. `queues show` lists them all."""

MAX_FAILURE_AGE_SECONDS = 7 * 86_400
"""Maximum age of a queue's latest failure for its failure rate to be considered."""

MAX_TRUSTED_COUNTER = 1_000_000
"""Upper limit for using the ID counter as a job count. Higher values may come from a restore or
migration."""

STALLED_ERROR = "job stalled more than allowable limit"

PUBLISHED_STALL_ERROR = "job stalled more than maxStalledCount"
"""The error that Bull publishes for a stalled job. The job's hash gets `STALLED_ERROR` instead."""

NO_HANDLER_ERROR = "Missing process handler for job type"


MIN_PUBLISHED_FAILURES = 5
"""Minimum number of failures on Bull's Pub/Sub channels for a meaningful failure rate."""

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

RECOVERED_MESSAGE = "jobs failed earlier, but newer jobs succeed"
MIN_RECOVERY_COMPLETIONS = 10
"""Completions required since the last failure to consider the queue recovered."""

MIN_EXPECTED_FAILURES = 5
"""A queue has recovered if this many failures were expected but none occurred."""

MIN_RECOVERY_SECONDS = 600
"""Time without stalls or library errors before they can be considered resolved."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield diagnoses and notes about the outcomes of a queue's recent jobs."""
    history = queue.history or RecentQueueHistory()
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
    app_failures = [failure for failure in failures if not _is_library_failure(failure, queue)]
    if not library_findings or 2 * len(app_failures) > len(failures):
        yield from _diagnose_failure_rate(queue, failures, activity, commands)
    yield from _diagnose_repeated_retries(queue, history, activity, commands)
    yield from dropped_jobs.diagnose(queue, activity, commands)


def _list_known_errors(queue: QueueSamples) -> list[KnownError]:
    return [known for known in KNOWN_ERRORS if queue.after.is_bull or not known.is_bull_only]


def _list_library_prefixes(queue: QueueSamples) -> tuple[str, ...]:
    return STALLED_ERROR, *(known.sign for known in _list_known_errors(queue))


def _is_library_failure(failure: Failure, queue: QueueSamples) -> bool:
    if failure.error.startswith(_list_library_prefixes(queue)):
        return True
    return failure.job in _find_stall_failures(queue.history or RecentQueueHistory())


def _has_recovered(history: RecentQueueHistory, fault_ages: Sequence[float]) -> bool:
    """Return whether more jobs completed after the last failure than between failures."""
    later_completions = sum(age < min(fault_ages) for age in history.completions)
    interim_completions = sum(
        min(fault_ages) < age < max(fault_ages) for age in history.completions
    )
    return later_completions >= max(MIN_RECOVERY_COMPLETIONS, interim_completions)


def has_stopped_failing(queue: QueueSamples, share: FailureStats) -> bool:
    """Return whether enough jobs have completed since the last failure to rule out chance."""
    history = queue.history or RecentQueueHistory()
    failures = get_recent_failures(queue)
    last = failures[0].age if failures else share.last
    later_completions = sum(age < last for age in history.completions)
    # If one job in five fails, ten successes in a row are common.
    return later_completions >= max(
        MIN_RECOVERY_COMPLETIONS, MIN_EXPECTED_FAILURES * share.finished / share.failed
    )


def describe_later_completions(history: RecentQueueHistory, age: float) -> str:
    """Describe how many jobs completed since a failure, to show whether a fix worked."""
    jobs = sum(completion < age for completion in history.completions)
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


def _describe_stored_failures(
    queue: QueueSamples, share: FailureStats, commands: Commands
) -> Explanation:
    """Advise retrying only the jobs with recent errors. Other failures may be intentional."""
    # An old failure group may be larger than the current one.
    groups = sorted(
        get_stored_failure_groups(queue), key=lambda group: group.seconds > share.last + HOUR
    )
    if not groups:
        return Explanation(steps=format_retry_advice(queue, commands))
    if queue.failed_groups is None:  # A sample identifies the error but not the job count.
        return Explanation(
            steps=format_retry_advice(queue, commands, "--signature", groups[0].signature)
        )
    current = sum(group.seconds <= share.last + HOUR for group in groups[:MAX_GROUPS_SHOWN])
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
        f"and {describe_later_completions(history, newest)}"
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
    assessment = assess_error(kind, facts, library, then=retry)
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
    history = queue.history or RecentQueueHistory()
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
        causes = (
            "the jobs were added without a name, but all handlers have names",
            (
                "the concurrency passed to process() is a string, for example from process.env, so "
                "Bull takes it for a name"
            ),
        )
        check = make_step("check the arguments that your code passes to add() and process()")
        return Explanation(causes=list_possible_causes(causes), steps=(check,))
    return Explanation(impact="A handler without a name only processes jobs without a name.")


def compute_failure_stats(queue: QueueSamples) -> FailureStats | None:
    """Return recent failure counts, or None if they are unknown or too low."""
    history = queue.history or RecentQueueHistory()
    published = queue.published
    if published and (failed := len(published.failures)) >= MIN_PUBLISHED_FAILURES:
        return FailureStats(failed, failed + published.completed, 0)
    stats = queue.failures
    failures = history.failures
    if stats is None and len(failures) >= MIN_PATTERN_JOBS:  # Few or no failed jobs are retained.
        if not history.events and queue.after.counter >= MAX_TRUSTED_COUNTER:
            return None
        completed = len(history.filter_events("completed"))
        finished = len(failures) + completed if history.events else queue.after.counter
        stats = FailureStats(len(failures), max(finished, len(failures)), failures[0].age)
    if stats and failures:  # With removeOnFail, the latest is only in the events.
        stats = replace(stats, last=max(0, min(stats.last, failures[0].age)))
    return stats if stats and stats.failed and stats.last <= MAX_FAILURE_AGE_SECONDS else None


FIX_CAUSE_ADVICE = "find and correct the cause of the error"


def is_serious_rate(failed: float, finished: float, age: float) -> bool:
    """Return whether so many failures are a problem, if the last one was `age` seconds ago."""
    is_frequent = 100 * failed >= SERIOUS_FAILURE_PERCENT * finished
    return is_frequent and failed >= MIN_SERIOUS_FAILURES and age < HOUR


def _diagnose_failure_rate(
    queue: QueueSamples, failures: Sequence[Failure], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    stats = compute_failure_stats(queue)
    if stats is None:
        return
    is_over = has_stopped_failing(queue, stats)
    is_critical = 100 * stats.failed >= CRITICAL_FAILURE_PERCENT * stats.finished
    is_serious = is_serious_rate(stats.failed, stats.finished, stats.last)
    # `watch` compares lower failure rates with the queue's baseline instead.
    if not (is_critical or (is_serious and not is_over and not activity.repeats)):
        return
    groups = group_failures(failures)
    error = groups[0].reason if groups else extract_headline(stats.reason)
    last = failures[0].age if failures else stats.last
    summary = join_sentences(
        f"{stats.failed:,} of the last {stats.finished:,} jobs failed after all attempts",
        f"most frequent error: {make_printable(error)}" if error else "",
    )
    completions = describe_later_completions(queue.history or RecentQueueHistory(), last)
    if queue.failed_jobs:
        errors = _describe_stored_failures(queue, stats, commands)
    else:
        errors = describe_failure_groups(
            queue, groups if groups[1:] else (), commands, MAX_GROUPS_SHOWN
        ).revise(steps=format_retry_advice(queue, commands))
    finding = Diagnosis.create(
        id="jobs.failing",
        severity=Severity.CRITICAL if is_critical else Severity.SERIOUS,
        title="most jobs are failing" if is_critical else "many jobs are failing",
        subject=queue.name,
        summary=summary,
        evidence=[f"the latest failure was {format_duration(last)} ago, and {completions}"],
        listing=errors.listing,
        impact="A job that has used all its attempts is not retried automatically.",
        steps=(FIX_CAUSE_ADVICE, errors.steps),
        since=age_to_timestamp(activity, failures[-1].age if failures else None),
    )
    yield mark_resolved(finding, RECOVERED_MESSAGE) if is_over else finding


EXCESSIVE_ATTEMPTS = 10
"""Number of failed attempts after which retrying a job is unlikely to help."""


def _diagnose_repeated_retries(
    queue: QueueSamples, history: RecentQueueHistory, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    jobs = [job for job in history.pending if job.error and job.attempts and job.finished is None]
    jobs = [job for job in jobs if job.error != STALLED_ERROR and not job.has_lock_error]
    if not jobs:
        return
    worst = max(jobs, key=lambda job: (job.attempts, job.due or 0))
    oldest = max(job.started or 0 for job in jobs)
    completions = [job.finished for job in history.completed]
    completions += [event.age for event in history.filter_events("completed")]
    has_successes = any(age is not None and age < oldest + 60 for age in completions)
    all_fail = len(jobs) >= MIN_PATTERN_JOBS and not has_successes
    if not all_fail and worst.attempts < EXCESSIVE_ATTEMPTS and (worst.due or 0) < DAY:
        return
    evidence = (
        f"{len(jobs)} of {pluralize(len(history.pending), 'sampled unfinished job')} "
        f"failed at least once. Job {make_printable(worst.id)} failed "
        f"{pluralize(worst.attempts, 'time')}"
    )
    if worst.due is not None and worst.due > 0:
        evidence += f", and its next attempt is in {format_duration(worst.due)}"
    show = queue_command(commands, "show", queue.queue, worst.id)
    yield Diagnosis.create(
        id="jobs.retrying",
        severity=Severity.SERIOUS if all_fail else Severity.MINOR,
        title="jobs keep failing and being retried",
        subject=queue.name,
        summary=f"{evidence}: {make_printable(worst.error)}",
        impact="Until a job has used all its attempts, "
        "it counts as delayed or waiting, not as failed. An "
        "exponential backoff doubles the delay after each attempt.",
        steps=(
            make_step("inspect the job, and fix the cause of its error", show),
            "" if worst.due is None else format_promote_advice(queue, commands, worst.signature),
        ),
        since=age_to_timestamp(activity, oldest or None),
        now=True,
    )
