"""Observations that can help an engineer find a cause even when no rule matches."""

from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from statistics import median

from sturdis.health.doctor.diagnosis import Concern, QueueTableRow
from sturdis.health.doctor.facts import MIN_BACKLOG_JOBS, KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.history import DAY, HOUR, MIN_PATTERN_JOBS, RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import format_jobs_with_verb, join_sentences
from sturdis.health.doctor.rules.clients import client_errors, replicas
from sturdis.health.doctor.rules.queues import (
    backlog,
    coverage,
    job_sizes,
    long_jobs,
    outcomes,
    rates,
    worker_time,
)
from sturdis.model.bullmq import bullmq_versions, identity
from sturdis.model.bullmq.bullmq_versions import Symptom
from sturdis.model.bullmq.problems import FINDING_IDS, QueueProblem
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.facts import Unavailable
from sturdis.text.units import (
    format_duration,
    format_precise_duration,
    make_printable,
    pluralize,
)

LARGE_FIELD_BYTES = 100 << 10
"""Threshold for an unusually large job field. At this size, 1,000 jobs use 100 MiB."""

MAX_SCHEDULE_DRIFT_FACTOR = 2
"""A scheduler is flagged if its actual rate differs from its schedule by this factor."""

# Minimum count and percentage of recent failures for a queue to need attention.
MIN_NOTABLE_FAILURES = 5
MIN_NOTABLE_FAILURE_PERCENT = 5

# A queue has gone quiet after this many seconds without a completion, and this many times its usual
# gap between two completions.
MIN_SILENCE_SECONDS = 10
SILENCE_FACTOR = 5

# The silence gets a note only after steady work, since it is normal after a batch.
MIN_STEADY_COMPLETIONS = 10
MIN_STEADY_SECONDS = 10


def iter_unusual_facts(
    activity: ServerActivity, troubled: Collection[str] = (), failing: Collection[str] = ()
) -> Iterator[Note]:
    """Yield unusual observations about a server and its queues, for `Diagnoses.facts`.

    Some facts are omitted for queues in `troubled` or `failing`, because their findings already
    include them.
    """
    for code, errors in client_errors.describe_rising_errors(activity).items():
        fact = f"the server answered other clients with {errors}"
        if code == "ERR" and activity.get_counter_delta("total_connections_received"):
            fact += ". Before Redis 7.2, each new connection gets a harmless ERR for CLIENT SETINFO"
        yield Note.create("errors", summary=fact)
    for queue in activity.visible_queues:
        facts = _iter_facts_by_kind(
            queue, has_finding=queue.name in troubled, is_failing=queue.name in failing
        )
        yield from (
            Note.create(kind, subject=queue.name, summary=fact)
            for kind, fact, is_unusual in facts
            if is_unusual
        )
        before, after = queue.before.waiting, queue.after.waiting
        if queue.name not in troubled and after > before and _is_growing(queue):
            growth = f"waiting jobs went from {before:,} to {after:,} during the sample"
            yield Note.create("growth", subject=queue.name, summary=growth)
        yield from (
            Note.create("bug", subject=queue.name, summary=bug)
            for bug in _find_matching_bugs(queue)
        )


def iter_queue_facts(queue: QueueSamples) -> Iterator[tuple[str, bool]]:
    """Yield (observation, is_unusual) pairs for a queue."""
    for _kind, fact, is_unusual in _iter_facts_by_kind(queue, has_finding=False, is_failing=False):
        yield fact, is_unusual


def _iter_facts_by_kind(
    queue: QueueSamples, *, has_finding: bool, is_failing: bool
) -> Iterator[tuple[str, str, bool]]:
    history = queue.short_history
    if queue.is_stuck and not has_finding:  # A finding would already include this.
        waiting = max(queue.after.waiting, queue.after.held)
        active_seconds = queue.standstill.busy
        running = (
            ""
            if active_seconds is None
            else f"the newest active job has run for {format_duration(active_seconds)}"
        )
        yield (
            "standstill",
            join_sentences(
                f"{format_jobs_with_verb(waiting)} waiting, and none was picked up", running
            ),
            True,
        )
    if not has_finding and (silence := _describe_silence(queue)):
        yield "silence", silence, True
    job = max(history.jobs, key=lambda job: (job.stalls, job.starts - job.attempts), default=None)
    if job and (job.starts or job.stalls):
        starts = f"was started {pluralize(job.starts, 'time')} and " if job.starts else ""
        fact = f"job {make_printable(job.id)} {starts}stalled {pluralize(job.stalls, 'time')}"
        yield "starts", fact, job.stalls > 0 and (job.started or 0) < DAY
    if failures := outcomes.get_recent_failures(queue):
        age = failures[0].age
        failed_count = queue.failed_jobs
        fact = join_sentences(
            f"{pluralize(failed_count, 'failed job is', 'failed jobs are')} stored"
            if failed_count
            else "",
            f"the latest failure was {format_duration(age)} ago",
            outcomes.describe_later_completions(queue, age),
        )
        yield "last_failure", fact, age < DAY and not is_failing
    if largest := job_sizes.get_largest_field(queue):
        fact = job_sizes.describe_largest_field(queue, largest)
        yield "largest_field", fact, largest.size >= LARGE_FIELD_BYTES
    sizes = queue.sizes
    if (
        sizes
        and sizes.measured_jobs > 1
        and max(sizes.bytes_by_field.values()) >= LARGE_FIELD_BYTES
    ):
        yield "field_share", job_sizes.describe_field_share(sizes), False
    for scheduler, prefix in queue.schedulers:
        yield "scheduler", *_describe_scheduler(scheduler, prefix, history)


