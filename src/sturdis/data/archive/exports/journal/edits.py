"""Reads the jobs that have changed without an event, and finds the keys that were deleted.

A named key is due once the events up to its change have been read. A job that was read for an
event, or that has ended, is not read again.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from threading import Lock

from msgspec.structs import replace

from sturdis.access.bullmq import reader
from sturdis.access.local import clock
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, info
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal import capture
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.journal.job_relations import JobRelations, read_deduplication_keys
from sturdis.data.archive.exports.journal.key_tracker import MAX_NAMES, Company, NamedKeys
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.model.bullmq.changes import IDENTIFYING_FIELDS, JobChange
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text

REREAD_BYTES_PER_SECOND = 256 << 10
"""Shared by the jobs that keep changing, since each progress update or log line names a job."""

MAX_RESTORED_JOBS = 1_000
"""If a restore has written more jobs, they are left to the export that follows it."""

MAX_UNMARKED_SECONDS = 60.0
MIN_UNMARKED_JOBS = 300
"""Finished jobs get no marker. For this long, this many jobs in one read count as restored too."""

EXPLAINED_READS = 3
"""For how many reads a deletion explains missing keys, whose names can be late."""


class EditedJobs:
    """The jobs that an export must not copy from the one before it. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._times: dict[tuple[Queue, bytes], int] = {}
        self._is_complete = True

    def add(self, queue: Queue, job: bytes) -> None:
        """Note that a job has changed."""
        with self._lock:
            self._times[queue, job] = clock.now_ms()
        if len(self._times) > MAX_NAMES:
            self.add_all()

    def add_all(self) -> None:
        """Note that any job may have changed."""
        with self._lock:
            self._times, self._is_complete = {}, False

    @property
    def is_complete(self) -> bool:
        """Whether `add_all` was not called since the last `list_since`."""
        return self._is_complete

    def list_since(self, time_ms: int) -> dict[Queue, set[bytes]] | None:
        """Return the jobs since a time, or None for all jobs. Earlier ones are forgotten."""
        jobs = defaultdict(set)
        with self._lock:
            self._times = {job: ms for job, ms in self._times.items() if ms >= time_ms}
            for queue, job in self._times:
                jobs[queue].add(job)
            was_complete, self._is_complete = self._is_complete, True
        return jobs if was_complete else None


@dataclass
class _Deletions:
    """The keys that were found missing. The next read shows whether an event explains that."""

    jobs: dict[bytes, Company] = field(default_factory=dict)
    deduplication: set[bytes] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.jobs or self.deduplication)


@dataclass
class _QueueEdits:
    due: NamedKeys = field(default_factory=NamedKeys)
    fresh: NamedKeys = field(default_factory=NamedKeys)
    """The keys that were named during this read, and whose events may come with the next."""
    deletions: _Deletions = field(default_factory=_Deletions)
    reused: set[bytes] = field(default_factory=set)
    """The pending deduplication keys that a job can have taken just after their deletion."""
    cleaned: int = 0
    cleaned_reads: int = 0
    """For how many more reads the `cleaned` jobs can be among the missing ones."""
    restored_jobs: int = 0
    marked_at: float = -math.inf
    """How many jobs a restore has changed, and the monotonic time of its last marker."""
    digests: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """The fields of each job's last edit, and its logs and position."""
    not_before: dict[bytes, float] = field(default_factory=dict)
    """The monotonic time before which each job is not read again."""

    @property
    def has_work(self) -> bool:
        return bool(self.due or self.deletions or self.cleaned_reads)

    @property
    def pending_keys(self) -> set[bytes]:
        """The deduplication keys whose changes are yet to be recorded."""
        return self.due.deduplication | self.fresh.deduplication | self.deletions.deduplication

    def count_restored_jobs(self, now: float) -> int:
        """Return how many jobs the restore that has written the due jobs has written in all."""
        is_running = now - self.marked_at < MAX_UNMARKED_SECONDS
        if self.due.has_markers:
            self.marked_at = now
        elif not (is_running and len(self.due.jobs) >= MIN_UNMARKED_JOBS):
            return 0
        self.restored_jobs = len(self.due.jobs) + (self.restored_jobs if is_running else 0)
        return self.restored_jobs

    def forget_deletions(self) -> None:
        """Keep the keys that a bulk deletion has taken from looking like single removals."""
        self.deletions = _Deletions({}, self.deletions.deduplication & self.reused)
        for named in (self.due, self.fresh):
            named.jobs = dict.fromkeys(named.jobs, Company.NONE)
            named.deduplication &= self.reused


