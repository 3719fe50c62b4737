"""`python -m bench.long_script`: measure the impact of a slow script under Sentinel.

It is sent once through the connection that Sturdis prints, to `up` and to plain Sentinel: three
servers and three sentinels with default settings but for `down-after-milliseconds`. The script
counts its runs.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK, start_server, wait_until

from sturdis.access.redis import sentinels
from sturdis.access.redis.client import RedisConnection
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels
from sturdis.model.bullmq import connection
from sturdis.model.bullmq.connection import AppConnectionInfo

NODE_MODULES = Path(__file__).parents[1] / "tests/bullmq/node_modules"

SERVER = shutil.which("redis-server") or "redis-server"
"""Redis 7.0: in later releases, TIME stands still within a script."""

SCRIPT = """
local function now() local time = redis.call('TIME') return time[1] + time[2] / 1e6 end
local stop = now() + ARGV[1]
redis.call('INCR', KEYS[1])
while now() < stop do end
"""

SCRIPT_DURATIONS = ("4", "8")
"""How long the scripts run."""

SETTLE_SECONDS = 25
"""How long to wait for the old master to be demoted and lose its last writes."""

CLIENT = """
const [seconds, script] = process.argv.slice(1);
setTimeout(() => process.exit(1), 60000);
const client = new (require('ioredis'))(connection).on('error', () => {});
client.eval(script, 1, 'runs', seconds).then(() => process.exit(0));
"""


@contextlib.contextmanager
def start_plain_sentinel(folder: Path, down_after: int) -> Iterator[tuple[Sentinels, str | None]]:
    """Run Sentinel without Sturdis."""
    with contextlib.ExitStack() as stack:
        master = stack.enter_context(start_server(folder / "master", server=SERVER))
        for name in "ab":
            stack.enter_context(
                start_server(
                    folder / name, "--replicaof", LOOPBACK, str(master.port), server=SERVER
                )
            )
        wait_until(lambda: str(master.info("replication")).count("online") == len("ab"), "replicas")
        lines = (
            f"sentinel monitor main {LOOPBACK} {master.port} 2",
            f"sentinel down-after-milliseconds main {down_after}",
        )
        servers = [stack.enter_context(sentinel(folder / name, *lines)) for name in "xyz"]
        wait_until(
            lambda: all("sentinels=3" in str(server.info("sentinel")) for server in servers), "all"
        )
        yield Sentinels("main", tuple(Address(LOOPBACK, server.port) for server in servers)), None


@contextlib.contextmanager
def start_with_sturdis(folder: Path) -> Iterator[tuple[Sentinels, str | None]]:
    """Run `up` with the default spec."""
    (folder / "sturdis.yaml").write_text("topology: sentinel\n")
    options = ("--data", "data", "--server", SERVER, "--port", "0", "--metrics-port", "0")
    command = [sys.executable, "-m", "sturdis", "up", "--json", *options]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as up:
        try:
            events = map(json.loads, up.stdout or ())
            sentinel_info = next(event for event in events if event["event"] == "ready")[
                "sentinels"
            ]
            ports = (int(address.rpartition(":")[2]) for address in sentinel_info["addresses"])
            group = Sentinels(
                sentinel_info["master_name"], tuple(Address(LOOPBACK, port) for port in ports)
            )
            yield group, (folder / "data/password").read_text().strip()
        finally:
            up.terminate()


def measure(group: Sentinels, password: str | None, seconds: str) -> str:
    """Run a script for the given number of seconds and describe the outcome."""
    login = AppConnectionInfo(
        group.addresses[0], needs_password=password is not None, sentinels=group
    )
    printed = re.findall(r"(?s)const connection = \{.*?\n\};", connection.render_javascript(login))[
        0
    ]
    environ = os.environ | {"NODE_PATH": str(NODE_MODULES), "REDIS_PASSWORD": password or ""}
    command = ["node", "-e", printed + CLIENT, seconds, SCRIPT]
    result = subprocess.run(command, env=environ, capture_output=True, check=False)
    time.sleep(SETTLE_SECONDS)
    first = replace(group.addresses[0], password=password)
    with RedisConnection(first) as conn:
        master_info = sentinels.query_master(conn.call, group.master_name)
    with RedisConnection(replace(first, port=int(master_info["port"])), reply_seconds=None) as conn:
        runs = int(replies.as_text(conn.call("GET", "runs") or b"0"))
    effect = f"took effect {runs} times"
    return (
        f"{'failed' if result.returncode else 'succeeded'}, {effect}, "
        f"epoch {master_info['config-epoch']}"
    )


def main() -> None:
    """Print a line for each deployment and each script."""
    setups = {
        "up": start_with_sturdis,
        "plain, down after 2 s": lambda folder: start_plain_sentinel(folder, 2000),
        "plain, down after 30 s": lambda folder: start_plain_sentinel(folder, 30_000),
    }
    for name, setup in setups.items():
        for seconds in SCRIPT_DURATIONS:
            with tempfile.TemporaryDirectory() as folder, setup(Path(folder)) as (group, password):
                print(f"{name}: {seconds} s: {measure(group, password, seconds)}", flush=True)


if __name__ == "__main__":
    main()
