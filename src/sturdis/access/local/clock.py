"""Time and polling helpers."""

import threading
import time
from collections.abc import Callable

POLL_SECONDS = 0.01


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def sleep(seconds: float) -> None:
    """Sleep for `seconds`. Use this to pace loops, not to wait for an event."""
    threading.Event().wait(seconds)


def wait_for(condition: Callable[[], bool], seconds: float, *, every: float = POLL_SECONDS) -> bool:
    """Poll until `condition` is true. Return False if `seconds` elapse first."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        sleep(every)
    return True
