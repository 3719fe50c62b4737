"""Track the jobs that new jobs will overwrite, because their queue's ID counter is too low.

An overwrite looks like any other add in the stream. So the jobs above the counter are listed once,
when the counter is deleted or set or a chain starts, and only writes to them are examined.
"""

import re
from collections.abc import Iterable, Iterator

from msgspec import Struct

from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.deletions import DeletionDetector
from sturdis.data.archive.stream.loss.job_inventory import COMPLETED, JobInventory
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.replies import as_int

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


class JobsAboveCounter(Struct):
    """The generated IDs that are in use, and that a queue's counter will generate again."""

    queue: Queue
    ids: set[bytes]
    held_ids: dict[bytes, bytes] = {}
    """The reused ID of each job that `keepLastIfActive` holds back, by the key that stores it.

    BullMQ writes the job under that ID later, even if the counter has been raised since."""

    @property
    def is_at_risk(self) -> bool:
        """Whether a job can still be overwritten."""
        return bool(self.ids or self.held_ids)

    def clear(self) -> None:
        """Stop tracking the queue."""
        self.ids = set()
        self.held_ids = {}

    @classmethod
    def find(cls, inventory: JobInventory, queue: Queue, counter: int) -> "JobsAboveCounter":
        """List a queue's jobs above `counter`, including failed jobs, which can be retried."""
        jobs = (job for job in inventory.jobs(queue) if job.is_finished != COMPLETED)
        held_ids = {
            key: job for key, job in inventory.iter_held_ids(queue) if as_int(job) > counter
        }
        return cls(queue, {job.id for job in jobs if job.number > counter}, held_ids)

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
                self.ids -= {key[len(base) :] for key in args[1:] if key.startswith(base)}
                for key in args[1:]:
                    self.held_ids.pop(key, None)
            elif name == b"SET" and args[1] == base + b"id" and args[2].isdigit():
                self.ids = {job for job in self.ids if int(job) > int(args[2])}
            elif name in (b"HSET", b"HMSET") and args[1].startswith(base + b"dn:"):
                if (
                    job := job_inventory.extract_hash_fields(name, args).get(b"jid", b"")
                ) in self.ids:
                    self.held_ids[args[1]] = job
            elif name in (b"HSET", b"HMSET") and args[1].startswith(base):
                job = args[1][len(base) :]
                is_tracked = job in self.ids or job in held_ids
                fields = job_inventory.extract_hash_fields(name, args) if is_tracked else {}
                timestamp = job_inventory.get_job_timestamp(fields)
                if timestamp is not None:
                    yield job, timestamp
                if timestamp is not None or b"returnvalue" in fields:
                    self.ids.discard(job)
