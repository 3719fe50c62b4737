"""Real BullMQ jobs in every state, and all that a server holds as JSON."""

import asyncio

import bullmq
import redis

from tests.support.servers import wait_until

QUEUE = "mails"

PASSWORD = "sample-password"


def add(url):
    """Add a completed, two failed, a delayed, a prioritized and a waiting job, and other keys."""
    asyncio.run(_add(url))
    with redis.Redis.from_url(url) as client:
        for number, key in enumerate(("first", "middle", "last")):
            client.set(key, number)


async def _add(url):
    async def process(job, _token):
        await job.log(f"sending to {job.data['to']}")
        await job.updateProgress(50)
        if job.name == "bounce":
            raise ValueError("mailbox is full")
        return {"sent": True}

    queue = bullmq.Queue(QUEUE, {"connection": url})
    await queue.add("welcome", {"to": "zoë@mail.example"})
    await queue.add("bounce", {"to": "a@mail.example", "tags": [1, None]}, {"attempts": 2})
    await queue.add("bounce", {"to": "名@mail.example"}, {"jobId": "own-id", "keepLogs": 5})
    worker = bullmq.Worker(QUEUE, process, {"connection": url})
    while await queue.getJobCountByTypes("completed", "failed") < 3:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await worker.close(force=True)
    await queue.add("reminder", {"to": "b@mail.example"}, {"delay": 100 * 365 * 86_400_000})
    await queue.add("invoice", {"to": "c@mail.example"}, {"priority": 3})
    await queue.add("digest", {"to": "d@mail.example"})
    await queue.close()


def contents(url, *, with_expiring=False):
    """Return each key with its value. By default, keys that expire are left out."""
    with redis.Redis.from_url(url, decode_responses=True, protocol=2) as client:
        read = {
            "string": client.get,
            "hash": client.hgetall,
            "list": lambda key: client.lrange(key, 0, -1),
            "set": lambda key: sorted(client.smembers(key)),
            "zset": lambda key: dict(client.zrange(key, 0, -1, withscores=True)),
            "stream": lambda key: dict(client.xrange(key)),
        }
        keys = sorted(key for key in client.scan_iter() if with_expiring or client.ttl(key) == -1)
        return {key: read[client.type(key)](key) for key in keys}


def wait_for_archive(url):
    """Wait until the archiver has stored all writes: it acknowledges nothing earlier."""
    with redis.Redis.from_url(url, socket_timeout=None) as client:
        client.incr("archived")
        client.wait(1, 0)


def wait_for_append_only_file(url):
    """Wait until the file has all writes. A server holds them back while an fsync is slow."""
    with redis.Redis.from_url(url) as client:
        wait_until(lambda: client.info()["aof_buffer_length"] == 0, "the buffer is written")


def master_url(variables):
    """Return the URL of the server of an `up`, from the variables that it gives to a command."""
    if not variables.get("REDIS_SENTINELS"):
        return variables["REDIS_URL"]
    host, _colon, port = variables["REDIS_SENTINELS"].split(",")[0].rpartition(":")
    with redis.Redis(host, int(port), password=PASSWORD, protocol=2) as sentinel:
        master = sentinel.sentinel_master(variables["REDIS_MASTER_NAME"])
    return f"redis://:{PASSWORD}@{master['ip']}:{master['port']}"
