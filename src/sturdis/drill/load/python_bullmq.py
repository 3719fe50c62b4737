"""Load generator using BullMQ for Python. Run as a separate process with `python -m`.

It reads the plan as one line of JSON from standard input, followed later by `stop adding`, and
exits on EOF or `end`. It prints `ready` after startup, and `added` once every job submission has a
reply.
"""

import asyncio
import contextlib
import gc
import sys
import time
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
from bullmq import FlowProducer, Queue, Worker
from bullmq.job import Job
from redis import exceptions
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel, SentinelManagedConnection
from redis.backoff import ExponentialBackoff
from redis.exceptions import RedisError

from sturdis.access.redis import redis_py
from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    AddOutcomeUnknown,
    AddRejected,
    JobProcessed,
    JobStarted,
    PlannedJobFailure,
)
from sturdis.drill.load import plan as load_plan
from sturdis.drill.load.log import LedgerLog
from sturdis.drill.load.plan import END_COMMAND, JobKind, LoadPlan, PlannedJob
from sturdis.errors import DrillError
from sturdis.model.address import Address, Sentinels
from sturdis.model.bullmq import connection

RETRYABLE_ERRORS = [
    exceptions.BusyLoadingError,
    exceptions.ConnectionError,
    exceptions.ReadOnlyError,
    exceptions.TimeoutError,
]
"""Errors that make the recommended client reconnect and retry the command."""


class SentinelMasterConnection(SentinelManagedConnection):
    """Queries Sentinel for the master on every reconnect. See docs/workers.md#sentinel."""

    async def send_packed_command(self, *command: Any, **options: Any) -> None:
        """Send a command, connecting first if necessary."""
        await self.connect()  # type: ignore[no-untyped-call]  # redis-py has no types there
        await super().send_packed_command(*command, **options)


def connect_bullmq(address: Address, sentinels: Sentinels | None = None) -> Redis:
    """Return a client that retries forever, as recommended by `model/bullmq/connection`.

    Args:
        address: The server's address and password.
        sentinels: Sentinels for master discovery, or None to connect directly.
    """
    settings: dict[str, Any] = {
        "decode_responses": True,
        "socket_connect_timeout": connection.CONNECT_TIMEOUT_SECONDS,
        "socket_timeout": connection.SOCKET_TIMEOUT_SECONDS,
        "retry": Retry(
            ExponentialBackoff(cap=connection.MAX_RETRY_DELAY_SECONDS, base=0.05), retries=-1
        ),
        "retry_on_error": list(RETRYABLE_ERRORS),
    }
    if sentinels is None:
        return redis_py.create_client(address, **settings)
    credentials: dict[str, Any] = {"password": address.password}
    sentinel_addresses = [(sentinel.host, sentinel.port) for sentinel in sentinels.addresses]
    # Otherwise a transaction sent to a demoted master would be retried there forever.
    settings["retry_on_error"].remove(exceptions.ReadOnlyError)
    sentinel_client = Sentinel(
        sentinel_addresses,
        sentinel_kwargs=credentials | {"socket_timeout": connection.CONNECT_TIMEOUT_SECONDS},
    )
    settings["connection_class"] = SentinelMasterConnection
    master: Redis = sentinel_client.master_for(sentinels.master_name, **credentials, **settings)
    return master


def format_error(error: Exception) -> str:
    """Return the server's full error reply, or the client's connection error message."""
    if isinstance(error, exceptions.RedisError):
        return redis_py.format_error_reply(error)
    return str(error) or type(error).__name__


NO_REPLY_REASON = "never settled"
"""The reason logged for a job that is still awaiting a reply when the producer stops."""


def now_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


