"""Reads BullMQ's events streams. The queue's database must be selected.

Every function raises `RefusedError` if the user may not read the stream.
"""

from collections.abc import Iterator
from typing import Literal

from msgspec import Struct

from sturdis.bullmq.events import Event, order, parse
from sturdis.bullmq.queues import Queue
from sturdis.redis.client import Connection, ask
from sturdis.replies import Command, count

PAGE = 1_000
"""Events that one command reads: other clients wait about 1 ms."""

Break = Literal["", "trimmed", "reset", "rollback"]
"""Why an event is missing from a stream.

`trimmed`: it was trimmed, perhaps with later events. `reset`: the stream was deleted. `rollback`:
the stream is back in an earlier state.
"""


class Extent(Struct, frozen=True):
    """The range of events in a stream. The ids are empty if it has none."""

    first: str = ""
    last: str = ""
    added: int | None = None
    """The stream's `entries-added`; None if the server does not report it."""
    is_untrimmed: bool = False
    """Whether the stream is known never to have been trimmed."""

    def break_after(self, missing: str) -> Break:
        """Return why the stream lacks an event that it once had."""
        if self.first and order(self.first) < order(missing):
            return "rollback"
        return "reset" if self.is_untrimmed else "trimmed"


def ask_newest(queue: Queue, number: int) -> Command:
    """Return the command whose reply `parse` turns into the latest events, the newest first."""
    return ("XREVRANGE", queue.key("events"), "+", "-", "COUNT", number)


def extent(link: Connection, queue: Queue) -> Extent:
    """Return which events a queue's stream holds."""
    key = queue.key("events")
    oldest, newest = map(
        parse, ask(link, [("XRANGE", key, "-", "+", "COUNT", 1), ask_newest(queue, 1)])
    )
    (reply,) = link.call_all([("XINFO", "STREAM", key)])
    if not isinstance(reply, tuple):  # the key is missing, or XINFO is refused
        info, is_missing = {}, ask(link, [("EXISTS", key)]) == [0]
    else:
        info, is_missing = dict(zip(reply[::2], reply[1::2], strict=True)), False
    added = count(info[b"entries-added"]) if b"entries-added" in info else None
    if added is not None:
        is_untrimmed = added == info.get(b"length")
    else:  # Redis 6.2 does not count, but only a queue's first job has the id 1
        starts_with_first_job = [(event.kind, event.job) for event in oldest] == [("added", b"1")]
        is_untrimmed = is_missing or starts_with_first_job
    if not (oldest and newest):
        return Extent(added=added, is_untrimmed=is_untrimmed)
    return Extent(oldest[0].id, newest[0].id, added, is_untrimmed)


def holds(link: Connection, queue: Queue, *event_ids: str) -> bool:
    """Return whether the queue's events stream still contains every one of `event_ids`.

    Trimming removes the oldest events first, so all later events are then present too.
    """
    commands = [("XRANGE", queue.key("events"), event_id, event_id) for event_id in {*event_ids}]
    return all(event_ids) and all(map(parse, ask(link, commands)))


def read(link: Connection, queue: Queue, after: str = "", last: str = "+") -> Iterator[Event]:
    """Yield the events after one id, or from the oldest, up to another."""
    while last == "+" or order(after) < order(last):
        start = f"({after}" if after else "-"
        (reply,) = ask(link, [("XRANGE", queue.key("events"), start, last, "COUNT", PAGE)])
        events = parse(reply)
        yield from events
        if len(events) < PAGE:
            return
        after = events[-1].id
