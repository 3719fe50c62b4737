"""Reads BullMQ's events streams. The queue's database must be selected.

All functions raise `RefusedError` if the user lacks permission to read the stream, and
`ReplyTooLargeError` if the server does not have enough free memory to send the events.
"""

import heapq
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Literal

from msgspec import Struct

from sturdis.access.redis import budget, ranges
from sturdis.access.redis.client import (
    Connection,
    RefusedError,
    ReplyTooLargeError,
    check_reply,
    execute_pipeline,
)
from sturdis.access.redis.reply_limits import MIN_BYTES
from sturdis.model.bullmq.events import (
    STATE_CHANGE_EVENTS,
    Event,
    event_sort_key,
    next_stream_id,
    parse,
    previous_stream_id,
)
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text
from sturdis.model.replies import Command, Reply, as_int, as_text

PAGE_SIZE = 1_000
"""Number of events read per command. This blocks other clients for about 1 ms."""

MAX_BATCH_BYTES = 2 << 20
"""Size limit for `take_batch`. Events can be large because they include job return values."""

MAX_SAMPLED_QUEUES = 20
SAMPLED_EVENTS = 200
_ADD_EVENTS = ("added", "duplicated", "deduplicated")

StreamGapReason = Literal["", "trimmed", "reset", "rollback"]
"""Why an event is missing from a stream.

- `trimmed`: the event was trimmed, possibly along with later events.
- `reset`: the stream was deleted.
- `rollback`: the stream reverted to an earlier state."""


class StreamExtent(Struct, frozen=True):
    """The range of events in a stream. The IDs are empty if the stream is empty."""

    first: str = ""
    last: str = ""
    """The last event ID, which is set even if all events have been trimmed."""
    added: int | None = None
    """The stream's `entries-added` counter, or None if the server does not report it."""
    is_untrimmed: bool = False
    """Whether the stream is known never to have been trimmed."""

    def classify_gap(self, missing: str) -> StreamGapReason:
        """Determine why a previously seen event is no longer in the stream."""
        if self.last and event_sort_key(self.first or self.last) < event_sort_key(missing):
            return "rollback"
        return "reset" if self.is_untrimmed else "trimmed"


def read_latest_events(
    conn: Connection, queues: Sequence[Queue], number: int
) -> Iterator[list[Event] | None]:
    """Yield each queue's latest events, newest first, or None if server memory is too low.

    There may be fewer than `number` if they are large.
    """
    commands = [("XREVRANGE", queue.key("events"), "+", "-", "COUNT", number) for queue in queues]
    for events in _read_ranges(conn, commands):
        try:
            yield take_batch(events, number)
        except ReplyTooLargeError:
            yield None


def estimate_duplicates(conn: Connection, new_ids: Mapping[Queue, int]) -> dict[Queue, int]:
    """Estimate how many of each queue's latest adds were rejected, which also takes an ID.

    `new_ids` has the growth of each ID counter. Bull has no event for a duplicate.
    """
    busiest = heapq.nlargest(
        MAX_SAMPLED_QUEUES, (queue for queue in new_ids if new_ids[queue] > 0), new_ids.__getitem__
    )
    duplicates = {}
    with suppress(RefusedError):
        samples = read_latest_events(conn, busiest, SAMPLED_EVENTS)
        for queue, sample in zip(busiest, samples, strict=True):
            names = (event.kind for event in sample or () if event.kind in _ADD_EVENTS)
            if adds := [*islice(names, new_ids[queue])]:
                duplicates[queue] = round(new_ids[queue] * (1 - adds.count("added") / len(adds)))
    return duplicates


def take_batch(events: Iterable[Event], number: int) -> list[Event]:
    """Return the first `number` events, or as few as two if the events are large."""
    batch = []
    size = 0
    for event in islice(events, number):
        batch.append(event)
        size += get_event_size(event)
        if size > MAX_BATCH_BYTES and len(batch) > 1:
            break
    return batch


def get_event_size(event: Event) -> int:
    """Return the total size of an event's values."""
    return sum(map(len, event.fields.values()))


def read_last_id(conn: Connection, queue: Queue, until: str = "+") -> str:
    """Return the newest event ID up to `until`, or an empty string if there is none."""
    return read_last_ids(conn, [queue], until)[0]


def read_last_ids(conn: Connection, queues: Sequence[Queue], until: str = "+") -> list[str]:
    """Like `read_last_id`, for queues in one database."""
    reads = [("XREVRANGE", queue.key("events"), until, "-", "COUNT", 1) for queue in queues]
    return [next((event.id for event in newest), "") for newest in _read_ranges(conn, reads)]


def read_extent(conn: Connection, queue: Queue) -> StreamExtent:
    """Return the range of event IDs in a queue's stream."""
    return read_extents(conn, [queue])[0]