class Producer:
    """Adds jobs at the rate set in the load plan.

    Args:
        plan: The load configuration.
        log: The event log.
        failed: Receives any log write error, which invalidates the drill.
    """

    def __init__(self, plan: LoadPlan, log: LedgerLog, failed: "asyncio.Future[None]") -> None:
        self._plan = plan
        self._log = log
        self._failed = failed
        self._queues = {
            name: Queue(name, {"connection": self._create_client(), "prefix": plan.prefix})
            for name in plan.queues
        }
        self._flows = FlowProducer({"connection": self._create_client(), "prefix": plan.prefix})
        self._padding = {"filling": "x" * plan.filling} if plan.filling else {}
        self._slots = asyncio.Semaphore(plan.adds_at_once)
        self._pending_adds: dict[asyncio.Task[None], Sequence[AddAttempted]] = {}

    async def run(self) -> None:
        """Add jobs until cancelled. Requests already in flight keep running."""
        number = 0
        started_at = time.monotonic()
        while True:
            await asyncio.sleep(started_at + number / self._plan.rate - time.monotonic())
            await self._slots.acquire()
            order = load_plan.generate_job(self._plan, number)
            intents = _build_intents(order)
            add = asyncio.create_task(self._add(order, intents))
            self._pending_adds[add] = intents
            add.add_done_callback(self._on_add_done)
            number += 1

    async def drain_and_close(self) -> None:
        """Wait for pending replies, log unanswered requests as in doubt, and close the queues."""
        if self._pending_adds:
            _settled, open_adds = await asyncio.wait(
                self._pending_adds, timeout=self._plan.settle / 1000
            )
            for add in open_adds:
                self._log_in_doubt(self._pending_adds[add], NO_REPLY_REASON)
                add.cancel()
            await asyncio.gather(*open_adds, return_exceptions=True)
        for queue in self._queues.values():
            await queue.close()
        await self._flows.close()

    def _create_client(self) -> Redis:
        return connect_bullmq(self._plan.address, self._plan.sentinels)

    def _on_add_done(self, add: "asyncio.Task[None]") -> None:
        del self._pending_adds[add]
        self._slots.release()
        error = None if add.cancelled() else add.exception()
        if error and not self._failed.done():
            self._failed.set_exception(error)

    async def _add(self, order: PlannedJob, intents: Sequence[AddAttempted]) -> None:
        await asyncio.wrap_future(self._log.append(*intents))
        try:
            ids = await self._send(order, intents)
        except (RedisError, OSError) as error:
            reason = format_error(error)
            if load_plan.is_definite_rejection(reason, self._plan.definite):
                timestamp = now_ms()
                self._log.append(
                    *(AddRejected(timestamp, intent.uuid, reason) for intent in intents)
                )
            else:
                self._log_in_doubt(intents, reason)
        else:
            timestamp = now_ms()
            pairs = zip(intents, ids, strict=True)
            self._log.append(
                *(AddAcknowledged(timestamp, intent.uuid, job_id) for intent, job_id in pairs)
            )

    async def _send(self, order: PlannedJob, intents: Sequence[AddAttempted]) -> list[str]:
        """Add a job or flow, and return the job IDs in the order the attempts were logged."""
        first, *rest = intents
        if order.kind is JobKind.FLOW:
            tree = await self._flows.add(
                {
                    **self._build_flow_node(first),
                    "children": [self._build_flow_node(child) for child in rest],
                }
            )
            return [tree["job"].id, *(child["job"].id for child in tree["children"])]
        options: dict[str, object] = {}
        if order.delay:
            options["delay"] = order.delay
        if order.priority:
            options["priority"] = order.priority
        if order.failures:
            options["attempts"] = order.failures + 1
            options["backoff"] = {"type": "fixed", "delay": load_plan.RETRY_BACKOFF_MS}
        data = {"uuid": first.uuid, "failures": order.failures, **self._padding}
        job = await self._queues[order.queue].add(order.kind.value, data, options)
        return [job.id]

    def _build_flow_node(self, intent: AddAttempted) -> dict[str, object]:
        data = {"uuid": intent.uuid, "failures": 0, **self._padding}
        return {"name": intent.kind, "queueName": intent.queue, "data": data}

    def _log_in_doubt(self, intents: Sequence[AddAttempted], reason: str) -> None:
        timestamp = now_ms()
        self._log.append(*(AddOutcomeUnknown(timestamp, intent.uuid, reason) for intent in intents))


def _build_intents(order: PlannedJob) -> tuple[AddAttempted, ...]:
    """Return the `AddAttempted` events to log before adding a job or flow."""
    timestamp = now_ms()
    kind = order.kind.value
    first = AddAttempted(
        at=timestamp, uuid=str(uuid4()), queue=order.queue, kind=kind, delay=order.delay
    )
    if order.kind is not JobKind.FLOW:
        return (first,)
    children = (
        AddAttempted(timestamp, str(uuid4()), order.queue, "child", parent=first.uuid)
        for _ in range(load_plan.CHILDREN_PER_FLOW)
    )
    return (first, *children)


CLOSE_TIMEOUT_SECONDS = 10.0
"""How long to wait for active jobs when closing the workers."""


class DeliberateFailure(Exception):  # noqa: N818  not an error of the drill
    """Raised by a job processor to trigger a BullMQ retry."""


