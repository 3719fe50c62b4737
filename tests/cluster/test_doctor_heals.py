"""`doctor --context --heal`: a pod whose fsync failed once takes writes again."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster import deployments
from tests.cluster.deployments import POD
from tests.cluster.diagnosed import doctor, find_server_pid, redis, wait_for_restarts
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("strace"), pytest.mark.usefixtures("machine")]

LONGEST_SECONDS = 10
"""The promise: docs/decisions/checks.md#healing-refused-writes."""


@contextmanager
def disk_that_fails(pid: int) -> Iterator[None]:
    """Let the next fsync of each thread of a process fail."""
    calls = "fsync,fdatasync"
    fail = f"inject={calls}:error=EIO:when=1"
    command = ["strace", "-f", "-qq", "-o", "/dev/null", "-p", str(pid), "-e", f"trace={calls}"]
    with subprocess.Popen([*command, "-e", fail]) as tracer:
        try:
            wait_until(lambda: is_traced(pid), "strace")
            yield
        finally:
            tracer.terminate()


def is_traced(pid: int) -> bool:
    """Tell whether all threads of a process are held by a tracer."""
    statuses = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status")]
    return not any("TracerPid:\t0\n" in status for status in statuses)


@pytest.mark.parametrize("release", ["7.0.15", "8.0.2"])
@pytest.mark.thorough
def test_failed_fsync_in_a_pod_is_reported_and_healed(cluster, tmp_path, release):
    engine = f'engine: {{image: "redis:{release}"}}\n'
    with deployments.temporary_deployment(cluster, tmp_path, lines=engine) as deployment:
        assert redis(deployment, "set", "kept", "value") == "OK"
        with disk_that_fails(find_server_pid(deployment)):
            redis(deployment, "set", "acknowledged", "value")
            wait_until(lambda: "MISCONF" in redis(deployment, "del", "nothing"), "MISCONF")
        assert "MISCONF" in redis(deployment, "del", "nothing"), "it stays so by itself"

        finding = doctor(deployment).find("persistence.write")
        assert "--heal" in finding["do"]
        healed = deployment.sturdis("doctor", "--heal", "--yes", "--json")
        assert healed.returncode == 0, healed.stderr
        assert json.loads(healed.stdout)["seconds"] <= LONGEST_SECONDS

        assert redis(deployment, "set", "later", "value") == "OK"
        assert "persistence.write" not in doctor(deployment).ids
        os.kill(find_server_pid(deployment), signal.SIGKILL)
        wait_for_restarts(deployment, 1)
        cluster.wait_ready(deployment.namespace, POD)
        for key in ("kept", "acknowledged", "later"):
            assert redis(deployment, "get", key) == "value"
