"""Leaves a flow stuck on the Redis at REDIS_URL, for docs/stuck-jobs.md."""

import asyncio
import os

from bullmq import FlowProducer, Worker


async def main() -> None:
    """Add a report with one part, and let the part fail."""
    url = os.environ["REDIS_URL"]
    flows = FlowProducer(url)
    part = {"name": "part", "queueName": "parts"}
    await flows.add({"name": "report", "queueName": "reports", "children": [part]})
    worker = Worker("parts", None, {"connection": url, "autorun": False})
    job = await worker.getNextJob("token")
    await job.moveToFailed(Exception("bad input"), "token")
    await worker.close(force=True)
    await flows.close()


asyncio.run(main())
