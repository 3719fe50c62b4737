"""Translate a snapshot and stream for the embedded server, tracking unsupported data.

See docs/decisions/servers.md#newer-archives.
"""

from collections.abc import Iterable, Iterator, Sequence

import hiredis

from sturdis.data.archive.stream import newer_commands
from sturdis.data.archive.stream.newer_commands import CommandArgs
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, NON_WRITE_COMMANDS
from sturdis.model.rdb import checksum, downgrade, records
from sturdis.model.rdb.downgrade import DowngradedValue, NewerType
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.layouts import HASH_TEMPLATE
from sturdis.model.rdb.records import RdbRecord, Reader
from sturdis.text.units import make_printable

Key = tuple[int, bytes]
"""A database number and a key name."""

_CHUNK_SIZE = 1 << 20
_FEED_BYTES = 1 << 13
"""Parser input chunk size. Kept small because hiredis shifts its whole buffer as it reads."""

_DROPPED_COMMANDS = (NON_WRITE_COMMANDS | {b"MULTI", b"EXEC"}) - {b"SELECT"}
"""Commands to drop. MULTI and EXEC are unnecessary because a loading server serves no clients."""

_TYPE_PRESERVING_COMMANDS = frozenset(
    (
        b"PEXPIREAT", b"PEXPIRE", b"EXPIREAT", b"EXPIRE", b"PERSIST",
        b"BITOP", b"EVAL", b"EVALSHA", b"FUNCTION", b"SCRIPT", b"SELECT", b"XGROUP",
    )
)  # fmt: skip
"""Commands whose first argument is either not a key or a key whose type is unchanged."""


