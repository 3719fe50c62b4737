"""Parses queue events from BullMQ's event stream and Bull's Pub/Sub messages."""

import json
from collections.abc import Mapping

from msgspec import Struct

from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Reply

STARTED_STATES = ("active", "completed", "failed")

TERMINAL_EVENTS = frozenset({"completed", "failed", "removed"})
"""Events after which a job is not expected to run. Only a job's last attempt writes `failed`."""

STATE_CHANGE_EVENTS = TERMINAL_EVENTS | {"active", "delayed", "waiting", "waiting-children"}
"""Events that indicate a job's new state."""


class Event(Struct, frozen=True, gc=False):
    """A BullMQ or Bull queue event."""

    id: str
    """The stream ID (`MS-NUMBER`), based on server time. Bull events use the time of receipt."""
    kind: str
    job: bytes | None
    fields: Mapping[bytes, bytes]

    @property
    def time_ms(self) -> int:
        """The Unix time of the event, in ms."""
        return int(self.id.partition("-")[0])

    @property
    def is_truncated(self) -> bool:
        """Whether the event's values were truncated because they were too large to send."""
        return b"sturdis:cut" in self.fields

    @property
    def detail(self) -> bytes:
        """The return value, failure reason or due time, depending on the event kind."""
        fields = self.fields
        if self.is_truncated and b"returnvalue" in fields:
            return b"null"  # a worker cannot parse truncated JSON
        return (
            fields.get(b"returnvalue") or fields.get(b"failedReason") or fields.get(b"delay", b"")
        )


def event_sort_key(event: str) -> tuple[int, ...]:
    """Return the sort key for an event ID. An empty ID sorts first."""
    return tuple(map(int, filter(None, event.split("-"))))


def previous_stream_id(event_id: str) -> str:
    """Return the stream ID before `event_id` for XREAD, or `0-0` if `event_id` is empty."""
    if not event_id:
        return "0-0"
    time_ms, number = event_sort_key(event_id)
    return f"{time_ms}-{number - 1}" if number else f"{time_ms - 1}-{2**64 - 1}"


def next_stream_id(event_id: str) -> str:
    """Return the stream ID after `event_id`, or `-` if `event_id` is empty."""
    if not event_id:
        return "-"
    time_ms, number = event_sort_key(event_id)
    return f"{time_ms}-{number + 1}"


def parse(entries: Reply) -> list[Event]:
    """Parse an XRANGE reply into events. Return an empty list if the key is not a stream."""
    events = []
    for entry in entries if isinstance(entries, tuple) else ():
        match entry:
            case (bytes(event_id), tuple(words)):
                fields = dict(zip(words[::2], words[1::2], strict=True))
                kind = to_text(fields.get(b"event", b""))
                events.append(Event(event_id.decode(), kind, fields.get(b"jobId"), fields))
    return events


def parse_published(event_id: str, channel: bytes, message: bytes) -> Event | None:
    """Parse a Bull Pub/Sub message. `channel` is the part after `PREFIX:QUEUE:`.

    Bull publishes `waiting` for new, promoted and retried jobs alike. It omits the ID for delayed
    jobs and publishes nothing for removed jobs.
    """
    name, has_token, _token = channel.partition(b"@")
    if has_token and name in (b"waiting", b"active", b"stalled"):
        return Event(event_id, name.decode(), message, {})
    if channel in (b"paused", b"resumed"):
        return Event(event_id, channel.decode(), None, {})
    if channel == b"delayed":
        return Event(event_id, "delayed", None, {b"delay": message.partition(b".")[0]})
    if channel not in (b"completed", b"failed"):
        return None
    try:
        values = json.loads(message)
        job, value = values["jobId"], values.get("val")
    except (ValueError, TypeError, KeyError):
        # For a stalled job, Bull's script writes the id into the JSON without escaping it.
        job, separator, _rest = to_text(message).removeprefix('{"jobId":"').rpartition('", "val": ')
        if not separator:
            return None
        value = "job stalled more than maxStalledCount"
    text = value if isinstance(value, str) else json.dumps(value)
    field = b"returnvalue" if channel == b"completed" else b"failedReason"
    detail = text.encode(errors="replace")
    return Event(event_id, channel.decode(), to_bytes(str(job)), {field: detail})
