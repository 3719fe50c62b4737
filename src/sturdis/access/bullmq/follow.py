"""Follows the events of multiple queues (read-only) and reports any gaps.

Each read takes two commands (per slot in a Redis Cluster), plus one to measure each busy stream.
The commands are pipelined, so additional queues do not add round trips.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import compress
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.local import clock
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    ReplyTooLargeError,
    execute_pipeline,
)
from sturdis.access.redis.masters import Masters
from sturdis.errors import TargetError
from sturdis.model import slots
from sturdis.model.bullmq.events import Event, parse, parse_published, previous_stream_id
from sturdis.model.bullmq.n8n import ExecutionOutcomes
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, ErrorReply, Reply, as_array, as_int

MAX_EVENTS_PER_READ = 10_000
"""Event limit per read across all queues. May be exceeded with hundreds of busy queues."""

MIN_EVENTS_PER_QUEUE = 50

PUBSUB_RESERVE_BYTES = 768 << 10
"""Memory reserved for unread Bull messages, which include return values and errors."""

EventGapReason = events.StreamGapReason | Literal["unsubscribed"]

ExecutionsByQueue = dict[Queue, ExecutionOutcomes]


class EventBatch(Struct, frozen=True):
    """A batch of new events from one queue."""

    queue: Queue
    events: Sequence[Event]
    gap: EventGapReason = ""
    """The reason events may be missing before this batch, or empty if there is no gap."""
    cursor: str = ""
    """The event id after which the next read continues."""
    has_more: bool = False
    """Whether more events are likely to be available immediately."""


class EventFollower(AbstractContextManager["EventFollower"]):
    """Tracks a cursor into each queue's event stream across reconnects.

    For Bull queues, it holds a subscription on each master, which the server drops if it goes
    unread for too long. Methods raise `TargetError` if the server does not respond, and
    `RefusedError` if it rejects a command. A failed read does not advance any cursor.

    Args:
        by_slot: Whether the masters passed in are individual Redis Cluster nodes.
        executions: As for `Subscription`.
    """

    def __init__(
        self, *, by_slot: bool = False, executions: ExecutionsByQueue | None = None
    ) -> None:
        self._executions = executions
        self._by_slot = by_slot
        self.cursors: dict[Queue, str] = {}
        """The last event ID read from each stream, or an empty string for an empty stream."""
        self._unverified: set[Queue] = set()
        self.emptied: set[Queue] = set()
        """Streams that were fully trimmed. Their later events are only detected after
        `schedule_gap_check`."""
        self._bull_queues: dict[Queue, str | None] = {}
        """The Bull queues, each with the address of its Pub/Sub connection, or None."""
        self.refused: dict[Queue, str] = {}
        """The error for each Bull queue whose subscription was denied. Other queues are unaffected.
        """
        self.unread: dict[Queue, str] = {}
        """The reason each queue was skipped in the last read (low memory or missing permissions).
        """
        self.interrupted: set[Queue] = set()
        """The Bull queues whose subscription was lost. Their gap is reported once it has ended."""
        self._subscriptions: dict[str, Subscription] = {}

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the Pub/Sub connections. The next read reopens those that are needed."""
        for address in [*self._subscriptions]:
            self._unsubscribe(address)

    @property
    def queues(self) -> set[Queue]:
        """All followed BullMQ and Bull queues."""
        return {*self.cursors, *self._bull_queues}

    @property
    def skipped(self) -> dict[Queue, str]:
        """Why each queue that is `refused` or `unread` is not being read."""
        return self.refused | self.unread

    def follow(self, queue: Queue, cursor: str = "") -> None:
        """Follow a BullMQ queue after the event `cursor`, or from its first event."""
        self._bull_queues.pop(queue, None)
        self.cursors[queue] = cursor
        self._unverified.add(queue)

    def subscribe(self, queue: Queue) -> None:
        """Subscribe to a Bull queue, starting with the next read."""
        self.cursors.pop(queue, None)
        self._bull_queues.setdefault(queue, None)

    def is_subscribed(self, queue: Queue) -> bool:
        """Return whether a queue is followed as a Bull queue."""
        return queue in self._bull_queues

    def forget(self, queue: Queue) -> None:
        """Stop following a queue."""
        self.cursors.pop(queue, None)
        self._bull_queues.pop(queue, None)
        self.emptied.discard(queue)
        self.refused.pop(queue, None)

    def schedule_gap_check(self, names: Collection[Queue] | None = None) -> None:
        """Check the given streams (default: all) for gaps on the next read, even if idle.

        Otherwise, a deleted stream is not detected until its next event arrives.
        """
        self._unverified.update(self.cursors if names is None else names)

    def has_messages(self) -> bool:
        """Return whether any Bull messages are pending, without sending a command."""
        return any(conn.has_pending_reply() for conn in self.subscriptions)

    @property
    def subscriptions(self) -> list[RedisConnection]:
        """The Pub/Sub connections for Bull queues."""
        return [subscription.conn for subscription in self._subscriptions.values()]

    def read(self, masters: Masters) -> list[EventBatch]:
        """Return the new events and gaps of each queue that has any, without waiting."""
        batches = []
        self.unread = {}
        self._by_slot |= masters.is_cluster
        for conn, db, cursors in masters.group_by_location(self.cursors):
            with keyspace.using_database(conn, db):
                batches += self._read_streams(conn, [*cursors])
        self._renew_subscriptions(masters)
        published = self._read_published()
        for batch in batches:
            self.cursors[batch.queue] = batch.cursor
        self._unverified = {*self.unread}
        return [*batches, *published]

    def group_by_slot(self, names: Iterable[Queue]) -> list[list[Queue]]:
        """Split a database's queues into groups that can each be read with a single XREAD."""
        by_slot: dict[int, list[Queue]] = defaultdict(list)
        for queue in names:
            by_slot[slots.get_key_slot(queue.key("events")) if self._by_slot else 0].append(queue)
        return [*by_slot.values()]

    def _read_streams(self, conn: RedisConnection, names: list[Queue]) -> list[EventBatch]:
        queues_to_read = names
        if budget.reply_limits(conn).fits_any_item:
            new_entries = self._xread(conn, self.group_by_slot(names), self.cursors, 1)
            queues_to_read = [
                queue for queue in names if queue in new_entries or queue in self._unverified
            ]
        if not queues_to_read:
            return []
        # Re-read the last event. If it still exists, no later events have been trimmed.
        starts = {queue: previous_stream_id(self.cursors[queue]) for queue in queues_to_read}
        limit = max(
            MIN_EVENTS_PER_QUEUE, min(events.PAGE_SIZE, MAX_EVENTS_PER_READ // len(queues_to_read))
        )
        replies = self._xread(conn, self.group_by_slot(queues_to_read), starts, limit)
        batches = []
        for queue in queues_to_read:
            if queue in self.unread:
                continue
            try:
                if replies.get(queue) is budget.REPLY_TOO_LARGE:
                    batch = self._read_in_pages(conn, queue, limit)
                else:
                    entries = parse(replies.get(queue))
                    batch = self._build_batch(conn, queue, entries)
                    batch = replace(batch, has_more=len(entries) == limit)
            except ReplyTooLargeError as error:
                self.unread[queue] = str(error)
                continue
            if batch.events or batch.gap:
                batches.append(batch)
        return self._add_later_pages(conn, batches, limit)

    def _add_later_pages(
        self, conn: RedisConnection, first_pages: list[EventBatch], limit: int
    ) -> list[EventBatch]:
        """Read ahead in busy streams, before the caller's work on a page lets them be trimmed."""
        batches = {batch.queue: batch for batch in first_pages}
        behind = [batch.queue for batch in first_pages if batch.has_more]
        while behind and _has_room(batches.values(), limit * len(behind)):
            starts = {queue: previous_stream_id(batches[queue].cursor) for queue in behind}
            replies = self._xread(conn, self.group_by_slot(behind), starts, limit)
            behind = []
            for queue in starts:
                batch, page = batches[queue], parse(replies.get(queue))
                if page and page[0].id == batch.cursor:  # or else the next read reports why not
                    has_more = len(page) == limit
                    joined = [*batch.events, *page[1:]]
                    batches[queue] = EventBatch(queue, joined, batch.gap, page[-1].id, has_more)
                    behind += [queue] * has_more
        return [*batches.values()]

    def _xread(
        self,
        conn: RedisConnection,
        groups: list[list[Queue]],
        cursors: dict[Queue, str],
        limit: int,
    ) -> dict[Queue, Reply]:
        """Return each stream's entries after its cursor, if any, or else `REPLY_TOO_LARGE`."""
        commands = [build_xread(group, cursors, "COUNT", limit) for group in groups]
        if limit == 1:  # measuring these would take a command for each idle queue
            replies: Sequence[Reply] = budget.send(conn, commands)
        else:
            replies = budget.call_all(conn, commands, is_divisible=True)
        entries: dict[Queue, Reply] = {}
        one_by_one: list[list[Queue]] = []
        for group, reply in zip(groups, replies, strict=True):
            if not isinstance(reply, ErrorReply):
                names = {queue.key(b"events"): queue for queue in group}
                for stream in as_array(reply):
                    match stream:
                        case (bytes(key), stream_entries):
                            entries[names[key]] = stream_entries
            elif len(group) > 1:
                # Either there is a cluster behind a proxy, or a key is too large or is not a
                # stream.
                self._by_slot |= "CROSSSLOT" in reply.text
                one_by_one += ([queue] for queue in group)
            elif reply is budget.REPLY_TOO_LARGE:
                entries[group[0]] = reply
            # Access is denied to the key, not the command.
            elif "permissions to access" in reply.text:
                self.unread[group[0]] = f"the server rejected XREAD: {reply.text}"
            elif not reply.text.startswith("WRONGTYPE"):
                raise RefusedError(
                    f"the server rejected XREAD: {reply.text}", server_text=reply.text
                )
        return entries | self._xread(conn, one_by_one, cursors, limit) if one_by_one else entries

    def _read_in_pages(self, conn: RedisConnection, queue: Queue, limit: int) -> EventBatch:
        remaining = events.read_range(
            conn, queue, verb="XRANGE", first=self.cursors[queue] or "-", last="+"
        )
        entries = events.take_batch(remaining, limit)
        has_more = next(remaining, None) is not None
        batch = replace(self._build_batch(conn, queue, entries), has_more=has_more)
        # Unlike one XREAD, pages can miss events that are trimmed or deleted between them.
        if batch.events and not (batch.gap or events.has_events(conn, queue, entries[0].id)):
            gap = events.read_extent(conn, queue).classify_gap(entries[0].id)
            return replace(batch, gap=gap)
        return batch

    def _build_batch(self, conn: RedisConnection, queue: Queue, entries: list[Event]) -> EventBatch:
        cursor = self.cursors[queue]
        self.emptied.discard(queue)
        if entries and entries[0].id == cursor:
            return EventBatch(queue, entries[1:], cursor=entries[-1].id)
        extent = events.read_extent(conn, queue)
        gap = extent.classify_gap(cursor)
        if extent.last and not (entries or extent.first):  # all events were trimmed
            self.emptied.add(queue)
            return EventBatch(queue, (), "" if extent.last == cursor else gap, extent.last)
        if not (entries or cursor):
            return EventBatch(queue, ())
        if entries:
            is_whole = not cursor and (gap == "reset" or _is_too_short_to_trim(conn, queue, extent))
            return EventBatch(queue, entries, "" if is_whole else gap, entries[-1].id)
        if gap != "rollback":
            return EventBatch(queue, (), gap)
        return EventBatch(queue, (), gap, events.read_last_id(conn, queue, cursor))

    def _renew_subscriptions(self, masters: Masters) -> None:
        for queue, address in self._bull_queues.items():
            if queue in self.refused:
                continue
            if not can_subscribe(conn := masters.get_connection(queue)):
                self.unread[queue] = str(ReplyTooLargeError(("PSUBSCRIBE", queue.key("*"))))
                self._unsubscribe(str(conn.address))
            elif address != str(conn.address):
                self._subscribe(queue, conn)

    def _read_published(self) -> list[EventBatch]:
        received: dict[Queue, list[Event]] = defaultdict(list)
        for address, subscription in [*self._subscriptions.items()]:
            try:
                for queue, event in subscription.receive():
                    received[queue].append(event)
            except TargetError:
                self._unsubscribe(address)
        batches = []
        for queue, is_subscribed in self._bull_queues.items():
            # Report the gap only after it ends, so that the next export covers the whole gap.
            if is_subscribed and queue in self.interrupted:
                self.interrupted.discard(queue)
                batches.append(EventBatch(queue, received[queue], "unsubscribed"))
            elif received[queue]:
                batches.append(EventBatch(queue, received[queue]))
        return batches

    def _subscribe(self, queue: Queue, conn: RedisConnection) -> None:
        address = str(conn.address)
        if self._bull_queues[queue] is not None:  # its master has changed
            self.interrupted.add(queue)
        try:
            if address not in self._subscriptions:
                self._subscriptions[address] = Subscription(
                    RedisConnection(conn.address), self._executions
                )
            self._subscriptions[address].add(queue)
        except TargetError:
            self._unsubscribe(address)
            raise
        except RefusedError as error:
            if error.is_temporary:  # the next read subscribes again, and reports the gap
                self._unsubscribe(address)
                self.interrupted.add(queue)
            else:
                self.refused[queue] = str(error)
            return
        self._bull_queues[queue] = address

    def _unsubscribe(self, address: str) -> None:
        if subscription := self._subscriptions.pop(address, None):
            subscription.conn.close()
        for queue in self._bull_queues:
            if self._bull_queues[queue] == address:
                self._bull_queues[queue] = None
                self.interrupted.add(queue)


def _has_room(batches: Iterable[EventBatch], more_events: int) -> bool:
    """Return whether one read can take more events."""
    read = [event for batch in batches for event in batch.events]
    fits = len(read) + more_events <= MAX_EVENTS_PER_READ
    return fits and sum(map(events.get_event_size, read)) < events.MAX_BATCH_BYTES


def _is_too_short_to_trim(conn: RedisConnection, queue: Queue, extent: events.StreamExtent) -> bool:
    """Return whether a stream is below its length limit, on servers without `entries-added`."""
    if extent.added is not None:
        return False
    reads = [("XLEN", queue.key("events")), ("HGET", queue.key("meta"), "opts.maxLenEvents")]
    length, limit = map(as_int, execute_pipeline(conn, reads))
    return length < limit


def build_xread(
    names: Sequence[Queue], cursors: Mapping[Queue, str], *options: str | int
) -> Command:
    """Build an XREAD command for the events after each queue's cursor."""
    streams = [queue.key(b"events") for queue in names]
    return ("XREAD", *options, "STREAMS", *streams, *(cursors[queue] or "0-0" for queue in names))


def can_subscribe(conn: RedisConnection) -> bool:
    """Return whether the server has enough free memory for Bull messages of unknown size."""
    return budget.reply_limits(conn).item >= PUBSUB_RESERVE_BYTES


def find_shared_channels(conn: RedisConnection, queues: Sequence[Queue]) -> set[Queue]:
    """Return the Bull queues whose name is also used in another database.

    Pub/Sub ignores databases, so the events of such queues cannot be told apart.
    """
    shared: set[Queue] = set()
    for db in keyspace.list_databases(conn) if queues else ():
        if others := [queue for queue in queues if queue.db != db]:
            with suppress(RefusedError), keyspace.using_database(conn, db):
                counters = execute_pipeline(conn, [("EXISTS", queue.key("id")) for queue in others])
                shared.update(compress(others, counters))
    return shared


class Subscription:
    """A Pub/Sub connection subscribed to the channels of one or more Bull queues.

    Args:
        conn: A connection that is used for nothing else.
        executions: Where to track n8n's outcomes, in order to report a failed execution as a failed
            job. A backup omits this, since it needs the job's state in Redis.
    """

    def __init__(self, conn: RedisConnection, executions: ExecutionsByQueue | None = None) -> None:
        self.conn = conn
        self._executions = executions
        self._queues: dict[bytes, list[Queue]] = defaultdict(list)
        """The queues by channel pattern. Same-named queues in several databases share one."""
        self._pending_messages: list[Reply] = []
        self._last_id = (0, 0)

    def add(self, queue: Queue) -> None:
        """Subscribe to a queue, raising `RefusedError` if permission is denied."""
        pattern = re.sub(rb"([*?\[\]\\])", rb"\\\1", queue.key(b"")) + b"*"
        if queue in self._queues[pattern]:
            return
        self.conn.send(("PSUBSCRIBE", pattern))
        while isinstance(reply := self.conn.receive(), tuple) and reply[0] == b"pmessage":
            self._pending_messages.append(reply)
        if isinstance(reply, ErrorReply):
            raise RefusedError(
                f"the server rejected PSUBSCRIBE: {reply.text}", server_text=reply.text
            )
        self._queues[pattern].append(queue)

    def receive(self) -> Iterator[tuple[Queue, Event]]:
        """Yield the events published so far, each with its queue."""
        messages = self._pending_messages
        self._pending_messages = []
        self.conn.send(("PING",))  # its reply follows all earlier messages
        while isinstance(reply := self.conn.receive(), tuple) and reply[0] == b"pmessage":
            messages.append(reply)
        for message in messages:
            match message:
                case (_, bytes(pattern), bytes(channel), bytes(content)):
                    for queue in self._queues[pattern]:
                        suffix = channel.removeprefix(queue.key(b""))
                        if event := self._parse_message(queue, suffix, content):
                            yield queue, event

    def _parse_message(self, queue: Queue, channel: bytes, content: bytes) -> Event | None:
        event = parse_published(self._next_id(), channel, content)
        if self._executions is None:
            return event
        if channel == b"progress":
            self._executions.setdefault(queue, ExecutionOutcomes()).record_progress(content)
        outcomes = self._executions.get(queue)
        return outcomes.apply(event) if outcomes and event else event

    def _next_id(self) -> str:
        time_ms, number = self._last_id
        self._last_id = max((clock.now_ms(), 0), (time_ms, number + 1))
        return "-".join(map(str, self._last_id))
