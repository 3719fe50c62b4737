"""Re-read the data affected by events, and poll for changes to settings and schedulers."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from sturdis.access.bullmq.reader import to_fields
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.journal import capture
from sturdis.data.archive.exports.journal.capture import EventBatchesByQueue, QueueEventBatch
from sturdis.data.archive.exports.journal.edits import EditReader
from sturdis.data.archive.exports.journal.job_relations import JobRelations
from sturdis.data.archive.exports.journal.key_tracker import Company, NamedKeys
from sturdis.data.archive.exports.journal.schedulers import SchedulerTracker
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.records import ServerCounters
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, Reply, as_array, as_byte_strings, as_int

MAX_ACTIVE_JOBS = 200
"""How many of a queue's active jobs a poll reads again, if keys are not tracked."""


class ChangeReader:
    """Fills change log blocks with server data. Raises `RefusedError` if a read is denied.

    Args:
        new_block: Returns an empty block for a queue.
        store: Stores any additional blocks that the reader creates.
        on_unread: Called for each job that the server lacks the memory to send.
    """

    def __init__(
        self,
        new_block: Callable[[Queue], JournalBlock],
        store: Callable[[JournalBlock], None],
        on_unread: Callable[[], None],
    ) -> None:
        self._new_block = new_block
        self._store = store
        self._on_unread = on_unread
        self.relatives = JobRelations()
        self.edits = EditReader(new_block, store, on_unread, self.relatives)
        self._schedulers = SchedulerTracker()
        self.is_tracked = False
        self.polled: set[Queue] = set()
        """The queues whose settings and schedulers are known until their keys are named."""
        self.unscheduling: Collection[Queue] = ()
        """The queues in which tracking has just shown a `removeRepeatable`."""
        self._counters: dict[Queue, ServerCounters] = {}
        """For each Bull queue, the counters from before any tracked repeatable job vanished."""
        self._settings: dict[Queue, dict[str, str]] = {}
        self.last_ids: dict[Queue, int | None] = {}
        """The ID counter of each Bull queue, unless a flush or a restart may have reset it."""
        self._active: dict[Queue, set[str]] = defaultdict(set)

    def forget(self, queue: Queue) -> None:
        """Forget a queue that was deleted."""
        caches = (
            self._settings,
            self.last_ids,
            self._active,
            self._schedulers.due,
            self._counters,
        )
        for cache in caches:
            cache.pop(queue, None)
        self.polled.discard(queue)

    def forget_schedulers(self) -> None:
        """Keep the schedulers that a new server process lacks from counting as removed."""
        self._schedulers = SchedulerTracker()

    def read(self, masters: Masters, readings: EventBatchesByQueue) -> None:
        """Read all data that the events may have changed, and add it to the blocks."""
        for queue, reading in readings.items():
            # An obliterate starts with a pause. Tracking shows its last step too.
            if reading.block.gap or (reading.block.is_paused is not None and not self.is_tracked):
                self._counters.pop(queue, None)
                self.polled.discard(queue)
            active = self._active[queue]
            if reading.block.gap or reading.block.is_bull:
                active.clear()
            for change in reading.changes:
                (active.add if change.state == "active" else active.discard)(change.id)
        for conn, db, group in masters.group_by_location(readings):
            with keyspace.using_database(conn, db):
                self._read_database(conn, group)

    def _read_database(self, conn: RedisConnection, readings: EventBatchesByQueue) -> None:
        db = next(iter(readings.values())).block.db
        capture.read_lock_tokens(conn, readings)
        read_keys = set()
        for index, jobs in enumerate(capture.read_jobs(conn, readings, self._on_unread)):
            for job in jobs:
                read_keys.add(job.key)
                self.relatives.note(db, job.key, job.fields, job.parts.get("dependencies", ()))
            for reading in readings.values() if index else ():
                reading.flush_contents(self._store)
        self.relatives.read(conn, readings, read_keys)
        self._schedulers.read(conn, readings, {})

    def name_active_jobs(self, masters: Masters, names: Collection[Queue]) -> None:
        """Have the active jobs read again. Without tracking, any of them may have changed."""
        reads = {
            queue: [("LRANGE", queue.key("active"), 0, MAX_ACTIVE_JOBS - 1)] for queue in names
        }
        for queue, (reply,) in masters.execute_per_queue(reads).items():
            jobs = as_byte_strings(reply)
            self.edits.add_names(
                {queue: NamedKeys(dict.fromkeys(jobs, Company.NONE), {*jobs})}, are_due=True
            )

    def find_reset_queues(self, masters: Masters, names: Collection[Queue]) -> list[Queue]:
        """Return the Bull queues that a flush of an unknown database may have hit."""
        counters = read_id_counters(masters, names)
        # New jobs can take the counter past its old value, so a rise proves nothing.
        return [
            queue for queue in names if not 0 < (self.last_ids.get(queue) or 0) == counters[queue]
        ]

    def poll(
        self, masters: Masters, names: Collection[Queue], cursors: Mapping[Queue, str]
    ) -> dict[Queue, JournalBlock]:
        """Record removed schedulers and new parents, and return blocks for other changes."""
        probes = {
            queue: self._build_poll_commands(queue, is_bull=queue not in cursors) for queue in names
        }
        changed = {}
        parents = {}
        unwatched = {*names}.difference(cursors, self._counters)
        counters = live.read_counters(masters) if unwatched else None
        commands = {queue: [*probes[queue].values()] for queue in names}
        for queue, replies in masters.execute_per_queue(commands).items():
            replies_by_key = dict(zip(probes[queue], replies, strict=True))
            settings = to_fields(replies_by_key.get("meta"))
            if settings != self._settings.get(queue, {}):
                changed[queue] = self._new_block(queue)
                changed[queue].settings = settings or None
            self._compare_schedulers(masters, queue, replies_by_key["repeat"])
            if queue not in cursors:
                changed |= self._compare_counter(queue, as_int(replies_by_key["id"]))
                self._record_bull_removals(masters, queue)
            if jobs := self._find_new_parents(queue, replies_by_key.get("waiting-children")):
                # An id between the last event and the next one.
                moves = [Event(f"{cursors[queue]}-1", "waiting-children", job, {}) for job in jobs]
                parents[queue] = QueueEventBatch(self._new_block(queue), moves)
        if counters:
            self._counters |= dict.fromkeys(unwatched, counters)
        self.read(masters, parents)
        for reading in parents.values():
            self._store(reading.block)
        # Only now, so that a poll that fails leaves the changes to the next one.
        self._settings |= {queue: dict(block.settings or {}) for queue, block in changed.items()}
        self.last_ids |= {queue: block.last_id for queue, block in changed.items()}
        self.polled.update(names)
        return changed

    def _compare_counter(self, queue: Queue, last_id: int) -> dict[Queue, JournalBlock]:
        """Return a block with a Bull queue's ID counter, if that has changed."""
        before = self.last_ids.get(queue)
        has_fallen = self.is_tracked and last_id < (before or 0)
        if has_fallen:
            self.edits.forget_deletions([queue])
            self._schedulers.pop_vanished(queue)
        block = replace(self._new_block(queue), last_id=last_id, has_fallen=has_fallen)
        return {} if last_id == before else {queue: block}

    def _record_bull_removals(self, masters: Masters, queue: Queue) -> None:
        """Record `removeRepeatable`, which publishes nothing, if every loss is ruled out."""
        if self.is_tracked and queue in self._counters and queue not in self.unscheduling:
            return  # the names of a removal can still be on their way
        vanished = self._schedulers.pop_vanished(queue)
        if not (vanished and (before := self._counters.get(queue))):
            return
        last_id = read_id_counters(masters, [queue])[queue]
        now = self._counters[queue] = live.read_counters(masters)
        # An obliterate deletes the ID counter. If a new job has recreated it, there is a gap.
        if not last_id or _may_have_lost_keys(before, now):
            return
        block = self._new_block(queue)
        block.unscheduled += map(to_text, vanished)
        # As removed jobs, they can still be restored on request.
        jobs = (job for scheduler in vanished.items() for job in layout.next_job_ids(*scheduler))
        removals = [Event(f"{block.time_ms - 1}-0", "removed", job, {}) for job in jobs]
        self._store(QueueEventBatch(block, removals).block)

    def _build_poll_commands(self, queue: Queue, *, is_bull: bool) -> dict[str, Command]:
        probes: dict[str, Command] = {"repeat": ("ZCARD", queue.key("repeat"))}
        if is_bull:  # it also counts a job with a custom ID, and a duplicate
            probes["id"] = ("GET", queue.key("id"))
        else:
            probes["meta"] = ("HGETALL", queue.key("meta"))
            # In BullMQ 4, a running job begins to wait for its children without an event.
            if active := self._active[queue]:
                probes["waiting-children"] = ("ZMSCORE", queue.key("waiting-children"), *active)
        return probes

    def _find_new_parents(self, queue: Queue, scores: Reply) -> list[bytes]:
        pairs = zip(self._active[queue], as_array(scores), strict=False)
        return [to_bytes(job) for job, score in pairs if score is not None]

    def _compare_schedulers(self, masters: Masters, queue: Queue, number: Reply) -> None:
        has_same_count = number == len(self._schedulers.due.setdefault(queue, {}))
        if has_same_count and queue not in self.unscheduling:  # a new one can make up the count
            return
        reading = QueueEventBatch(self._new_block(queue))
        with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
            missing = self._schedulers.find_missing(conn, queue)
            self._schedulers.read(conn, {queue: reading}, {queue: missing})
        if missing:
            self._store(reading.block)


def read_id_counters(masters: Masters, names: Collection[Queue]) -> dict[Queue, int]:
    """Return the ID counter of each queue, or 0 if it has none."""
    replies = masters.execute_per_queue({queue: [("GET", queue.key("id"))] for queue in names})
    return {queue: as_int(last_id) for queue, (last_id,) in replies.items()}


def _may_have_lost_keys(before: ServerCounters, now: ServerCounters) -> bool:
    if not now.run_ids or now.run_ids != before.run_ids:
        return True
    return now.flushes_since(before) != 0 or now.evictions_since(before) != 0
