"""What a backup has recorded about a job, and which periods it lacks."""

from collections.abc import Mapping
from typing import Literal

from msgspec import Struct

from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, queue_from_base

Departure = Literal["removed", "deleted", "lost", "missing"]
"""How a job left Redis.

- `removed`: by the application, or by its retention options.
- `deleted`: in bulk or by hand.
- `lost`: deleted, and the backup has recorded that as a loss.
- `missing`: at a moment that the backup did not observe."""

StepKind = Literal[
    "added", "started", "error", "completed", "failed", "stalled", "retried", "updated",
    "restored", "returned", "replayed", Departure,
]  # fmt: skip
"""`error` is a failed attempt that was not the last. A job `returned` for an unknown reason."""


class Step(Struct):
    """An event in a job's life."""

    time_ms: int
    kind: StepKind
    detail: bytes = b""
    """The result, the error, the cause of a deletion, or the job's new ID."""
    attempt: int = 0
    """The attempt's number, or 0 if the earlier attempts were not all recorded."""
    loss: str = ""
    """The ID of the loss that the backup has recorded at this time."""


class PastJob(Struct, eq=False):
    """A job, as of the last write that was read."""

    db: int
    base: bytes
    key: bytes
    steps: list[Step]
    fields: dict[bytes, bytes] = {}
    first_fields: Mapping[bytes, bytes] = {}
    """The job's hash when the backup first saw it. Empty if it never did."""
    state: Literal["unfinished", "completed", "failed", Departure] = "unfinished"
    attempts: int = 0
    """The number of attempts that have ended."""
    is_parent: bool = False
    successors: set[bytes] = set()
    """The `reference` of each later job with this one's custom ID."""

    @property
    def queue(self) -> Queue:
        """The job's queue."""
        return queue_from_base(self.base, self.db or None, any_bytes=True) or Queue("", "")

    @property
    def id(self) -> bytes:
        """The job's latest ID. A restore can change it."""
        return self.key[len(self.base) + 1 :]

    @property
    def original_id(self) -> bytes:
        """The ID with which the job was added."""
        return identity.get_original_id(self.id, self.fields.get(b"timestamp", b""))

    @property
    def reference(self) -> bytes:
        """`ID@TIMESTAMP`, which tells apart the jobs that have had one ID."""
        return b"%b@%b" % (self.original_id, self.fields.get(b"timestamp", b""))

    @property
    def is_finished(self) -> bool:
        """Whether the job has completed or failed."""
        return self.state in FINISHED_STATES

    @property
    def has_custom_id(self) -> bool:
        """Whether the application has chosen the ID."""
        return not identity.is_generated(self.original_id, self.first_fields.get(b"opts"))

    @property
    def time_ms(self) -> int:
        """When the job finished, or else when it last changed."""
        finished = self.fields.get(b"finishedOn", b"")
        return int(finished) if self.is_finished and finished.isdigit() else self.steps[-1].time_ms


GapCause = Literal["interrupted", "unrecorded", "damaged", "encrypted"]
"""`unrecorded` is a period in export mode with exports, but without a change log."""

UNREADABLE_CAUSES: tuple[GapCause, ...] = ("damaged", "encrypted")


class Gap(Struct, frozen=True, order=True):
    """A period whose jobs may be missing from the result."""

    since_ms: int
    until_ms: int
    cause: GapCause


class Coverage(Struct):
    """What a search could read."""

    since_ms: int = 0
    until_ms: int = 0
    """The backup's first and last time."""
    gaps: set[Gap] = set()
    unread_jobs: int = 0
    """The number of jobs that ended in the period before the backup could read their data."""
    is_stopped: bool = False
    """Whether the search was stopped early, so that it covers an unknown part of the period."""
    has_queue: bool = False
    """Whether the backup has any trace of the queue."""

    @property
    def is_readable(self) -> bool:
        """Whether everything that the backup has stored could be read."""
        return all(gap.cause not in UNREADABLE_CAUSES for gap in self.gaps)
