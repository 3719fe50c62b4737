"""Decides whether restored jobs that are gone have run, or were deleted again.

A restore's markers survive a drain and an obliterate. If the backup has missed both the restore and
that deletion, the markers alone would close the loss.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from sturdis.data.archive.losses import EventStreamSummary, RestoreMarkers, get_scheduler_prefix


class DeletionEvidence(Struct, frozen=True, kw_only=True):
    """What a queue shows about the time since its jobs were lost."""

    events: EventStreamSummary
    keeps_events: bool
    """Whether every run is known to write an event. Bull writes none."""
    has_counter_fallen: bool
    """Whether the ID counter is below the value to which the restore raised it."""

    def has_ended(self, job: bytes, timestamp: int) -> bool:
        """Return whether a restored job has finished or was removed, under either of its IDs."""
        return not self.events.ended.isdisjoint((job, b"%b-%d" % (job, timestamp)))

    def was_deleted(self, job: bytes, timestamp: int) -> bool:
        """Return whether a restored job that is gone was deleted, or its record of a run was."""
        if self.has_ended(job, timestamp):
            return False
        if self.has_counter_fallen:
            return True
        # Neither `clean` nor a scheduler that replaces its next job names the job in an event.
        may_be_unnamed = self.events.was_cleaned or bool(get_scheduler_prefix(job))
        return self.keeps_events and self.events.is_complete and not may_be_unnamed


def iter_written_jobs(marks: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int]]:
    """Return the marked jobs, without those that a restore skipped in favor of a newer job."""
    return RestoreMarkers().read(mark for mark in marks if mark[1] != b"replaced")
