"""Detects where a queue departs from its own history, and merges findings that share a cause.

A finding of this module stays open until recovery is observed, or until it expires with age.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from sturdis.bullmq.expectations import ANY_NAME
from sturdis.bullmq.signature import signature_id
from sturdis.commands import Commands
from sturdis.doctor.catalog import Trait, ids_with
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.doctor.facts import BACKLOG_JOBS, QueueSamples
from sturdis.doctor.history import FEW
from sturdis.doctor.judge import expected
from sturdis.doctor.judge.advice import jobs_are, possible, queue_task
from sturdis.doctor.judge.outcomes import DAY, HOUR, STALLED, retry_advice
from sturdis.report import Severity
from sturdis.units import counted, lasting, lasting_precisely, listed, printable
from sturdis.watch.activity import UNNAMED, QueueActivity
from sturdis.watch.aftermath import ABOUT_FAILURES, name_filters
from sturdis.watch.habits import Arrivals, Runs, shortest_late_wait
from sturdis.watch.recovery import is_past
from sturdis.watch.tally import ALL_NAMES, OTHER_NAMES, Record, Schedule, without_ids

NAME_FAILING, CRASHING = "jobs.name_failing", "workers.crashing"
SCHEDULER_GONE, PRODUCER_STOPPED = "schedulers.gone", "producer.stopped"


SYMPTOMS_OF_CRASHES = ids_with(Trait.CRASH_SYMPTOM)

LAPSE_SECONDS = 7 * DAY
"""Time after which a missing scheduler or producer is assumed to be removed on purpose."""

MANY_SCHEDULERS = 5
"""This many schedulers with one job name are assumed to be per customer, and may come and go."""

OVERLONG_SECONDS = 1800
"""Run time after which a long-running job is reported even if it delays no other job."""

TOTAL_FAILURE = 20
"""The number of consecutive failures from which "every job fails" is reported."""

MAX_NAMES_SHOWN = 3


@dataclass
class Case:
    """The rules' input for one queue. They update `record`, and add to `lapsed` and `events`."""

    queue: QueueSamples
    record: Record
    activity: QueueActivity
    now: float
    every: float
    commands: Commands
    notified: Mapping[str, Diagnosis]
    """The queue's open findings that have been notified, by id."""
    is_server_stopped: bool = False
    lapsed: set[str] = field(default_factory=set)
    events: list[Diagnosis] = field(default_factory=list)