class Translator:
    """Translates a snapshot and the replication stream that follows it, in order."""

    def __init__(self) -> None:
        self._db = 0
        self._unsupported_keys: dict[Key, str] = {}
        """Maps each omitted key to its type."""
        self._untranslated: dict[str, None] = {}
        """Other omitted data, which may have affected any key through later commands."""
        self._idempotent: set[Key] = set()
        self._has_script = False
        self._field_expiries = bytearray()

    def list_omitted(self) -> tuple[str, ...]:
        """List the keys and other data currently omitted because they need a newer server."""
        keys = (
            f"{_format_key(key)} ({kind})" for key, kind in sorted(self._unsupported_keys.items())
        )
        return (*keys, *self._untranslated)

    def idempotent_streams(self) -> tuple[str, ...]:
        """Return the streams that keep their entries but lose their idempotency state."""
        return tuple(map(_format_key, sorted(self._idempotent)))

    def translate_snapshot(self, data: Data) -> Iterator[bytes]:
        """Yield the translated snapshot.

        The stream that follows must start with the output of `get_field_expiry_commands`.

        Raises:
            ValueError, IndexError: The snapshot is corrupt or contains an unknown type.
        """
        crc = 0
        for chunk in self._translate_records(Reader(data)):
            crc = checksum.crc64(chunk, crc)
            yield chunk
        yield crc.to_bytes(records.CHECKSUM_BYTES, "little")

    def get_field_expiry_commands(self) -> bytes:
        """Return the commands that set hash field expiries, which the older RDB format lacks."""
        return bytes(self._field_expiries)

    def translate_stream(self, body: bytes) -> bytes:
        """Translate complete commands and transactions, dropping MULTI and EXEC."""
        reader = hiredis.Reader()
        translated = []
        for offset in range(0, len(body), _FEED_BYTES):
            reader.feed(body[offset : offset + _FEED_BYTES])
            while args := reader.gets():
                if (name := args[0].upper()) not in _DROPPED_COMMANDS:
                    translated.append(_pack_commands(self._translate_command(name, args)))
        return b"".join(translated)

    def _translate_records(self, reader: Reader) -> Iterator[bytes]:
        if reader.format is None:
            raise ValueError("it is not an RDB")
        yield str(downgrade.get_compatible_format(reader.format)).encode()
        copied = offset = records.HEADER_BYTES
        while (record := reader.read(offset)).kind != records.EOF:
            offset = record.end
            if record.key is None:
                replacement = self._translate_opcode(reader, record)
            else:
                replacement = self._translate_key(reader, record, record.key)
            if replacement is not None:
                yield reader.data[copied : record.start] + replacement
                copied = offset
            elif offset - copied >= _CHUNK_SIZE:
                yield reader.data[copied:offset]
                copied = offset
        yield reader.data[copied : record.start + 1]

    def _translate_opcode(self, reader: Reader, record: RdbRecord) -> bytes | None:
        """Return the translated opcode record, or None to keep it unchanged."""
        if record.kind == records.SELECTDB:
            self._db = record.numbers[0]
        elif record.kind == records.MODULE_AUX and downgrade.module_holds_data(reader.data, record):
            module = downgrade.decode_module_name(reader.data, record.start + 1)
            self._untranslated[f"data of the module {module}"] = None
        is_dropped = record.kind in (records.MODULE_AUX, records.SLOT_INFO, HASH_TEMPLATE)
        return b"" if is_dropped else None

    def _translate_key(self, reader: Reader, record: RdbRecord, name: bytes) -> bytes | None:
        """Return the translated key record, or None to keep it unchanged."""
        value = downgrade.downgrade_value(reader, record)
        if isinstance(value, NewerType):
            self._unsupported_keys[self._db, name] = value.name
            return b""
        if downgrade.has_metadata(reader.data, record):
            self._untranslated[f"{_format_key((self._db, name))} (metadata of a module)"] = None
        elif value is None:
            return None
        if value is not None and (commands := self._build_expiry_commands(name, value)):
            self._field_expiries += _pack_commands([(b"SELECT", b"%d" % self._db), *commands])
        return downgrade.rebuild_record(reader.data, record, value)

    def _build_expiry_commands(self, name: bytes, value: DowngradedValue) -> list[CommandArgs]:
        """Return the commands that set a value's field expiries, and note dropped IDMP state."""
        if value.had_producers:
            self._idempotent.add((self._db, name))
        return [
            (b"HPEXPIREAT", name, b"%d" % expiry, b"FIELDS", b"1", field)
            for field, expiry in value.field_expiries
        ]

    def _translate_command(self, name: bytes, args: CommandArgs) -> Sequence[CommandArgs]:
        kind, keys = newer_commands.get_unsupported_type(name, args)
        if kind:
            self._unsupported_keys.update(((self._db, key), kind) for key in keys)
            return ()
        try:
            if newer_commands.is_idempotency_command(name, args):
                self._idempotent.add((self._db, args[1]))
            if name in (b"RESTORE", b"RESTORE-ASKING"):
                return self._translate_restore(args)
            commands = newer_commands.translate(name, args)
        except (ValueError, IndexError):  # includes syntax that no known version emits
            key = b"".join(args[2:3] if name == b"BITOP" else args[1:2])
            self._untranslated[
                f"{_format_key((self._db, key))} (written by {_decode_printable(name)})"
            ] = None
            return ()
        return [step for command in commands for step in self._track_command(command)]

    def _translate_restore(self, args: CommandArgs) -> Sequence[CommandArgs]:
        _name, key, expiry, payload, *options = args
        value = downgrade.downgrade_value(*downgrade.read_dump(payload))
        self._forget([key])
        if isinstance(value, NewerType):
            self._unsupported_keys[self._db, key] = value.name
            return ((b"DEL", key),)
        restore = (b"RESTORE", key, expiry, downgrade.downgrade_dump(payload, value), *options)
        return (restore, *(self._build_expiry_commands(key, value) if value else ()))

    def _track_command(self, args: CommandArgs) -> Sequence[CommandArgs]:
        """Track a command's effect on the omitted keys, and return the commands to emit for it."""
        name = args[0].upper()
        if name == b"SELECT":
            self._db = int(args[1])
        elif name == b"EVALSHA" and not self._has_script:
            self._has_script = True
            return ((b"SCRIPT", b"LOAD", newer_commands.STREAM_SCRIPT), args)
        elif name == b"FUNCTION" and args[1].upper() == b"RESTORE":
            return ((*args[:2], downgrade.downgrade_dump(args[2]), *args[3:]),)
        elif name in (b"FLUSHALL", b"FLUSHDB", b"SWAPDB"):
            self._track_database_command(name, args)
        elif name in (b"RENAME", b"RENAMENX", b"MOVE", b"COPY"):
            return self._track_key_transfer(name, args)
        elif name in DELETE_COMMANDS:
            self._forget(args[1:])
        elif self._unsupported_keys and name not in _TYPE_PRESERVING_COMMANDS:
            # It would have failed on a newer type, unless it replaces the key.
            for key in args[1::2] if name in (b"MSET", b"MSETNX") else args[1:2]:
                self._unsupported_keys.pop((self._db, key), None)
        return (args,)

    def _forget(self, names: Iterable[bytes]) -> None:
        for name in names:
            self._unsupported_keys.pop((self._db, name), None)
            self._idempotent.discard((self._db, name))

    def _track_database_command(self, name: bytes, args: CommandArgs) -> None:
        if name == b"FLUSHALL":
            self._unsupported_keys = {}
            self._untranslated = {}
            self._idempotent = set()
        elif name == b"FLUSHDB":
            keys = (*self._unsupported_keys, *self._idempotent)
            self._forget(key for db, key in keys if db == self._db)
        else:
            first, second = map(int, args[1:3])
            swapped = {first: second, second: first}
            self._unsupported_keys = {
                (swapped.get(db, db), key): kind
                for (db, key), kind in self._unsupported_keys.items()
            }
            self._idempotent = {(swapped.get(db, db), key) for db, key in self._idempotent}

    def _track_key_transfer(self, name: bytes, args: CommandArgs) -> Sequence[CommandArgs]:
        source = (self._db, args[1])
        target = (self._db, args[2])
        options = [arg.upper() for arg in args[3:]]
        if name == b"MOVE":
            target = int(args[2]), args[1]
        elif b"DB" in options:
            target = int(options[options.index(b"DB") + 1]), args[2]
        kind = self._unsupported_keys.get(source)
        is_idempotent = source in self._idempotent
        if name != b"COPY":
            self._forget(args[1:2])
        if is_idempotent:
            self._idempotent.add(target)
        if kind is None:
            self._unsupported_keys.pop(target, None)
            return (args,)
        self._unsupported_keys[target] = kind
        return ((b"SELECT", b"%d" % target[0]), (b"DEL", target[1]), (b"SELECT", b"%d" % self._db))


def _pack_commands(commands: Iterable[CommandArgs]) -> bytes:
    # This module is pure, so it cannot import `redis.client.encode_command`.
    return b"".join(hiredis.pack_command(tuple(args)) for args in commands)  # type: ignore[arg-type]  # its stub allows one word


def _format_key(key: Key) -> str:
    db, name = key
    return f"{_decode_printable(name)} in database {db}" if db else _decode_printable(name)


def _decode_printable(arg: bytes) -> str:
    return make_printable(arg.decode(errors="backslashreplace"))
