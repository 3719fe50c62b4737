"""Decides which keys and commands of a backup are needed to restore its queues.

Invariant: after a pass that ends with `is_complete`, every kept key has the value that it would
have without the filter. A job's key can precede the key that reveals its queue, so one pass may not
be enough. See docs/decisions/archive.md#loading-only-the-queues.
"""

import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice

import hiredis

from sturdis.data.archive.stream import newer_commands
from sturdis.data.archive.stream.loss.snapshot_keys import HASH_TYPES, SnapshotKey
from sturdis.data.archive.stream.newer_commands import CommandArgs
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, NON_WRITE_COMMANDS
from sturdis.data.restore.fetching import iter_commands
from sturdis.model.bullmq.keys import JOB_FIELDS, QUEUE_KEYS
from sturdis.model.rdb import layouts, records, streaming

SAMPLE_RECORDS = 200

MIN_OTHER_SHARE = 0.1
"""The share of other keys, by number or size, from which filtering is worth its time."""

_ALWAYS_KEPT_PREFIXES = (b"bull:", b"sturdis:")
_NON_QUEUE_TYPES = (layouts.MODULE, layouts.ARRAY, layouts.GCRA)
_JOB_FIELDS = frozenset(field.encode() for field in JOB_FIELDS)
_NAMESPACE_SLOTS = 1 << 20

_KEPT_COMMANDS = frozenset((b"FLUSHALL", b"FLUSHDB", b"SCRIPT", b"SELECT", b"SWAPDB"))
_DROPPED_COMMANDS = NON_WRITE_COMMANDS | {b"EXEC", b"FUNCTION", b"MULTI"}
"""A loading server serves no clients, and functions are replicated by their effects."""

_STRING_COMMANDS = frozenset(
    b"""APPEND DECR DECRBY EXPIRE EXPIREAT GETSET INCR INCRBY PERSIST PEXPIRE PEXPIREAT PSETEX SET
    SETBIT SETEX SETNX SETRANGE""".split()
)
"""Commands that create a string, or no key at all."""

_KEY_POSITIONS = {
    **dict.fromkeys(
        b"""BLMOVE BRPOPLPUSH COPY GEOSEARCHSTORE LMOVE RENAME RENAMENX RPOPLPUSH SMOVE
        ZRANGESTORE""".split(),
        slice(1, 3),
    ),
    **dict.fromkeys(
        b"""BITOP GEORADIUS GEORADIUSBYMEMBER PFCOUNT PFMERGE SDIFFSTORE SINTERSTORE SORT
        SUNIONSTORE XREADGROUP ZDIFFSTORE ZINTERSTORE ZUNIONSTORE""".split(),
        slice(1, None),
    ),
    **dict.fromkeys((b"PFDEBUG", b"XGROUP"), slice(2, 3)),
}
"""The arguments that may be keys, if not just the first. Taking an option for a key is harmless."""


