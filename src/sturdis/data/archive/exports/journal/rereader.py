"""Re-read the data affected by events, and poll for changes that emit no event."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

from sturdis.access.bullmq.reader import to_fields
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal import capture
from sturdis.data.archive.exports.journal.capture import Reading, Readings
from sturdis.data.archive.exports.journal.relatives import Relatives
from sturdis.data.archive.exports.journal.schedulers import Schedulers
from sturdis.data.archive.exports.journal.segments import Block
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Command, Reply, array


class Rereader:
    """Fills change log blocks with server data. Raises `RefusedError` if a read is denied.

    Args:
        new_block: Returns an empty block for a queue.
        store: Stores any additional blocks that the reader creates.
        on_unread: Called for each job that the server lacks the memory to send.
    """

    def __init__(
        self,
        new_block: Callable[[Queue], Block],
        store: Callable[[Block], None],
        on_unread: Callable[[], None],
    ) -> None:
        self._new_block, self._store, self._on_unread = new_block, store, on_unread
        self.relatives, self._schedulers = Relatives(), Schedulers()
        self._settings: dict[Queue, dict[str, str]] = {}
        self._active: dict[Queue, set[str]] = defaultdict(set)

    def forget(self, queue: Queue) -> None:
        """Forget a queue that was deleted."""
        for known in (self._settings, self._active, self._schedulers.due):
            known.pop(queue, None)

    def read(self, masters: Masters, readings: Readings) -> None:
        """Read all data that the events may have changed, and add it to the blocks."""
        for queue, reading in readings.items():
            active = self._active[queue]
            if reading.block.gap or reading.block.is_of_bull:
                active.clear()
            for change in reading.changes:
                (active.add if change.state == "active" else active.discard)(change.id)
        for link, db, group in masters.by_location(readings):
            with keyspace.selected(link, db):
                self._read_database(link, group)

    def _read_database(self, link: Link, readings: Readings) -> None:
        db, read = next(iter(readings.values())).block.db, set()
        for number, jobs in enumerate(capture.read_jobs(link, readings, self._on_unread)):
            for job in jobs:
                read.add(job.key)
                self.relatives.note(db, job.key, job.fields, job.parts.get("dependencies", ()))
            for reading in readings.values() if number else ():
                reading.store_contents(self._store)
        self.relatives.read(link, readings, read)
        self._schedulers.read(link, readings, {})

    def poll(
        self, masters: Masters, names: Collection[Queue], cursors: Mapping[Queue, str]
    ) -> dict[Queue, Block]:
        """Store removed schedulers and new parents. Return the blocks of changed settings."""
        probes = {queue: self._probes(queue, is_bull=queue not in cursors) for queue in names}
        changed, parents = {}, {}
        commands = {queue: [*probes[queue].values()] for queue in names}
        for queue, replies in masters.ask(commands).items():
            reply_of = dict(zip(probes[queue], replies, strict=True))
            settings = to_fields(reply_of.get("meta"))
            if settings != self._settings.get(queue, {}):
                self._settings[queue], changed[queue] = settings, self._new_block(queue)
                changed[queue].settings = settings or None
            self._compare_schedulers(masters, queue, reply_of["repeat"])
            if jobs := self._new_parents(queue, reply_of.get("waiting-children")):
                # An id between the last event and the next one.
                moves = [Event(f"{cursors[queue]}-1", "waiting-children", job, {}) for job in jobs]
                parents[queue] = Reading(self._new_block(queue), moves)
        self.read(masters, parents)
        for reading in parents.values():
            self._store(reading.block)
        return changed

    def _probes(self, queue: Queue, *, is_bull: bool) -> dict[str, Command]:
        probes: dict[str, Command] = {"repeat": ("ZCARD", queue.key("repeat"))}
        if not is_bull:
            probes["meta"] = ("HGETALL", queue.key("meta"))
            # In BullMQ 4, a running job begins to wait for its children without an event.
            if active := self._active[queue]:
                probes["waiting-children"] = ("ZMSCORE", queue.key("waiting-children"), *active)
        return probes

    def _new_parents(self, queue: Queue, scores: Reply) -> list[bytes]:
        pairs = zip(self._active[queue], array(scores), strict=False)
        return [to_bytes(job) for job, score in pairs if score is not None]

    def _compare_schedulers(self, masters: Masters, queue: Queue, number: Reply) -> None:
        if number == len(self._schedulers.due.setdefault(queue, {})):
            return
        reading = Reading(self._new_block(queue))
        with keyspace.selected(link := masters.link_of(queue), queue.db):
            missing = self._schedulers.missing(link, queue)
            self._schedulers.read(link, {queue: reading}, {queue: missing})
        if missing:
            self._store(reading.block)