class UniqueTokenWorker(Worker):  # type: ignore[misc]  # BullMQ has no types
    """A worker that uses a unique lock token for each attempt, like BullMQ for Node.js.

    In BullMQ 3.4.4, concurrent fetches share a token. An attempt that lost its lock can then fail
    the next attempt of the same job, for reasons unrelated to the server under test. See
    docs/workers.md#python-workers.
    """

    _fetches = 0

    async def getNextJob(self, _shared_token: str) -> Job | None:  # noqa: N802  BullMQ's name
        """Fetch and lock the next job."""
        self._fetches += 1
        return await super().getNextJob(f"{self.id}:{self._fetches}")


class Workers:
    """Runs workers on every queue in the load plan, starting on construction.

    Args:
        plan: The load configuration.
        log: The event log.
        failed: Receives any log write error, which invalidates the drill.
    """

    def __init__(self, plan: LoadPlan, log: LedgerLog, failed: "asyncio.Future[None]") -> None:
        self._plan = plan
        self._log = log
        self._failed = failed
        options = {
            "prefix": plan.prefix,
            "concurrency": plan.jobs_at_once,
            "lockDuration": plan.lock_duration,
            "stalledInterval": plan.stalled_interval,
            "maxStalledCount": plan.most_stalls,
        }
        self._workers = [
            UniqueTokenWorker(
                queue,
                self._process,
                {**options, "connection": connect_bullmq(plan.address, plan.sentinels)},
            )
            for queue in plan.queues
            for _ in range(plan.workers)
        ]
        for worker in self._workers:
            worker.on("error", _print_error)

    async def close(self) -> None:
        """Close all workers once their active jobs finish or the timeout expires."""
        closing = (self._close(worker) for worker in self._workers)
        await asyncio.gather(*closing)

    async def _close(self, worker: Worker) -> None:
        # Without force an idle worker takes up to 5 s to close.
        try:
            await asyncio.wait_for(worker.close(force=not worker.jobs), CLOSE_TIMEOUT_SECONDS)
        except TimeoutError:
            await worker.close(force=True)

    async def _process(self, job: Job, _token: str) -> str:
        uuid = str(job.data["uuid"])
        failures = int(job.data["failures"])
        start = (uuid, str(job.id), self._plan.writer, job.attemptsStarted)
        self._log.append(JobStarted(now_ms(), *start, attempts=job.attemptsMade))
        await asyncio.sleep(self._plan.work / 1000)
        if job.attemptsMade < failures:
            await self._write(PlannedJobFailure(now_ms(), *start))
            raise DeliberateFailure("failed on purpose")
        await self._write(JobProcessed(now_ms(), *start))
        return "done"

    async def _write(self, event: JobProcessed | PlannedJobFailure) -> None:
        """Write an event and wait until it is synced to disk."""
        written = asyncio.wrap_future(self._log.append(event))
        await asyncio.wait([written])
        if (error := written.exception()) and not self._failed.done():
            self._failed.set_exception(error)
        await written


def _print_error(error: Exception, *_job: object) -> None:
    sys.stderr.write(f"worker: {format_error(error)}\n")


def main() -> int:
    """Run the plan read from standard input until EOF, and return the exit code."""
    # BullMQ warns about the server's eviction policy, which does not concern the drill.
    warnings.simplefilter("ignore")
    gc.freeze()  # Full garbage collections over all modules would pause the load.
    try:
        asyncio.run(_run())
    except DrillError as error:
        sys.stderr.write(f"{error.what}: {error.why}\n")
        return error.exit_status
    return 0


async def _run() -> None:
    lines = await _open_stdin()
    plan = msgspec.json.decode(await lines.readline(), type=LoadPlan)
    failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    with LedgerLog(Path(plan.folder), plan.writer) as log:
        workers = Workers(plan, log, failed)
        load = asyncio.create_task(_handle_commands(lines, plan, Producer(plan, log, failed)))
        await asyncio.wait([load, failed], return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            load.cancel()
            await failed
        await load
        await workers.close()


async def _handle_commands(lines: asyncio.StreamReader, plan: LoadPlan, producer: Producer) -> None:
    """Add jobs until `stop adding` is received, and return on EOF."""
    producer_task = asyncio.create_task(producer.run() if plan.rate else asyncio.sleep(0))
    _print("ready")
    line = await lines.readline()
    producer_task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await producer_task
    await producer.drain_and_close()
    _print("added")
    while line not in {b"", END_COMMAND}:
        line = await lines.readline()


async def _open_stdin() -> asyncio.StreamReader:
    """Return a stdin reader that does not leave a background thread running."""
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    return reader


def _print(what: str) -> None:
    with contextlib.suppress(BrokenPipeError):
        sys.stdout.write(f"{what}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
