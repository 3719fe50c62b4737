"""Decides whether a problem has really been fixed, where doctor's report cannot show that.

Doctor keeps reporting old failures while they are in its sample, which in a quiet queue can be
days. It also drops a finding whose jobs were merely removed or retried. Times in this module are
ages in seconds.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sturdis.doctor.catalog import Trait, ids_with
from sturdis.doctor.facts import Client, QueueSamples
from sturdis.doctor.history import FEW, History, Job
from sturdis.doctor.judge.outcomes import KNOWN_ERRORS, ONE_INCIDENT_SECONDS, STALLED
from sturdis.doctor.judge.workers import CLOCK_SECONDS
from sturdis.watch.activity import QueueActivity
from sturdis.watch.notices import NOT_COMPLETED, NOT_FETCHED, STILL_PAUSED

_CURED_BY_A_FETCH = ids_with(Trait.CURED_BY_FETCH)

_CURED_BY_A_COMPLETION = ids_with(Trait.CURED_BY_COMPLETION)

DOUBTS = {
    **dict.fromkeys(_CURED_BY_A_FETCH, NOT_FETCHED),
    **dict.fromkeys(_CURED_BY_A_COMPLETION, NOT_COMPLETED),
    "queue.paused": STILL_PAUSED,
}
"""Findings that can disappear without being fixed, each with the note to send in that case."""

Evidence = tuple[Sequence[float], Sequence[float]]
"""The ages of the jobs that had the problem, and of those that completed without it."""


class Recovery(NamedTuple):
    """The jobs that succeeded since a problem last occurred, and how many seconds ago that was."""

    jobs: int
    seconds: float


def shows_cure(
    finding: str,
    queue: QueueSamples,
    activity: QueueActivity,
    workers: Sequence[Client],
    seconds: float,
) -> bool:
    """Return whether a queue has shown in the last `seconds` that a finding is fixed.

    Depending on the finding's id, that is a resumed queue, a fetched job or a completed one.
    """
    if finding == "queue.paused":
        return not queue.after.is_paused
    if activity.recent.completed or (activity.started and finding in _CURED_BY_A_FETCH):
        return True
    history = queue.history or History()
    completed = _ends(history, "completed", history.completed)
    # Bull records no events, so with removeOnComplete a job that went well leaves no trace.
    is_traceless = not (queue.after.events or completed)
    if finding in _CURED_BY_A_COMPLETION:
        ages = [age for _job, age in completed]
        if is_traceless:
            ages = [job.started for job in history.active if job.started is not None]
        return any(age < seconds for age in ages)
    if history.last_work is not None and history.last_work < seconds:
        return True
    if finding == "workers.none":
        return bool(workers)
    return is_traceless and any(worker.blocks for worker in workers)


def recovery(finding: str, history: History) -> Recovery | None:
    """Return the successes that show that a finding is over; None if there are too few."""
    bad, good = _EVIDENCE[finding](history) if finding in _EVIDENCE else ((), ())
    if not bad:
        return None
    first, last = max(bad), min(bad)
    good_since = sum(age < last for age in good)
    # A problem that hits one job in twenty is not over after three good ones.
    good_between = sum(last <= age < first for age in good)
    return (
        Recovery(good_since, last) if good_since >= FEW * (1 + good_between // len(bad)) else None
    )


def is_past(finding: str, history: History, watched: float, every: float) -> bool:
    """Return whether a finding is old history, which is not worth a notification.

    Its last occurrence must not be recent. Later successes alone are not enough, because in a busy
    queue they follow every failure at once.

    Args:
        finding: Its id.
        history: The sampled jobs and events of its queue.
        watched: For how long the queue has been watched.
        every: The time between two rounds.
    """
    recovered = recovery(finding, history)
    # Without events, a stall is dated by the job's start, which is well before it is detected.
    recent = min(watched, ONE_INCIDENT_SECONDS + FEW * every)
    return recovered is not None and recovered.seconds > recent


def _ends(history: History, kind: str, jobs: Sequence[Job]) -> list[tuple[str, float]]:
    """Return the IDs and ages of finished jobs. Events are preferred: they have server time."""
    events = [(event.job, event.age) for event in history.of_kind(kind)]
    return events or [(job.id, job.finished) for job in jobs if job.finished is not None]


def _failing(history: History) -> Evidence:
    failed = _ends(history, "failed", history.failed)
    completed = _ends(history, "completed", history.completed)
    return [age for _job, age in failed], [age for _job, age in completed]


def _aborted(history: History) -> Evidence:
    signs = tuple(known.sign for known in KNOWN_ERRORS)
    bad = [event.age for event in history.of_kind("failed") if event.detail.startswith(signs)]
    kept = (job.finished for job in history.failed if job.error.startswith(signs))
    completed = _ends(history, "completed", history.completed)
    return bad or [age for age in kept if age is not None], [age for _job, age in completed]


def _stalling(history: History) -> Evidence:
    jobs = (*history.completed, *history.pending, *history.failed)
    stalled = (job for job in jobs if job.stalls or job.error.startswith(STALLED))
    stalls = {job.id: job.started for job in stalled if job.started is not None}
    stalls |= {event.job: event.age for event in history.of_kind("stalled")}
    completed = _ends(history, "completed", history.completed)
    return [*stalls.values()], [age for job, age in completed if job not in stalls]


def _moved(history: History) -> Evidence:
    jobs = (*history.completed, *history.pending, *history.failed)
    # The error is written after the move, so the newest job may be about to get it.
    clean = (job for job in history.completed[1:] if not job.has_lock_error)
    bad = [job.started or 0 for job in jobs if job.has_lock_error]
    return bad, [job.started for job in clean if job.started is not None]


def _clock(history: History) -> Evidence:
    def is_ahead(*ages: float | None) -> bool:
        return any(age is not None and age < -CLOCK_SECONDS for age in ages)

    def age_of(job: Job) -> float:
        """Return the age of the job's earliest timestamp, the one least likely to be skewed."""
        return max(job.added or 0, job.started or 0, 0)

    added = {event.job: event.age for event in history.of_kind("added")}
    oldest = history.events[0].age if history.events else 0
    jobs = (*history.completed, *history.pending, *history.failed)
    ahead = (job for job in jobs if is_ahead(job.started, None if job.is_scheduled else job.added))
    bad = [added.get(job.id, age_of(job) or oldest) for job in ahead]
    if is_ahead(history.checked):
        bad.append(0)
    good = (job for job in history.completed if not is_ahead(job.added, job.started))
    return bad, [added.get(job.id, age_of(job)) for job in good]


_EVIDENCE: Mapping[str, Callable[[History], Evidence]] = {
    "jobs.aborted": _aborted,
    "jobs.failing": _failing,
    "jobs.stalling": _stalling,
    "jobs.moved": _moved,
    "clients.clock": _clock,
}
