"""Runs sequential read code for many queues at once, and merges its commands into pipelines.

Each task runs until it calls the connection. When every task is waiting, their commands are sent in
one round trip. Only one task runs at a time, so tasks need no locks.

The invariant: the commands of one call stay together and in order, and calls are merged only while
their replies fit into one batch. See docs/decisions/queues.md#round-trips.

Tasks must only read, because a pipeline may be repeated, and must not select another database.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple, TypeVar

from greenlet import getcurrent, greenlet

from sturdis.access.redis import budget, current_task
from sturdis.access.redis.client import MAX_PIPELINE_COMMANDS, Connection, execute_batches
from sturdis.access.redis.reply_limits import MIN_BYTES, split_by_size
from sturdis.model.replies import Command, Reply

MAX_TASKS = 100
"""Default number of tasks in progress, which bounds the memory for their replies."""

MAX_MERGED_COMMANDS = 10_000
"""Maximum number of commands per round trip.

Redis reads a pipeline in small chunks, and serves other clients between them.
"""

ARGUMENT_BYTES = 32
"""Assumed reply size per argument, for the counts, scores and timestamps that are not measured."""

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
_Other = TypeVar("_Other")


class _Request(NamedTuple):
    task: greenlet
    commands: Sequence[Command]
    measured_bytes: float
    total_bytes: float


def map_interleaved(
    conn: Connection,
    read: Callable[[_Item], _Result],
    items: Iterable[_Item],
    max_tasks: int = MAX_TASKS,
) -> list[_Result]:
    """Return `[read(item) for item in items]`, sharing round trips between the calls.

    `items` is consumed lazily, and may itself read from `conn`. Calls may be nested. The first
    exception cancels the other tasks and is raised.
    """
    if max_tasks == 1:
        return [*map(read, items)]
    return _Scheduler(conn, max_tasks).run(partial(read, item) for item in items)


def read_both(
    conn: Connection, first: Callable[[], _Result], second: Callable[[], _Other]
) -> tuple[_Result, _Other]:
    """Return `first(), second()`, sharing round trips between them."""
    first_result, second_result = _Scheduler(conn, MAX_TASKS).run((first, second))
    return first_result, second_result


def read_batches(conn: Connection, batches: Iterable[Sequence[Command]]) -> list[list[Reply]]:
    """Like `execute_batches`, but needs fewer round trips for thousands of read commands."""
    all_batches = [*batches]
    groups = split_by_size([*map(len, all_batches)], MAX_PIPELINE_COMMANDS)
    replies = map_interleaved(conn, lambda group: execute_batches(conn, all_batches[group]), groups)
    return [*chain.from_iterable(replies)]


def wait_until(conn: Connection, is_ready: Callable[[], bool]) -> None:
    """Suspend the running task until another task has made `is_ready` true."""
    submit = current_task.get_submit(conn)
    while submit and not is_ready():
        submit((), 0)


class _Scheduler:
    def __init__(self, conn: Connection, max_tasks: int) -> None:
        self._conn = conn
        self._max_tasks = max_tasks
        self._main = getcurrent()
        self._runnable: deque[tuple[greenlet, Sequence[Reply]]] = deque()
        self._requests: deque[_Request] = deque()
        self._results: list[Any] = []
        self._unfinished = 0
        self._blocked_starter: greenlet | None = None
        """The task that starts the others, while it waits for one of them to finish."""

    def run(self, functions: Iterable[Callable[[], object]]) -> list[Any]:
        self._start_task(partial(self._start_all, functions))
        try:
            while self._runnable or self._requests:
                if self._runnable:
                    task, replies = self._runnable.popleft()
                    task.switch(replies)
                else:
                    self._send_requests()
        finally:
            self._cancel_tasks()
        return self._results

    def _start_task(self, function: Callable[[], None]) -> None:
        task = greenlet(lambda _replies: function(), self._main)
        context = copy_context()
        context.run(current_task.CURRENT_TASK.set, (self._conn, self._submit))
        task.gr_context = context
        self._runnable.append((task, ()))

    def _start_all(self, functions: Iterable[Callable[[], object]]) -> None:
        for position, function in enumerate(functions):
            self._results.append(None)
            self._unfinished += 1
            self._start_task(partial(self._store_result, position, function))
            if self._unfinished >= self._max_tasks:
                self._blocked_starter = getcurrent()
                self._main.switch()

    def _store_result(self, position: int, function: Callable[[], object]) -> None:
        self._results[position] = function()
        self._unfinished -= 1
        if self._blocked_starter is not None:
            self._runnable.append((self._blocked_starter, ()))
            self._blocked_starter = None

    def _submit(self, commands: Sequence[Command], measured_bytes: float) -> Sequence[Reply]:
        total_bytes = measured_bytes + sum(map(_estimate_unmeasured_bytes, commands))
        self._requests.append(_Request(getcurrent(), commands, measured_bytes, total_bytes))
        replies: Sequence[Reply] = self._main.switch()
        return replies

    def _send_requests(self) -> None:
        """Send the oldest requests that fit into one round trip, and wake their tasks."""
        requests = self._select_requests()
        commands = [command for request in requests for command in request.commands]
        measured_bytes = sum(request.measured_bytes for request in requests)
        replies = iter(budget.send(self._conn, commands, measured_bytes, reads=True))
        for request in requests:
            self._runnable.append((request.task, [*islice(replies, len(request.commands))]))
            self._requests.popleft()

    def _select_requests(self) -> list[_Request]:
        pending_bytes = sum(request.total_bytes for request in self._requests)
        if len(self._requests) == 1 or pending_bytes <= MIN_BYTES:
            return [*self._requests]
        budget.load_client_limit(self._conn, pending_bytes)
        free_bytes = float(budget.reply_limits(self._conn).batch)
        free_commands = MAX_MERGED_COMMANDS
        selected: list[_Request] = []
        for request in self._requests:
            free_bytes -= request.total_bytes
            free_commands -= len(request.commands)
            if selected and min(free_bytes, free_commands) < 0:
                break
            selected.append(request)
        return selected

    def _cancel_tasks(self) -> None:
        """Unwind suspended tasks, which the garbage collector cannot free."""
        tasks = [entry[0] for entry in (*self._runnable, *self._requests)]
        for task in filter(None, (*tasks, self._blocked_starter)):
            task.throw()


def _estimate_unmeasured_bytes(command: Command) -> int:
    if command[0] == "SCAN" and command[-2] == "COUNT":
        return budget.ENTRY_BYTES * int(command[-1])
    return ARGUMENT_BYTES * len(command)
