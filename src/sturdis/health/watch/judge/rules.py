"""Turns doctor's findings and the history of each queue into alarms, and entries of the digest.

An alarm on the flow of jobs opens on a symptom: they wait, or they fail. Doctor only explains it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis, ranked
from sturdis.health.doctor.judge import expected
from sturdis.health.doctor.judge.advice import possible
from sturdis.health.doctor.judge.outcomes import DAY, HOUR
from sturdis.health.watch.judge import failing, waiting
from sturdis.health.watch.judge.queue_context import MAX_NAMES_SHOWN, QueueContext
from sturdis.health.watch.notices import FAILING, WAITING, symptom_of
from sturdis.health.watch.rounds import Round
from sturdis.health.watch.stats.tally import Schedule, Tally, without_ids
from sturdis.health.watch.stats.traffic_baseline import late_seconds
from sturdis.model.bullmq.expectations import ANY_NAME, Expectations
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.text.units import lasting, listed

SCHEDULER_GONE, PRODUCER_STOPPED = "schedulers.gone", "producer.stopped"

FOLLOW_A_STOP = {"jobs.absent", "schedulers.overdue"}
"""The findings that are no news while the jobs of their queue wait anyway."""

LAPSE_SECONDS = 7 * DAY
"""Time after which a missing scheduler is assumed to be removed on purpose."""


def judge_round(
    round_: Round,
    tallies: Mapping[str, tuple[Tally, float]],
    notified: Iterable[Diagnosis],
    expectations: Expectations,
    commands: Commands,
) -> Round:
    """Return the round with the job statistics of its queues, and their findings judged.

    Args:
        round_: With doctor's findings.
        tallies: The tally of each queue whose events are read, with its server's time.
        notified: The open findings that have been notified.
        expectations: Those of the user.
        commands: Builds the commands of the advice.
    """
    by_place: dict[str, list[Diagnosis]] = defaultdict(list)
    for finding in round_.diagnoses.found:
        by_place[finding.place].append(finding)
    incidents: dict[str, dict[str, Diagnosis]] = defaultdict(dict)
    for finding in notified:
        incidents[finding.place][symptom_of(finding)] = finding
    contexts, unusual = {}, []
    for name in tallies.keys() & round_.queues.keys():
        (tally, now), queue = tallies[name], round_.queues[name]
        queue = replace(queue, expected=expectations.of(queue.queue))
        activity = tally.end_round(queue.after, now)
        workers = round_.workers_of(queue) if round_.sees_workers(queue) else None
        context = contexts[name] = QueueContext(
            queue, tally.record, activity, now, tally.every, commands, incidents[name],
            workers, round_.is_stopped,
        )  # fmt: skip
        by_place[name] = [finding.about(queue.queue) for finding in judge(context, by_place[name])]
        unusual += [finding.about(queue.queue) for finding in context.unusual]
    findings = ranked([finding for name in sorted(by_place) for finding in by_place[name]])
    return replace(
        round_,
        diagnoses=replace(round_.diagnoses, found=findings),
        activity={name: contexts[name].activity for name in sorted(contexts)},
        lapsed=frozenset((symptom, name) for name in contexts for symptom in contexts[name].lapsed),
        certain=frozenset(
            (symptom, name) for name in contexts for symptom in contexts[name].certain
        ),
        unusual=unusual,
    )


def judge(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the findings of a queue, with at most one for each symptom."""
    symptoms: dict[str, list[Diagnosis]] = {WAITING: [], FAILING: []}
    others: list[Diagnosis] = []
    for finding in from_doctor:
        symptoms.get(symptom_of(finding), others).append(finding)
    others = [*_with_absent(others, context), *_scheduler_gone(context)]
    _producer_stopped(context)
    fails = failing.judge(context, symptoms[FAILING])
    failed_lately = context.now - (context.record.total.last_failed or 0) < late_seconds(
        context.every
    )
    is_put_back = context.record.first_put_back or context.record.keeps_stalling(context.now)
    is_failing = bool(fails and (failed_lately or is_put_back))
    waits = waiting.judge(context, symptoms[WAITING], is_failing=is_failing)
    explained = FOLLOW_A_STOP - context.notified.keys() if waits else ()
    findings = filter(None, (waits, fails, *others))
    return [finding for finding in findings if finding.id not in explained]


def _last_completed(context: QueueContext, name: str) -> float:
    """Return when a job with this name last completed; 0 if that was never observed."""
    if name == ANY_NAME:
        return context.record.total.last_completed or 0
    return context.record.last_completed.get(without_ids(name), 0)


