"""Checks a queue against the user's per-queue rules."""

from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from sturdis.errors import closest
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import HOUR, RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.queues import worker_time
from sturdis.health.doctor.rules.queues.bottleneck import explain_bottleneck
from sturdis.health.doctor.rules.queues.outcomes import format_retry_advice, get_recent_failures
from sturdis.model.bullmq.expectations import ANY_NAME, Expectations
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands, shell_command
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Steps, collect_steps, make_step
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration, make_printable, pluralize

logger = Logger(__name__)

DELAY_ONLY_IDS = get_ids_with_trait(FindingTrait.ONLY_DELAYS)

WAIT_CAUSE_PREFIXES = ("workers.", "queue.", "jobs.starved", "jobs.locked", "jobs.looping")
"""ID prefixes of the findings that explain why jobs are waiting."""

FAILURE_CAUSE_IDS = get_ids_with_trait(FindingTrait.EXPLAINS_FAILURES)


def attach_rules(
    activity: ServerActivity | Unavailable, expectations: Expectations
) -> ServerActivity | Unavailable:
    """Return the activity with the user's `--expect` statements attached to each queue."""
    if isinstance(activity, Unavailable) or isinstance(activity.queues, Unavailable):
        return activity
    queues = [
        replace(queue, expected=expectations.for_queue(queue.queue)) for queue in activity.queues
    ]
    return replace(activity, queues=queues)


def format_expect_option(queue: Queue, statement: str) -> str:
    """Return the `--expect QUEUE:STATEMENT` option, quoted for a shell."""
    return shell_command("--expect", f"{_format_queue_name(queue)}:{statement}")


def format_ignore_option(queue: Queue, finding_id: str) -> str:
    """Return the `--ignore ID:QUEUE` option, quoted for a shell."""
    return shell_command("--ignore", f"{finding_id}:{_format_queue_name(queue)}")


def _format_queue_name(queue: Queue) -> str:
    return queue.name if queue.prefix == "bull" else queue.base


def apply_queue_rules(
    findings: Iterable[Diagnosis | Note],
    queue: QueueSamples,
    activity: ServerActivity,
    commands: Commands,
) -> Iterator[Diagnosis | Note]:
    """Downgrade findings that a per-queue rule allows to notes, and report rule violations."""
    wait = get_longest_wait(queue)
    ids = set()
    for finding in findings:
        if isinstance(finding, Note):
            yield finding
        elif _is_expected(finding, queue, wait, activity):
            logger.debug(
                "%s on %s: not reported, because a per-queue rule allows it", finding.id, queue.name
            )
            yield Note.create(
                "expected_wait",
                subject=queue.name,
                summary=f"{format_jobs_with_verb(queue.after.waiting)} waiting, which the queue's "
                "--expect rule allows",
            )
        else:
            ids.add(finding.id)
            yield _append_rule_hint(finding, queue)
    max_wait = queue.expected.allowed_wait
    is_explained = any(name.startswith(WAIT_CAUSE_PREFIXES) for name in ids)
    if max_wait is not None and wait > max_wait and not is_explained:
        yield _diagnose_long_wait(queue, wait, max_wait, activity=activity, commands=commands)
    if queue.expected.tells_any_failure and ids.isdisjoint(FAILURE_CAUSE_IDS):
        failures = get_recent_failures(queue)
        if ages := [failure.age for failure in failures if failure.age < HOUR]:
            yield diagnose_any_failure(
                queue,
                jobs=len(ages),
                age=min(ages),
                began=age_to_timestamp(activity, max(ages)),
                commands=commands,
            )
    yield from _check_run_intervals(queue, activity, commands)


def get_longest_wait(queue: QueueSamples) -> float:
    """Return the longest time in seconds that any sampled job has been ready to run."""
    wait = queue.profile.oldest_wait
    return max(
        queue.standstill.waited if wait is None else wait, queue.best_history.overdue_seconds
    )


def _is_expected(
    finding: Diagnosis, queue: QueueSamples, wait: float, activity: ServerActivity
) -> bool:
    max_wait = queue.expected.allowed_wait
    if max_wait is None or wait > max_wait:
        return False
    if finding.id in ("workers.none", "workers.idle"):
        return queue.expected.workers != "always" and not activity.get_workers(queue.queue)
    return finding.id in DELAY_ONLY_IDS


def _append_rule_hint(finding: Diagnosis, queue: QueueSamples) -> Diagnosis:
    """Append the `--expect` option that would declare this behavior as intended."""
    hint = ""
    if finding.id == "workers.none" and queue.expected.workers == "always":
        on_demand = format_expect_option(queue.queue, "workers=on-demand")
        if queue.history is not None and queue.history.last_activity_age is not None:
            hint = (
                f"if the workers of {make_printable(queue.queue.name)} start on demand, "
                f"pass {on_demand}"
            )
        else:
            no_workers = format_expect_option(queue.queue, "workers=none")
            hint = (
                f"if {make_printable(queue.queue.name)} is not meant to have workers, "
                f"pass {no_workers} (or "
                f"{on_demand} if they start on demand)"
            )
    elif finding.id in DELAY_ONLY_IDS and queue.expected.max_wait is None:
        hint = format_wait_hint(queue.queue, get_longest_wait(queue))
    return finding.extend(steps=hint) if hint else finding


