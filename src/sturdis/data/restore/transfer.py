"""Copy keys from a temporary server to a running server using constant memory."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import repeat

import msgspec

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.data.shared import key_copy
from sturdis.data.shared.key_copy import CopyCapabilities
from sturdis.errors import TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import Command, ErrorReply, Reply, as_text

INITIAL_BATCH_SIZE = 50
MAX_BATCH_SIZE = 2000
BATCH_BYTES = 1 << 20
"""Target batch size in bytes. The number of keys per batch is adjusted to match."""

BY_VALUE_BATCH_SIZE = 200
"""Keys per batch when sizes are not measured. A large job can be a megabyte."""

_LENGTH_BYTES = 8


class KeyLog(AbstractContextManager["KeyLog"]):
    """Records the keys that have been written, using a temporary file."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115  closed by __exit__
        self._last_batch = (0, 0)
        """File offset of the last batch, and the value of `count` before it was added."""
        self.count = 0

    def __exit__(self, *_error: object) -> None:
        self._file.close()

    def add(self, db: int, keys: Sequence[bytes]) -> None:
        """Record a batch."""
        batch = msgspec.msgpack.encode((db, keys))
        self._last_batch = self._file.seek(0, 2), self.count
        self._file.write(len(batch).to_bytes(_LENGTH_BYTES) + batch)
        self.count += len(keys)

    def replace_last_batch(self, db: int, keys: Sequence[bytes]) -> None:
        position, self.count = self._last_batch
        self._file.truncate(position)
        self.add(db, keys)

    def __iter__(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield each batch with its database."""
        self._file.seek(0)
        while length := int.from_bytes(self._file.read(_LENGTH_BYTES)):
            yield msgspec.msgpack.decode(self._file.read(length), type=tuple[int, list[bytes]])

    def find_recorded(self, db: int, keys: Sequence[bytes]) -> set[bytes]:
        """Return the subset of `keys` found in the log. This reads the whole file."""
        requested = set(keys)
        return {
            key
            for batch_db, batch in self
            if batch_db == db
            for key in requested.intersection(batch)
        }


class KeyTransfer:
    """Copies keys in batches without overwriting existing keys.

    Args:
        source: The source server. Its keys must not change, except by expiring.
        target: The running destination server.
        address: The target's address, for error messages.
        log: Records each key before it is sent, for cleanup if a reply is lost.
        dialect: Capabilities for copying by value, or None to use DUMP and RESTORE.
    """

    def __init__(
        self,
        source: RedisConnection,
        target: RedisConnection,
        address: Address,
        log: KeyLog,
        dialect: CopyCapabilities | None,
    ) -> None:
        self._source = source
        self._target = target
        self._address = address
        self._log = log
        self._dialect = dialect
        self._size = INITIAL_BATCH_SIZE if dialect is None else BY_VALUE_BATCH_SIZE
        self._db = 0
        self._has_expiries = True

    def select(self, source_db: int, target_db: int) -> None:
        """Select the source and target databases for subsequent copies.

        Raises:
            TargetError: `target.refused`.
        """
        self._source.call("SELECT", source_db)
        require_success(
            self._target.call("SELECT", target_db), f"database {target_db}", self._address
        )
        keyspace = replies.parse(as_text(self._source.call("INFO", "keyspace")))
        sizes = replies.parse_subfields(keyspace.get(f"db{source_db}", ""))
        self._db, self._has_expiries = target_db, sizes.get("expires") != "0"

    def scan_batches(self) -> Iterator[list[bytes]]:
        """Yield the source keys in batches. SCAN may repeat keys if the hash table shrinks."""
        for scanned in client.scan_batches(self._source, at_once=MAX_BATCH_SIZE):
            keys = list(dict.fromkeys(scanned))
            start = 0
            while start < len(keys):
                batch = keys[start : start + self._size]
                start += len(batch)
                yield batch

    def copy(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Copy keys, and return those that have an expiry.

        Raises:
            TargetError: `target.refused`, or `target.in_use` if another client created
                one of the keys.
        """
        if self._dialect is not None:
            return self._copy_values(keys, self._dialect)
        deadlines = [0] * len(keys)
        if self._has_expiries:  # read TTLs first, or a key expiring in between would persist
            expiry_replies = self._source.call_many(list(zip(repeat(b"PEXPIRETIME"), keys)))
            deadlines = [max(0, replies.as_int(reply)) for reply in expiry_replies]
        payloads = self._source.call_many(list(zip(repeat(b"DUMP"), keys)))
        commands = [
            (b"RESTORE", key, deadline or b"0", payload, b"ABSTTL")
            for key, deadline, payload in zip(keys, deadlines, payloads, strict=True)
            if type(payload) is bytes  # otherwise the key has expired
        ]
        names = keys if len(commands) == len(keys) else [command[1] for command in commands]
        self._log.add(self._db, names)
        responses = self._target.call_many(commands)
        if responses.count(b"OK") != len(responses):
            self._check_restore_replies(dict(zip(names, responses, strict=True)))
        size = sum(len(command[3]) for command in commands)
        ideal_size = BATCH_BYTES * len(keys) // max(size, 1)
        self._size = max(1, min(ideal_size, 2 * self._size, MAX_BATCH_SIZE))
        if not self._has_expiries:
            return ()
        return [key for key, deadline in zip(keys, deadlines, strict=True) if deadline]

    def _check_restore_replies(self, responses: dict[bytes, Reply]) -> None:
        """Raise the first error reply, except for keys that an earlier batch already copied."""
        refused = {
            key: response for key, response in responses.items() if isinstance(response, ErrorReply)
        }
        self._log.replace_last_batch(self._db, [key for key in responses if key not in refused])
        repeated = self._log.find_recorded(self._db, list(refused))
        for key, reply in refused.items():
            if key not in repeated:
                require_success(reply, as_text(key), self._address)

    def _copy_values(self, keys: Sequence[bytes], dialect: CopyCapabilities) -> Sequence[bytes]:
        values = key_copy.read_values(self._source, keys, dialect)
        if self._count_existing([value.key for value in values]):
            repeated = self._log.find_recorded(self._db, keys)
            values = [value for value in values if value.key not in repeated]
            # Unlike RESTORE, these commands would write over another client's key.
            if foreign_keys := self._count_existing([value.key for value in values]):
                why = f"other clients created {foreign_keys} of its keys during the restore"
                raise in_use_error(self._address, why, "all workers and producers stopped")
        self._log.add(self._db, [value.key for value in values])
        try:
            execute_pipeline(
                self._target, (command for value in values for command in value.writes)
            )
        except RefusedError as error:
            require_success(ErrorReply(str(error)), "a key", self._address)
        return [value.key for value in values if value.expires]

    def _count_existing(self, keys: Sequence[bytes]) -> int:
        reply = self._target.call("EXISTS", *keys) if keys else 0
        require_success(reply, "the keys", self._address)
        return replies.as_int(reply)


def build_sample_writes(key: bytes, dialect: CopyCapabilities | None) -> list[Command]:
    """Return one of each write that copies BullMQ's keys, to check permissions. Never run them."""
    if dialect is None:
        return [("SET", key, ""), ("RESTORE", key, 0, "")]
    return [
        ("SET", key, ""),
        ("RPUSH", key, ""),
        ("SADD", key, ""),
        ("ZADD", key, 0, ""),
        ("HSET", key, "", ""),
        ("XADD", key, "*", "", ""),
        ("XSETID", key, "0-1"),
        ("PEXPIREAT", key, 0),
    ]


def require_success(reply: Reply, what: str, address: Address) -> None:
    """Raise `target.refused` if `reply` is an error. `what` describes the rejected write."""
    if isinstance(reply, ErrorReply):
        advice = (
            "restore into a directory instead, and then start a server on it:\n"
            f"  {DEFAULT_COMMANDS.sturdis('up', '--data', 'DIR')}"
        )
        if reply.text.startswith("NOPERM"):
            advice = (
                "connect as a user with that permission: pass --into redis://USER@HOST:PORT, and "
                "put the password in REDISCLI_AUTH"
            )
        raise TargetError(
            "target.refused",
            f"{address} refuses {what}",
            why=reply.text,
            do=advice,
        )


def in_use_error(address: Address, why: str, wanted: str) -> TargetError:
    """Build a `target.in_use` error that suggests retrying with `wanted`."""
    return TargetError(
        "target.in_use",
        f"{address} is in use",
        why=why,
        do=f"run the restore again with {wanted}, or restore into a directory with --into DIR.\n"
        "To replace all data on the server that this backup belongs to, add --replace",
    )
