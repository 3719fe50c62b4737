"""Retries reads in smaller batches if the server rejects the replies as too large.

Measuring a reply first is not enough. A provider may refuse it, or the server may close the
connection because of a `maxmemory-clients` or `client-output-buffer-limit` that it does not show.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from sturdis.errors import SturdisError, TargetError
from sturdis.model import replies as infos
from sturdis.model.replies import Command, ErrorReply, Reply, as_text, command_name, get_int_field
from sturdis.text.logs import Logger

logger = Logger(__name__)

REPLY_TOO_LARGE = ErrorReply(
    "the server has too little free memory to send the reply, or it limits the size of replies"
)
"""Placeholder for an oversized reply whose command was skipped or rejected."""

_READ_ONLY_COMMANDS = frozenset((
    "EVAL_RO", "EXISTS", "GET", "HEXISTS", "HGET", "HGETALL", "HKEYS", "HLEN", "HMGET", "HSCAN",
    "HSTRLEN", "LINDEX", "LLEN", "LRANGE", "MGET", "PTTL", "SCARD", "SISMEMBER", "SSCAN", "TYPE",
    "XLEN", "XRANGE", "XREAD", "XREVRANGE", "ZCARD", "ZCOUNT", "ZMSCORE", "ZRANGE", "ZRANGEBYSCORE",
    "ZREVRANGE", "ZREVRANGEBYSCORE", "ZSCAN", "ZSCORE",
))  # fmt: skip
"""The commands that are safe to send twice."""

_TOO_LARGE_PATTERN = re.compile(
    r"size (limit )?exceeded|exceeds? .*size|too (large|big)", re.IGNORECASE
)
"""Matches provider size-limit errors, such as Upstash's `max request size exceeded`."""

_DISCONNECT_COUNTERS = ("evicted_clients", "client_output_buffer_limit_disconnections")
"""INFO counters of size-related disconnects. Redis before 7.2 lacks one or both."""


class Connection(Protocol):
    """A `RedisConnection` or a `ReconnectingConnection`."""

    def call_all(self, commands: Sequence[Command]) -> Sequence[Reply]:
        """Execute several commands and return their replies."""


@runtime_checkable
class _Reopenable(Connection, Protocol):
    def reopen(self) -> bool: ...

    def close(self) -> None: ...


class SplittingSender:
    """Sends commands on one connection, and splits those whose replies are too large.

    Args:
        conn: The connection.
        info: The INFO fields, read before sending the commands.
        may_be_large: Whether the replies could be large enough to cause a disconnect.
        only_reads: Whether the commands are known to be read-only.
    """

    def __init__(
        self, conn: Connection, info: Mapping[str, str], *, may_be_large: bool, only_reads: bool
    ) -> None:
        self._conn = conn
        self._info = info
        self._may_be_large = may_be_large
        self._only_reads = only_reads
        self.was_too_large = False

    def send(self, commands: Sequence[Command], *, is_last_try: bool = False) -> list[Reply]:
        """Send commands, returning `REPLY_TOO_LARGE` for any individually oversized reply.

        Raises:
            TargetError: The connection failed for a reason other than reply size.
        """
        try:
            replies = self._conn.call_all(commands)
        except TargetError as error:
            if error.code != "target.lost" or not self._can_repeat(commands):
                raise
            return self._reconnect_and_retry(commands, error, is_last_try=is_last_try)
        results = [*replies]
        for index, reply in enumerate(replies):
            if _is_too_large(reply) and self._can_repeat([commands[index]]):
                results[index] = REPLY_TOO_LARGE
                self.was_too_large = True
        return results

    def _reconnect_and_retry(
        self, commands: Sequence[Command], error: TargetError, *, is_last_try: bool
    ) -> list[Reply]:
        conn = self._conn
        before = self._info
        if not (isinstance(conn, _Reopenable) and before.get("run_id")):
            raise error
        self._info = _reconnect_and_read_info(conn)
        # After a restart or a failover, the caller must learn that the data may have changed.
        is_same_process = self._info.get("run_id") == before["run_id"]
        is_confirmed = any(
            get_int_field(self._info, counter) > get_int_field(before, counter)
            for counter in _DISCONNECT_COUNTERS
        )
        if not is_same_process or not (is_confirmed or self._may_be_large):
            conn.close()
            raise error

        # Without confirmation, the network may be to blame. A second failure rules that out.
        if not (is_confirmed or is_last_try):
            logger.debug("retrying %d commands after %s", len(commands), error)
            return self.send(commands, is_last_try=True)
        self.was_too_large = True
        if len(commands) == 1:
            return [REPLY_TOO_LARGE]
        logger.debug("retrying %d commands in two parts: replies too large", len(commands))
        half = len(commands) // 2
        return [*self.send(commands[:half]), *self.send(commands[half:])]

    def _can_repeat(self, commands: Sequence[Command]) -> bool:
        return self._only_reads or all(
            command_name(command) in _READ_ONLY_COMMANDS for command in commands
        )


def _reconnect_and_read_info(conn: _Reopenable) -> dict[str, str]:
    """Reconnect and return the INFO fields, or an empty dict on failure."""
    try:
        return infos.parse(as_text(conn.call_all([("INFO",)])[0])) if conn.reopen() else {}
    except SturdisError:
        return {}


def _is_too_large(reply: Reply) -> bool:
    return isinstance(reply, ErrorReply) and _TOO_LARGE_PATTERN.search(reply.text) is not None
