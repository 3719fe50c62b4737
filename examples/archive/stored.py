"""Waits until a job is in the archive: for the few that must outlive the server and its disk.

    REDIS_URL=redis://127.0.0.1:6379 python examples/archive/stored.py

`WAIT 1` alone would not tell: on a new connection it answers at once, and any replica answers it.
"""

import asyncio
import os
import time

import redis
from bullmq import Queue
from redis.backoff import NoBackoff
from redis.retry import Retry


def wait_until_stored(url: str, seconds: float = 10) -> None:
    """Return when all that was acknowledged before the call is in the archive.

    Raises:
        TimeoutError: It is not, or nobody knows: then the job may still come to be stored.
        redis.ConnectionError: The connection broke, which is the same.
    """
    end = time.monotonic() + seconds
    # One connection and no retry: what another one says is about other writes.
    retry = Retry(NoBackoff(), 0)
    with redis.Redis.from_url(url, single_connection_client=True, retry=retry) as server:
        server.set("archive:mark", "1", px=60_000)  # WAIT asks for positions only behind a write
        wanted = server.info("replication")["master_repl_offset"]
        while time.monotonic() < end:
            replicas = [
                value
                for name, value in server.info("replication").items()
                if name.startswith("slave") and isinstance(value, dict)
            ]
            # an archiver serves at no port, and acknowledges what is stored
            if any(one["port"] == 0 and one["offset"] >= wanted for one in replicas):
                return
            server.wait(max(1, len(replicas)), 100)
            time.sleep(0.01)  # WAIT returns at once where only ordinary replicas follow
    raise TimeoutError(f"not in the archive within {seconds:.0f} s")


async def main() -> None:
    """Add a job, and say when it is safe."""
    url = os.environ["REDIS_URL"]
    queue = Queue("payments", {"connection": url})
    job = await queue.add("pay", {"amount": 42})
    await queue.close()
    await asyncio.to_thread(wait_until_stored, url)
    print(f"job {job.id} is in the archive")


if __name__ == "__main__":
    asyncio.run(main())
