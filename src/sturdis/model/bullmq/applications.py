"""The applications that complete a job even if its work failed, and what to do about that."""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

MAX_RESULT_BYTES = 200
"""Only the start of a result is examined, so that the results of many jobs fit in memory."""

RESULT_ERROR = "the job completed with a result that means failure"
"""Takes the place of the error, since a result can hold personal data."""

RESULT_ADVICE = (
    "these jobs count as completed, so they are not retried. With a backup, `queues retry` can run "
    "them again with --history and --result"
)


class Application(NamedTuple):
    """An application that is built on BullMQ or Bull."""

    name: str
    may_own: Callable[[Queue], bool]
    failed_result: re.Pattern[bytes] | None = None
    """Matches the start of a result that means failure."""
    resets_attempts: bool = False
    """Whether a retry must reset the job's attempts, or the application would discard the job."""


N8N = Application("n8n", lambda queue: n8n.is_queue_name(queue.name))
"""It publishes the outcome as the job's progress. See `n8n.ExecutionOutcomes`."""

MEDUSA = Application(
    "Medusa",
    lambda queue: queue.prefix == "RedisEventBusService",
    # The result has each subscriber's value or error. JSON omits the message of a plain Error.
    failed_result=re.compile(rb'.*(?:[\[,]\{\}[,\]]|"__isMedusaError"|"name":"\w*Error"|"stack":)'),
    resets_attempts=True,
)

APPLICATIONS = (MEDUSA, N8N)

_OTHER = Application("", lambda _queue: False)


def find_application(queue: Queue) -> Application:
    """Return the application that a queue's name suggests, or one without a name."""
    return next((entry for entry in APPLICATIONS if entry.may_own(queue)), _OTHER)


class FailedResults(NamedTuple):
    """The results that mean failure in one queue."""

    pattern: re.Pattern[bytes] | None = None
    texts: Sequence[bytes] = ()

    @classmethod
    def for_queue(cls, queue: Queue, texts: Sequence[str] = ()) -> "FailedResults":
        """Combine the application's pattern with the queue's `failedResult` rules."""
        return cls(find_application(queue).failed_result, [*map(to_bytes, texts)])

    def __bool__(self) -> bool:
        """Return whether any result means failure."""
        return bool(self.pattern or self.texts)

    def matches(self, result: bytes) -> bool:
        """Return whether a completed job has failed."""
        start = result[:MAX_RESULT_BYTES]
        has_text = any(text in start for text in self.texts)
        return has_text or bool(self.pattern and self.pattern.match(start))

    def apply(self, event: Event) -> Event:
        """Return the event, as a failure if it has such a result."""
        if event.kind != "completed" or not self.matches(event.fields.get(b"returnvalue", b"")):
            return event
        return replace(event, kind="failed", fields={b"failedReason": RESULT_ERROR.encode()})
