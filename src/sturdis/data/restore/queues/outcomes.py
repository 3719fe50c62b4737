"""The input and output of every `Source`: the user's choices, and each queue's outcome.

An accident is a bulk deletion of jobs. A job's fate says whether it is restored, and if not, why.
"""

from collections import Counter
from collections.abc import Collection, Sequence

from msgspec import Struct, field

from sturdis.access.bullmq.rules import Fate, Policy
from sturdis.data.archive.exports.records import Accident
from sturdis.data.archive.layout import Unopened
from sturdis.data.archive.stream.loss.deletions import Event
from sturdis.data.restore.plan import AtOffset, AtTime, Gap, Wanted
from sturdis.model.address import Sentinels
from sturdis.model.bullmq.queues import Queue

SHOWN = 8
"""The most events or ids that a plan prints. JSON output has all."""

NAMED: tuple[Fate, ...] = ("interrupted", "removed", "restored_before", "reused", "vanished")
"""The fates that the user can overrule; the ids of their jobs are kept."""


class Scope(Struct, frozen=True):
    """The queues to recover."""

    queues: Sequence[Queue] = ()
    """Empty selects all queues. A `db` of None matches the name in every database."""
    db: int | None = None
    """Limits the recovery to one database; None means all."""

    def covers(self, db: int | None, base: bytes) -> bool:
        """Return whether a deletion is in scope. A `db` of None or an empty `base` means any."""
        if None not in (db, self.db) and db != self.db:
            return False
        return not self.queues or any(
            base in (b"", queue.base_bytes) and (None in (db, queue.db) or db == queue.db)
            for queue in self.queues
        )


class Options(Struct, frozen=True):
    """The user's choices."""

    policy: Policy = Policy()
    pause: bool | None = None
    """Whether to pause the restored queues; None pauses those whose jobs may have run."""
    release: int = 0
    """The BullMQ major version; 0 takes it from the live queue or the backup."""
    again: bool = False
    """Also restore jobs that were restored before, where no event shows whether they ran."""


class Request(Struct, frozen=True):
    """The queues, restore point and options of a recovery."""

    store: str
    queues: Sequence[Queue]
    """The queues from `Source.look_up`; empty selects all."""
    wanted: Wanted
    """A time or position undoes every accident after it; the other forms name one accident."""
    options: Options = Options()
    only: bool = False
    """Whether only the first accident after a time or position is undone."""
    server: str | None = None
    """The scratch server's program; None picks an installed one that reads the snapshot."""
    is_current: bool = True
    """Whether an archive of the stream has all that the live server has written."""
    sentinels: Sentinels | None = None
    """Those of the live server, which identify it after a failover."""
    eviction: range | None = None
    """If set, only the evictions in this period are undone. Its times are Unix milliseconds."""
    started_empty: bool = False
    """Whether the server is known to have come back from the restart without any data."""


class Outcome(Struct):
    """The fates of one queue's lost jobs, and whether the queue is to be paused."""

    queue: Queue
    """The destination queue on the live server."""
    pause_as: int = 0
    """The BullMQ major version whose pause format to use; 0 if the queue is not paused."""
    jobs: Counter[str] = field(default_factory=Counter)
    """The number of jobs for each `rules.Fate`."""
    has_repeats: bool = False
    """Whether any job is being restored for a second time."""
    examples: dict[str, list[str]] = field(default_factory=dict)
    """The ids of the jobs, for each fate of `NAMED` and for those that may have run."""
    removed_schedulers: list[str] = field(default_factory=list)
    was_deleted: bool = False
    """Whether its events were deleted after the export."""
    has_all_events: bool = False
    """Whether its events reach back to the export."""
    major: int = 0
    """The BullMQ major version according to the backup; 0 if unknown."""
    deduplicated: int = 0
    """How many restored jobs have a deduplication id. A finished duplicate would go unseen."""
    has_lost_counter: bool = False
    """Whether new jobs overwrite older ones, until the restore raises the evicted id counter."""
    held_back: int = 0
    """How many further jobs are restored that `keepLastIfActive` held back behind active ones."""
    files: set[str] = field(default_factory=set)
    """The ids of the files that its restored jobs come from."""
    unwritable: list[str] = field(default_factory=list)
    """The ids of lost Bull jobs that collide with BullMQ's key names, and cannot be restored."""
    added_again: list[tuple[str, str, str]] = field(default_factory=list)
    """The ID, timestamp and file of each job whose fate is `reused`."""

    def count(self, job: str, fate: Fate) -> None:
        """Record the fate of a job."""
        self.jobs[fate] += 1
        if fate in NAMED or fate == "unknown":
            self.examples.setdefault(fate, []).append(job)


class OtherAccident(Struct, frozen=True):
    """An accident that is not undone."""

    time_ms: int
    what: str
    point: str
    """The `--to` that undoes it."""

    @classmethod
    def of(cls, event: Event) -> "OtherAccident":
        """Convert an accident found in the replication stream."""
        return cls(event.time_ms, str(event), event.position)


class Found(Struct, frozen=True, kw_only=True):
    """The result of a search for lost jobs, which describes the export file written."""

    outcomes: Sequence[Outcome] = ()
    others: Sequence[OtherAccident] = ()
    since_ms: int | None = None
    """The time that the user has named."""
    start_ms: int
    end_ms: int
    """The interval that the store covers; what happened later is unknown."""
    events: Sequence[Event] = ()
    """From the stream: the accidents that are undone, and the removals."""
    gaps: Sequence[Gap] = ()
    """From the stream: the intervals after the point in which nothing was archived."""
    exports: Sequence[int] = ()
    """From exports: the times of the exports that supply the jobs, newest first."""
    accidents: Sequence[Accident] = ()
    """From exports: the accidents that are undone."""
    exported_queues: Collection[Queue] = ()
    """From exports: the queues that were read, each with the database that it was in."""
    is_journaled: bool = False
    unopened: Unopened | None = None
    """The part of the store that was not searched, because its encryption key is missing."""


def left_out(rest: Unopened | None, wanted: Wanted) -> Unopened | None:
    """Return the undecryptable part of the store; None if `wanted` does not depend on it."""
    is_later = rest and isinstance(wanted, AtTime) and wanted.time_ms >= rest.until_ms
    return None if is_later or isinstance(wanted, AtOffset) else rest
