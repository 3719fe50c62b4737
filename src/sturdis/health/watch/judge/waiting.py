"""Decides whether the jobs of a queue wait so that somebody must be told, and words it."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import FEW
from sturdis.health.doctor.judge import expected
from sturdis.health.doctor.judge.advice import jobs_are, possible, queue_task
from sturdis.health.doctor.judge.waiting import HANGS, RESTART
from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.judge.queue_context import MAX_NAMES_SHOWN, QueueContext
from sturdis.health.watch.notices import WAITING
from sturdis.health.watch.stats.tally import OTHER_NAMES
from sturdis.health.watch.stats.traffic_baseline import Backlog, late_seconds
from sturdis.model.report import Severity
from sturdis.text.units import lasting, lasting_precisely, listed, printable

BACKLOG = "queue.backlog"

DEPLOYMENT_SECONDS = 150
"""How long workers may be away before their absence is more than a deployment."""

UNUSUAL = {"jobs.overlong", "jobs.starved"}
ONLY_SLOW = ids_with(Trait.ONLY_DELAYS) | UNUSUAL
"""Doctor's findings that explain a wait, but that healthy queues have too."""

MANY_JOBS = 8
"""The waiting jobs from which a backlog is judged sooner."""

FALLEN = 0.7
"""Throughput has fallen if it is below this share of what it was before the backlog."""

STANDING, STANDING_WITH_FEW, GROWING, DRAINING = 0.5, 6, 2, 24
"""The wait that is too long in each state of a backlog, in multiples of `late_seconds`."""


def judge(
    context: QueueContext, from_doctor: Sequence[Diagnosis], *, is_failing: bool
) -> Diagnosis | None:
    """Return the finding if jobs wait too long. Doctor's findings on waits explain it.

    Args:
        context: The queue.
        from_doctor: Its findings on waiting jobs, the worst first.
        is_failing: Whether its jobs fail just now, which accounts for a backlog.
    """
    backlog, accepted = context.record.waits.backlog, context.queue.expected.accepted_wait
    stop = _stop(context, from_doctor)
    fetched_after = max(context.record.watched_since, context.now - context.every)
    is_stopped = stop or context.is_server_stopped or context.queue.after.is_paused
    if not is_stopped and (context.workers or context.record.waits.last_fetch > fetched_after):
        context.record.last_served = context.now
    if backlog and is_stopped:
        backlog.explain(context.now)
    if stop:
        return stop if _outlasts_deployment(context, stop) else context.notified.get(WAITING)
    if accepted is not None:  # doctor has left out the waits that are expected
        return next(iter(from_doctor), None) if context.activity.wait > accepted else None
    is_late = backlog and not is_failing and _is_late(context, backlog, from_doctor)
    goes_on = WAITING in context.notified and backlog and (backlog.is_late or backlog.is_explained)
    if backlog is None or not (goes_on or is_late):
        _note_unusual(context, from_doctor)
        return None
    backlog.is_late = True
    finding = _backlog(context, backlog)
    for cause in from_doctor:
        if cause.id != finding.id:
            return replace(cause, severity=Severity.SERIOUS)
        if not _slow_jobs(context, backlog):
            return replace(finding, why=cause.why, do=cause.do)
    return finding


