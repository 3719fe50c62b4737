"""Lets a routine check give up on a bucket that hangs, instead of retrying for minutes."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import Event

READ_TIMEOUT_SECONDS = 5

has_timed_out: ContextVar[Event | None] = ContextVar("has_timed_out", default=None)


@contextmanager
def give_up_after_first_timeout() -> Iterator[None]:
    """Make the buckets opened in the block refuse all requests once one has timed out."""
    token = has_timed_out.set(Event())
    try:
        yield
    finally:
        has_timed_out.reset(token)
