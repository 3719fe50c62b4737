"""Track the jobs that new jobs will overwrite, because their queue's ID counter is too low.

An overwrite looks like any other add in the stream. So the jobs above the counter are listed once,
when the counter is deleted or a chain starts, and only writes to those jobs are examined.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.job_inventory import COMPLETED, JobInventory
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand
from sturdis.model.bullmq.queues import Queue


class JobsAboveCounter(Struct):
    """The generated IDs that are in use, and that a queue's counter will generate again."""

    queue: Queue
    ids: set[bytes]

    @classmethod
    def find(cls, inventory: JobInventory, queue: Queue, counter: int) -> "JobsAboveCounter":
        """List a queue's jobs above `counter`, including failed jobs, which can be retried."""
        jobs = (job for job in inventory.jobs(queue) if job.is_finished != COMPLETED)
        return cls(queue, {job.id for job in jobs if job.number > counter})

    def apply(self, writes: Iterable[WriteCommand]) -> Iterator[tuple[bytes, int]]:
        """Forget jobs that are no longer at risk, and yield each reused ID and its timestamp."""
        base = self.queue.key(b"")
        for db, name, args in writes:
            is_same_db = db == (self.queue.db or 0)
            if name == b"FLUSHALL" or (name == b"FLUSHDB" and is_same_db):
                self.ids.clear()
            elif not is_same_db:
                continue
            elif name in DELETE_COMMANDS:
                self.ids -= {key[len(base) :] for key in args[1:] if key.startswith(base)}
            elif name == b"SET" and args[1] == base + b"id" and args[2].isdigit():
                self.ids = {job for job in self.ids if int(job) > int(args[2])}
            elif name in (b"HSET", b"HMSET") and args[1].startswith(base):
                job = args[1][len(base) :]
                fields = job_inventory.extract_hash_fields(name, args) if job in self.ids else {}
                timestamp = job_inventory.get_job_timestamp(fields)
                if timestamp is not None:
                    yield job, timestamp
                if timestamp is not None or b"returnvalue" in fields:
                    self.ids.remove(job)