def read_extents(conn: Connection, queues: Sequence[Queue]) -> list[StreamExtent]:
    """Like `read_extent`, for queues in one database. Missing streams cost one command each."""
    keys = [queue.key("events") for queue in queues]
    counts = (
        execute_pipeline(conn, [("EXISTS", key) for key in keys]) if keys[1:] else [1] * len(keys)
    )
    return [
        _read_stream_extent(conn, key) if count else StreamExtent(is_untrimmed=True)
        for key, count in zip(keys, counts, strict=True)
    ]


def _read_stream_extent(conn: Connection, key: str) -> StreamExtent:
    ends = [("XRANGE", key, "-", "+", "COUNT", 1), ("XREVRANGE", key, "+", "-", "COUNT", 1)]
    oldest, newest = (take_batch(events, 1) for events in _read_ranges(conn, ends))
    reply = None
    size = sum(
        math.inf if event.is_truncated else get_event_size(event) for event in (*oldest, *newest)
    )
    if size <= MIN_BYTES or size <= budget.reply_limits(conn).batch:  # XINFO returns both events
        (reply,) = budget.send(conn, [("XINFO", "STREAM", key)], size, reads=True)
    if not isinstance(reply, tuple):  # the key is missing, or XINFO is refused
        info = {}
        is_missing = execute_pipeline(conn, [("EXISTS", key)]) == [0]
    else:
        info = dict(zip(reply[::2], reply[1::2], strict=True))
        is_missing = False
    added = as_int(info[b"entries-added"]) if b"entries-added" in info else None
    if added is not None:
        is_untrimmed = added == info.get(b"length")
    else:  # Redis 6.2 has no counter, but only a queue's first job has ID 1
        starts_with_first_job = [(event.kind, event.job) for event in oldest] == [("added", b"1")]
        is_untrimmed = is_missing or starts_with_first_job
    if not (oldest and newest):
        last = "" if info.get(b"length") else as_text(info.get(b"last-generated-id", b""))
        return StreamExtent("", "" if last == "0-0" else last, added, is_untrimmed)
    return StreamExtent(oldest[0].id, newest[0].id, added, is_untrimmed)


def has_events(conn: Connection, queue: Queue, *event_ids: str) -> bool:
    """Return whether the queue's events stream still contains every one of `event_ids`.

    Trimming removes the oldest events first, so all later events are then present too.
    """
    key = queue.key("events")
    commands = [("XRANGE", key, event_id, event_id, "COUNT", 1) for event_id in {*event_ids}]
    return all(event_ids) and all(take_batch(events, 1) for events in _read_ranges(conn, commands))


def read(conn: Connection, queue: Queue, after: str = "", last: str = "+") -> Iterator[Event]:
    """Yield the events following `after` (by default all), up to and including `last`."""
    if last == "+" or event_sort_key(after) < event_sort_key(last):
        yield from read_range(conn, queue, verb="XRANGE", first=next_stream_id(after), last=last)


def read_last_states(conn: Connection, queue: Queue) -> dict[bytes, str]:
    """Return each job's state according to its last event, or its due time in Unix ms."""
    return {
        event.job: to_text(event.detail) if event.kind == "delayed" else event.kind
        for event in read(conn, queue)
        if event.job is not None and event.kind in STATE_CHANGE_EVENTS
    }


def read_range(
    conn: Connection, queue: Queue, verb: Literal["XRANGE", "XREVRANGE"], first: str, last: str
) -> Iterator[Event]:
    """Yield the events from `first` to `last`, inclusive."""
    (events,) = _read_ranges(conn, [(verb, queue.key("events"), first, last, "COUNT", PAGE_SIZE)])
    yield from events


def _read_ranges(conn: Connection, commands: Sequence[Command]) -> list[Iterator[Event]]:
    """Read the first page of each range immediately, and the remaining pages lazily."""
    replies = budget.call_all(conn, commands, is_divisible=True)
    return [_paginate_events(conn, *pair) for pair in zip(commands, replies, strict=True)]


def _paginate_events(conn: Connection, command: Command, reply: Reply) -> Iterator[Event]:
    command_name, key, _first, *rest = command
    while True:
        if reply is budget.REPLY_TOO_LARGE:
            entries, has_more = ranges.read_first_page(conn, command)
            events = parse(entries)
        else:
            events = parse(check_reply(command, reply))
            has_more = len(events) == command[-1]
        yield from events
        if not has_more:
            return
        next_id = next_stream_id if command_name == "XRANGE" else previous_stream_id
        command = (command_name, key, next_id(events[-1].id), *rest)
        if reply is not budget.REPLY_TOO_LARGE:
            (reply,) = budget.call_all(conn, [command], is_divisible=True)
