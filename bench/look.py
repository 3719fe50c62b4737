"""How long `verify` takes on a healthy server: an empty one, and one with a large database."""

import os
import subprocess
import sys

from bench.figures import PAIRS, check_baseline_ratio, wall_ms
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model import address

GOAL_RATIO = 2.5
MAX_RATIO = 4
KEYS = 500_000
STURDIS = (sys.executable, "-m", "sturdis")
INFO = (sys.executable, "-c", "import redis, sys; redis.from_url(sys.argv[1]).info()")

FILL_SCRIPT = """
redis.call('SET', 'bull:mails:id', ARGV[1]) redis.call('HSET', 'bull:mails:meta', 'version', 'x')
for i = 1, ARGV[1] do redis.call('HSET', 'bull:mails:' .. i, 'name', 'mail', 'data', '{}') end
"""


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    if binaries.find_embedded() is None:
        print("look: no embedded server on this machine")
        return True
    if "STURDIS_TARGET" in os.environ:  # already running under `sturdis up`
        return _measure(os.environ["STURDIS_TARGET"])
    inside = (sys.executable, "-c", "import sys; from bench import look; sys.exit(not look.run())")
    up = (*STURDIS, "up", "--ephemeral", "--server", "embedded", "--", *inside)
    return subprocess.run(up, stderr=subprocess.DEVNULL, check=False).returncode == 0


def _measure(target: str) -> bool:
    print(f"look: medians of {PAIRS} pairs")
    empty = check_baseline_ratio(
        "verify of an empty server over INFO by redis-py",
        _measure_pairs(target),
        GOAL_RATIO,
        limit=MAX_RATIO,
    )
    with RedisConnection(address.parse(target), reply_seconds=None) as conn:
        conn.call("EVAL", FILL_SCRIPT, 0, KEYS)
    full = check_baseline_ratio(
        f"the same with {KEYS:,} jobs", _measure_pairs(target), GOAL_RATIO, limit=MAX_RATIO
    )
    return empty and full


def _measure_pairs(target: str) -> list[tuple[float, float]]:
    def timed(*command: str) -> float:
        return wall_ms(lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL))

    return [(timed(*INFO, target), timed(*STURDIS, "verify")) for _ in range(PAIRS)]
