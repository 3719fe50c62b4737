"""Job, loss and scheduler records used while replaying the replication stream."""

from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct, field

from sturdis.model.bullmq.text import to_text

LossStatus = Literal["lost", "removed", "back", "added again", "later", "vanished"]
"""As in `rules.RestoreDecision`, with two differences.

`back` also covers a job whose scheduler has moved on. `added again` means that the application
added a job with the same custom id, or with the deduplication id of an unfinished lost job.
"""

CommandArgs = Sequence[bytes]


class TrackedJob(Struct, gc=False):
    """A job, represented by its exported line plus all later writes."""

    id: bytes
    timestamp: bytes
    source: int | None = None
    """The caller's reference to its exported line; None if it was added later."""
    state: str = ""
    """Its last known state; empty while it is in no list or sorted set."""
    score: bytes = b""
    rank: float = 0
    """For waiting jobs, the position in line, lowest first. For others, the creation order."""
    writes: tuple[CommandArgs, ...] = ()
    """Commands since the export. The key is replaced by its suffix, such as `logs`."""
    undoes: "DeletedJob | None" = None
    """The earlier loss of this job, which counts as restored once the job is in a state again."""
    deduplication_id: bytes = b""


class DeletedJob(Struct, gc=False):
    """A job's state at the time it was deleted."""

    job: TrackedJob
    fate: LossStatus
    time_ms: int
    was_locked: bool
    """Whether a worker may have been running it."""
    has_hash: bool
    """Whether only its state was deleted, and its hash is still on the server."""
    new_id: bytes = b""
    """The id under which it was restored, if that differs from the original."""
    is_of_gap: bool = False
    """Whether the job was lost during a backup gap that began at `time_ms`."""
    may_have_run: bool = False
    """Whether the job may have survived a restart and run since."""


class TrackedScheduler(Struct):
    """A job scheduler from the `repeat` set, with its job template."""

    next: bytes = b""
    fields: dict[str, str] = field(default_factory=dict)
    next_job: DeletedJob | None = None
    """The upcoming job when the scheduler was lost. Running it will not schedule another."""


def parse_zadd_members(words: CommandArgs) -> Iterable[tuple[bytes, bytes]]:
    """Return the members of a ZADD with their scores, whatever flags precede them."""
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
