"""Detect API calls that BullMQ and Bull accept but that do not work as intended."""

import re
from collections.abc import Iterator
from difflib import get_close_matches
from itertools import islice

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory, SampledJob
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    MAX_IDS_SHOWN,
    age_to_timestamp,
    format_ids,
)
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.report import Severity
from sturdis.text.units import capitalize, make_printable, pluralize

CHECKED_JOB_OPTIONS = (
    "attempts", "backoff", "deduplication", "delay", "jobId", "priority", "removeOnComplete",
    "removeOnFail", "repeat",
)  # fmt: skip
"""Job options that cause lost, repeated or retained jobs when misspelled."""

MIN_TYPO_SIMILARITY = 0.85
"""Similarity cutoff for typos. It matches `removeOnFailed` but not `repeatJobKey`."""

FOREIGN_OPTION_NAMES = {
    "retries": "attempts",
    "maxRetries": "attempts",
    "cron": "repeat",
    "id": "jobId",
}

WORKER_OPTIONS = ("concurrency", "limiter", "lockDuration", "maxStalledCount", "stalledInterval")

ERROR_RESULT_PATTERN = re.compile(
    rb'\{"(?:(?:success|ok)":false|status":"(?:error|failed)"|error":(?:\{|"[^"]))'
)
"""Matches the start of a job return value that looks like a failure."""

RECENT_SECONDS = 3600
"""Maximum age of the jobs and events that these rules consider."""


def diagnose(
    queue: QueueSamples, activity: ServerActivity | None = None
) -> Iterator[Diagnosis | Note]:
    """Yield findings for wrong job options, swallowed errors, duplicate adds and lock errors."""
    history = queue.short_history
    jobs = history.jobs
    mistakes = {
        mistake: job.id
        for job in jobs
        for mistake in _find_option_mistakes(job, is_of_bull=queue.after.is_bull)
    }
    if mistakes:
        first, *others = (
            f"job {make_printable(job)} {what}"
            for what, job in islice(mistakes.items(), MAX_IDS_SHOWN)
        )
        yield Note.create(
            "job_options", subject=queue.name, summary=first, listing=map(capitalize, others)
        )
    yield from _report_swallowed_errors(queue, history)
    yield from _report_duplicate_jobs(queue)
    lock_error_jobs = [job for job in jobs if _is_recent_lock_error(job)]
    oldest = max((job.started or 0 for job in lock_error_jobs), default=None)
    yield from _diagnose_lock_errors(
        queue, lock_error_jobs, age_to_timestamp(activity, oldest) if activity else None
    )


def _find_option_mistakes(job: SampledJob, *, is_of_bull: bool) -> Iterator[str]:
    for name in sorted(job.options.difference(CHECKED_JOB_OPTIONS)):
        if name == "timeout" and not is_of_bull:
            yield (
                "has a timeout option, which only Bull supports. In BullMQ, implement the "
                "timeout in the processor"
            )
        elif name in WORKER_OPTIONS:
            owner = "the queue or to process()" if is_of_bull else "the worker"
            yield f"has the {name} option, which has no effect on a job. Pass it to {owner} instead"
        elif suggestion := _suggest_option(name):
            yield (
                f"has an unknown option, {make_printable(name)}, "
                "which is ignored. You may have meant "
                f"{suggestion}"
            )
    if "backoff" in job.options and job.error and not (job.may_retry or job.has_lock_error):
        yield (
            "failed and was not retried. The backoff option works only if attempts is greater "
            "than 1"
        )
    if "repeat" in job.options and not job.is_scheduled:
        method = "add()" if is_of_bull else "upsertJobScheduler(), or add() before BullMQ 6"
        yield (
            "has the repeat option, but was not added by a scheduler. Jobs added with addBulk() "
            f"or in a flow run only once. Use {method}"
        )


def _suggest_option(name: str) -> str | None:
    """Suggest the most likely intended option for an unknown option name."""
    by_lower = {option.lower(): option for option in CHECKED_JOB_OPTIONS}
    matches = get_close_matches(name.lower(), by_lower, 1, MIN_TYPO_SIMILARITY)
    return by_lower[matches[0]] if matches else FOREIGN_OPTION_NAMES.get(name)


def _report_swallowed_errors(queue: QueueSamples, history: RecentQueueHistory) -> Iterator[Note]:
    completed = [
        event for event in history.filter_events("completed") if event.age < RECENT_SECONDS
    ]
    suspects = (event for event in completed if not queue.failed_results.matches(event.result))
    if jobs := [event.job for event in suspects if ERROR_RESULT_PATTERN.match(event.result)]:
        yield Note.create(
            "swallowed_errors",
            subject=queue.name,
            summary=f"{len(jobs)} of the last {pluralize(len(completed), 'completed job')} "
            f"returned a value that looks like an error ({format_ids(set(jobs))})",
            evidence=["a job fails and is retried only if the processor throws"],
            steps="to count such results as failures, add a failedResult rule with --expect",
        )


def _report_duplicate_jobs(queue: QueueSamples) -> Iterator[Note]:
    if not (groups := queue.twins.sets):
        return
    extra = sum(len(copies) - 1 for copies in groups)
    example = " and ".join(make_printable(add.job) for add in groups[0][:2])
    yield Note.create(
        "duplicate_jobs",
        subject=queue.name,
        summary="possible duplicate jobs",
        evidence=[
            (
                f"in {extra:,} of the last {queue.twins.compared:,} jobs, the name and data "
                f"match a job that was added just before, for example jobs {example} "
                f"({make_printable(groups[0][0].name)})"
            )
        ],
        steps="if this is not intended, several instances may be running the same timer, "
        "or a caller may be retrying. To prevent duplicates, set a jobId that is "
        "derived from the job's data",
    )


def _is_recent_lock_error(job: SampledJob) -> bool:
    is_recent = job.started is not None and job.started < RECENT_SECONDS
    return job.has_lock_error and is_recent and not job.stalls


def _diagnose_lock_errors(
    queue: QueueSamples, jobs: list[SampledJob], started_at: float | None
) -> Iterator[Diagnosis]:
    """Yield a diagnosis for jobs that lost their lock without stalling."""
    if not jobs:
        return
    yield Diagnosis.create(
        id="jobs.moved",
        severity=Severity.MINOR,
        title="workers cannot finish jobs because they no longer hold the lock",
        subject=queue.name,
        summary=f"{pluralize(len(jobs), 'sampled job has', 'sampled jobs have')} a lock "
        f"error ({format_ids(job.id for job in jobs)})",
        evidence=[f"example: {make_printable(jobs[0].error)}"],
        impact="A worker needs a job's lock to mark the job as completed or failed when the "
        "processor returns.",
        causes=UNCONFIRMED,
        steps="search your code for calls that move a job, such as moveToCompleted()",
        since=started_at,
        now=True,
    )
