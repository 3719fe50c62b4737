"""Decides whether the jobs of a queue fail often enough for an alert.

stats/failure_baseline.py detects unusual failures separately for the queue, for each job name and
for each scheduler.

The invariant: the same failures are reported once. They belong either to the job names and
schedulers that account for them, or to the whole queue.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import DAY, HOUR, WITHHELD
from sturdis.health.doctor.judge import expected, outcomes
from sturdis.health.doctor.judge.advice import possible, steps
from sturdis.health.doctor.judge.outcomes import STALLED
from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.judge.queue_context import MAX_NAMES_SHOWN, QueueContext
from sturdis.health.watch.judge.resolution import name_filters
from sturdis.health.watch.notices import FAILING
from sturdis.health.watch.stats.failure_baseline import LIMITS, LONG_STREAK, STREAK, Failing, Runs
from sturdis.health.watch.stats.tally import OTHER_NAMES, Record
from sturdis.model.bullmq.failures import grouped
from sturdis.model.report import Severity
from sturdis.text.logs import Logger
from sturdis.text.units import counted, lasting, listed, printable, shortened

logger = Logger(__name__)

CRASHING = "workers.crashing"

ALL_JOBS = "its jobs"
"""The subject of an incident that no one name accounts for."""

MOST = 0.8
"""A name with this share of a queue's failures accounts for them."""

RARE_SECONDS = 11 * HOUR
"""A scheduler is rare if its next run is at least this long after the one that failed."""

MANY_SCHEDULERS = 5
"""This many schedulers of one job are taken to be the customers', and a few of those may fail."""

LAPSE = 2 * DAY
"""After this time without a run, or with a share of failures that stays, an incident is dropped."""

PUT_BACK = ("jobs.retrying", "jobs.looping", "jobs.stalling")
"""Doctor's findings on jobs that run again and again without an end."""

Subjects = dict[str, tuple[str, Runs]]
"""The failing schedulers and job names by their description, each with its job name."""


