"""Records the jobs of an open loss that need no restore: they were restored, requeued or have run.

The server has markers for them, but a flush erases those. Later exports protect these jobs, so
restoring them from the loss again could only repeat them.
"""

from bisect import bisect
from collections.abc import Iterable

from msgspec import Struct

from sturdis.model.bullmq.queues import Queue


class SettledJobs(Struct, frozen=True):
    """A set of one queue's jobs, which are numbered from 0 in the order of the loss's file."""

    queue: Queue
    bounds: tuple[int, ...] = ()
    """The start and the exclusive end of each run of numbers, in ascending order."""

    @classmethod
    def from_numbers(cls, queue: Queue, numbers: Iterable[int]) -> "SettledJobs":
        """Build the set from job numbers in ascending order."""
        bounds: list[int] = []
        for number in numbers:
            if bounds and bounds[-1] == number:
                bounds[-1] = number + 1
            else:
                bounds += (number, number + 1)
        return cls(queue, tuple(bounds))

    def __contains__(self, number: int) -> bool:
        return bisect(self.bounds, number) % 2 == 1

    def __bool__(self) -> bool:
        return bool(self.bounds)


def get_settled_jobs(sets: Iterable[SettledJobs] | None, queue: Queue) -> SettledJobs:
    """Return a queue's set, which is empty if `sets` has none."""
    return next((jobs for jobs in sets or () if jobs.queue == queue), SettledJobs(queue))
