"""Decides whether restored jobs that are gone have run, or were deleted again.

A restore's markers survive a drain and an obliterate. If the backup has missed both the restore and
that deletion, the markers alone would close the loss.
"""

import re
from collections.abc import Iterable, Iterator

from msgspec import Struct

from sturdis.data.archive.records.losses import EventId, EventStreamSummary, RestoreMarkers
from sturdis.model.bullmq.identity import get_scheduler_prefix, list_job_ids

_POSITION_FIELD = re.compile(rb"after (\d+)-(\d+)@.+")
_RENAMED_FIELD = re.compile(rb"renamed (\d+)@(\d+)@.+")


class RestorePlacement(Struct, frozen=True):
    """What jobs.lua records to tell a restored job's events from those of a job with its ID."""

    positions: frozenset[EventId] = frozenset()
    """The queue's last event before each batch. 0.6.0 recorded none."""
    renamed: frozenset[tuple[bytes, int]] = frozenset()
    """The ID and timestamp of each job that got a new ID."""

    @classmethod
    def parse(cls, marks: Iterable[tuple[bytes, bytes]]) -> "RestorePlacement":
        """Read the placement from the fields of a queue's restore markers."""
        positions = set[EventId]()
        renamed = set()
        for name, value in (mark for mark in marks if mark[1] in (b"yes", b"no")):
            if match := _POSITION_FIELD.fullmatch(name):
                positions.add((int(match[1]), int(match[2])))
            elif value == b"yes" and (match := _RENAMED_FIELD.fullmatch(name)):
                renamed.add((match[1], int(match[2])))
        return cls(frozenset(positions), frozenset(renamed))


class DeletionEvidence(Struct, frozen=True, kw_only=True):
    """What a queue shows about the time since its jobs were lost."""

    events: EventStreamSummary
    placement: RestorePlacement
    keeps_events: bool
    """Whether every run is known to write an event. Bull writes none."""
    has_counter_fallen: bool
    """Whether the ID counter is below the value to which the restore raised it."""
    dangling: frozenset[bytes] = frozenset()
    """The IDs that a state lists, although they have no job."""

    def has_ended(self, job: bytes, timestamp: int) -> bool:
        """Return whether a restored job has finished or was removed, under either of its IDs."""
        if b"%b-%d" % (job, timestamp) in self.events.ends:
            return True
        if (job, timestamp) in self.placement.renamed:
            return False
        # A job that was added before the restore was gone by then, since its ID was free.
        return any(
            not end.added or any(end.added <= at < end.ended for at in self.placement.positions)
            for end in self.events.ends.get(job, ())
        )

    def may_have_ended(self, job: bytes, timestamp: int) -> bool:
        """Like `has_ended`, but without a placement, any end under the job's ID may be its own."""
        if self._is_dangling(job, timestamp):
            return False
        is_ambiguous = not (self.placement.positions or self.has_counter_fallen)
        return self.has_ended(job, timestamp) or (is_ambiguous and job in self.events.ends)

    def was_deleted(self, job: bytes, timestamp: int) -> bool:
        """Return whether a restored job that is gone was deleted, or its record of a run was."""
        if self.may_have_ended(job, timestamp):
            return False
        if self.has_counter_fallen or self._is_dangling(job, timestamp):
            return True
        # A scheduler replaces its next job without an event.
        return self.keeps_events and self.events.is_complete and not get_scheduler_prefix(job)

    def _is_dangling(self, job: bytes, timestamp: int) -> bool:
        return not self.dangling.isdisjoint(list_job_ids(job, timestamp))


def iter_written_jobs(marks: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int]]:
    """Return the marked jobs, without those that a restore skipped in favor of a newer job."""
    return RestoreMarkers().read(mark for mark in marks if mark[1] != b"replaced")