def judge(case: Case, from_doctor: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the findings of a queue: those of `doctor` and of its history, one for each cause."""
    findings = [finding for finding in from_doctor if _is_relevant(finding, case)]
    findings = _with_failures(findings, case)
    findings = _with_lateness(findings, case)
    findings = _with_absent(findings, case)
    findings += [*_scheduler_gone(case), *_producer_stopped(case)]
    findings = _with_crashes(findings, case)
    case.events += _missed_failures(findings, case)
    return [finding.about(case.queue.queue) for finding in findings]


def _is_relevant(finding: Diagnosis, case: Case) -> bool:
    """Return False for a finding of `doctor` that the queue's history shows to be harmless."""
    lives = case.record.lives
    if finding.id == "jobs.failed":
        return False  # `_any_failure` reports this from the events instead
    history, watched = case.queue.history, case.now - case.record.watched_since
    is_open = finding.id in case.notified
    if history and not is_open and is_past(finding.id, history, watched, case.every):
        return False
    if finding.id == "jobs.absent":
        return any(
            case.now - _last_completed(case, name) > span
            for name, span in case.queue.expected.runs_every.items()
            if expected.job_named(name) in finding.subjects
        )
    if finding.id == "jobs.overlong" and finding.id not in case.notified:
        accepted = case.queue.expected.accepted_wait or shortest_late_wait(case.every)
        return case.activity.wait > accepted or case.now - (finding.since or 0) >= OVERLONG_SECONDS
    # ignore the traces of a crash loop that has ended
    if lives.last_loop and lives.looping_since is None:
        last_signs = {
            "jobs.stalling": lives.last_abandoned,
            "jobs.aborted": case.record.total.last_failed,
        }
        return (last_signs.get(finding.id) or case.now) > lives.last_loop
    return True


def _all_runs(record: Record) -> list[Runs]:
    scheduled = (schedule.runs for schedule in record.schedules.values() if schedule.runs)
    return [record.total, *record.names.values(), *scheduled]


def _lapse_failures(case: Case) -> None:
    """End the failure periods of jobs that have not run for a long time."""
    for runs in _all_runs(case.record):
        if runs.failing and case.now - runs.last_run > max(DAY, FEW * runs.failure_interval):
            runs.excuse()
            case.lapsed.add(NAME_FAILING)


def _with_failures(findings: list[Diagnosis], case: Case) -> list[Diagnosis]:
    """Add a finding for failing job names, unless `doctor` reports it for the whole queue."""
    _lapse_failures(case)
    record, specific = case.record, _name_failing(case)
    findings = [_since_last_outage(finding, record.total) for finding in findings]
    if record.missed_failures and not any(runs.failing for runs in _all_runs(record)):
        record.last_name_failing = case.now  # `_missed_failures` reports them as past
    general = {finding.id for finding in findings} & expected.EXPLAINS_A_FAILURE
    is_notified = not expected.EXPLAINS_A_FAILURE.isdisjoint(case.notified)
    if is_notified:
        record.untold_failures = 0
    if specific and NAME_FAILING not in case.notified:
        others_complete = (record.total.last_completed or 0) > (specific.since or 0)
        if is_notified or general - {"jobs.failing"} or (general and not others_complete):
            # After an outage, a rare job is not still failing just because it has not run since.
            for runs in _all_runs(record):
                runs.excuse()
            return findings
    if specific or NAME_FAILING in case.notified:
        record.untold_failures = 0
        record.last_name_failing = case.now
    if (
        "jobs.failing" not in case.notified
        and (record.total.last_failed or case.now) <= record.last_name_failing
    ):
        findings = [finding for finding in findings if finding.id != "jobs.failing"]
    if specific:
        return [*findings, specific]
    is_explained = any(finding.id in general for finding in findings)
    return findings if is_explained else [*findings, *_any_failure(case)]


def _since_last_outage(finding: Diagnosis, total: Runs) -> Diagnosis:
    """Correct `doctor`, which dates failures from the oldest one that it has sampled."""
    if finding.id != "jobs.failing" or total.failing_since is None:
        return finding
    return replace(finding, since=max(finding.since or 0, total.failing_since))


def _missed_failures(findings: Sequence[Diagnosis], case: Case) -> Iterator[Diagnosis]:
    """Yield an event for failures while `watch` was not running, unless a finding covers them."""
    missed = case.record.missed_failures
    for finding_id in ABOUT_FAILURES & case.notified.keys():
        notified_names = case.notified[finding_id].job_names
        for name in (*notified_names, ALL_NAMES) if notified_names else [*missed]:
            missed.pop(name, None)
    if any(
        finding.id in ABOUT_FAILURES and finding.id not in case.notified for finding in findings
    ):
        return  # wait to see whether that finding gets notified
    case.record.missed_failures = {}
    unretried = {name: failing.failed - failing.retried for name, failing in missed.items()}
    in_all = unretried.pop(ALL_NAMES, 0)
    names = [name for name, jobs in unretried.items() if jobs > 0]
    in_names = sum(unretried[name] for name in names)
    if (failed := max(in_all, in_names)) <= 0:
        return
    job_names = _selectable_names(names, case.record) if failed == in_names else ()
    which = f" (named {listed([*map(printable, job_names)], MAX_NAMES_SHOWN)})" if job_names else ""
    kept = counted(case.queue.after.counts.get("failed", 0), "failed job")
    yield Diagnosis(
        NAME_FAILING,
        Severity.SERIOUS,
        "jobs failed while watch was away",
        f"{case.queue.name}: {counted(failed, 'job')} failed for good{which}, and later ones "
        f"completed; the queue has {kept}",
        "It is over, but they have used up their attempts, and are not processed again by "
        "themselves.",
        _failure_advice(case, job_names),
        since=min(failing.since for failing in missed.values()),
    ).about(case.queue.queue)


def _selectable_names(names: Collection[str], record: Record) -> tuple[str, ...]:
    """Return the job names if `--name` can select all of them exactly; otherwise none."""
    is_exact = all(
        name in record.names and name != UNNAMED and "*" not in name and not name.endswith("…")
        for name in names
    )
    return tuple(sorted(names)) if is_exact else ()


def _failure_advice(case: Case, job_names: Sequence[str]) -> str:
    advice = (
        expected.failure_advice(case.queue, case.commands, *filters)
        for filters in name_filters(job_names)
    )
    return "\n".join(dict.fromkeys(advice))


def _name_failing(case: Case) -> Diagnosis | None:
    record, queue = case.record, case.queue
    subjects, scheduled = {}, set()
    for schedule in record.schedules.values():
        if schedule.runs and schedule.runs.failing and not schedule.is_gone:
            subjects[f"scheduler {schedule.title}"] = schedule.runs
            scheduled.add(schedule.job_name)
    what = "the jobs of a scheduler fail" if subjects else "the jobs of one name fail"
    names = scheduled | {name for name, runs in record.names.items() if runs.failing}
    for name, runs in record.names.items():
        if runs.failing and name not in (UNNAMED, OTHER_NAMES, *scheduled):
            subjects[f"job {printable(name)}"] = runs
    total = record.total
    if not subjects and total.failing and _fail_under_no_name(record):
        subjects["its jobs"], what = total, "jobs have begun to fail"
    if not subjects:
        return None
    is_total = total.failed_in_a_row >= TOTAL_FAILURE and (len(subjects) > 1 or not scheduled)
    if is_total or len(subjects) > 1:
        what = "every job fails" if is_total else "the jobs of several names fail"
    job_names = _selectable_names(names, record) if "its jobs" not in subjects else ()
    newest_first = sorted(subjects, key=lambda subject: -(subjects[subject].failing_since or 0))
    evidence = [f"{subject}: {_failures(subjects[subject])}" for subject in newest_first]
    return Diagnosis(
        NAME_FAILING,
        Severity.CRITICAL if is_total else Severity.SERIOUS,
        what,
        f"{queue.name}: {listed(evidence, MAX_NAMES_SHOWN)}",
        "They have used up their attempts, and are not processed again by themselves.",
        _failure_advice(case, job_names),
        since=min(runs.failing.since for runs in subjects.values() if runs.failing),
        subjects=tuple(subject for subject in newest_first if subjects[subject] is not total),
        job_names=job_names,
    )


def _fail_under_no_name(record: Record) -> bool:
    """Return whether the last failure is of a job whose name is unknown, or has not run before."""
    for name, runs in record.names.items():
        if runs.last_failed == record.total.last_failed:
            return name in (UNNAMED, OTHER_NAMES) or runs.completed + runs.failed < FEW
    return True


def _failures(runs: Runs) -> str:
    failed, completed = (runs.failing.failed, runs.failing.completed) if runs.failing else (0, 0)
    recent = (
        f"{failed:,} of the last {failed + completed:,} failed"
        if completed
        else f"the last {failed:,} failed"
    )
    if not runs.usual_runs:
        return recent
    if not runs.usual_failures:
        return f"{recent} (before, none did)"
    return f"{recent} (usually {100 * runs.failure_share:.2g} %)"


def _any_failure(case: Case) -> Iterator[Diagnosis]:
    record, total = case.record, case.record.total
    age = case.now - (total.last_failed or 0)
    has_completed_since = (total.last_completed or 0) >= (total.last_failed or 0)
    is_cured = "jobs.failed" in case.notified and has_completed_since
    is_old = (total.last_failed or 0) < record.watched_since - HOUR or age > LAPSE_SECONDS
    if is_old and record.untold_failures:
        case.lapsed.add("jobs.failed")
    if is_cured or is_old or not case.queue.expected.tells_any_failure:
        record.untold_failures = 0
    if record.untold_failures:
        began = record.first_untold_failure
        yield expected.any_failure(case.queue, record.untold_failures, age, began, case.commands)


def _with_lateness(findings: list[Diagnosis], case: Case) -> list[Diagnosis]:
    """Add a finding if jobs wait far longer than usual, or add the cause to `doctor`'s own."""
    backlog, accepted = case.record.waits.backlog, case.queue.expected.accepted_wait
    others = [finding for finding in findings if finding.id != "queue.backlog"]
    if backlog is None:
        return findings
    causes = (*expected.EXPLAINS_A_WAIT, "jobs.overlong")
    if case.is_server_stopped or any(finding.id.startswith(causes) for finding in others):
        backlog.is_explained = backlog.is_explained or "queue.backlog" not in case.notified
        return findings
    has_backlog = len(others) < len(findings)
    is_late = accepted is None and backlog.is_late and not backlog.is_explained
    if not (has_backlog or is_late or ("queue.backlog" in case.notified and accepted is None)):
        return findings
    late = _late(case, backlog.since)
    if has_backlog and not (is_late or _slow_jobs(case.record)):
        return findings
    if has_backlog and not (_slow_jobs(case.record) or _is_burst(case)):
        return [
            replace(finding, severity=Severity.SERIOUS) if finding.id == late.id else finding
            for finding in findings
        ]
    return [*others, late]


def _slow_jobs(record: Record) -> list[str]:
    began = record.waits.backlog.since if record.waits.backlog else 0
    slow = []
    for name, runs in record.names.items():
        if (duration := runs.slow_duration) and runs.last_run >= began:
            jobs = "jobs" if name in (UNNAMED, OTHER_NAMES) else f"jobs named {printable(name)}"
            slow.append(
                f"{jobs} take {lasting_precisely(duration)} instead of "
                f"{lasting_precisely(runs.duration)}"
            )
    return slow


def _is_burst(case: Case) -> bool:
    waits = case.record.waits
    return waits.burst >= max(BACKLOG_JOBS, 10 * waits.jobs_a_round)


def _late(case: Case, began: float) -> Diagnosis:
    queue, waits = case.queue, case.record.waits
    wait = lasting(case.activity.wait)
    evidence = f"{queue.name}: {jobs_are(queue.after.waiting)} waiting, the next for {wait}"
    if waits.usual is not None:
        evidence += f" (usually {lasting_precisely(waits.usual)})"
    what, do = "jobs wait far longer than usual", "run more workers, or raise their concurrency"
    why = possible(
        ("more jobs arrive", "fewer workers run", "a limit of the queue holds jobs back")
    )
    if _is_burst(case):
        what = "a burst of jobs holds up the others"
        evidence += f"; {waits.burst:,} jobs were added within {lasting(case.every)}"
        why = "Jobs are fetched in the order in which they came, so newer ones wait for the burst."
        do = f"{do}; give bulk jobs their own queue, or a priority, so that the others go first"
    elif slow := _slow_jobs(case.record):
        what = "jobs take longer than usual, and others wait for them"
        evidence += f"; {listed(slow, MAX_NAMES_SHOWN)}"
        why = possible(
            ("a service that they call has become slow", "a deployment made them slower")
        )
        do = "find out what these jobs wait for; more workers help only if that is not overloaded"
    do += f"\n{queue_task(case.commands, 'show', queue.queue)}    shows whether the backlog shrinks"
    if queue.expected.max_wait is None:
        do += f"\n{expected.wait_hint(queue.queue, case.activity.wait)}"
    return Diagnosis("queue.backlog", Severity.SERIOUS, what, evidence, why, do, since=began)


def _last_completed(case: Case, name: str) -> float:
    """Return when a job with this name last completed; 0 if that was never observed."""
    if name == ANY_NAME:
        return case.record.total.last_completed or 0
    return case.record.last_completed.get(without_ids(name), 0)


def _with_absent(findings: list[Diagnosis], case: Case) -> list[Diagnosis]:
    """Add a finding for each job that missed its `runsEvery` expectation.

    `doctor`'s own finding is preferred, since it may reach further back.
    """
    record = case.record
    from_doctor = {finding.subjects: finding for finding in findings if finding.id == "jobs.absent"}
    findings = [finding for finding in findings if finding.id != "jobs.absent"]
    notified_subjects = (
        case.notified["jobs.absent"].subjects if "jobs.absent" in case.notified else ()
    )
    job_names = {*record.names, *(schedule.job_name for schedule in record.schedules.values())}
    for name, span in case.queue.expected.runs_every.items():
        subject = expected.job_named(name)
        blind_until = (
            0 if subject in notified_subjects else max(case.record.since, case.record.last_gap)
        )
        last = max(_last_completed(case, name), blind_until)
        finding = from_doctor.get((subject,))
        if finding is None and case.now - last > span:
            last = max(last, record.since)
            finding = expected.no_run(case.queue, name, case.now - last, last + span, case.commands)
        if finding:
            findings.append(expected.with_spelling(finding, without_ids(name), job_names))
    return findings


def _scheduler_gone(case: Case) -> Iterator[Diagnosis]:
    schedules, gone = case.record.schedules, []
    for member, schedule in [*schedules.items()]:
        if not schedule.is_gone:
            continue
        if case.now - schedule.last_seen > LAPSE_SECONDS:
            case.lapsed.add(SCHEDULER_GONE)
            del schedules[member]
        elif _is_expected_removal(schedule, [*schedules.values()], case.every):
            del schedules[member]
        else:
            gone.append(schedule)
    if not gone:
        return
    gone.sort(key=lambda schedule: -schedule.last_seen)
    last_seen = gone[0].last_seen
    accept = expected.ignoring(case.queue.queue, SCHEDULER_GONE)
    yield Diagnosis(
        SCHEDULER_GONE,
        Severity.SERIOUS,
        "a scheduler is gone" if len(gone) == 1 else "schedulers are gone",
        f"{case.queue.name}: {listed([schedule.title for schedule in gone], MAX_NAMES_SHOWN)}, "
        f"last seen {lasting(case.now - last_seen)} ago",
        "Its jobs no longer run. "
        + possible(
            ("the application removed it", "the server lost it, and nothing added it again")
        ),
        "let the application add it again: upsertJobScheduler(), or add() with repeat\n"
        f"if it was removed on purpose, add {accept}",
        since=min(schedule.last_seen for schedule in gone),
        subjects=tuple(f"scheduler {schedule.title}" for schedule in gone),
    )


def _is_expected_removal(gone: Schedule, schedules: Sequence[Schedule], every: float) -> bool:
    """Return whether a scheduler had ended, was short-lived or one of many, or was replaced."""
    has_ended = gone.is_finite or gone.next_run < gone.last_seen - HOUR
    alike = [other for other in schedules if other.job_name == gone.job_name and not other.is_gone]
    is_replaced = any(
        other.first_seen > max(gone.first_seen, gone.last_seen - 10 * every) for other in alike
    )
    return (
        has_ended
        or gone.last_seen == gone.first_seen
        or is_replaced
        or len(alike) >= MANY_SCHEDULERS
    )


def _producer_stopped(case: Case) -> Iterator[Diagnosis]:
    record, arrivals = case.record, case.record.arrivals
    if not arrivals.has_stopped(case.now, case.every):
        return
    silence = case.now - arrivals.last
    if silence > LAPSE_SECONDS:
        case.lapsed.add(PRODUCER_STOPPED)
        record.arrivals = Arrivals(last=arrivals.last)
        return
    if PRODUCER_STOPPED not in case.notified:
        if case.is_server_stopped:
            record.visible_since = case.now
        is_young = record.is_new and arrivals.last - record.watched_since < DAY
        is_unwatched = arrivals.last <= max(record.watched_since, record.last_gap)
        is_settling = (
            record.visible_since > arrivals.last
            and case.now - record.visible_since < FEW * case.every
        )
        if is_young or is_unwatched or is_settling or case.queue.expected.runs_every:
            return
    span = arrivals.last - arrivals.first
    usual = (
        f"in the {lasting(span)} before, one came every {lasting_precisely(span / arrivals.jobs)}"
    )
    hint = expected.option(case.queue.queue, "runsEvery=4d")
    yield Diagnosis(
        PRODUCER_STOPPED,
        Severity.SERIOUS,
        "jobs no longer arrive",
        f"{case.queue.name}: no job was added for {lasting(silence)}; {usual}",
        possible(
            (
                "its producer has stopped or fails",
                "it adds to another server or queue",
                "there is no work",
            )
        ),
        f"look into the log of the application that adds these jobs\nif it may pause, add {hint}",
        since=arrivals.last,
    )


def _with_crashes(findings: list[Diagnosis], case: Case) -> list[Diagnosis]:
    """Replace the symptoms of a crash loop with one finding. Notified symptoms stay open."""
    record, lives = case.record, case.record.lives
    others = [finding for finding in findings if finding.id not in SYMPTOMS_OF_CRASHES]
    notified_symptoms = [
        finding for name, finding in case.notified.items() if name in SYMPTOMS_OF_CRASHES
    ]
    if lives.looping_since is None:
        return (
            [*others, *notified_symptoms]
            if lives.may_be_looping(case.now, case.every)
            else findings
        )
    for runs in _all_runs(record):
        runs.excuse()
    record.untold_failures, record.last_name_failing = 0, case.now
    if record.waits.backlog:
        record.waits.backlog.is_explained = True
    causes = ("a job crashes the process", "it runs out of memory", "a health check has it killed")
    do = "read the log and the exit status of a worker that has ended; more would crash too"
    if case.queue.after.counts.get("failed"):
        stalled = ("--signature", signature_id(STALLED))
        do += f"\n{retry_advice(case.queue, case.commands, *stalled)}"
    crashing = Diagnosis(
        CRASHING,
        Severity.CRITICAL,
        "workers crash again and again",
        f"{case.queue.name}: for {lasting(case.now - lives.looping_since)}, new workers have kept "
        f"ending in the middle of jobs; {jobs_are(case.queue.after.waiting)} waiting",
        f"Their jobs stall, and fail once they exceed maxStalledCount. {possible(causes)}",
        do,
        since=lives.looping_since,
    )
    return [crashing, *others, *notified_symptoms]
