"""Write position stamps to the master, and fence it if it stops responding.

A stamp records the replication progress, so that stopped servers can be compared.
"""

import threading
import time
from collections.abc import Callable

from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.connection_errors import MAX_CLIENTS_ERROR_PREFIX
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof import stamp as stamps
from sturdis.model.aof.stamp import PositionStamp
from sturdis.model.render.sentinel_conf import DOWN_AFTER_MS, SUSPENDED_DOWN_AFTER_MS
from sturdis.model.replies import Reply

POLL_SECONDS = 0.1
"""Master poll interval in seconds."""

STAMP_INTERVAL_SECONDS = 0.5
"""Interval in seconds between position stamps while the master receives writes."""

FENCE_MARGIN_SECONDS = 0.2
"""How long before the sentinels' timeout an unresponsive master is fenced, in seconds."""

REPLY_TIMEOUT_SECONDS = DOWN_AFTER_MS / 1000 - FENCE_MARGIN_SECONDS
"""Maximum time to wait for a reply from the master."""

FINAL_PAUSE_MS = 10_000
"""How long writes are paused after the final stamp, in milliseconds."""


def find_stamp(reply: Reply) -> PositionStamp | None:
    """Extract the position stamp from a `stamp.READ_STAMP_COMMAND` reply."""
    if isinstance(reply, tuple):
        return next(filter(None, map(find_stamp, reply)), None)
    return stamps.parse(reply) if isinstance(reply, bytes) else None


def should_fence(silent: float, down_after: float, *, is_idle: bool) -> bool:
    """Return whether a master that has just missed a poll must be fenced.

    Args:
        silent: Seconds since the first unanswered poll.
        down_after: The sentinels' failure timeout, in seconds.
        is_idle: Whether the master used no CPU time during the last poll, which rules out
            a running script.
    """
    if silent < REPLY_TIMEOUT_SECONDS or down_after >= SUSPENDED_DOWN_AFTER_MS / 1000:
        return False
    # Waiting for one more poll would let the sentinels fail over first.
    return is_idle or silent + DOWN_AFTER_MS / 1000 >= down_after


class MasterWatchdog:
    """Monitors the master from a thread, which is the only writer of position stamps."""

    def __init__(self, master: Address) -> None:
        self.master = master
        """The master to watch. The monitor replaces it after a failover."""
        self.stamp: PositionStamp | None = None
        """The last position stamp acknowledged by a master."""
        self.down_after = DOWN_AFTER_MS / 1000
        """The sentinels' `down-after-milliseconds` setting, converted to seconds."""
        self.wanted = threading.Event()
        """Event that forces a position stamp even if there were no writes."""
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._last_stamped_state: tuple[str, int] | None = None
        """Replication ID and change count when the last stamp was written."""
        self._next_stamp_at = 0.0
        self.is_idle = False
        """Whether the master used no CPU time during the last unanswered poll."""

    def start(
        self, fence: Callable[[Address], None], cpu_ticks: Callable[[], int | None] = lambda: None
    ) -> None:
        """Start the watchdog thread.

        Args:
            fence: Called when the master has been unresponsive for too long.
            cpu_ticks: Returns the master's CPU time, or None if unknown.
        """
        self._thread = threading.Thread(target=self._run, args=(fence, cpu_ticks), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Write a final stamp and pause writes, so that the stamp is the last data replicated."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self, fence: Callable[[Address], None], cpu_ticks: Callable[[], int | None]) -> None:
        watched = self.master
        polled_at = time.monotonic()
        is_answered = True
        while not self._closing.wait(POLL_SECONDS):
            if watched != self.master:
                watched = self.master
                polled_at = time.monotonic()
            ticks = cpu_ticks()
            try:
                with RedisConnection(watched, reply_seconds=REPLY_TIMEOUT_SECONDS) as conn:
                    while watched == self.master:
                        is_last = self._closing.wait(POLL_SECONDS)
                        ticks = cpu_ticks()
                        if is_answered:
                            polled_at = time.monotonic()
                            is_answered = False
                        is_answered = self._write_stamp(conn, is_last=is_last)
                        if is_last:
                            return
                        if not is_answered:  # sentinels also treat BUSY as a failure
                            ticks = None
                            break
            except SturdisError as error:
                # Only a running server can reject a connection.
                if error.server_text.startswith(MAX_CLIENTS_ERROR_PREFIX):
                    polled_at = time.monotonic()
            self.is_idle = ticks is not None and ticks == cpu_ticks()
            if should_fence(time.monotonic() - polled_at, self.down_after, is_idle=self.is_idle):
                fence(watched)

    def _write_stamp(self, conn: RedisConnection, *, is_last: bool) -> bool:
        """Write a position stamp if due. Return False if the master is busy with a script."""
        reply = replies.as_text(conn.call("INFO", "replication", "persistence"))
        if reply.startswith("BUSY"):
            return False
        info = replies.parse(reply)
        if info.get("role") != "master" or info.get("min_slaves_good_slaves") == "0":
            return True
        replication_id = info["master_replid"]
        changes = replies.get_int_field(info, "rdb_changes_since_last_save")
        is_due = (
            replication_id,
            changes,
        ) != self._last_stamped_state and time.monotonic() >= self._next_stamp_at
        if not (is_due or is_last or self.wanted.is_set()):
            return True
        stamp = stamps.advance(
            find_stamp(conn.call(*stamps.READ_STAMP_COMMAND)), replication_id, int(time.time())
        )
        pause = [("CLIENT", "PAUSE", FINAL_PAUSE_MS, "WRITE")] if is_last else []
        load_reply, *_ = conn.call_all([("FUNCTION", "LOAD", "REPLACE", stamp.code), *pause])
        if (
            replies.as_text(load_reply) == stamps.LIBRARY_NAME
        ):  # Otherwise the master is refusing all writes.
            self.stamp, self._last_stamped_state = stamp, (replication_id, changes + 1)
        self._next_stamp_at = time.monotonic() + STAMP_INTERVAL_SECONDS
        self.wanted.clear()
        return True
