"""`doctor --free-memory` on a server whose completed jobs are not what fills it."""

import json

import pytest

from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

JOBS = 20


def test_cleans_completed_jobs_of_all_queues_when_needed(tmp_path):
    with start_server(tmp_path / "data") as server:
        for name in ("mails", "reports"):
            server.call("HSET", f"bull:{name}:meta", "version", "bullmq:6.7.0")
            for job in range(1, JOBS + 1):
                fields = ("name", "a", "data", "x" * 100_000, "timestamp", "1", "finishedOn", "2")
                server.call("HSET", f"bull:{name}:{job}", *fields)
                server.call("ZADD", f"bull:{name}:completed", 2, job)
        server.call("SET", "filling", "x" * 5_000_000)
        used = int(server.info("memory")["used_memory"])
        server.call("CONFIG", "SET", "maxmemory", used - 5_000_000)
        address = f"redis://{LOOPBACK}:{server.port}"
        planned = sturdis("doctor", address, "--free-memory", "--dry-run", "-y", "--json")
        (plan,) = json.loads(planned.stdout)["plans"]
        assert planned.returncode == 0
        assert "completed jobs in bull:mails" in plan
        assert server.call("ZCARD", "bull:reports:completed") == JOBS
        result = sturdis("doctor", address, "--free-memory", "--yes", "--json")
        assert result.returncode == 1, result.stderr  # it is still full
        assert json.loads(result.stdout)["jobs"] == 2 * JOBS
        assert server.call("ZCARD", "bull:reports:completed") == 0
        assert server.call("STRLEN", "filling") == 5_000_000
