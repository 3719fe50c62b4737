"""A Python worker that fetches a stalled job again while its first run is still finishing.

Arguments: the server's port, `bullmq` or `drill` for the worker, and the job's attempts.
The processor always succeeds. The worker's commands are delayed, so that they arrive in an order
that an outage can cause. It runs until it is killed, because closing a worker can leak a socket.
"""

import asyncio
import sys

from bullmq import Queue, Worker

from sturdis.drill.load.python_bullmq import UniqueTokenWorker, connect_bullmq
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK

WORKERS = {"bullmq": Worker, "drill": UniqueTokenWorker}


async def run(address, worker_class, attempts):
    lock_missed, stalled, started_again, first_run_ended = (asyncio.Event() for _ in range(4))

    class DelayedWorker(worker_class):
        has_fetched = False

        async def moveToActive(self, token):  # noqa: N802  BullMQ's name
            if self.has_fetched:
                await lock_missed.wait()
                await stalled.wait()
            self.has_fetched = True
            return await super().moveToActive(token)

    async def process(job, _token):
        if job.attemptsStarted > 1:
            started_again.set()
            await first_run_ended.wait()
            return
        move_to_failed = job.moveToFailed

        async def move_to_failed_late(*arguments):
            lock_missed.set()
            await started_again.wait()
            try:
                await move_to_failed(*arguments)
            finally:
                first_run_ended.set()

        job.moveToFailed = move_to_failed_late
        await connect_bullmq(address).delete(f"bull:mails:{job.id}:lock")  # As if it had expired.

    queue = Queue("mails", {"connection": connect_bullmq(address)})
    await queue.add("send", {}, {"attempts": attempts})
    options = {"connection": connect_bullmq(address), "concurrency": 2, "stalledInterval": 50}
    worker = DelayedWorker("mails", process, options)
    worker.on("stalled", lambda _job_id: stalled.set())
    await asyncio.Event().wait()


if __name__ == "__main__":
    port, worker_name, job_attempts = sys.argv[1:]
    asyncio.run(run(Address(LOOPBACK, int(port)), WORKERS[worker_name], int(job_attempts)))
