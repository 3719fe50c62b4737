"""Puts a time limit on blocking calls, since socket timeouts do not stop a peer that trickles."""

import os
import sys
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from threading import Event, Thread, Timer
from typing import TypeVar

from sturdis.errors import SturdisError

Result = TypeVar("Result")

POLL_SECONDS = 0.2

STUCK_SECONDS = 1.5


def start_call(call: Callable[[], Result], *expected: type[Exception]) -> Future[Result]:
    """Run a call in a daemon thread, which cannot delay the exit as an executor's thread does.

    The future has any error. A bug also prints its traceback, since the call may be abandoned.
    """
    expected_errors: tuple[type[Exception], ...] = (SturdisError, OSError, UnicodeError, *expected)
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except expected_errors as error:
            future.set_exception(error)
        finally:
            if not future.done():
                future.set_exception(sys.exception())

    Thread(target=run, daemon=True).start()
    return future


def call_within(seconds: float, call: Callable[[], Result]) -> Result:
    """Return the result of a call.

    Raises:
        TimeoutError: The call is still running. It is abandoned, and may yet take effect.
    """
    future = start_call(call)
    if not futures.wait([future], seconds).done:
        raise TimeoutError(f"no response within {seconds:g}s")
    return future.result()


def call_with_last_attempt(
    call: Callable[[], None], stop: Event, *expected: type[Exception]
) -> None:
    """Make an idempotent call. If it is stuck once `stop` is set, race it with a second one."""
    started_at = time.monotonic()
    attempts = [start_call(call, *expected)]
    while not futures.wait(attempts, POLL_SECONDS).done:
        if stop.is_set() and time.monotonic() - started_at > STUCK_SECONDS:
            attempts.append(start_call(call, *expected))
            break
    if all(attempt.exception() for attempt in futures.as_completed(attempts)):
        attempts[-1].result()


def call_until_stopped(call: Callable[[], None], stop: Event, grace_seconds: float) -> bool:
    """Make a call, and return False if it is still running `grace_seconds` after `stop` is set.

    The calling thread stays free for signal handlers, which a request to a bucket would block.
    """
    future = start_call(call)
    while not (future.done() or stop.is_set()):
        futures.wait([future], POLL_SECONDS)
    if not futures.wait([future], grace_seconds).done:
        return False
    future.result()
    return True


def exit_within(seconds: float, exit_code: int) -> Timer:
    """End the process after this time at the latest, since Python waits for all thread pools."""
    timer = Timer(seconds, os._exit, (exit_code,))
    timer.daemon = True
    timer.start()
    return timer
