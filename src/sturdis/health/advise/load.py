"""Benchmark load generator that runs until killed. Start it with `python -m`.

The arguments are the server's socket path, the number of jobs, and the payload size in bytes. It
runs in a separate process because closing a worker can take as long as its jobs.
"""

import asyncio
import sys
import warnings

from bullmq import Queue, Worker
from bullmq.job import Job
from redis.asyncio import Redis

QUEUE_NAME = "advise"

CONCURRENCY = 50
"""Number of jobs to add and process concurrently."""


async def run(socket: str, jobs: int, data_bytes: int) -> None:
    """Add `jobs` jobs while a worker processes them, then run until killed."""

    async def process(_job: Job, _token: str) -> None:
        pass

    def connect() -> Redis:
        return Redis(unix_socket_path=socket, decode_responses=True)

    queue = Queue(QUEUE_NAME, {"connection": connect()})
    options = {"connection": connect(), "autorun": False, "concurrency": CONCURRENCY}
    worker_task = asyncio.ensure_future(Worker(QUEUE_NAME, process, options).run())
    data = {"data": "x" * data_bytes}
    for _batch in range(0, jobs, CONCURRENCY):
        await asyncio.gather(*(queue.add("job", data) for _ in range(CONCURRENCY)))
    await worker_task


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # Silence BullMQ's eviction policy warning.
    asyncio.run(run(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
