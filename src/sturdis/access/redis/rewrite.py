"""Starts a rewrite of the append-only file, and waits for it."""

import threading
from collections.abc import Callable, Iterator

from sturdis.access.redis.client import RedisConnection
from sturdis.model.replies import as_text

POLL_SECONDS = 0.05

InfoReader = Callable[[], dict[str, str]]
"""A callable that returns the `INFO persistence` fields."""


def poll_rewrite(look: InfoReader) -> Iterator[dict[str, str]]:
    """Yield the INFO fields repeatedly until no rewrite is running or scheduled."""
    pause = threading.Event()
    while True:
        info = look()
        if "1" not in {info.get(f"aof_rewrite_{state}") for state in ("in_progress", "scheduled")}:
            return
        yield info
        pause.wait(POLL_SECONDS)


def rewrite_and_wait(
    conn: RedisConnection,
    look: InfoReader,
    on_progress: Callable[[dict[str, str]], None] = lambda _info: None,
) -> str:
    """Rewrite the AOF and wait. Return the error if it is rejected, otherwise "".

    A rewrite that is already running is not sufficient, since it omits writes made after it
    started. Check INFO to see whether the rewrite succeeded.

    Args:
        conn: A connection to the server.
        look: Returns the current INFO fields.
        on_progress: Called with the INFO fields while the rewrite runs.
    """
    while "already in progress" in (reply := as_text(conn.call("BGREWRITEAOF"))):
        _wait_for_rewrite(look, on_progress)
    if not reply.startswith("Background"):
        return reply
    _wait_for_rewrite(look, on_progress)
    return ""


def _wait_for_rewrite(read_info: InfoReader, on_progress: Callable[[dict[str, str]], None]) -> None:
    for info in poll_rewrite(read_info):
        on_progress(info)


def get_rewrite_error(info: dict[str, str]) -> str:
    """Return the last rewrite's error from INFO, or an empty string if it succeeded."""
    status = info.get("aof_last_bgrewrite_status")
    return "" if status == "ok" else f"aof_last_bgrewrite_status is {status}"
