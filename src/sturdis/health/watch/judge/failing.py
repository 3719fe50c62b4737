"""Decides whether the jobs of a queue fail so that somebody must be told, and words it."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import WITHHELD
from sturdis.health.doctor.judge import expected, outcomes
from sturdis.health.doctor.judge.advice import possible
from sturdis.health.doctor.judge.outcomes import DAY, HOUR, STALLED
from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.judge.queue_context import MAX_NAMES_SHOWN, QueueContext
from sturdis.health.watch.judge.resolution import name_filters
from sturdis.health.watch.notices import FAILING
from sturdis.health.watch.stats.failure_baseline import LONG_STREAK, STREAK, Failing, Runs
from sturdis.health.watch.stats.tally import OTHER_NAMES, Record
from sturdis.health.watch.stats.traffic_baseline import late_seconds
from sturdis.model.bullmq.failures import grouped
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting, listed, printable, shortened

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
    from_doctor = [finding for finding in from_doctor if finding.id != "jobs.failed"]
    finding = (
        _crashing(context) or _counted(context, from_doctor) or _uncounted(context, from_doctor)
    )
    for runs in context.record.all_runs():
        if runs.failing and runs.failing.is_over:
            runs.excuse()
    if finding is None:  # the digest has its own count of failed jobs
        context.unusual += (cause for cause in from_doctor if cause.id != "jobs.failing")
    return finding or _any_failure(context)


def _begin_incidents(context: QueueContext) -> None:
    """Begin the incidents that only a round can see."""
    record = context.record
    for schedule in record.schedules.values():
        runs = schedule.runs
        if runs and runs.failed_in_a_row and not schedule.is_gone:
            is_rare = schedule.next_run - runs.last_run >= RARE_SECONDS
            if is_rare and len(record.kin_of(schedule)) < MANY_SCHEDULERS:
                runs.begin_failing()
    notified = context.notified.get(FAILING)
    if context.queue.expected.tells_any_failure and notified and notified.id != "jobs.failed":
        for name in context.activity.failed_names.keys() & record.names.keys():
            record.names[name].begin_failing()  # an open incident must not hide it
    for runs in record.all_runs():
        runs.check_streak(context.now, late_seconds(context.every))


def _drop_incidents(context: QueueContext) -> None:
    """Drop the incidents that are over and need no message, or that have lapsed."""
    for runs in context.record.all_runs():
        if (failing := runs.failing) is None:
            continue
        if failing.is_over:
            # What began and ended between two rounds is still told, unless it is small or old.
            is_small = failing.failed - failing.retried < LONG_STREAK
            is_old = (runs.last_failed or 0) < context.record.watched_since
            if is_small or is_old or FAILING in context.notified:
                runs.excuse()
        elif context.now - (failing.since if failing.completed_between else runs.last_run) > LAPSE:
            runs.excuse()
            context.lapsed.add(FAILING)
            if failing.completed_between:
                runs.learn(failing)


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
    """Return one finding for all windows of the queue that have become an incident."""
    record, total = context.record, context.record.total
    subjects = _subjects(record)
    if not (subjects or total.failing):
        return None
    most = max((runs.failed_lately for _name, runs in subjects.values()), default=0)
    streak = total.failed_in_a_row
    scheduled = {schedule.job_name for schedule in record.schedules.values()}
    is_one_scheduler = [name in scheduled for name, _runs in subjects.values()] == [True]
    is_total = streak >= min(LONG_STREAK, max(STREAK, max(most, total.failed_lately) / 2))
    is_total = is_total and not (is_one_scheduler and most >= MOST * streak)
    if is_total:
        total.begin_failing()
    was_wide = FAILING in context.notified and ALL_JOBS in context.notified[FAILING].subjects
    if total.failing and (is_total or was_wide or most < MOST * total.failed_lately):
        # The names that fail along with the whole queue are not news of their own.
        for runs in record.all_runs()[1:] if is_total else record.names.values():
            runs.excuse()
        subjects = {ALL_JOBS: (OTHER_NAMES, total), **_subjects(record)}
    else:  # nor are the failures of a name a second incident of the queue
        total.failing = None
        total.forget_pending()
    context.certain.add(FAILING)
    return _explained(_worded(context, subjects, is_total=is_total), context, from_doctor)


def _worded(context: QueueContext, subjects: Subjects, *, is_total: bool) -> Diagnosis:
    since = min(runs.failing.since for _name, runs in subjects.values() if runs.failing)
    names = sorted({name for name, _runs in subjects.values()})
    if any("*" in name or name.endswith("…") for name in names):
        names = []  # `--name` cannot select them
    advice = (
        expected.failure_advice(context.queue, context.commands, *by) for by in name_filters(names)
    )
    evidence = [f"{subject}: {_counts(runs)}" for subject, (_name, runs) in subjects.items()]
    if ALL_JOBS in subjects:
        named = context.record.names.items()
        hit = [printable(name) for name, runs in named if name and (runs.last_failed or 0) >= since]
        evidence[0] += f"; their names: {listed(hit, MAX_NAMES_SHOWN)}" if hit else ""
    what = "jobs have begun to fail" if ALL_JOBS in subjects else "the jobs of some names fail"
    if len(subjects) == 1 and ALL_JOBS not in subjects:
        what = f"{shortened(next(iter(subjects)), 60)} fails"
    return Diagnosis(
        "jobs.failing" if is_total else "jobs.name_failing",
        Severity.CRITICAL if is_total else Severity.SERIOUS,
        "every job fails" if is_total else what,
        f"{context.queue.name}: {listed(evidence, MAX_NAMES_SHOWN)}",
        "They have used up their attempts, and are not processed again by themselves.",
        "\n".join(dict.fromkeys(advice)),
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
        text += f" (usually {100 * runs.usual_failures / runs.usual_runs:.2g} %)"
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
    record, notified = context.record, context.notified.get(FAILING)
    for finding in from_doctor:
        if finding.id == "jobs.stalling" and record.keeps_stalling(context.now):
            return replace(finding, severity=Severity.SERIOUS, subjects=(ALL_JOBS,))
        if finding.severity is Severity.MINOR:
            continue
        if finding.id in PUT_BACK and record.is_fruitless(context.now, context.every):
            jobs = context.activity.retrying or context.queue.after.counts.get("delayed", 0)
            if jobs >= STREAK or finding.id != "jobs.retrying":
                return replace(finding, severity=Severity.CRITICAL, subjects=(ALL_JOBS,))
        goes_on = notified and notified.id == finding.id and record.total.failed_in_a_row
        if goes_on or not context.activity.is_complete:
            return finding
    return None


def _any_failure(context: QueueContext) -> Diagnosis | None:
    """Return the finding of `failures=none`, which holds until a later job completes."""
    total, recent, notified = (
        context.record.total,
        context.activity.recent,
        context.notified.get(FAILING),
    )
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
    record, workers, notified = context.record, context.workers, context.notified.get(FAILING)
    if not record.keeps_stalling(context.now) or workers is None:
        return None
    youngest = min((worker.age or 0 for worker in workers), default=0)
    if youngest >= context.now - record.stalls[1] and not (notified and notified.id == CRASHING):
        return None
    for runs in record.all_runs():
        runs.excuse()
    causes = ("a job crashes the process", "it runs out of memory", "a health check has it killed")
    do = "read the log and the exit status of a worker that has ended; more would crash too"
    if context.queue.failed_jobs:
        do += f"\n{outcomes.retry_advice(context.queue, context.commands, '--reason', STALLED)}"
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