def format_wait_hint(queue: Queue, wait: float) -> str:
    """Suggest a `maxWait` rule that comfortably covers a wait of `wait` seconds."""
    hours = int(2 * wait // HOUR) + 1
    return f"if this delay is acceptable, pass {format_expect_option(queue, f'maxWait={hours}h')}"


def _diagnose_long_wait(
    queue: QueueSamples, wait: float, max_wait: float, activity: ServerActivity, commands: Commands
) -> Diagnosis:
    finding = Diagnosis.create(
        id="queue.backlog",
        severity=Severity.SERIOUS,
        title="jobs are waiting longer than expected",
        subject=queue.name,
        summary=f"{format_jobs_with_verb(queue.after.waiting)} waiting, the oldest for "
        f"{format_duration(wait)}",
        evidence=[f"the queue's rule allows {format_duration(max_wait)}"],
        causes=UNCONFIRMED,
        steps=make_step(
            "check the queue's workers and limits", queue_command(commands, "show", queue.queue)
        ),
        since=age_to_timestamp(activity, wait - max_wait),
    )
    if not worker_time.summarize_recent(queue, wait).ended:
        return finding
    bottleneck = explain_bottleneck(queue, activity, wait)
    return finding.extend(evidence=bottleneck.evidence).revise(
        impact=bottleneck.impact, causes=bottleneck.causes, steps=(bottleneck.steps, finding.steps)
    )


def diagnose_any_failure(
    queue: QueueSamples, jobs: int, age: float, began: float | None, commands: Commands
) -> Diagnosis:
    """Report failures in a queue that allows none. `age` is the age of the latest failure."""
    return Diagnosis.create(
        id="jobs.failed",
        severity=Severity.SERIOUS,
        title="a job failed after all attempts",
        subject=queue.name,
        summary=f"{pluralize(jobs, 'job')} failed, most recently {format_duration(age)} ago",
        impact="The queue's rule does not allow any failed jobs. A job that has used all its "
        "attempts is not retried automatically.",
        steps=format_failure_advice(queue, commands),
        since=began,
    )


def format_failure_advice(queue: QueueSamples, commands: Commands) -> Steps:
    """Return instructions for listing and retrying a queue's failed jobs."""
    retry = format_retry_advice(queue, commands)
    if not queue.failed_jobs:
        return collect_steps("look for the errors in the workers' logs", retry)
    find = queue_command(commands, "find", queue.queue, "--state", "failed")
    return collect_steps(
        make_step("list the failed jobs with their errors, and fix the cause", find), retry
    )


def _check_run_intervals(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    for name, interval in queue.expected.runs_every.items():
        elapsed, is_exact = _get_last_completion_age(queue.short_history, name)
        if elapsed > interval:
            finding = diagnose_missed_run(
                queue,
                name,
                silence=elapsed,
                began=age_to_timestamp(activity, elapsed - interval),
                commands=commands,
            )
            yield add_spelling_hint(finding, name, _collect_job_names(queue.short_history))
        elif not is_exact:
            yield Note.create(
                "unknown_run",
                subject=queue.name,
                summary=f"could not check whether a {describe_job(name)} completed in the last "
                f"{format_duration(interval)}",
                evidence=["the queue's events and retained jobs do not have enough information"],
            )


def _collect_job_names(history: RecentQueueHistory) -> set[str]:
    return {event.name for event in history.filter_events("added")} | {
        job.name for job in history.jobs
    }


def add_spelling_hint(finding: Diagnosis, name: str, job_names: Collection[str]) -> Diagnosis:
    """Prepend "did you mean" to the advice if `name` looks like a typo of one of `job_names`."""
    if name == ANY_NAME or name in job_names or not (suggestion := closest(name, job_names)):
        return finding
    hint = f'check the job name. No job named "{make_printable(name)}" was found. '
    hint += f'Did you mean "{make_printable(suggestion)}"?'
    return finding.revise(steps=dict.fromkeys(collect_steps(hint, finding.steps)))


def _get_last_completion_age(history: RecentQueueHistory, name: str) -> tuple[float, bool]:
    """Return the seconds since a job with this name completed, and whether that is exact.

    An inexact value is a lower bound.
    """
    names = {event.job: event.name for event in history.filter_events("added")}
    names |= {job.id: job.name for job in history.completed}
    completions = [(event.job, event.age) for event in history.filter_events("completed")]
    completions += [(job.id, job.finished) for job in history.completed if job.finished is not None]
    for job, age in sorted(completions, key=lambda end: end[1]):
        # Outside the event history, auto-removed jobs may have completed without a trace.
        is_covered = bool(history.events) and age <= history.events[0].age
        if name == ANY_NAME or names.get(job) == name:
            if is_covered or not history.events or name == ANY_NAME:
                return age, True
            break
        if job not in names:
            return age, False
    return (history.events[0].age if history.events else 0.0), False


def describe_job(name: str) -> str:
    """Return `job named NAME`, or just `job` if the name is a wildcard."""
    return "job" if name == ANY_NAME else f"job named {make_printable(name)}"


def diagnose_missed_run(
    queue: QueueSamples, name: str, silence: float, began: float | None, commands: Commands
) -> Diagnosis:
    """Return a finding for a required job that has not completed in `silence` seconds."""
    return Diagnosis.create(
        id="jobs.absent",
        severity=Severity.SERIOUS,
        title="a job has not run as often as expected",
        subject=queue.name,
        summary=f"no {describe_job(name)} has completed for {format_duration(silence)}",
        evidence=[
            (
                "the queue's rule expects a run every "
                f"{format_duration(queue.expected.runs_every[name])}"
            )
        ],
        causes=UNCONFIRMED,
        steps=make_step(
            "check the queue's schedulers and jobs", queue_command(commands, "show", queue.queue)
        ),
        since=began,
        subjects=(describe_job(name),),
    )
