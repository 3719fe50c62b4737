"""`queues` with `--context`, and the page of `monitoring.board`, on a deployment with passwords."""

import http.client
import json
import re
import shlex
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Ref
from sturdis.model.render import board
from sturdis.model.servers import REDIS_PORT
from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import RunningDeployment
from tests.cluster.machine import images
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = pytest.mark.xdist_group("queues")

PAGE = f"monitoring: {{board: {{image: '{images.BOARD}', passwordSecret: {deployments.SECRET}}}}}\n"
DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def deployed(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    folder = tmp_path_factory.mktemp("queues")
    with deployments.temporary_deployment(cluster, folder, lines=PAGE, password=True) as deployment:
        fill(deployment)
        yield deployment


def fill(deployed: RunningDeployment) -> None:
    """Write a queue with jobs in several states, as BullMQ 6 leaves them."""
    pod = Ref(POD, deployments.POD, deployed.namespace)
    with Api(deployed.cluster.context) as api, PortForward(api, pod, REDIS_PORT) as forward:
        address = Address("", path=forward.path, password=deployed.passwords[0])
        with RedisConnection(address) as conn:
            meta = ("version", "bullmq:6.3.2", "opts.maxLenEvents", 100)
            conn.call("HSET", "bull:mails:meta", *meta)
            states = {"failed": 2, "completed": 2, "delayed": (1 << 42) * 4096}
            for job in range(30):
                state, score = [*states.items()][job % 3]
                times = ("timestamp", 1, "finishedOn", 2, "opts", "{}")
                text = ("data", json.dumps({"of": job}), "failedReason", "timeout")
                conn.call("HSET", f"bull:mails:{job}", "name", "mail", *text, *times)
                conn.call("ZADD", f"bull:mails:{state}", score, job)


def get_target_args(deployed: RunningDeployment) -> tuple[str, ...]:
    return ("--context", deployed.cluster.context, "--spec", str(deployed.file))


def run(deployed: RunningDeployment, *args: str, cwd: Path) -> dict[str, Any]:
    result = sturdis("queues", *args, *get_target_args(deployed), "--json", cwd=cwd, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    output: dict[str, Any] = json.loads(result.stdout)
    return output


def test_queue_subcommands_work_on_kubernetes(deployed, tmp_path):
    def queues(*args: str) -> dict[str, Any]:
        return run(deployed, *args, cwd=tmp_path)

    (row,) = queues()["queues"]
    assert row["queue"] == "mails"
    assert row["failed"] == 10
    assert row["delayed"] == 10
    assert queues("show", "mails")["failures"][0]["jobs"] == 10
    assert "failed jobs in bull:mails" in {share["what"] for share in queues("memory")["shares"]}
    output = queues("find", "mails", "--reason", "timeout", "--state", "failed", "--limit", "3")
    assert len(output["jobs"]) == 3
    first = output["jobs"][0]["fields"]["data"]
    where = f"data.of == {json.loads(first)['of']}"
    assert queues("retry", "mails", "--where", where, "--yes")["changed_jobs"] == 1
    removed = sturdis(
        "queues",
        "remove",
        "mails",
        "--state",
        "failed",
        "--yes",
        *get_target_args(deployed),
        cwd=tmp_path,
    )
    (undoing,) = re.findall(r"(?m)^To restore the jobs, run:\n  sturdis (.*)$", removed.stdout)
    assert sturdis(*shlex.split(undoing), "--yes").stdout == "Restored 9 jobs\n"
    assert queues("promote", "mails", "--yes")["changed_jobs"] == 10
    assert queues("clean", "mails", "--yes")["jobs"] == 10
    assert queues("pause", "mails", "--reason", "test")["changed"]
    (row,) = queues()["queues"]
    assert row["waiting"] == 11
    assert row["state"] == "paused"
    assert queues("resume", "mails")["changed"]


class ThroughSocket(http.client.HTTPConnection):
    """A connection to what answers at a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost")
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(self._path)


def test_board_shows_queues_with_the_password(deployed):
    name = board.resource_name(deployed.spec)
    deployed.kubectl("rollout", "status", f"deployment/{name}", "--timeout=300s")
    selector = f"app.kubernetes.io/name={name}"
    (pod,) = deployed.get("pods", "-l", selector)["items"]
    ref = Ref(POD, pod["metadata"]["name"], deployed.namespace)
    with (
        Api(deployed.cluster.context) as api,
        PortForward(api, ref, board.CONTAINER_PORT) as forward,
    ):

        def fetch(path: str, password: str, method: str = "GET") -> tuple[int, str]:
            login = b64encode(f"anyone:{password}".encode()).decode()
            with closing(ThroughSocket(forward.path)) as connection:
                connection.request(method, path, headers={"Authorization": f"Basic {login}"})
                response = connection.getresponse()
                return response.status, response.read().decode()

        secret = deployed.passwords[0]
        assert fetch("/", "wrong")[0] == fetch("/api/queues", "")[0] == 401
        assert "<title>Bull Dashboard</title>" in fetch("/", secret)[1]
        wait_until(lambda: '"bull:mails"' in fetch("/api/queues", secret)[1], "the queue")
        assert fetch("/api/queues/bull%3Amails/pause", secret, "PUT")[0] == 405


def test_reapplying_the_board_changes_nothing(deployed):
    result = deployed.sturdis("apply", "--dry-run")
    assert result.returncode == 0, result.stderr
    assert "Nothing to change" in result.stdout
    assert deployed.verify().verdict("cluster.drift") == "pass"
