"""What the ledger knows about a queue as a whole: its holes, restores and settings."""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.data.ledger.causes import Throughput
from sturdis.data.ledger.verdict import Hole
from sturdis.model.bullmq.queues import Queue

_READS_PER_KEY = 3
"""Within how many reads after a job's event its deduplication key is read."""


class HeldJob(NamedTuple):
    """A job that `keepLastIfActive` holds back until an active job, its owner, has finished."""

    owner_id: str
    owner_serial: int | None
    """Distinguishes the owner from other jobs with its ID. None if it had no row yet."""
    fields: list[str]


class KeyClaim(NamedTuple):
    """A read of a deduplication key that refers to a job whose data was never read."""

    step: int
    time_ms: int
    job: str


class RestoreSighting(NamedTuple):
    """The point at which a restore has written to a queue."""

    step: int
    counter: int
    """The queue's ID counter at that point."""
    is_erased: bool
    """Whether the server has lost the restore's markers since, which proves a deletion."""
    knows_ids: bool
    """Whether it is known which jobs it has renamed."""


@dataclass
class IdReuse:
    """Evidence of new jobs that have overwritten old ones, after the ID counter has fallen."""

    added_at: dict[int, str] = field(default_factory=dict)
    """For each unfinished job whose ID a new job took, the event that added that job."""
    overwritten: set[int] = field(default_factory=set)
    inheritors: set[int] = field(default_factory=set)
    """The new jobs whose ID also belongs to a finished job, which BullMQ will delete."""
    contested: set[int] = field(default_factory=set)
    """The jobs whose ID may have belonged to another job in the data that a rollback has loaded."""
    listed_twice: set[int] = field(default_factory=set)
    """The completed jobs whose ID ran again. Like the fields above, it holds serial numbers."""
    completed_unread: set[str] = field(default_factory=set)
    """The IDs that an older job completed before the new job with that ID was read."""
    may_predate_census: bool = False
    """Whether jobs of the first census can have overwritten others, which then have no row."""


@dataclass
class QueueHistory:
    """A queue's record since the census with which the ledger begins."""

    number: int
    name: Queue
    major: int = 0
    settings: Mapping[str, str] = field(default_factory=dict)
    is_paused: bool = False
    paused_ms: int = 0
    """When the queue was paused, or 0 if that was before the census."""
    has_new_pause: bool = False
    """Whether a pause event, with which an obliterate begins, has had no resume since."""
    last_id: int = 0
    """The value to which a restore must raise the ID counter."""
    is_unchanged: bool = False
    """Whether nothing has happened to the queue since the census. Its jobs are then not loaded."""
    omitted: int | None = None
    """If some jobs were not loaded because the server has them, how many are unfinished."""

    census_event: str = ""
    """The last event when the census had read the queue."""
    census_ids: range = range(1, 1)
    """The IDs that were generated while the census was reading the queue."""
    created_ms: float = math.inf
    """The time of the queue's first job: 0 if unknown, or infinity if after the census."""
    cursor: str = ""
    """The last event that was applied."""
    holes: list[Hole] = field(default_factory=list)
    restores: list[RestoreSighting] = field(default_factory=list)

    has_evictions: bool = False
    """Whether the server has evicted any keys since the census."""
    cleaned: int = 0
    """The number of jobs that `clean` has removed. Its event lists no job IDs."""
    has_dataless_jobs: bool = False
    has_empty_runs: bool = False
    """Whether a restore has found the job that ran without its data."""
    unread_jobs: deque[set[str]] = field(default_factory=lambda: deque(maxlen=_READS_PER_KEY))
    """The IDs of the new jobs that were gone before they were read, in the last such reads."""
    unread_step: int = -1
    unread_ms: int = 0
    """The step and the time of the last of those reads."""
    untracked_step: int = -1
    """The step of the last of those reads that followed a restart."""
    claims: dict[str, KeyClaim] = field(default_factory=dict)
    """For each deduplication ID, the last unread job that its key has referred to."""
    key_changes: dict[str, int] = field(default_factory=dict)
    """The last step at which an unread job may have set each key. It may only have expired."""
    passed: int = 0
    """The number of jobs that were added and completed between two reads, and so have no row."""
    strays: dict[str, str] = field(default_factory=dict)
    """The first state in which events have shown each job that the ledger did not have."""
    was_found_deleted: bool = False
    """Whether a restore has recorded that it found a deletion, whose signs may now be gone."""
    throughput: Throughput = field(default_factory=Throughput)
    paces: dict[int, int] = field(default_factory=dict)
    """By the step of a hole, how many jobs can have run between the last read and that hole."""
    reuse: IdReuse = field(default_factory=IdReuse)

    evicted: set[int] = field(default_factory=set)
    """The serial numbers of missing jobs that another key still refers to after an eviction."""
    stopped_schedulers: set[bytes] = field(default_factory=set)
    """The job ID prefixes of the schedulers in open losses that the server still lacks."""
    running_schedulers: set[bytes] = field(default_factory=set)
    """The ID prefix of each scheduler that has a next job. An active job has already added it."""
    unscheduled: set[str] = field(default_factory=set)
    scheduler_sightings: dict[str, int] = field(default_factory=dict)
    """The step at which each scheduler was last read, if that was after the census."""
    held: dict[str, HeldJob] = field(default_factory=dict)
    """The last job that was held back under each deduplication ID."""
    added_in_holes: dict[str, int] = field(default_factory=dict)
    """The step at which each job was first seen, if its `added` event was missed."""
    releasers: set[int] = field(default_factory=set)
    """The serial numbers of jobs that released their held job during a hole."""

    @property
    def is_bull(self) -> bool:
        """Whether this is a Bull queue, whose events come by Pub/Sub instead of a stream."""
        return self.major == LEGACY_BULL_VERSION and not self.cursor

    @property
    def wipes(self) -> list[Hole]:
        """The holes in which the queue was deleted or rolled back, along with its ID counter."""
        return [hole for hole in self.holes if hole.wipe in ("reset", "rollback")]

    @property
    def last_wipe_step(self) -> int:
        """The step of the last of `wipes`, or -1."""
        return max((hole.step for hole in self.wipes), default=-1)

    @property
    def was_reset(self) -> bool:
        """Whether the whole queue was deleted."""
        return any(hole.wipe == "reset" for hole in self.holes)

    @property
    def unmoved(self) -> int:
        """The number of omitted jobs that are unfinished and have had no event."""
        # A removed job may have been a finished one.
        moved = sum(state != "removed" for state in self.strays.values())
        return 0 if self.omitted is None else self.omitted - moved

    def is_blind_after(self, step: int) -> bool:
        """Return whether there is a blind hole after a step."""
        return any(hole.is_blind and hole.step > step for hole in self.holes)

    def get_held_fields(self, name: str, owner_id: str, serial: int) -> list[str]:
        """Return the fields of the job that was held behind a job with this deduplication ID."""
        held = self.held.get(name)
        if held and held.owner_id == owner_id and held.owner_serial in (serial, None):
            return held.fields
        return []
