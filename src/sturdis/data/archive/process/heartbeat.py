"""Ping an external monitor while the backup is up to date, as a dead man's switch."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Thread

from sturdis.data.archive.notices import HeartbeatFailed, Notice

INTERVAL_SECONDS = 20.0
"""Seconds between pings. Healthchecks accepts at most five per minute."""

POLL_SECONDS = 0.5

HeartbeatSender = Callable[[], str]
"""Pings the monitor and returns an error message, or an empty string on success."""


@contextmanager
def send_heartbeats(
    beat: HeartbeatSender | None, is_current: Callable[[], bool], notify: Callable[[Notice], None]
) -> Iterator[None]:
    """Send heartbeats from a background thread if `beat` is set, reporting new failures."""
    stop = Event()

    def run(call: HeartbeatSender) -> None:
        due = 0.0
        last_failure = ""
        while not stop.wait(POLL_SECONDS):
            if time.monotonic() >= due and is_current():
                due = time.monotonic() + INTERVAL_SECONDS
                failure = call()
                if failure and failure != last_failure:
                    notify(HeartbeatFailed(failure))
                last_failure = failure

    if beat is not None:
        Thread(target=run, args=(beat,), name="heartbeat", daemon=True).start()
    try:
        yield
    finally:
        stop.set()
