"""Runs a real BullMQ job on a server, under a temporary key prefix."""

import asyncio
import time
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from uuid import uuid4

from bullmq import Queue, Worker
from bullmq.job import Job
from redis.asyncio import Connection, Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import NoPermissionError, RedisError, ResponseError

from sturdis.access import system
from sturdis.access.redis import redis_py
from sturdis.access.redis.client import SET_NAME_COMMAND
from sturdis.access.redis.redis_py import format_error_reply
from sturdis.model.address import Address
from sturdis.model.bullmq import keys
from sturdis.model.facts import JobRun, RefusedAttempt, Unavailable
from sturdis.model.replies import ErrorReply

PROBE_QUEUE_NAME = "probe"
JOB_ID = "job"
"""The probe job's ID. It is fixed so the job can be removed even if the add reply is lost."""

JOB_TIMEOUT_SECONDS = 30.0
"""Timeout for each step of the probe job. A local job takes about 10 ms.

A step opens connections and takes up to ten round trips, possibly through a busy Kubernetes API
server. A slow route must not count as a server that cannot run jobs.
"""

REPLY_TIMEOUT_SECONDS = 12.0
"""Reply timeout. A worker blocks for up to 10s on an empty queue."""


def list_probe_keys(prefix: str) -> tuple[str, ...]:
    """Return all keys that a probe job may leave behind under `prefix`."""
    return (
        *keys.get_queue_keys(prefix, PROBE_QUEUE_NAME),
        *keys.get_job_keys(prefix, PROBE_QUEUE_NAME, JOB_ID),
    )


def run_probe_job(
    address: Address, prefix: str, *, seconds: float = JOB_TIMEOUT_SECONDS
) -> JobRun | RefusedAttempt | Unavailable:
    """Add a job under `prefix`, process it, and delete all of the queue's keys.

    `seconds` is the timeout for each step.
    """
    with warnings.catch_warnings():
        # BullMQ warns of a policy other than noeviction; the check memory.policy reports it.
        warnings.simplefilter("ignore")
        try:
            return asyncio.run(_run(address, prefix, seconds))
        except TimeoutError:  # a subclass of OSError
            return RefusedAttempt(f"the job did not complete within {seconds:.0f}s")
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            return RefusedAttempt(f"BullMQ cannot parse the server's replies: {error}")
        except (RedisError, OSError, _WorkerError) as error:
            reply = format_error_reply(error)
            if isinstance(error, NoPermissionError) or ErrorReply(reply).is_command_unavailable:
                return Unavailable(f"this user is not allowed to run BullMQ's commands: {reply}")
            return RefusedAttempt(reply)


class _WorkerError(Exception):
    """A worker error that was not caused by the Redis connection."""


async def _run(address: Address, prefix: str, seconds: float) -> JobRun:
    payload = str(uuid4())
    queue = Queue(PROBE_QUEUE_NAME, {"connection": _create_client(address), "prefix": prefix})
    try:
        started_at = time.perf_counter()
        adding = queue.add("probe", {"sent": payload}, {"jobId": JOB_ID})
        await asyncio.wait_for(adding, seconds)
        result = await _process(address, prefix, seconds)
        elapsed_ms = (time.perf_counter() - started_at) * 1000
        state = await asyncio.wait_for(queue.getJobState(JOB_ID), seconds)
        return JobRun(
            queue=f"{prefix}:{PROBE_QUEUE_NAME}",
            job_id=JOB_ID,
            state=state,
            sent=payload,
            returned=result,
            milliseconds=elapsed_ms,
        )
    finally:
        async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
            try:
                await _remove(queue.client, list_probe_keys(prefix))
            finally:
                await queue.close()


async def _remove(client: Redis, leftover_keys: Sequence[str]) -> None:
    try:
        await client.unlink(*leftover_keys)
    except ResponseError:  # UNLINK is not permitted or not supported
        await client.delete(*leftover_keys)


async def _process(address: Address, prefix: str, seconds: float) -> str:
    """Process the queue until its first job has ended, and return the job's result."""
    ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def echo(job: Job, _token: str) -> str:
        return str(job.data["sent"])

    def finish(_job: Job, result: object) -> None:
        if not ended.done():
            ended.set_result(str(result))

    def fail(error: BaseException | None, *_rest: object) -> None:
        if error is not None and not ended.done():
            ended.set_exception(_unwrap_worker_error(error))

    def fail_with_worker(run: asyncio.Future[None]) -> None:
        if not run.cancelled():
            fail(run.exception())

    worker = Worker(
        PROBE_QUEUE_NAME,
        echo,
        {"connection": _create_client(address), "prefix": prefix, "autorun": False},
    )
    # The Python worker stops if CLIENT SETNAME is denied. The Node worker does not need it.
    worker.clientName = ""
    worker.on("completed", finish)
    worker.on("failed", finish)
    worker.on("error", fail)
    running = asyncio.ensure_future(worker.run())
    running.add_done_callback(fail_with_worker)
    try:
        return await asyncio.wait_for(ended, seconds)
    finally:
        await asyncio.wait_for(worker.close(force=True), seconds)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def _unwrap_worker_error(error: BaseException) -> BaseException:
    """Return the underlying connection error if there is one, or else a `_WorkerError`."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, RedisError | OSError):
            return cause
        cause = cause.__context__
    return _WorkerError(str(error))


def _create_client(address: Address) -> Redis:
    """Create a queue or worker client, with retries disabled so the check cannot hang."""
    if port := system.parse_loopback_port(address.path):
        address = replace(address, host=system.LOOPBACK, port=port, path="")
    return redis_py.create_client(
        address,
        protocol=2,  # redis-py does not fall back to RESP2 if HELLO is rejected
        decode_responses=True,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=REPLY_TIMEOUT_SECONDS,
        redis_connect_func=_connect,
    )


async def _connect(connection: Connection) -> None:
    await connection.on_connect()
    await connection.send_command(*SET_NAME_COMMAND)
    with suppress(ResponseError):
        await connection.read_response()
