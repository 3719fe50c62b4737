"""Tells which job an end belongs to, after a snapshot has brought back older jobs and IDs."""

from collections.abc import Collection
from typing import Literal

from msgspec import Struct

from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.model.bullmq.identity import list_job_ids, may_be_generated

Attribution = Literal["own", "none", "unknown"]


def date_snapshot(last_event_ms: int, *, is_earlier_stream: bool) -> int:
    """Return the highest timestamp that a job in a snapshot can have, or 0 if it has no events.

    A job can seem newer than its event, unless the queue was deleted after the snapshot.
    """
    return last_event_ms and last_event_ms + (0 if is_earlier_stream else MAX_CLOCK_SKEW_MS)


class LaterEnds(Struct, frozen=True, kw_only=True):
    """The jobs that have ended since a gap began, and the snapshot that they came from."""

    ids: Collection[bytes] = ()
    """The IDs that have ended without having been added since."""
    held: Collection[bytes] = ()
    """The IDs that the snapshot still holds back. The server adds those jobs itself."""
    last_event_ms: int = 0
    """The time of the snapshot's last event, or 0 if the server has not gone back to one."""
    is_earlier_stream: bool = False
    """Whether that was before the oldest known event from before the gap."""
    was_deleted: bool = False
    """Whether a deletion of the queue explains that, and not trimming."""
    created_ms: int = 0
    """When the snapshot's events began, if a restore may have added older jobs since."""
    restored: Collection[tuple[bytes, int]] = ()
    """The ID and timestamp of each job that the server marks as restored."""
    unrestored: Collection[tuple[bytes, int]] = ()
    """The jobs that were marked before the gap, and no longer are."""

    def attribute(self, job: bytes, timestamp: int) -> Attribution:
        """Return whether one of the ends is that of a job from before the gap."""
        if job in self.held:
            return "own"
        original, renamed = list_job_ids(job, timestamp)
        # A snapshot from between a drain and the restore can have the job's ID without its data.
        may_lack_data = (original, timestamp) in self.unrestored and not self.is_earlier_stream
        if may_lack_data and job == original and job in self.ids:
            return "unknown"
        if not self.last_event_ms:
            return "own" if job in self.ids else "none"
        if renamed in self.ids:
            return "own"
        if original not in self.ids:
            return "none"
        if (original, timestamp) in self.restored:
            return "own" if job == original else "unknown"
        return self._compare_times(original, timestamp)

    def _compare_times(self, job: bytes, timestamp: int) -> Attribution:
        is_earlier = self.is_earlier_stream
        # Only a deletion lets the counter give the same ID to two jobs.
        may_be_reused = is_earlier or not may_be_generated(job)
        newest_ms = date_snapshot(self.last_event_ms, is_earlier_stream=is_earlier)
        if may_be_reused and timestamp > newest_ms:
            return "none" if is_earlier and self.was_deleted else "unknown"
        # The snapshot can be from between the job's loss and its restore.
        oldest_ms = self.created_ms - (MAX_CLOCK_SKEW_MS if is_earlier else 0)
        return "unknown" if timestamp < oldest_ms else "own"
