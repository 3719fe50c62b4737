"""Limits the calls to a notification or heartbeat URL: one at a time, each with a deadline.

Apprise exposes neither its sockets nor its responses. Python's audit events provide both, for every
service and for our own webhooks.
"""

import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from email.utils import parsedate_to_datetime
from functools import cache
from http import HTTPStatus
from http.client import HTTPResponse
from typing import Any, Self

from sturdis.access.deadline import start_call
from sturdis.access.local.listeners import shut_down
from sturdis.text.units import format_duration

DEADLINE_SECONDS = 10.0
"""How long a caller waits. The call then continues in the background."""

MAX_CONNECTION_SECONDS = 30.0
"""A connection is closed at this age, which ends a call to a receiver that hangs or trickles."""

MAX_FAILURE_SECONDS = 2.0
"""A receiver that takes longer to fail counts as stuck, as after a connect timeout."""

MAX_PAUSE_SECONDS = 3600.0
"""The longest `Retry-After` that is honored."""


class CallFailure(str):  # noqa: SLOT000  subclasses of str cannot have slots with values
    """The reason why a call has failed, or has not succeeded yet."""

    status: int
    """The HTTP status, or 0 if there is none."""
    pending: Future[str] | None
    """The eventual result, if the call was still running."""

    def __new__(cls, reason: str, status: int = 0, pending: Future[str] | None = None) -> Self:
        """Attach the details to a reason."""
        failure = super().__new__(cls, reason)
        failure.status = status
        failure.pending = pending
        return failure


def get_pending(failure: str) -> Future[str] | None:
    """Return the eventual result of a call that has outlasted its deadline."""
    return failure.pending if isinstance(failure, CallFailure) else None


class CallLimiter:
    """Runs the calls to one URL. Each returns its failure reason, or an empty string."""

    def __init__(self) -> None:
        self.deadline_seconds = DEADLINE_SECONDS
        self.max_connection_seconds = MAX_CONNECTION_SECONDS
        self.last_failure = ""
        """The result of the last call that has ended, or that a caller stopped waiting for."""
        self._in_flight = threading.Lock()
        self._is_stuck = False
        self._paused_until = 0.0

    def call(self, request: Callable[[], str]) -> str:
        """Return the request's result by the deadline, or at once if the receiver is stuck."""
        if (pause := self._paused_until - time.monotonic()) > 0:
            return f"{self.last_failure}, paused for {format_duration(pause)} at its request"
        overdue = f"no response within {self.deadline_seconds:g}s"
        if not self._in_flight.acquire(blocking=False):
            return overdue
        wait_seconds = 0 if self._is_stuck else self.deadline_seconds
        if wait_seconds:
            self.last_failure = overdue
        try:
            _install_audit_hook()
            result = start_call(lambda: self._run(request))
        except RuntimeError:  # no thread could be started
            self._in_flight.release()
            raise
        if futures.wait([result], wait_seconds).done:
            return result.result()
        return CallFailure(self.last_failure or overdue, pending=result)

    def _run(self, request: Callable[[], str]) -> str:
        started_at = time.monotonic()
        call = _ObservedCall(self.max_connection_seconds)
        _thread.call = call
        try:
            with call.connection:
                failure = request()
            if failure and call.error_status:
                failure = CallFailure(f"HTTP status {call.error_status}", call.error_status)
                self._paused_until = time.monotonic() + call.pause_seconds
            elapsed = time.monotonic() - started_at
            is_slow_failure = bool(failure) and elapsed > MAX_FAILURE_SECONDS
            self._is_stuck = is_slow_failure or elapsed > self.deadline_seconds
            if failure and not call.error_status and elapsed >= self.max_connection_seconds:
                failure = f"no response within {self.max_connection_seconds:g}s"
            self.last_failure = failure
            return failure
        finally:
            self._in_flight.release()


class _ObservedCall:
    """The current connection of a call, and its last error response."""

    def __init__(self, max_connection_seconds: float) -> None:
        self._max_connection_seconds = max_connection_seconds
        self.connection = ExitStack()
        self.error_status = 0
        self.pause_seconds = 0.0

    def limit_lifetime(self, sock: socket.socket) -> None:
        self.connection.close()
        # TLS detaches the original socket object from its file descriptor.
        duplicate = socket.fromfd(sock.fileno(), sock.family, sock.type)
        self.connection.enter_context(duplicate)
        timer = threading.Timer(self._max_connection_seconds, shut_down, [duplicate])
        timer.daemon = True
        timer.start()
        self.connection.callback(timer.join)
        self.connection.callback(timer.cancel)


class _ObservedResponse(HTTPResponse):
    def begin(self) -> None:
        super().begin()
        if self.status >= HTTPStatus.BAD_REQUEST and (call := _thread.call):
            call.error_status = self.status
            call.pause_seconds = parse_retry_after(self.getheader("Retry-After", ""), time.time())


class _CallThread(threading.local):
    call: _ObservedCall | None = None


_thread = _CallThread()


@cache
def _install_audit_hook() -> None:
    def observe(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "socket.connect" and _thread.call:
            _thread.call.limit_lifetime(arguments[0])
        elif event == "http.client.send" and _thread.call:
            arguments[0].response_class = _ObservedResponse

    sys.addaudithook(observe)


def parse_retry_after(value: str, now: float) -> float:
    """Return the seconds that a `Retry-After` header asks for, or 0 if it is invalid."""
    seconds = 0.0
    try:
        seconds = float(value)
    except ValueError:
        with suppress(ValueError, OverflowError):
            seconds = parsedate_to_datetime(value).timestamp() - now
    return min(seconds, MAX_PAUSE_SECONDS) if seconds > 0 else 0.0
