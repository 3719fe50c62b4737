"""Job, loss and scheduler records used while replaying the replication stream."""

from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct, field

from sturdis.model.bullmq.text import to_text

LossStatus = Literal["lost", "removed", "back", "added again", "later", "vanished"]
"""Status of a lost job. Same as `rules.RestoreDecision`, with two differences.

`back` also covers a job whose scheduler has advanced. `added again` means that the application
added a job with the same custom ID, or with the deduplication ID of an unfinished lost job."""

CommandArgs = Sequence[bytes]

JobPosition = tuple[float, int]
"""A job's `rank`, and its place among the jobs of that rank."""


class TrackedJob(Struct, gc=False):
    """A job, represented by its exported line plus all later writes."""

    id: bytes
    timestamp: bytes
    source: int | None = None
    """Opaque reference to the job's export line, or None if it was added after the export."""
    state: str = ""
    """The job's last known state, or an empty string if it is not in any list or sorted set."""
    score: bytes = b""
    rank: float = 0
    """Queue position for waiting jobs (lowest first), or creation order for other jobs."""
    writes: tuple[CommandArgs, ...] = ()
    """Writes to this job since the export, with each key shortened to its suffix (e.g. `logs`)."""
    undoes: "DeletedJob | None" = None
    """A previous loss of this job, which is resolved once the job has a state again."""
    deduplication_id: bytes = b""
    has_generated_id: bool = False
    insertion: int = 0
    """The number of the LINSERT that put the job behind another of the same `rank`, or 0."""

    def has_same_custom_id(self, other: "TrackedJob") -> bool:
        """Return whether the application gave both jobs one ID, so that they do the same work."""
        return self.id == other.id and not (self.has_generated_id or other.has_generated_id)


class DeletedJob(Struct, gc=False):
    """A job's state at the time it was deleted."""

    job: TrackedJob
    fate: LossStatus
    time_ms: int
    was_locked: bool
    """Whether a worker might have been processing the job."""
    has_hash: bool
    """Whether the job's hash still exists because only its state entry was deleted."""
    new_id: bytes = b""
    """The job's new ID, if it was restored under a different one."""
    is_of_gap: bool = False
    """Whether the job was lost during a backup gap that began at `time_ms`."""
    outdated_timestamp: bytes = b""
    """The timestamp of an older job that had the same ID after that gap."""
    may_have_run: bool = False
    """Whether the job may have run without the backup recording it."""
    is_untraced: bool = False
    """Whether that is because it may have survived a restart. See `JobLine.is_untraced`."""
    was_restored: bool = False
    """See `rules.MissingJobFacts`."""
    was_held_job_restored: bool = False
    """The same for the job that `keepLastIfActive` held back behind this one."""
    is_swapped_in: bool = False
    """Whether the job came back through a full restore, which can be undone."""
    is_stranded: bool = False
    """Whether the job's state and results belong to an older job. See `StrandedJob`."""
    has_lost_children: bool = False
    """Whether the job is a parent that kept its hash, and lost its set of children."""
    has_marker: bool = False
    """Whether the job is gone although it has a restore marker, which a restore must ignore."""


class TrackedScheduler(Struct):
    """A job scheduler from the `repeat` set, with its job template."""

    next: bytes = b""
    fields: dict[str, str] = field(default_factory=dict)
    next_job: DeletedJob | None = None
    """The upcoming job when the scheduler was lost. Running it will not schedule another."""


def parse_zadd_members(words: CommandArgs) -> Iterable[tuple[bytes, bytes]]:
    """Return the (member, score) pairs from a ZADD command, skipping any flags."""
    flags = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
    start = next(index for index in range(2, len(words)) if words[index].upper() not in flags)
    return zip(words[start + 1 :: 2], words[start::2], strict=True)


def update_hash(fields: dict[str, str], name: bytes, words: CommandArgs) -> None:
    """Apply a command to the fields of a hash."""
    texts = [*map(to_text, words[2:])]
    if name in (b"HSET", b"HMSET", b"HSETNX"):  # HSETNX replicates only if it has set the field
        fields.update(zip(texts[::2], texts[1::2], strict=True))
    elif name == b"HINCRBY":
        fields[texts[0]] = str(int(fields.get(texts[0], 0)) + int(texts[1]))
    elif name == b"HDEL":
        for text in texts:
            fields.pop(text, None)
