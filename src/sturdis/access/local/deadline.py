"""Puts a time limit on blocking calls, since socket timeouts do not stop a peer that trickles."""

from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from threading import Thread
from typing import TypeVar

Result = TypeVar("Result")


def start_call(call: Callable[[], Result]) -> Future[Result]:
    """Run a call in a daemon thread, which cannot delay the exit as an executor's thread does."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001  raised by `future.result`
            future.set_exception(error)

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
