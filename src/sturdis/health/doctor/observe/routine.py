"""State that lets `watch` run `doctor` periodically at bounded cost and reuse samples."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

from msgspec import Struct

from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.facts import OVERDUE_SECONDS, ClientConnection, ServerActivity
from sturdis.health.doctor.history import LOCK_ERROR_PREFIXES, REDACTED_ERROR_TEXT
from sturdis.health.doctor.rules import outcomes
from sturdis.model.bullmq.failures import ERROR_REDACTOR
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable


class MasterSnapshot(Struct, frozen=True):
    """A master's INFO, connections and queue snapshots, read before any job is sampled."""

    at: float
    """The local time at which `info` was read."""
    info: Mapping[str, str]
    clients: Sequence[ClientConnection] | Unavailable
    queues: Sequence[QueueSnapshot]


class SamplingScope(Struct, frozen=True):
    """The queues on a master to examine in detail during this check."""

    queues: Collection[Queue] = ()
    is_timed: bool = False
    """Whether to measure the server's load and disk even if no queue is examined."""


class QueueSelector(Protocol):
    """Selects the queues to examine based on job events. Implemented by `watch`."""

    def focus(self, link: RedisConnection, glance: MasterSnapshot) -> SamplingScope:
        """Select the queues to examine. The selection is ignored during a full scan."""

    def catch_up(self, link: RedisConnection) -> None:
        """Process the events that arrived on a master while it was sampled."""


class DoctorSession:
    """State shared by repeated runs of `doctor` on one target.

    Args:
        error_texts: Whether findings may quote the errors of jobs, which can hold personal data.
        repeats: False for a single run, which reads as much as a plain `doctor`.
        guide: Chooses the queues to examine; None examines all.
    """

    def __init__(
        self,
        *,
        error_texts: bool = False,
        repeats: bool = True,
        guide: QueueSelector | None = None,
    ) -> None:
        self.repeats = repeats
        self.guide = guide
        self.checks_all_keys = False
        """Whether the next run checks all keys, time permitting, instead of a sample."""
        self.known = KnownQueues(1000 * OVERDUE_SECONDS) if repeats else None
        self.samples: list[ServerActivity] = []
        self._error_texts = error_texts

    @contextmanager
    def collect_samples(self, *, is_survey: bool = True) -> Iterator[list[ServerActivity]]:
        """Wrap a single `doctor` call and yield the list that collects its samples.

        Args:
            is_survey: Whether to sample the keys and to examine every queue.
        """
        if self.known:
            self.known.start_check(is_survey=is_survey or self.checks_all_keys)
        redaction = ERROR_REDACTOR.set(str if self._error_texts else _redact_error)
        try:
            yield self.samples
        finally:
            ERROR_REDACTOR.reset(redaction)
            self.samples = []


def _redact_error(error: str) -> str:
    """Return the part of an error that BullMQ or Bull wrote; a placeholder for any other error."""
    if not error or error.startswith((*LOCK_ERROR_PREFIXES, outcomes.NO_HANDLER_ERROR)):
        return error
    prefixes = (
        outcomes.STALLED_ERROR,
        *(known_error.sign for known_error in outcomes.KNOWN_ERRORS),
    )
    return next((prefix for prefix in prefixes if error.startswith(prefix)), REDACTED_ERROR_TEXT)
