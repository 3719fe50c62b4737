"""`python -m bench.volume [SERVER…]`: measure peak disk usage relative to maxmemory.

Fills a server with values that do not compress, then overwrites them until it has rewritten its
append-only file three times, and prints the largest size that its folder had meanwhile.
"""

import os
import random
import sys
from pathlib import Path

import redis

from bench import bare
from sturdis.access.local import binaries
from sturdis.model.spec import Memory, Spec

MAXMEMORY = 256 << 20
FILL_RATIO = 0.9
VALUE_BYTES = 1000
BATCH_SIZE = 200
REWRITES = 3


def measure(path: str) -> str:
    """Measure the peak disk usage of a server and return a summary line."""
    spec = Spec(memory=Memory(limit=2 * MAXMEMORY, maxmemory=MAXMEMORY))
    with bare.run_server(path, spec) as server:
        most = measure_peak_disk(redis.Redis(port=server.port), server.folder)
    return f"{binaries.inspect(path)!s:<16}{most / MAXMEMORY:.2f} times maxmemory"


def measure_peak_disk(client: redis.Redis, folder: Path) -> int:
    """Fill the server, overwrite its keys, and return the peak directory size in bytes."""
    most = 0
    keys = 0
    rewrites = 0
    rewriting = False
    full = False
    while rewrites < REWRITES:
        batch = client.pipeline(transaction=False)
        for number in range(BATCH_SIZE):
            key = random.randrange(keys) if full else keys + number  # noqa: S311  no secret
            batch.set(f"key:{key}", os.urandom(VALUE_BYTES))
        batch.execute()
        if not full:
            keys += BATCH_SIZE
            full = client.info("memory")["used_memory"] > FILL_RATIO * MAXMEMORY
        now = bool(client.info("persistence")["aof_rewrite_in_progress"])
        rewrites += full and rewriting and not now
        rewriting = now
        most = max(most, sum(size(path) for path in folder.rglob("*")))
    return most


def size(path: Path) -> int:
    """Return the size of a file in bytes, or 0 if it has been deleted."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


if __name__ == "__main__":
    for server in sys.argv[1:] or [binaries.find_embedded() or "redis-server"]:
        print(measure(server))
