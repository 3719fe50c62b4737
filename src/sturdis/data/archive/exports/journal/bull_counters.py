"""Finds the deletion of a Bull queue, which publishes no message, by its ID counter."""

from collections.abc import Mapping

from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.live import read_counters
from sturdis.data.archive.exports.records import ServerCounters
from sturdis.model.bullmq.queues import Queue


class BullCounters:
    """The ID counter of each Bull queue, as of its last read."""

    def __init__(self) -> None:
        self.last_ids: dict[Queue, int] = {}
        self._reported_ids: dict[Queue, int] = {}
        self._export_counters = ServerCounters()
        self._paused: set[Queue] = set()
        """The queues that have published a pause, and no resume since."""

    def register_export(self, counters: ServerCounters, lost: Mapping[Queue, int]) -> None:
        """Note the counters of the queues whose losses an export has reported."""
        self._export_counters = counters
        self._paused -= lost.keys()
        self._reported_ids |= lost  # a restore need not bring a counter back up

    def advance(
        self,
        masters: Masters,
        queue: Queue,
        batch: QueueEventBatch,
        last_id: int,
        *,
        was_flushed: bool | None,
    ) -> bool:
        """Record a queue's counter, and return whether it was reset or set back during a batch.

        `was_flushed` tells whether key tracking has just reported a flush. It is None without it.
        """
        if batch.block.is_paused is not None:
            (self._paused.add if batch.block.is_paused else self._paused.discard)(queue)
        was_reset = self._was_reset(masters, queue, batch, last_id, was_flushed=was_flushed)
        self.last_ids[queue] = last_id
        if was_reset:
            self._paused.discard(queue)
        return was_reset

    def _was_reset(
        self,
        masters: Masters,
        queue: Queue,
        batch: QueueEventBatch,
        last_id: int,
        *,
        was_flushed: bool | None,
    ) -> bool:
        before = self.last_ids.get(queue, 0)
        if last_id < min(before, self._reported_ids.pop(queue, before)):
            return True
        # New jobs can take the counter past its old value before it is read.
        if not _has_only_new_ids(batch, last_id):
            return False
        if queue in self._paused:  # an obliterate deletes its own pause, without a message
            replies = masters.execute_per_queue({queue: [("EXISTS", queue.key("meta-paused"))]})
            if not any(replies[queue]):
                return True
        if sum(event.kind == "waiting" for event in batch.events) <= last_id - before:
            return False
        if was_flushed is None:
            return bool(read_counters(masters).flushes_since(self._export_counters))
        return was_flushed


def _has_only_new_ids(batch: QueueEventBatch, last_id: int) -> bool:
    """Return whether a counter may have started again. A promotion looks like an add, though."""
    added = {change.id for change in batch.changes if change.added}
    # A job with a custom ID raises the counter too.
    return {"1", "2"} <= added or 0 < last_id <= len(added)
