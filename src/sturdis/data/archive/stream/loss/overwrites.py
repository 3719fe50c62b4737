"""Track the jobs that new jobs will overwrite, because their queue's ID counter is too low.

An overwrite looks like any other add in the stream. So the jobs above the counter are listed once,
when the counter is deleted or set or a chain starts, and only writes to them are examined.
"""

import re
from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.deletions import DeletionDetector
from sturdis.data.archive.stream.loss.job_inventory import COMPLETED, JobInventory
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.replies import as_int

_PENDING_SUFFIXES = (b":wait", b":paused", b":delayed")

_COUNTER_WRITE_PATTERN = re.compile(rb"\r\n(?i:SET|DECR|DECRBY)\r\n\$\d+\r\n([^\r]+:id)\r\n")


def may_lower_counter(body: bytes, detector: DeletionDetector) -> bool:
    """Return whether a segment sets or decrements a queue's ID counter."""
    return any(detector.locate(match[1]) for match in _COUNTER_WRITE_PATTERN.finditer(body))


def iter_set_counters(
    writes: Iterable[WriteCommand], detector: DeletionDetector
) -> Iterator[tuple[Queue, int]]:
    """Yield each queue whose counter is set or decremented, and the lowest value it can have."""
    for db, name, args in writes:
        located = detector.locate(args[1]) if name in (b"SET", b"DECR", b"DECRBY") else None
        if located and located[1] == b"id" and (queue := queue_from_base(located[0], db or None)):
            yield queue, as_int(args[2]) if name == b"SET" else 0


class StrandedJob(Struct, frozen=True):
    """A new job that BullMQ deleted before it ran, in place of an older job with the same ID."""

    chain: str
    offset: int
    queue: Queue
    id: bytes
    timestamp: int


class JobsAboveCounter(Struct):
    """The generated IDs that are in use, and that a queue's counter will generate again."""

    queue: Queue
    ids: set[bytes]
    held_ids: dict[bytes, bytes] = {}
    """The reused ID of each job that `keepLastIfActive` holds back, by the key that stores it.

    BullMQ writes the job under that ID later, even if the counter has been raised since."""
    last_completed_id: int = 0
    """The highest ID of a completed job, whose removal would delete a new job with that ID."""
    unstarted: dict[bytes, int] = {}
    """The timestamp of each new job that may have reused an ID, until a worker starts it."""

    @property
    def is_at_risk(self) -> bool:
        """Whether a job can still be overwritten or stranded."""
        return bool(self.ids or self.held_ids or self.last_completed_id or self.unstarted)

    def clear(self) -> None:
        """Stop tracking the queue."""
        self.ids = set()
        self.held_ids = {}
        self.last_completed_id = 0
        self.unstarted = {}

    @classmethod
    def find(cls, inventory: JobInventory, queue: Queue, counter: int) -> "JobsAboveCounter":
        """List a queue's jobs above `counter`, including failed jobs, which can be retried."""
        held_ids = {
            key: job for key, job in inventory.iter_held_ids(queue) if as_int(job) > counter
        }
        at_risk = cls(queue, set(), held_ids)
        for job in (job for job in inventory.jobs(queue) if job.number > counter):
            if job.is_finished == COMPLETED:
                at_risk.last_completed_id = max(at_risk.last_completed_id, job.number)
            else:
                at_risk.ids.add(job.id)
        return at_risk

    def find_stranded(self, writes: Iterable[WriteCommand]) -> dict[bytes, int]:
        """Return the unstarted jobs that a worker or `clean` deletes in place of a finished job."""
        base = self.queue.key(b"")
        is_finishing = is_cancelled = has_finished_jobs = False
        deleted: set[bytes] = set()
        failed_parents: set[bytes] = set()
        for db, name, args in writes if self.unstarted else ():
            if db != (self.queue.db or 0):
                continue
            if name in DELETE_COMMANDS:
                deleted.update(key[len(base) :] for key in args[1:] if key.startswith(base))
            elif name == b"LREM" and args[1] == base + b"active":
                is_finishing = args[2] == b"-1"
            elif name == b"ZREM" and args[1] == base + b"waiting-children":
                failed_parents.update(args[2:])
            elif name == b"ZREM" and args[1] in (base + b"completed", base + b"failed"):
                has_finished_jobs = True
            elif name == b"XADD" and args[1] == base + b"events":
                is_cancelled |= b"removed" in args
            elif name in (b"LREM", b"ZREM") and args[1].endswith(_PENDING_SUFFIXES):
                is_cancelled = True  # Bull's `job.remove()` takes the ID out of every state
        is_retention = is_finishing or (has_finished_jobs and not is_cancelled)
        stranded = deleted - failed_parents if is_retention else ()
        return {job: self.unstarted[job] for job in stranded if job in self.unstarted}

    def apply(self, writes: Iterable[WriteCommand]) -> Iterator[tuple[bytes, int]]:
        """Forget jobs that are no longer at risk, and yield each reused ID and its timestamp."""
        base = self.queue.key(b"")
        held_ids = {*self.held_ids.values()}
        for db, name, args in writes:
            is_same_db = db == (self.queue.db or 0)
            if name == b"FLUSHALL" or (name == b"FLUSHDB" and is_same_db):
                self.clear()
            elif not is_same_db:
                continue
            elif name in DELETE_COMMANDS:
                for key in (key for key in args[1:] if key.startswith(base)):
                    self.held_ids.pop(key, None)
                    self._forget(key[len(base) :])
            elif name == b"SET" and args[1] == base + b"id" and args[2].isdigit():
                self.ids = {job for job in self.ids if int(job) > int(args[2])}
                if self.last_completed_id <= int(args[2]):
                    self.last_completed_id = 0
            elif name in (b"HSET", b"HMSET") and args[1].startswith(base + b"dn:"):
                if (
                    job := job_inventory.extract_hash_fields(name, args).get(b"jid", b"")
                ) in self.ids:
                    self.held_ids[args[1]] = job
            elif name in (b"HSET", b"HMSET") and args[1].startswith(base):
                job = args[1][len(base) :]
                is_tracked = job in self.ids or job in held_ids
                may_be_reused = is_tracked or 0 < as_int(job) <= self.last_completed_id
                if not (may_be_reused or job in self.unstarted):
                    continue
                fields = job_inventory.extract_hash_fields(name, args)
                timestamp = job_inventory.get_job_timestamp(fields)
                if is_tracked and timestamp is not None:
                    yield job, timestamp
                self._track_write(job, fields, timestamp)

    def _track_write(self, job: bytes, fields: Collection[bytes], timestamp: int | None) -> None:
        if timestamp is not None:
            self._forget(job)
            self.unstarted[job] = timestamp
        elif b"returnvalue" in fields and job in self.ids:
            self.ids.discard(job)
            self.last_completed_id = max(self.last_completed_id, int(job))
        if b"processedOn" in fields:
            self.unstarted.pop(job, None)

    def _forget(self, job: bytes) -> None:
        self.ids.discard(job)
        self.unstarted.pop(job, None)
        # Retention removes the oldest jobs first, and the counter reaches the lowest IDs first.
        if job == b"%d" % self.last_completed_id:
            self.last_completed_id = 0