def has_gone_quiet(queue: QueueSamples) -> bool:
    """Return whether no job has completed for much longer than the queue's own rate suggests."""
    history = queue.short_history
    ages = sorted(history.completions)
    if len(ages) < MIN_PATTERN_JOBS:
        return False
    gaps = sorted(older - newer for newer, older in pairwise(ages))
    # The longest gap may be an earlier outage. Parallel jobs complete together, however slow.
    usual_gap = max((gaps[-2], *history.durations))
    silence = get_last_completion_age([queue]) or 0
    return silence > max(MIN_SILENCE_SECONDS, SILENCE_FACTOR * usual_gap)


def _describe_silence(queue: QueueSamples) -> str:
    ages = queue.history.completions if queue.history else []
    if len(ages) < MIN_STEADY_COMPLETIONS or min(ages) >= HOUR or not has_gone_quiet(queue):
        return ""
    gap = _median_gap(ages)
    if gap * len(ages) < MIN_STEADY_SECONDS:
        return ""
    return (
        f"no job has completed for {format_duration(min(ages))}. Before that, a job completed "
        f"about every {format_precise_duration(gap)}"
    )


def _describe_scheduler(
    scheduler: Scheduler, prefix: str, history: RecentQueueHistory
) -> tuple[str, bool]:
    def get_due_time(job_id: str) -> float:
        """Return when a job of this scheduler was due, or 0 for any other job."""
        parts = identity.split_run_id(job_id)
        return parts[1] / 1000 if parts and parts[0] == prefix else 0

    pending = sum(get_due_time(job.id) > 0 for job in history.pending if job not in history.active)
    fact = f"scheduler {scheduler} has {pluralize(pending, 'pending job')} in the sample"
    starts = {job.id: job.started for job in history.jobs if job.started is not None}
    starts |= {event.job: event.age for event in history.filter_events("active")}
    runs = {due: age for job, age in starts.items() if (due := get_due_time(job))}
    # The interval may have changed, so it only applies to the runs that were added with it.
    current = {
        get_due_time(job.id) for job in history.jobs if job.repeat_ms in (None, scheduler.every)
    }
    has_interval = len(current & runs.keys()) >= MIN_PATTERN_JOBS
    if has_interval:
        runs = {due: runs[due] for due in current & runs.keys()}
    if len(runs) < MIN_PATTERN_JOBS:
        return fact, pending > 1
    # Job IDs end with their scheduled time, so there is no need to parse cron patterns.
    actual = _median_gap([*runs.values()])
    planned = scheduler.every / 1000 if has_interval and scheduler.every else _median_gap([*runs])
    is_off = (
        not planned / MAX_SCHEDULE_DRIFT_FACTOR <= actual <= planned * MAX_SCHEDULE_DRIFT_FACTOR
    )
    return f"{fact}, and has run every {format_precise_duration(actual)}", is_off or pending > 1


def _median_gap(times: Sequence[float]) -> float:
    return median(later - earlier for earlier, later in pairwise(sorted(times)))


def _is_off_schedule(queue: QueueSamples) -> bool:
    history = queue.short_history
    return any(_describe_scheduler(*scheduler, history)[1] for scheduler in queue.schedulers)


def _is_growing(queue: QueueSamples) -> bool:
    """Return whether the queue has an unexpected backlog that is growing."""
    after = queue.after
    if after.is_paused or queue.expected.allowed_wait is not None:
        return False
    # Batches can miss the sample, so a long wait counts too.
    is_delayed = (queue.profile.oldest_wait or 0) >= backlog.MIN_BACKLOG_SECONDS
    has_grown = after.waiting > queue.before.waiting or is_delayed
    return after.waiting >= MIN_BACKLOG_JOBS and has_grown and backlog.is_growing(queue)


def _find_matching_bugs(queue: QueueSamples) -> Iterator[str]:
    """Yield the known bugs in the queue's BullMQ version that match its symptoms."""
    is_limited = queue.before.is_limited or bool(queue.history and queue.history.limits.used)
    symptoms = {
        Symptom.EXTRA_RUN: _is_off_schedule(queue),
        Symptom.BEHIND_LONG_JOB: queue.is_stuck and queue.after.is_processing and is_limited,
    }
    version = queue.after.release if queue.after.major else ""
    for symptom in filter(symptoms.get, symptoms):
        for bug in bullmq_versions.find_bugs_by_symptom(version, symptom):
            yield (
                f"BullMQ {version} has a known bug that could explain this: {bug.what} "
                f"({bug.reference}). Upgrade to {bug.better} or later"
            )