class QueueFilter:
    """Learns the queues while it filters. It ignores databases, since keys can move between them.

    Args:
        bases: The `<prefix>:<queue>` of queues that are already known, which can save a pass.
    """

    def __init__(self, bases: Iterable[bytes] = ()) -> None:
        self._bases = set(bases)
        self._counter_bases: set[bytes] = set()
        """Those that only a string such as `app:page:id` suggests. They keep no other strings."""
        self._linked_keys: set[bytes] = set()
        """Other keys that have exchanged data with a kept key."""
        self.start_pass()

    def start_pass(self) -> None:
        """Start again at a snapshot, with the queues that are known by now."""
        self._dropped_namespaces = bytearray(_NAMESPACE_SLOTS)
        self.is_complete = True
        """False if this pass may have dropped a key that turned out to be needed."""

    def keeps_key(self, key: bytes, *, is_string: bool = False) -> bool:
        """Return whether a key may belong to a queue or to Sturdis."""
        if self._is_known(key):
            return True
        base, _colon, suffix = key.rpartition(b":")
        if b":" not in base:
            return False
        # Any one of a queue's fixed keys reveals it, because the others may have been evicted.
        # A cached string such as `cache:users:active` does not.
        kind = QUEUE_KEYS.get(suffix)
        slot = zlib.crc32(_get_namespace(key)) % _NAMESPACE_SLOTS
        if kind is None or (is_string and kind.type != "string"):
            if not is_string and _has_base(key, self._counter_bases):
                return True
            self._dropped_namespaces[slot] = True
            return False
        bases = self._counter_bases if kind.type == "string" else self._bases
        if base not in bases:
            bases.add(base)
            self.is_complete &= not self._dropped_namespaces[slot]
        return True

    def keeps_record(self, key: bytes, kind: int) -> bool:
        """Like `keeps_key`, for a snapshot's key with its RDB type."""
        is_string = kind == layouts.STRING
        return kind not in _NON_QUEUE_TYPES and self.keeps_key(key, is_string=is_string)

    def filter_stream(self, body: bytes) -> bytes:
        """Filter a part of the stream that holds only complete commands."""
        kept = (command for args in iter_commands(body) for command in self._filter_command(args))
        return b"".join(hiredis.pack_command(tuple(args)) for args in kept)  # type: ignore[arg-type]  # its stub allows one word

    def _is_known(self, key: bytes) -> bool:
        if key.startswith(_ALWAYS_KEPT_PREFIXES) or key in self._linked_keys:
            return True
        return _has_base(key, self._bases)

    def _filter_command(self, args: CommandArgs) -> Sequence[CommandArgs]:
        name = args[0].upper()
        # These commands treat each key separately, and are only replicated if they took effect.
        if name in DELETE_COMMANDS:
            keys = [
                key
                for key in args[1:]
                if self._is_known(key) or _has_base(key, self._counter_bases)
            ]
            return [(name, *keys)] if keys else ()
        if name in (b"MSET", b"MSETNX"):
            pairs = zip(args[1::2], args[2::2], strict=True)
            return [(b"SET", *pair) for pair in pairs if self.keeps_key(pair[0], is_string=True)]
        if name == b"MSETEX":
            writes = newer_commands.translate(name, args)
            return [write for write in writes if self.keeps_key(write[1], is_string=True)]
        return (args,) if self._keeps_command(name, args) else ()

    def _keeps_command(self, name: bytes, args: CommandArgs) -> bool:
        if name in _KEPT_COMMANDS or name in _DROPPED_COMMANDS:
            return name in _KEPT_COMMANDS
        # Redis 6 can replicate a script itself, which may write to keys that it does not declare.
        if name in (b"EVAL", b"EVALSHA"):
            self._link_keys(args[3 : 3 + int(args[2])])
            return True
        if name in (b"RESTORE", b"RESTORE-ASKING"):
            return self.keeps_record(args[1], args[3][0])
        if name not in _KEY_POSITIONS and newer_commands.is_known(name):
            return self.keeps_key(args[1], is_string=name in _STRING_COMMANDS)
        if b"." in name or newer_commands.get_unsupported_type(name, args)[0]:  # a module's
            return False
        # Any argument of an unknown command may be a key.
        keys = args[_KEY_POSITIONS.get(name, slice(1, None))]
        if is_kept := any(map(self.keeps_key, keys)):
            self._link_keys(keys)
        return is_kept

    def _link_keys(self, keys: CommandArgs) -> None:
        for key in keys:
            if not self.keeps_key(key, is_string=True):
                self._linked_keys.add(key)
                self.is_complete = False


def _has_base(key: bytes, bases: set[bytes]) -> bool:
    end = len(key)
    while (end := key.rfind(b":", 0, end)) > 0:
        if key[:end] in bases:
            return True
    return False


def _get_namespace(key: bytes) -> bytes:
    """Return a key up to its second colon, which is the same for all keys of a queue."""
    return key[: key.find(b":", key.find(b":") + 1)]


def may_hold_other_data(head: bytes, total_keys: int) -> bool:
    """Guess from the start of a snapshot whether filtering it would save memory.

    The keys of a database are in hash order, so the first ones are a random sample.
    """
    sizes = {}
    namespaces = set()
    keys_in_sampled_dbs = 0
    keys = QueueFilter()
    with suppress(ValueError, IndexError):  # the sample ends in the middle of a record
        for data, record in islice(streaming.iter_records((head,), len(head)), SAMPLE_RECORDS):
            if record.kind == records.RESIZEDB:
                keys_in_sampled_dbs += record.numbers[0]
            elif (key := record.key) is not None:
                sizes[key] = record.end - record.start
                if _get_namespace(key) not in namespaces and (
                    keys.keeps_record(key, record.kind) or _is_job(SnapshotKey(data, record))
                ):
                    namespaces.add(_get_namespace(key))
    others = [size for key, size in sizes.items() if _get_namespace(key) not in namespaces]
    return (
        len(others) > MIN_OTHER_SHARE * len(sizes)
        or sum(others) > MIN_OTHER_SHARE * sum(sizes.values())
        or 2 * (keys_in_sampled_dbs if sizes else 0) < total_keys  # the sample says too little
    )


def _is_job(key: SnapshotKey) -> bool:
    return key.kind in HASH_TYPES and key.fields(_JOB_FIELDS).keys() >= _JOB_FIELDS
