"""`python -m bench.long_script`: what does one long script cost under Sentinel?

It is sent once through the connection that Sturdis prints, to `up` and to plain Sentinel: three
servers and three sentinels with default settings but for `down-after-milliseconds`. The script
counts its runs; `drain` is BullMQ's `queue.drain()` on 300,000 jobs.
"""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from tests.integration.sentinels import LONG_SCRIPT, deployment, sentinel
from tests.integration.servers import LOOPBACK, start_server, wait_until

from sturdis import replies
from sturdis.address import Address, Sentinels
from sturdis.bullmq import connection
from sturdis.bullmq.connection import Login
from sturdis.redis import sentinels
from sturdis.redis.client import Link

NODE_MODULES = Path(__file__).parents[1] / "tests/bullmq/node_modules"

WORK = ("4", "8", "drain")
"""Seconds of a script, or the drain."""

SETTLE = 25
"""Seconds after the reply in which a former master becomes a replica, and loses its last writes."""

CLIENT = """
const [work, script] = process.argv.slice(1);
const queue = new (require('bullmq').Queue)('q', { connection }).on('error', () => {});
(async () => {
  if (work === 'drain') {
    for (let n = 0; n < 300; n++) await queue.addBulk(Array(1000).fill({ name: 'j', data: {} }));
  }
  setTimeout(() => process.exit(1), 60000);
  const client = new (require('ioredis'))(connection).on('error', () => {});
  await (work === 'drain' ? queue.drain() : client.eval(script, 1, 'runs', work));
  process.exit(0);
})();
"""


@contextlib.contextmanager
def plain(folder: Path, down_after: int) -> Iterator[tuple[Sentinels, str | None]]:
    """Run Sentinel without Sturdis."""
    with contextlib.ExitStack() as stack:
        master = stack.enter_context(start_server(folder / "master"))
        for name in "ab":
            stack.enter_context(
                start_server(folder / name, "--replicaof", LOOPBACK, str(master.port))
            )
        wait_until(lambda: str(master.info("replication")).count("online") == len("ab"), "replicas")
        lines = (
            f"sentinel monitor main {LOOPBACK} {master.port} 2",
            f"sentinel down-after-milliseconds main {down_after}",
        )
        three = [stack.enter_context(sentinel(folder / name, *lines)) for name in "xyz"]
        wait_until(lambda: all("sentinels=3" in str(one.info("sentinel")) for one in three), "all")
        yield Sentinels("main", tuple(Address(LOOPBACK, one.port) for one in three)), None


@contextlib.contextmanager
def ours(folder: Path) -> Iterator[tuple[Sentinels, str | None]]:
    """Run `up` with the default spec."""
    with deployment(folder / "data", "--server", "embedded") as deployed:
        yield deployed.sentinels, deployed.password


def measure(group: Sentinels, password: str | None, work: str) -> str:
    """Send the work, and return what came of it."""
    login = Login(group.addresses[0], needs_password=password is not None, sentinels=group)
    printed = re.findall(r"(?s)const connection = \{.*?\n\};", connection.javascript(login))[0]
    environ = os.environ | {"NODE_PATH": str(NODE_MODULES), "REDIS_PASSWORD": password or ""}
    command = ["node", "-e", printed + CLIENT, work, LONG_SCRIPT]
    ran = subprocess.run(command, env=environ, capture_output=True, check=False)
    time.sleep(SETTLE)
    first = replace(group.addresses[0], password=password)
    with Link(first) as link:
        named = sentinels.ask_master(link.call, group.master_name)
    with Link(replace(first, port=int(named["port"])), reply_seconds=None) as link:
        left = replies.count(link.call("LLEN", "bull:q:wait"))
        runs = int(replies.text(link.call("GET", "runs") or b"0"))
    effect = f"{left} jobs left" if work == "drain" else f"took effect {runs} times"
    return f"{'failed' if ran.returncode else 'succeeded'}, {effect}, epoch {named['config-epoch']}"


def main() -> None:
    """Print a line for each deployment and each piece of work."""
    setups = {
        "up": ours,
        "plain, down after 2 s": lambda folder: plain(folder, 2000),
        "plain, down after 30 s": lambda folder: plain(folder, 30_000),
    }
    for name, setup in setups.items():
        for work in WORK:
            with tempfile.TemporaryDirectory() as folder, setup(Path(folder)) as (group, password):
                print(f"{name}: {work}: {measure(group, password, work)}", flush=True)


if __name__ == "__main__":
    main()