def _stop(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return doctor's finding if it shows for certain that the queue is stopped."""
    for finding in from_doctor:
        is_late = context.now - (finding.since or context.now) >= late_seconds(context.every)
        if finding.id == "queue.paused" and is_late:
            return replace(finding, severity=Severity.CRITICAL)
        if finding.id not in ONLY_SLOW and finding.severity is not Severity.MINOR:
            return finding
    return None


def _outlasts_deployment(context: QueueContext, stop: Diagnosis) -> bool:
    if context.workers and context.activity.started:
        return True  # they work, so they are not being replaced
    if context.activity.wait > (context.queue.expected.accepted_wait or float("inf")):
        return True
    # A queue whose workers were never seen has only the age of its jobs to go by.
    added_ms = context.queue.after.added_ms
    age = context.now - (added_ms / 1000 if added_ms else stop.since or 0)
    is_old = age >= min(DEPLOYMENT_SECONDS, 2 * context.every)
    return is_old and context.now - context.record.last_served >= DEPLOYMENT_SECONDS


def _is_late(context: QueueContext, backlog: Backlog, from_doctor: Sequence[Diagnosis]) -> bool:
    """Return whether a backlog does harm: the queue stands, has slowed down, or stays behind."""
    waits, late = context.record.waits, late_seconds(context.every)
    is_long = context.queue.after.waiting >= MANY_JOBS
    counted = context.now - (backlog.counted_since or context.now)
    longest_run = max((runs.duration for runs in context.record.names.values()), default=0)
    if not context.activity.is_complete:  # the fetches are not known, so doctor's sample decides
        causes = (finding for finding in from_doctor if finding.id != BACKLOG)
        if any(cause.severity is not Severity.MINOR for cause in causes):
            return True
    elif not context.queue.after.is_limited:
        patience = late * (STANDING if is_long and longest_run else STANDING_WITH_FEW)
        if min(counted, context.now - waits.last_fetch) >= max(patience, 5 * longest_run):
            return True
        has_fallen = backlog.fetched < FALLEN * waits.usual_jobs * counted / context.every
        has_fallen &= counted >= FEW * longest_run  # a job that always runs long holds others up
        if is_long and counted >= late and (has_fallen or _slow_jobs(context, backlog)):
            return True
    grows = is_long and backlog.growths > FEW and context.now - backlog.last_growth < late
    limit = max(late * (GROWING if grows else DRAINING), 2 * waits.usual_peak, FEW * longest_run)
    return min(counted, context.activity.wait) >= limit


def _note_unusual(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> None:
    backlog, usual = context.record.waits.backlog, 2 * context.record.waits.usual_peak
    is_longest = (
        backlog and context.activity.wait >= backlog.longest_wait and not backlog.is_explained
    )
    if backlog and is_longest and context.activity.wait >= max(late_seconds(context.every), usual):
        context.unusual.append(_backlog(context, backlog))
    context.unusual += (cause for cause in from_doctor if cause.id in UNUSUAL)


def _slow_jobs(context: QueueContext, backlog: Backlog) -> list[str]:
    slow = []
    for name, runs in context.record.names.items():
        if runs.last_run >= backlog.counted_since and (duration := runs.slow_duration):
            jobs = "jobs" if name in (UNNAMED, OTHER_NAMES) else f"jobs named {printable(name)}"
            usual = lasting_precisely(runs.duration)
            slow.append(f"{jobs} take {lasting_precisely(duration)} instead of {usual}")
    return slow


def _backlog(context: QueueContext, backlog: Backlog) -> Diagnosis:
    queue, waits, wait = context.queue, context.record.waits, lasting(context.activity.wait)
    evidence = f"{queue.name}: {jobs_are(queue.after.waiting)} waiting, the next for {wait}"
    if waits.usual is not None:
        evidence += f" (usually {lasting_precisely(waits.usual)})"
    what, do = "jobs wait too long", "run more workers, or give bulk jobs their own queue"
    why = "The counts show no cause: more jobs may arrive, or workers be fewer or limited."
    if slow := _slow_jobs(context, backlog):
        what = "jobs take longer than usual, and others wait for them"
        evidence += f"; {listed(slow, MAX_NAMES_SHOWN)}"
        why = possible(("a service that they call is slow", "a deployment made them slower"))
        do = "find out what these jobs wait for; more workers help only if that is not overloaded"
    elif context.now - waits.last_fetch >= STANDING * late_seconds(context.every):
        what, why = "jobs wait, and none is fetched", f"Unless active jobs take so long, {HANGS}."
        do = RESTART
    elif backlog.is_explained and queue.after.waiting < backlog.most_jobs:
        what, why = "the backlog of an outage is draining", "Its workers fetch jobs again."
    show = queue_task(context.commands, "show", queue.queue)
    do += f"\n{show}    shows whether the backlog shrinks"
    do += f"\n{expected.wait_hint(queue.queue, context.activity.wait)}"
    return Diagnosis(BACKLOG, Severity.SERIOUS, what, evidence, why, do, since=backlog.since)