def judge(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return the finding if jobs fail. Doctor's findings on failures explain it, or are unusual."""
    _begin_incidents(context)
    _drop_incidents(context)
    # `_any_failure` decides this one from the events.
    from_doctor = [finding for finding in from_doctor if finding.id != "jobs.failed"]
    finding = (
        _crashing(context) or _counted(context, from_doctor) or _uncounted(context, from_doctor)
    )
    _log_counts(context)

    # Incidents that are already over have now had their one chance of being reported.
    for runs in context.record.all_runs():
        if runs.failing and runs.failing.is_over:
            runs.excuse()
    if finding is None:  # the digest has its own count of failed jobs
        context.unusual += (cause for cause in from_doctor if cause.id != "jobs.failing")
    return finding or _any_failure(context)


def _log_counts(context: QueueContext) -> None:
    total = context.record.total
    if logger.is_enabled and (total.pending or total.failing):
        logger.debug(
            "%s: failures: in_a_row=%d usual_share=%.3f incident=%s",
            context.queue.name, total.failed_in_a_row, total.usual_share,
            total.failing,
        )  # fmt: skip
        for name, window in total.windows.items():
            logger.debug("%s: %s is below %s", context.queue.name, window, LIMITS[name])


def _begin_incidents(context: QueueContext) -> None:
    """Begin the incidents that depend on more than the outcomes of jobs."""
    record = context.record

    # A nightly job would take days to fail several times, so its first failure counts.
    for schedule in record.schedules.values():
        runs = schedule.runs
        if runs and runs.failed_in_a_row and not schedule.is_gone:
            is_rare = schedule.next_run - runs.last_run >= RARE_SECONDS
            if is_rare and len(record.kin_of(schedule)) < MANY_SCHEDULERS:
                runs.begin_failing()

    # With `failures=none`, an open alert must not hide the failure of another job name.
    notified = context.notified.get(FAILING)
    if context.queue.expected.tells_any_failure and notified and notified.id != "jobs.failed":
        for name in context.activity.failed_names.keys() & record.names.keys():
            record.names[name].begin_failing()

    for runs in record.all_runs():
        runs.check_streak(context.now, context.late_seconds)


def _drop_incidents(context: QueueContext) -> None:
    """Drop the incidents that are over and need no alert, or that have lasted too long."""
    for runs in context.record.all_runs():
        failing = runs.failing
        if failing is None:
            continue
        if failing.is_over:
            # What began and ended between two rounds is still reported, unless it is small or old.
            is_small = failing.failed - failing.retried < LONG_STREAK
            is_old = (runs.last_failed or 0) < context.record.watched_since
            if is_small or is_old or FAILING in context.notified:
                runs.excuse()
        elif failing.completed_between:
            # A share of failures that stays for days is the new baseline.
            if context.now - failing.since > LAPSE:
                runs.excuse()
                runs.learn(failing)
                context.lapsed.add(FAILING)
        elif context.now - runs.last_run > LAPSE:
            # These jobs no longer run, so no success will ever end the incident.
            runs.excuse()
            context.lapsed.add(FAILING)


def _subjects(record: Record) -> Subjects:
    titles = {schedule.job_name: schedule.title for schedule in record.schedules.values()}
    subjects = {}
    for name, runs in record.names.items():
        if runs.failing and name not in (UNNAMED, OTHER_NAMES):
            subject = f"scheduler {titles[name]}" if name in titles else f"job {printable(name)}"
            subjects[subject] = name, runs
    for schedule in record.schedules.values():
        if schedule.runs and schedule.runs.failing and not schedule.is_gone:
            subjects[f"scheduler {schedule.title}"] = schedule.job_name, schedule.runs
    return dict(sorted(subjects.items(), key=lambda item: -item[1][1].failed_lately))


def _counted(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return one finding for all incidents that the counts of the queue show."""
    record = context.record
    total = record.total
    subjects = _subjects(record)
    if not subjects and not total.failing:
        return None

    every_job_fails = _every_job_fails(record, subjects)
    if every_job_fails:
        total.begin_failing()

    if every_job_fails or _is_queue_wide(context, subjects):
        # Names that fail along with the queue are not reported separately.
        # Schedulers still are, as long as some other jobs succeed.
        covered = record.all_runs() if every_job_fails else record.names.values()
        for runs in covered:
            if runs is not total:
                runs.excuse()
        subjects = {ALL_JOBS: (OTHER_NAMES, total), **_subjects(record)}
    else:
        # The failures of a name are not a second incident of the queue.
        total.failing = None
        total.forget_pending()

    context.certain.add(FAILING)
    finding = _describe(context, subjects, every_job_fails=every_job_fails)
    return _explained(finding, context, from_doctor)


def _most_failures(subjects: Subjects) -> int:
    return max((runs.failed_lately for _name, runs in subjects.values()), default=0)


def _every_job_fails(record: Record, subjects: Subjects) -> bool:
    streak = record.total.failed_in_a_row
    of_one_subject = _most_failures(subjects)

    # On a quiet queue, one broken scheduler produces a streak on its own.
    if len(subjects) == 1 and of_one_subject >= MOST * streak:
        ((name, _runs),) = subjects.values()
        if any(schedule.job_name == name for schedule in record.schedules.values()):
            return False

    if streak >= LONG_STREAK:
        return True
    # Short streaks occur by chance in a long incident, so this must be at least half of it.
    failures = max(of_one_subject, record.total.failed_lately)
    return streak >= STREAK and streak >= failures / 2


def _is_queue_wide(context: QueueContext, subjects: Subjects) -> bool:
    total = context.record.total
    if not total.failing:
        return False
    # An alert on the whole queue keeps its subject until it is resolved.
    notified = context.notified.get(FAILING)
    if notified and ALL_JOBS in notified.subjects:
        return True
    return _most_failures(subjects) < MOST * total.failed_lately


def _describe(context: QueueContext, subjects: Subjects, *, every_job_fails: bool) -> Diagnosis:
    since = min(runs.failing.since for _name, runs in subjects.values() if runs.failing)
    names = sorted({name for name, _runs in subjects.values()})
    # `--name` cannot select names that were grouped or shortened.
    if any("*" in name or name.endswith("…") for name in names):
        names = []
    advice = [
        expected.failure_advice(context.queue, context.commands, *options)
        for options in name_filters(names)
    ]

    evidence = [f"{subject}: {_counts(runs)}" for subject, (_name, runs) in subjects.items()]
    if ALL_JOBS in subjects:
        affected = [
            printable(name)
            for name, runs in context.record.names.items()
            if name and (runs.last_failed or 0) >= since
        ]
        if affected:
            evidence[0] += f"; their names: {listed(affected, MAX_NAMES_SHOWN)}"

    if every_job_fails:
        what = "every job fails"
    elif ALL_JOBS in subjects:
        what = "jobs have begun to fail"
    elif len(subjects) == 1:
        (subject,) = subjects
        what = f"{shortened(subject, 60)} fails"
    else:
        what = "the jobs of some names fail"

    return Diagnosis(
        "jobs.failing" if every_job_fails else "jobs.name_failing",
        Severity.CRITICAL if every_job_fails else Severity.SERIOUS,
        what,
        f"{context.queue.name}: {listed(evidence, MAX_NAMES_SHOWN)}",
        "They have used up their attempts, and are not processed again by themselves.",
        steps(*dict.fromkeys(advice)),
        since=since,
        subjects=tuple(subjects),
        job_names=tuple(names),
    )


def _counts(runs: Runs) -> str:
    failing = runs.failing or Failing(0)
    text = f"{failing.failed:,} in a row" if failing.failed > 1 else "its run"
    if failing.completed_between:
        text = f"{failing.failed:,} of {failing.failed + failing.completed_between:,}"
    text += " failed for good"
    if runs.usual_failures:
        text += f" (usually {100 * runs.usual_failures / runs.usual_runs:.2g}%)"
    elif runs.usual_runs:
        text += " (usually none)"
    newer = counted(failing.completed_in_a_row, "job")
    return f"{text}, then {newer} completed" if failing.is_over else text


def _explained(
    finding: Diagnosis, context: QueueContext, from_doctor: Sequence[Diagnosis]
) -> Diagnosis:
    """Add the most frequent error of the incident, and doctor's cause if the library raised it."""
    seconds = context.now - (finding.since or 0) + 1
    failures = [
        failure for failure in outcomes.failures_of(context.queue) if failure.age <= seconds
    ]
    if not failures:
        return finding
    error = grouped(failures)[0].reason
    if error and error != WITHHELD:
        finding = replace(finding, seen=f"{finding.seen}; most often: {printable(error)}")
    if error.startswith(outcomes.current_signs(failures)):
        for cause in from_doctor:
            if cause.id in ("jobs.aborted", "jobs.stalling"):
                return replace(finding, id=cause.id, what=cause.what, why=cause.why, do=cause.do)
    return finding


def _uncounted(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return doctor's finding if counts cannot show it: they have a gap, or jobs run in vain."""
    record = context.record
    notified = context.notified.get(FAILING)
    for finding in from_doctor:
        if finding.id == "jobs.stalling" and record.keeps_stalling(context.now):
            return replace(finding, severity=Severity.SERIOUS, subjects=(ALL_JOBS,))
        if finding.severity is Severity.MINOR:
            continue
        # Jobs start but never finish. A few jobs in backoff are normal, though.
        if finding.id in PUT_BACK and record.is_fruitless(context.now, context.every):
            jobs = context.activity.retrying or context.queue.after.counts.get("delayed", 0)
            if jobs >= STREAK or finding.id != "jobs.retrying":
                return replace(finding, severity=Severity.CRITICAL, subjects=(ALL_JOBS,))
        # Trust doctor if events were missed, and keep such an alert open until a job succeeds.
        goes_on = notified and notified.id == finding.id and record.total.failed_in_a_row
        if goes_on or not context.activity.is_complete:
            return finding
    return None


def _any_failure(context: QueueContext) -> Diagnosis | None:
    """Return the finding of `failures=none`, which holds until a later job completes."""
    total = context.record.total
    recent = context.activity.recent
    notified = context.notified.get(FAILING)
    last = total.last_failed or 0
    if not context.queue.expected.tells_any_failure or last < context.record.watched_since - HOUR:
        return None
    if recent.failed > recent.retried:
        context.certain.add(FAILING)
        jobs = recent.failed - recent.retried
        return expected.any_failure(context.queue, jobs, context.now - last, last, context.commands)
    if context.now - last > LAPSE:
        context.lapsed.add(FAILING)
    elif notified and notified.id == "jobs.failed" and total.failed_in_a_row:
        return notified
    return None


def _crashing(context: QueueContext) -> Diagnosis | None:
    """Return a finding if jobs keep stalling, and their workers keep being replaced."""
    record = context.record
    workers = context.workers
    notified = context.notified.get(FAILING)
    if not record.keeps_stalling(context.now) or workers is None:
        return None
    youngest = min((worker.age or 0 for worker in workers), default=0)
    # If all workers have outlived the stalls, they are not crashing.
    has_new_worker = youngest < context.now - record.stalls[1]
    is_open = notified is not None and notified.id == CRASHING
    if not has_new_worker and not is_open:
        return None

    # The crashes explain the failed jobs too.
    for runs in record.all_runs():
        runs.excuse()
    causes = ("a job crashes the process", "it runs out of memory", "a health check has it killed")
    do = "read the log and the exit status of a worker that has ended; more would crash too"
    if context.queue.failed_jobs:
        do = steps(do, outcomes.retry_advice(context.queue, context.commands, "--reason", STALLED))
    return Diagnosis(
        CRASHING,
        Severity.CRITICAL,
        "workers crash again and again",
        f"{context.queue.name}: for {lasting(context.now - record.stalls[0])}, new workers have "
        "kept ending in the middle of jobs",
        f"Their jobs stall, and fail once they exceed maxStalledCount. {possible(causes)}",
        do,
        since=record.stalls[0],
        subjects=(ALL_JOBS,),
    )
