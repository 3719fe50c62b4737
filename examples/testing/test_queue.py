"""For pytest: sturdis up --ephemeral -- pytest test_queue.py"""
# ruff: noqa: S101, PLR2004

import asyncio
import os
from uuid import uuid4

from bullmq import Queue, Worker
from bullmq.job import Job


async def square(job: Job, _token: str) -> int:
    return int(job.data["number"]) ** 2


async def process(data: dict[str, int]) -> int:
    name = str(uuid4())  # tests share one server
    options = {"connection": os.environ["REDIS_URL"]}
    queue, worker = Queue(name, options), Worker(name, square, options)
    completed: asyncio.Future[int] = asyncio.Future()
    worker.on("completed", lambda _job, result: completed.set_result(result))
    try:
        await queue.add("square", data)
        return await asyncio.wait_for(completed, 30)
    finally:
        await worker.close(force=True)
        await queue.close()


def test_a_job_is_processed() -> None:
    assert asyncio.run(process({"number": 7})) == 49
