"""Pages through streams and lists that are too large for a single reply.

No command returns the size of one entry, so a script measures them. Without scripts, entries are
read one by one, and only if the server has room for the largest that the key could hold.
"""

import pkgutil
from collections.abc import Sequence
from typing import NamedTuple

from sturdis.access.redis import budget
from sturdis.access.redis.bounded import MAX_REPLY_BYTES
from sturdis.access.redis.client import Connection, ReplyTooLargeError, execute_pipeline
from sturdis.access.redis.reply_limits import MAX_BYTES, MIN_BYTES
from sturdis.model.replies import Command, ErrorReply, Reply

SCRIPT = pkgutil.get_data("sturdis", "access/redis/ranges.lua") or b""

PAGE_BYTES = 256 << 10
"""Size limit per script call, to avoid blocking other clients. One entry may exceed it."""


class RangePage(NamedTuple):
    """The first entries of a range."""

    entries: Sequence[Reply]
    has_more: bool
    """Whether the key may have entries after these."""


def read_first_page(conn: Connection, command: Command) -> RangePage:
    """Read the first page of an LRANGE, or of an XRANGE or XREVRANGE with a COUNT.

    The values of an oversized event are truncated. See `Event.is_truncated`.

    Raises:
        ReplyTooLargeError: The first entry is, or could be, too large.
        RefusedError: The user lacks permission to read the key.
    """
    name, key, first, last = command[:4]
    max_entries = int(last) - int(first) + 1 if name == "LRANGE" else command[-1]
    reply_budget = budget.get_budget(conn)
    while reply_budget.script_commands:
        script_command, *fallback_commands = reply_budget.script_commands
        limits = budget.reply_limits(conn)
        # The script holds a second copy of what it returns.
        entry_bytes = int(min(MAX_REPLY_BYTES, limits.item / 2, reply_budget.largest_entry))
        page_bytes = min(PAGE_BYTES, limits.batch, entry_bytes)
        arguments = (1, key, name, first, last, max_entries, page_bytes, entry_bytes)
        (page,) = budget.send(conn, [(script_command, SCRIPT, *arguments)], reads=True)
        if page is budget.REPLY_TOO_LARGE:
            if entry_bytes <= MIN_BYTES:
                raise ReplyTooLargeError(command)
            reply_budget.largest_entry = min(entry_bytes, MAX_BYTES) / 2
            continue
        match page:
            case ((), 1):
                raise ReplyTooLargeError(command)
            case (tuple(entries), has_more):
                return RangePage(entries, bool(has_more))
            case ErrorReply(text=error) if "WRONGTYPE" in error:
                return RangePage((), has_more=False)
        reply_budget.script_commands = tuple(fallback_commands)
    single = ("LINDEX", key, first) if name == "LRANGE" else (*command[:-1], 1)
    (reply,) = execute_pipeline(conn, [single])
    if isinstance(reply, bytes):
        reply = (reply,)
    return (
        RangePage(reply, bool(reply)) if isinstance(reply, tuple) else RangePage((), has_more=False)
    )