def _with_absent(findings: list[Diagnosis], context: QueueContext) -> list[Diagnosis]:
    """Add a finding for each job that missed its `runsEvery` expectation.

    `doctor`'s own finding is preferred, since it may reach further back.
    """
    record = context.record
    from_doctor = {finding.subjects: finding for finding in findings if finding.id == "jobs.absent"}
    findings = [finding for finding in findings if finding.id != "jobs.absent"]
    notified = context.notified.get("jobs.absent")
    job_names = {*record.names, *(schedule.job_name for schedule in record.schedules.values())}
    for name, span in context.queue.expected.runs_every.items():
        subject = expected.job_named(name)
        last = _last_completed(context, name)
        finding = from_doctor.get((subject,)) if context.now - last > span else None
        if not (notified and subject in notified.subjects):  # it may have run unseen
            last = max(last, record.since, record.last_gap)
        if finding is None and context.now - last > span:
            last = max(last, record.since)
            finding = expected.no_run(
                context.queue, name, context.now - last, last + span, context.commands
            )
        if finding:
            findings.append(expected.with_spelling(finding, without_ids(name), job_names))
    return findings


def _scheduler_gone(context: QueueContext) -> Iterator[Diagnosis]:
    """Yield a finding if lasting schedulers are gone. Others that are gone are unusual."""
    schedules, lasting_ones = context.record.schedules, []
    for member, schedule in [*schedules.items()]:
        absence = context.now - schedule.last_seen
        # A deployment may remove all schedulers, and add them again.
        if not schedule.is_gone or absence < min(waiting.DEPLOYMENT_SECONDS, 2 * context.every):
            continue
        if absence > LAPSE_SECONDS:
            context.lapsed.add(SCHEDULER_GONE)
        elif _is_lasting(schedule, context):
            lasting_ones.append(schedule)
            continue
        elif not schedule.is_finite:
            context.unusual.append(_gone([schedule], context))
        del schedules[member]
    if lasting_ones:
        yield _gone(sorted(lasting_ones, key=lambda schedule: -schedule.last_seen), context)


def _is_lasting(gone: Schedule, context: QueueContext) -> bool:
    """Return whether a scheduler was meant to stay: it was old, had no end, and has no kin."""
    notified = context.notified.get(SCHEDULER_GONE)
    if notified and f"scheduler {gone.title}" in notified.subjects:
        return True
    has_ended = gone.is_finite or gone.next_run < gone.last_seen - HOUR
    was_there_first = gone.first_seen - context.record.watched_since < 1
    is_old = was_there_first or gone.last_seen - gone.first_seen >= DAY
    return is_old and not has_ended and all(other.is_gone for other in context.record.kin_of(gone))


def _gone(schedules: Sequence[Schedule], context: QueueContext) -> Diagnosis:
    titles = [schedule.title for schedule in schedules]
    causes = ("the application removed it", "the server lost it, and nothing added it again")
    return Diagnosis(
        SCHEDULER_GONE,
        Severity.SERIOUS,
        "a scheduler is gone" if len(titles) == 1 else "schedulers are gone",
        f"{context.queue.name}: {listed(titles, MAX_NAMES_SHOWN)}, last seen "
        f"{lasting(context.now - schedules[0].last_seen)} ago",
        f"Its jobs no longer run. {possible(causes)}",
        "let the application add it again: upsertJobScheduler(), or add() with repeat\n"
        "if it was removed on purpose, "
        f"add {expected.ignoring(context.queue.queue, SCHEDULER_GONE)}",
        since=schedules[-1].last_seen,
        subjects=tuple(f"scheduler {title}" for title in titles),
    )


def _producer_stopped(context: QueueContext) -> None:
    """Note a quiet producer for the digest, since counts cannot tell it from a holiday."""
    arrivals, notified = context.record.arrivals, context.notified.get(PRODUCER_STOPPED)
    if notified and arrivals.last <= (notified.since or 0):  # an earlier release raised an alarm
        context.lapsed.add(PRODUCER_STOPPED)
    if context.queue.expected.runs_every or not arrivals.is_quiet(context.now, context.every):
        return
    hint = expected.option(context.queue.queue, "runsEvery=1h")
    finding = Diagnosis(
        PRODUCER_STOPPED,
        Severity.MINOR,
        "jobs no longer arrive",
        f"{context.queue.name}: no job was added for {lasting(context.now - arrivals.last)}",
        possible(("there is no work", "its producer has stopped", "it adds to another queue")),
        f"look into the log of the application that adds these jobs\nfor an alarm, add {hint}",
        since=arrivals.last,
    )
    context.unusual.append(finding)
