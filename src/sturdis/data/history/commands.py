"""Finds the commands of interest in a segment of the replication stream, and interprets them."""

import re
from collections.abc import Callable, Iterator, Sequence

import hiredis

from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.data.archive.stream.parsing import WriteCommand, has_flush
from sturdis.model.bullmq import events
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.text import to_text

MAX_NEEDLE_KEYS = 4
"""For more keys, extracting all keys from a segment is faster than searching for each."""

MAX_PATTERN_KEYS = 50

_MULTI = b"*1\r\n$5\r\nMULTI\r\n"
_FEED_BYTES = 1 << 13
_INCOMPLETE = False
"""What the parser returns when it needs more bytes."""
_LOCK_SUFFIX = b":lock"


def iter_units(body: bytes, has_hit: Callable[[bytes], bool]) -> Iterator[list[WriteCommand]]:
    """Yield the transactions and single commands near the bytes that `has_hit` accepts.

    Everything goes through the parser, because an error message can imitate a command.
    """
    reader = hiredis.Reader()
    db = 0
    commands: list[list[bytes]] = []
    is_hit = False
    pieces = body.split(_MULTI)
    last_hit = len(pieces) - 1
    # After a restore, `has_hit` may accept keys that it does not know yet.
    if RESTORE_MARKERS_SUFFIX not in body:
        last_hit = next((n for n in range(last_hit, 0, -1) if has_hit(pieces[n])), 0)
    for number, piece in enumerate(pieces):
        text = _MULTI + piece if number else piece
        for start in range(0, len(text), _FEED_BYTES):
            reader.feed(text[start : start + _FEED_BYTES])
            commands += iter(reader.gets, _INCOMPLETE)
        is_hit = is_hit or b"SELECT" in piece or has_hit(piece)
        if reader.has_data():  # the next MULTI is part of a value
            continue
        unit: list[WriteCommand] = []
        for words in commands if is_hit else ():
            name = words[0].upper()
            db = int(words[1]) if name == b"SELECT" else db
            unit.append((db, name, words))
            if name == b"EXEC" or unit[0][1] != b"MULTI":
                yield unit
                unit = []
        if number >= last_hit:
            return
        commands, is_hit = [], False


def parse_event(name: bytes, words: Sequence[bytes], time_ms: int) -> tuple[bytes, Event] | None:
    """Return the queue and the event that a command of BullMQ or Bull emits."""
    if name == b"XADD" and words[1].endswith(b":events") and b"event" in words[:-1]:
        start = words.index(b"event")
        fields = dict(zip(words[start::2], words[start + 1 :: 2], strict=False))
        event_id = to_text(words[start - 1])
        if re.fullmatch(r"[0-9]+-[0-9]+", event_id):
            event = Event(event_id, to_text(fields[b"event"]), fields.get(b"jobId"), fields)
            return words[1].removesuffix(b":events"), event
    elif name == b"PUBLISH":
        base, _colon, channel = words[1].rpartition(b":")
        if published := events.parse_published(f"{time_ms}-0", channel, words[2]):
            return base, published
    return None


class KeySearch:
    """Tells whether bytes may write to one of `keys`, which can grow, or to any if it is None."""

    def __init__(self, prefix: bytes, keys: set[bytes] | None) -> None:
        self._prefix = prefix
        self._keys = keys
        self._found: set[bytes] = set()
        start = re.escape(prefix) or rb"(?<=\n)[^\r:$*]*:"
        self._pattern = re.compile(rb"%b[^\r]*" % start)

    def __call__(self, data: bytes) -> bool:
        """Search the bytes."""
        self._found = self._extract_keys(data)
        is_hit = self._prefix in data if self._keys is None else bool(self._found)
        return is_hit or _may_empty_database(data)

    def narrow(self, body: bytes) -> Callable[[bytes], bool]:
        """Return a faster search for the parts of `body`, which was searched last."""
        # A restore can give a job a key that is not followed yet.
        if self._keys is None or RESTORE_MARKERS_SUFFIX in body or _may_empty_database(body):
            return self
        if len(self._found) > MAX_PATTERN_KEYS:
            return self
        pattern = re.compile(rb"(?:%b)(?::lock)?\r\n" % b"|".join(map(re.escape, self._found)))
        return lambda data: pattern.search(data) is not None

    def _extract_keys(self, data: bytes) -> set[bytes]:
        keys = self._keys or set()
        if len(keys) <= MAX_NEEDLE_KEYS:
            return {key for key in keys if _has_key(data, key)}
        return {key.removesuffix(_LOCK_SUFFIX) for key in {*self._pattern.findall(data)}} & keys


def _may_empty_database(data: bytes) -> bool:
    return b"SWAPDB" in data or ((b"LUSH" in data or b"lush" in data) and has_flush(data))


def _has_key(data: bytes, key: bytes) -> bool:
    # A job that moves to another state may only have its lock deleted.
    return key in data and (key + b"\r\n" in data or key + _LOCK_SUFFIX in data)
