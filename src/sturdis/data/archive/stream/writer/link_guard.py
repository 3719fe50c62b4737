"""Watches the server over a second connection, so that it never waits for the backup.

At shutdown, Redis waits ten seconds for a replica that is behind, and only then saves. Docker kills
it after the same ten seconds. See docs/decisions/archive.md#effects-on-the-server.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from threading import Event, Thread

from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.model.replies import get_int_field

ROUTINE_POLL_SECONDS = 2.0

URGENT_POLL_SECONDS = 0.25
"""The interval while the server may be waiting for us."""

MAX_SAMPLE_AGE_SECONDS = 2 * ROUTINE_POLL_SECONDS + 1
"""How long a poll can show that the backup keeps up with the server."""

SHUTDOWN_REASON = "the server is shutting down"


def is_shutting_down(info: Mapping[str, str]) -> bool:
    """Return whether the server is waiting for its replicas before it exits."""
    return "shutdown_in_milliseconds" in info


class LinkGuard:
    """Closes a replication link at shutdown, even while its thread is stuck in an upload.

    Args:
        conn: The replication link.
        read_info: Returns the server's INFO, or nothing if it cannot be read.
        tracks_lag: Whether to sample the server's offset often, for `get_unread_since`.
    """

    def __init__(
        self,
        conn: ReplicationConnection,
        read_info: Callable[[], Mapping[str, str]],
        *,
        tracks_lag: bool = False,
    ) -> None:
        self._conn = conn
        self._read_info = read_info
        self._tracks_lag = tracks_lag
        self._offsets: deque[tuple[int, float]] = deque()
        """The server's offsets that have not been read yet, and when each was sampled."""
        self._recent_offsets: deque[tuple[int, float]] = deque(
            [(get_int_field(conn.info, "master_repl_offset"), time.monotonic())],
            maxlen=round(MAX_SAMPLE_AGE_SECONDS / URGENT_POLL_SECONDS),
        )
        self._read_at = -math.inf
        self._is_ack_requested = False
        self.info: Mapping[str, str] = conn.info
        """The last INFO that could be read."""
        self.is_blind = False
        """Whether the last poll failed, so that a shutdown would go unnoticed."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Poll the server in the background during the block."""
        stop = Event()
        Thread(target=self._poll_until, args=(stop,), name="link guard", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def note_read(self, *, is_ack_requested: bool) -> None:
        """Record a read of the stream. Both WAIT and a shutdown request an acknowledgement."""
        self._read_at = time.monotonic()
        self._is_ack_requested |= is_ack_requested

    def get_unread_since(self, read_offset: int) -> float:
        """Return when the server first had data beyond an offset, or infinity if it has not."""
        while self._offsets:
            offset, sampled_at = self._offsets[0]
            if offset > read_offset:
                return sampled_at
            self._offsets.popleft()
        return math.inf

    def has_kept_up(self, read_offset: int) -> bool:
        """Return whether a recent poll showed no writes beyond an offset."""
        oldest = time.monotonic() - MAX_SAMPLE_AGE_SECONDS
        samples = self._recent_offsets.copy()
        return any(offset <= read_offset and sampled_at > oldest for offset, sampled_at in samples)

    def _poll_until(self, stop: Event) -> None:
        polled_at = -math.inf
        while not stop.wait(URGENT_POLL_SECONDS):
            now = time.monotonic()
            is_unread = now - self._read_at > 2 * URGENT_POLL_SECONDS
            is_needed = is_unread or self._is_ack_requested or self._tracks_lag
            is_urgent = is_needed and not self.is_blind
            if not is_urgent and now - polled_at < ROUTINE_POLL_SECONDS:
                continue
            polled_at = now
            self._is_ack_requested = False
            info = self._read_info()
            self.is_blind = not info
            if info:
                sample = get_int_field(info, "master_repl_offset"), now
                self._recent_offsets.append(sample)
                if self._tracks_lag:
                    self._offsets.append(sample)
            self.info = info or self.info
            if is_shutting_down(info):
                self._conn.disconnect(SHUTDOWN_REASON)
                return