def iter_queue_concerns(activity: ServerActivity) -> Iterator[Concern]:
    """Yield concerns for queues that look unhealthy, even if they have no finding."""
    yield from replicas.iter_concerns(activity)
    for queue in activity.visible_queues:
        history = queue.short_history
        longest_run = max((job.started or 0 for job in history.active), default=0)
        statuses = {
            "failures": _has_many_failures(queue),
            "stalls": min(history.stalls.values(), default=HOUR) < HOUR,
            "backlog": _is_growing(queue),
            "looping": worker_time.has_endless_jobs(queue),
            "retries": queue.after.waiting > 0
            and worker_time.explain_failed_time(queue) is not None,
            "long jobs": longest_run >= long_jobs.LONG_JOB_NOTE_SECONDS
            and len(history.durations) < MIN_PATTERN_JOBS,
            "off schedule": _is_off_schedule(queue),
        }
        yield from (Concern(queue.name, status) for status in filter(statuses.get, statuses))


def _has_many_failures(queue: QueueSamples) -> bool:
    rate = rates.measure_failures(queue.profile)
    if rate is None or rate.age >= HOUR or rate.is_over:
        return False
    failed = len(rate.failures)
    has_enough_failures = failed >= MIN_NOTABLE_FAILURES or rate.is_critical
    return has_enough_failures and 100 * failed >= MIN_NOTABLE_FAILURE_PERCENT * rate.finished


def _find_stalled_jobs(queue: QueueSamples) -> frozenset[str]:
    if (history := queue.history) is None:
        return queue.after.unlocked
    jobs = (
        *history.active,
        *history.waiting,
        *history.delayed,
        *history.completed,
        *history.failed,
    )
    return queue.after.unlocked.union(
        (event.job for event in history.filter_events("stalled")),
        (job.id for job in jobs if job.stalls or job.has_lock_error),
    )


def _find_stuck_parents(queue: QueueSamples, activity: ServerActivity) -> tuple[QueueProblem, ...]:
    return tuple(
        problem
        for problem in (activity.check.problems if isinstance(activity.check, KeyCheck) else ())
        if problem.queue == queue.queue and FINDING_IDS.get(problem.kind) == "flows.stuck"
    )


def iter_queue_rows(activity: ServerActivity) -> Iterator[QueueTableRow]:
    """Yield a table row for each queue, including queues that have workers but no keys."""
    are_workers_hidden = (
        isinstance(activity.clients, Unavailable) or activity.after.get("role") == "slave"
    )
    depths = coverage.get_check_depths(activity)
    for queue in activity.visible_queues:
        workers = len(activity.get_workers(queue.queue))
        counts = queue.after.counts
        is_unknown = are_workers_hidden or (activity.nameless_workers and not workers)
        yield QueueTableRow(
            queue.queue,
            waiting=queue.after.waiting + counts.get("paused", 0),
            active=counts.get("active", 0),
            delayed=max(0, counts.get("delayed", 0) - queue.after.due),
            failed=queue.failed_jobs,
            workers=None if is_unknown else workers,
            is_paused=queue.after.is_paused,
            last_completion=get_last_completion_age([queue]),
            checked=depths[queue.queue],
            has_gone_quiet=has_gone_quiet(queue),
            stalled_jobs=_find_stalled_jobs(queue),
            stuck_parents=_find_stuck_parents(queue, activity),
            profile=queue.profile,
        )
    if activity.coverage.is_complete and not isinstance(activity.queues, Unavailable):
        existing_queues = {queue.queue for queue in activity.queues}
        for name in (name for name in activity.queues_with_workers if name not in existing_queues):
            yield QueueTableRow(name, workers=len(activity.get_workers(name)))


def find_possibly_stuck_queues(activity: ServerActivity) -> Iterator[str]:
    """Yield the queues that appear stuck, but not for long enough to report a finding."""
    for queue in activity.visible_queues:
        has_worker = activity.get_workers(queue.queue) or activity.nameless_workers
        lacks_workers = queue.is_stuck and not (has_worker or queue.after.is_paused)
        lacks_workers &= not isinstance(activity.clients, Unavailable)
        if (queue.may_be_hung or lacks_workers) and queue.expected.allowed_wait is None:
            yield queue.name


def get_last_completion_age(queues: Sequence[QueueSamples]) -> float | None:
    """Return the seconds since the last job completion in any queue, or None if unknown."""
    ages = [age for queue in queues if queue.history for age in queue.history.completions]
    ages += [
        published.seconds
        for queue in queues
        if (published := queue.published) and published.results
    ]
    return max(0.001, min(ages)) if ages else None