class EditReader:
    """Adds the changes without an event to the change log. The arguments are `ChangeReader`'s."""

    def __init__(
        self,
        new_block: Callable[[Queue], JournalBlock],
        store: Callable[[JournalBlock], None],
        on_unread: Callable[[], None],
        relatives: JobRelations,
    ) -> None:
        self._new_block = new_block
        self._store = store
        self._on_unread = on_unread
        self._relatives = relatives
        self._queues: dict[Queue, _QueueEdits] = defaultdict(_QueueEdits)
        self._evictions: dict[str, str | None] = {}
        self._eviction_reads = self._flush_reads = 0
        self._with_deletions: set[Queue] = set()
        self.edited_jobs = EditedJobs()
        self.marked_queues: set[Queue] = set()
        """The queues that a restore or a repair has written to. The caller empties it."""

    @property
    def has_work(self) -> bool:
        """Whether another read is due, even if nothing else changes."""
        return any(edits.has_work for edits in self._queues.values())

    def list_unconfirmed_queues(self) -> list[Queue]:
        """Return the queues whose deletions are recorded by the next read, unless it has a gap."""
        return [queue for queue, edits in self._queues.items() if edits.deletions]

    def add_names(self, named: Mapping[Queue, NamedKeys], *, are_due: bool) -> None:
        """Note changed keys. They are due if the events will be read after this call."""
        for queue, keys in named.items():
            edits = self._queues[queue]
            # A flush names no key.
            repeated = keys.deduplication if self.was_flushed_lately else edits.pending_keys
            edits.reused |= keys.reused | (keys.deduplication & repeated)
            (edits.due if are_due else edits.fresh).update(keys)
            if keys.has_markers:  # a restore adds jobs without an event
                edits.deletions = _Deletions()
                self.marked_queues.add(queue)
                self._report_possible_return(queue)

    def expect_flush(self) -> None:
        """Note that a database was flushed. One of the next reads shows whose it was."""
        self._flush_reads = EXPLAINED_READS

    @property
    def was_flushed_lately(self) -> bool:
        """Whether a database was flushed during this read, or just before it."""
        return self._flush_reads > 0

    def name_counters(self, queues: Collection[Queue]) -> None:
        """Have the next read poll these Bull queues."""
        for queue in queues:
            self._queues[queue].due.has_counter = True

    def take_queues_to_poll(self) -> dict[Queue, bool]:
        """Return `has_unscheduled` for each queue whose polled keys may have changed."""
        queues = {}
        for queue, edits in self._queues.items():
            due = edits.due
            if due.needs_poll or (due.has_counter and self._new_block(queue).is_bull):
                queues[queue] = due.has_unscheduled
            due.needs_poll = due.has_counter = due.has_unscheduled = False
        return queues

    def forget_deletions(self, queues: Collection[Queue] | None = None) -> None:
        """Drop the deletions that are not recorded yet, since they may be part of a loss."""
        for queue in self._queues.keys() if queues is None else self._queues.keys() & {*queues}:
            self._queues[queue].forget_deletions()

    def forget_queues(self, queues: Collection[Queue]) -> None:
        """Drop the names of queues whose events cannot be read."""
        for queue in queues:
            self._queues.pop(queue, None)

    def record_interruption(self, masters: Masters) -> None:
        """Record that names were missed. After a restart, deleted jobs may be back."""
        self._queues.clear()
        self.edited_jobs.add_all()
        self._evictions = {
            str(conn.address): budget.get_info(conn).get("evicted_keys")
            for conn in masters.conns.values()
        }
        for queue in [*self._with_deletions]:
            self._report_possible_return(queue)

    def _report_possible_return(self, queue: Queue) -> None:
        if queue in self._with_deletions:
            self._with_deletions.remove(queue)
            self._store(replace(self._new_block(queue), is_interrupted=True))

    def skip_explained(self, queue: Queue, reading: QueueEventBatch) -> None:
        """Drop the names that a queue's events account for. Call this once its jobs were read."""
        edits = self._queues[queue]
        if reading.block.gap:
            edits.forget_deletions()
        if reading.block.gap == "trimmed":  # the export that follows reads the whole queue
            edits.due.jobs, edits.fresh.jobs = {}, {}
        if reading.block.cleaned:
            edits.cleaned += reading.block.cleaned
            edits.cleaned_reads = EXPLAINED_READS
        for change in reading.changes:
            job = to_bytes(change.id)
            edits.deletions.jobs.pop(job, None)
            edits.digests.pop(job, None)
            # Bull retries a job without a message, and may already have.
            may_be_retried = reading.block.is_bull and change.state == "active"
            was_read = job in reading.read_ids and not may_be_retried
            if was_read or change.state in ("completed", "removed"):
                edits.not_before.pop(job, None)
                for named in (edits.due, edits.fresh):
                    # A new job's logs are not read.
                    if not (change.added and job in named.logs and job in reading.read_ids):
                        named.jobs.pop(job, None)
                        named.logs.discard(job)
            # Most jobs end before the next read. A retry can have been reported along with the add.
            elif may_be_retried or (change.state == "active" and job in edits.due.jobs):
                edits.fresh.jobs.setdefault(job, edits.due.jobs.pop(job, Company.NONE))
        for name in map(to_bytes, reading.block.keys):
            for keys in (edits.due, edits.fresh, edits.deletions):
                keys.deduplication.discard(name)

    def read(self, masters: Masters, *, finds_deletions: bool, is_urgent: bool) -> None:
        """Read the due keys. Call this once no earlier event is unread.

        Raises:
            RefusedError: The user lacks permission to read the jobs.
        """
        for queue, edits in self._queues.items():
            self._record_deletions(queue, edits)
        selected = {
            queue: named
            for queue, edits in self._queues.items()
            if (named := self._select_due(queue, edits, is_urgent=is_urgent))
        }
        for conn, db, group in masters.group_by_location(selected):
            with keyspace.using_database(conn, db):
                deletions = self._read_database(conn, group)
            if deletions and finds_deletions:
                self._hold_deletions(conn, deletions)
        for queue, edits in self._queues.items():
            if queue in selected:
                for job in selected[queue].jobs:
                    del edits.due.jobs[job]
                edits.due.deduplication = set()
            edits.due.has_markers = False
            edits.due.update(edits.fresh)
            edits.due.logs &= edits.due.jobs.keys()
            edits.fresh = NamedKeys()
            edits.reused &= edits.pending_keys
            edits.cleaned_reads = max(0, edits.cleaned_reads - 1)
            edits.cleaned = edits.cleaned if edits.cleaned_reads else 0
        self._eviction_reads -= 1
        self._flush_reads -= 1
        # An export follows or precedes an urgent read, and may have another version of any job.
        for queue, edits in [*self._queues.items()] if is_urgent else ():
            edits.digests, edits.not_before = {}, {}
            if not edits.has_work:
                del self._queues[queue]

    def _select_due(self, queue: Queue, edits: _QueueEdits, *, is_urgent: bool) -> NamedKeys:
        due, now = edits.due, time.monotonic()
        if edits.count_restored_jobs(now) > MAX_RESTORED_JOBS:
            for job in due.jobs:
                self.edited_jobs.add(queue, job)
            due.jobs, due.deduplication = {}, set()
            self._on_unread()
        # A job that was named again is read with the other jobs of that change.
        jobs = {
            job: company
            for job, company in due.jobs.items()
            if is_urgent or (job not in edits.fresh.jobs and edits.not_before.get(job, 0) <= now)
        }
        return NamedKeys(jobs, due.logs, {*due.deduplication})

    def _read_database(
        self, conn: RedisConnection, named: Mapping[Queue, NamedKeys]
    ) -> dict[Queue, _Deletions]:
        """Store the named keys that exist, and return the others."""
        jobs = _filter_existing(conn, b"", {queue: keys.jobs for queue, keys in named.items()})
        names = _filter_existing(
            conn, b"de:", {queue: named[queue].deduplication for queue in named}
        )
        batches = {queue: QueueEventBatch(self._new_block(queue)) for queue in named}
        for queue, job in jobs:
            batches[queue].changes.append(JobChange(to_text(job), "", "waiting"))
        unread: set[bytes] = set()
        logged = {queue.key(job) for queue in named for job in named[queue].logs}
        for queue, edits in capture.read_edits(conn, batches, logged, unread.add):
            self._store_edits(conn, queue, edits, batches[queue].block.front)
        read_deduplication_keys(conn, batches, dict.fromkeys(names, False))

        deletions = {}
        for queue, keys in named.items():
            batch = batches[queue]
            if batch.block.keys:
                self._store(replace(self._new_block(queue), keys=batch.block.keys))
            gone = _Deletions(
                {
                    job: company
                    for job, company in keys.jobs.items()
                    if job not in batch.read_ids and queue.key(job) not in unread
                },
                keys.deduplication - {*map(to_bytes, batch.block.keys)},
            )
            if gone:
                deletions[queue] = gone
            for job in (job for job in keys.jobs if queue.key(job) in unread) if unread else ():
                self.edited_jobs.add(queue, job)
        if unread:
            self._on_unread()
        return deletions

    def _store_edits(
        self, conn: RedisConnection, queue: Queue, read: Sequence[JobChange], front: Sequence[str]
    ) -> None:
        edits, changed = self._queues[queue], []
        # The jobs that were named again soon after their last read.
        busy_jobs = sum(
            len(other.due.jobs.keys() & other.digests.keys()) for other in self._queues.values()
        )
        for edit in read:
            job, fields = to_bytes(edit.id), edit.fields or {}
            logs = (edit.parts or {}).get("logs", ())
            seconds = sum(map(len, (*fields.values(), *logs))) / REREAD_BYTES_PER_SECOND
            edits.not_before[job] = time.monotonic() + seconds * max(1, busy_jobs)
            # Progress alone is not worth another copy of the job.
            digests = (
                hash(frozenset((fields | {"progress": ""}).items())),
                hash((edit.parts and (*logs,), edit.place, *front)),
            )
            last, edits.digests[job] = edits.digests.get(job), digests
            if last != digests:
                has_same_fields = last is not None and last[0] == digests[0]
                kept = {name: fields[name] for name in IDENTIFYING_FIELDS if name in fields}
                changed.append(replace(edit, fields=kept) if has_same_fields else edit)
                self.edited_jobs.add(queue, job)
        if changed:  # the block is dated last, so that an export has either it or the job
            block = replace(self._new_block(queue), edits=changed, front=front)
            self._relatives.read_released_children(conn, queue, block)
            self._store(block)

    def _hold_deletions(self, conn: RedisConnection, deletions: Mapping[Queue, _Deletions]) -> None:
        stats = info(conn, "stats")
        evictions = stats.get("evicted_keys") if isinstance(stats, Mapping) else None
        if evictions is None or evictions != self._evictions.get(str(conn.address)):
            self._evictions[str(conn.address)], self._eviction_reads = evictions, EXPLAINED_READS
        for queue, gone in deletions.items():
            edits = self._queues[queue]
            if self._eviction_reads > 0:
                gone.jobs = dict.fromkeys(gone.jobs, Company.NONE)
                gone.deduplication &= edits.reused
            edits.deletions = gone

    def _record_deletions(self, queue: Queue, edits: _QueueEdits) -> None:
        gone, edits.deletions = edits.deletions, _Deletions()
        if not gone:
            return
        block = self._new_block(queue)
        for job, company in gone.jobs.items():
            if job not in edits.due.jobs and job not in edits.fresh.jobs:
                (block.removed if company else block.deleted).append(to_text(job))
        block.has_traffic = block.is_bull and Company.TRAFFIC in gone.jobs.values()
        block.by_clean = edits.cleaned if block.removed else 0
        released = gone.deduplication - edits.due.deduplication
        if released:  # the queue is not idle, although none of its jobs has changed
            self.edited_jobs.add(queue, b"")
        self._with_deletions.add(queue)
        # Within one block, the deletion of its job would explain the change of a key.
        later = released & edits.reused if gone.jobs else set()
        self._store(replace(block, released=[*map(to_text, released - later)]))
        if later:
            self._store(replace(self._new_block(queue), released=[*map(to_text, later)]))


def _filter_existing(
    conn: RedisConnection, prefix: bytes, names: Mapping[Queue, Collection[bytes]]
) -> list[tuple[Queue, bytes]]:
    """Drop the pages of names in which no key exists, since retention deletes a key per job."""
    ordered = ((queue, [*names[queue]]) for queue in names)
    pages = [
        (queue, queue_names[start : start + reader.PAGE_SIZE])
        for queue, queue_names in ordered
        for start in range(0, len(queue_names), reader.PAGE_SIZE)
    ]
    commands = ((b"EXISTS", *(queue.key(prefix + name) for name in page)) for queue, page in pages)
    counts = zip(pages, execute_pipeline(conn, commands), strict=True)
    return [(queue, name) for (queue, page), count in counts if count for name in page]
