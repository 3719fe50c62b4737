"""Tells the connection whether its caller is an interleaved task. See interleaving.py."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from sturdis.model.replies import Command, Reply

Submit = Callable[[Sequence[Command], float], Sequence[Reply]]
"""Takes commands and the measured size of their replies, and suspends until the replies arrive."""

CURRENT_TASK: ContextVar[tuple[object, Submit] | None] = ContextVar("current_task", default=None)
"""The connection that the running task shares, and the function that submits its commands."""


def get_submit(conn: object) -> Submit | None:
    """Return the running task's submit function, or None if `conn` should send directly."""
    task = CURRENT_TASK.get()
    return task[1] if task and task[0] is conn else None


@contextmanager
def sending_directly() -> Iterator[None]:
    """Send the block's commands without letting other tasks run, to update state they share."""
    token = CURRENT_TASK.set(None)
    try:
        yield
    finally:
        CURRENT_TASK.reset(token)
