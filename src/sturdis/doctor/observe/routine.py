"""Examinations that repeat, as those of `watch`: each has a fixed cost, and keeps its samples."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from sturdis.bullmq.failures import FailedJob
from sturdis.bullmq.queues import Queue, QueueSnapshot
from sturdis.doctor.facts import OVERDUE_SECONDS, Client, QueueSamples, ServerActivity
from sturdis.doctor.history import LOCK_ERRORS, History, Job
from sturdis.doctor.judge import outcomes
from sturdis.facts import Unseen
from sturdis.redis.client import Link
from sturdis.redis.known_queues import KNOWN, KnownQueues

WITHHELD = "[error text withheld]"


class Glance(Struct, frozen=True):
    """A master before any of its queues is examined."""

    at: float
    """When `info` was read, by our clock."""
    info: Mapping[str, str]
    clients: Sequence[Client] | Unseen
    queues: Sequence[QueueSnapshot]


class Focus(Struct, frozen=True):
    """What deserves a close look on a master."""

    queues: Collection[Queue] = ()
    is_timed: bool = False
    """Whether the server is to be sampled over time, even if no queue is."""


class Guide(Protocol):
    """Follows the jobs of a target, and so knows where to look. `watch` is one."""

    def focus(self, link: Link, glance: Glance) -> Focus:
        """Return what to examine on a master, unless the round is a survey."""

    def catch_up(self, link: Link) -> None:
        """Take in what has happened on a master while it was sampled."""


class Routine:
    """What the examinations of one target share.

    Args:
        error_texts: Whether findings may quote the errors of jobs, which can hold personal data.
        repeats: False: it examines once, and reads as much as a plain `doctor`.
        guide: None: every queue is examined.
    """

    def __init__(
        self,
        *,
        error_texts: bool = False,
        repeats: bool = True,
        guide: Guide | None = None,
    ) -> None:
        self.repeats, self.guide = repeats, guide
        self.checks_all_keys = False
        """Whether the next round checks as many keys as there is time for, not a sample."""
        self._error_texts = error_texts
        self._known = KnownQueues(1000 * OVERDUE_SECONDS)
        self._samples: list[ServerActivity] = []

    @contextmanager
    def round(self, *, is_survey: bool = True) -> Iterator[list[ServerActivity]]:
        """Make `doctor` a part of the routine in the block; yield its sample of each master.

        Args:
            is_survey: Whether to sample the keys and to examine every queue.
        """
        self._known.begin_round(is_survey=is_survey or self.checks_all_keys)
        self._samples = []
        tokens = ROUTINE.set(self), KNOWN.set(self._known if self.repeats else None)
        try:
            yield self._samples
        finally:
            ROUTINE.reset(tokens[0])
            KNOWN.reset(tokens[1])
            self._samples = []

    def keep(self, activity: ServerActivity) -> ServerActivity:
        """Record the sample of a master, and return it as it is to be judged."""
        if not self._error_texts and not isinstance(activity.queues, Unseen):
            activity = replace(activity, queues=tuple(map(_without_errors, activity.queues)))
        self._samples.append(activity)
        return activity


ROUTINE: ContextVar[Routine | None] = ContextVar("routine", default=None)


def is_repeating() -> bool:
    """Return whether this examination is one of many, so that its cost must be fixed."""
    routine = ROUTINE.get()
    return routine is not None and routine.repeats


def checks_all_keys() -> bool:
    """Return whether this examination has been asked to check every key."""
    routine = ROUTINE.get()
    return routine is not None and routine.checks_all_keys


def _without_errors(queue: QueueSamples) -> QueueSamples:
    """Remove the texts before they are judged, so that no diagnosis can quote one."""
    failures, history = queue.failures, queue.history
    if failures is not None:
        failures = replace(failures, reason=_of_library(failures.reason))
    if history is not None:
        events = tuple(
            replace(one, detail=_of_library(one.detail)) if one.kind == "failed" else one
            for one in history.events
        )
        history = replace(history, events=events, **_jobs_without_errors(history))
    groups, published = queue.failed_groups, queue.published
    if groups is not None:
        groups = [replace(group, reason=_of_library(group.reason)) for group in groups]
    if published is not None:
        published = replace(published, failures=_failures_without_errors(published.failures))
    return replace(
        queue,
        failures=failures,
        history=history,
        failed_groups=groups,
        failed_in_events=_failures_without_errors(queue.failed_in_events),
        published=published,
    )


def _failures_without_errors(failures: Sequence[FailedJob]) -> list[FailedJob]:
    return [failure._replace(error=_of_library(failure.error)) for failure in failures]


def _jobs_without_errors(history: History) -> dict[str, tuple[Job, ...]]:
    states = ("active", "waiting", "prioritized", "delayed", "completed", "failed", "duplicated")
    return {
        state: tuple(
            replace(job, error=_of_library(job.error)) if job.error else job
            for job in getattr(history, state)
        )
        for state in states
    }


def _of_library(error: str) -> str:
    """Return as much of an error as BullMQ or Bull wrote itself."""
    if not error or error.startswith((*LOCK_ERRORS, outcomes.NO_HANDLER)):
        return error
    signs = (outcomes.STALLED, *(known.sign for known in outcomes.KNOWN_ERRORS))
    return next((sign for sign in signs if error.startswith(sign)), WITHHELD)
