"""Detect a failover while the old master is still up and sending its stream."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from sturdis.errors import SturdisError
from sturdis.model.address import Address

POLL_SECONDS = 1.0
"""Master lookup interval in seconds."""


class MasterChangeDetector:
    """Polls `find_master`, if given, in the background to see if `followed` is still master."""

    def __init__(self, followed: Address, find_master: Callable[[], Address] | None) -> None:
        self._followed = followed
        self._find_master = find_master
        self._next = time.monotonic() + POLL_SECONDS
        self._lookup_thread: threading.Thread | None = None
        self._has_changed = False

    def has_changed(self) -> bool:
        """Return the latest result without blocking, and start a new lookup if one is due."""
        is_idle = self._lookup_thread is None or not self._lookup_thread.is_alive()
        if self._find_master is not None and is_idle and time.monotonic() >= self._next:
            self._next = time.monotonic() + POLL_SECONDS
            self._lookup_thread = threading.Thread(
                target=self._look_up_master, args=[self._find_master], daemon=True
            )
            self._lookup_thread.start()
        return self._has_changed

    def _look_up_master(self, find_master: Callable[[], Address]) -> None:
        with suppress(SturdisError):  # keep the current master if the sentinels do not respond
            master = find_master()
            self._has_changed = not self._followed.points_to(master.host, master.port)
