"""Adds and processes BullMQ jobs until it is killed; run with `python -m` and this module's name.

Arguments: the path of the server's socket, the number of jobs, and the bytes of data in each. It is
a process of its own, since a worker may take as long as its jobs to close.
"""

import asyncio
import sys
import warnings

from bullmq import Queue, Worker
from bullmq.job import Job
from redis.asyncio import Redis

QUEUE = "advise"

AT_ONCE = 50
"""Jobs that are added, and processed, at the same time."""


async def run(socket: str, jobs: int, data_bytes: int) -> None:
    """Add that many jobs while a worker processes them, and go on until the process is killed."""

    async def process(_job: Job, _token: str) -> None:
        pass

    def connection() -> Redis:
        return Redis(unix_socket_path=socket, decode_responses=True)

    queue = Queue(QUEUE, {"connection": connection()})
    options = {"connection": connection(), "autorun": False, "concurrency": AT_ONCE}
    working = asyncio.ensure_future(Worker(QUEUE, process, options).run())
    data = {"data": "x" * data_bytes}
    for _batch in range(0, jobs, AT_ONCE):
        await asyncio.gather(*(queue.add("job", data) for _ in range(AT_ONCE)))
    await working


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # BullMQ's about the eviction policy
    asyncio.run(run(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
