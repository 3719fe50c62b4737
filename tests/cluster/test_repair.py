"""Repairs a damaged AOF on a PVC with the commands in docs/repair.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import matrix
from tests.cluster.diagnosed import doctor
from tests.cluster.drills.faulty import NAME, FaultyDeployment, deploy_for_faults
from tests.cluster.machine.places import ROOT
from tests.support.servers import wait_until

pytestmark = pytest.mark.xdist_group("namespace redis or Argo CD")

KEYS = 400
HIT = 200
DAMAGE = f"""
  file=$(ls /data/appendonlydir/*.incr.aof | tail -n 1)
  at=$(grep -abo key:{HIT} "$file" | head -n 1 | cut -d: -f1)
  printf XXXXXXXX | dd of="$file" bs=1 seek=$((at - 8)) conv=notrunc
"""
"""Over the frame of the command that sets the key, which stands in the middle of the file."""


def read_doc_blocks() -> list[str]:
    """Give what docs/repair.md has typed on Kubernetes, in its order."""
    _before, _head, section = (ROOT / "docs/repair.md").read_text().partition("\n## On Kubernetes")
    code_blocks = re.findall(r"(?ms)^```sh\n(.*?)^```", section.partition("\n## ")[0])
    assert len(code_blocks) >= 4
    return code_blocks


def adapt_block(block: str) -> str:
    """Put this machine's server in, and agree to the plan."""
    (row,) = (row for row in matrix.ROWS if str(row) == "redis-8.0")
    typed = f"sturdis repair data --server {row.server} --yes"
    return block.replace("sturdis repair data --server /usr/bin/redis-server", typed)


def run_block(block: str, folder: Path, redis: FaultyDeployment) -> None:
    """Type a block in `folder`."""
    cluster = redis.deployed.cluster
    places = (Path(cluster.program).parent, Path(sys.executable).parent, os.environ["PATH"])
    environ = os.environ | {"PATH": ":".join(map(str, places))}
    script = f"set -e\n{adapt_block(block)}".replace("-n redis ", f"-n {redis.deployed.namespace} ")
    result = subprocess.run(
        ["bash", "-c", script], cwd=folder, env=environ, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, f"{block}\n{result.stdout}{result.stderr}"


@pytest.mark.parametrize(
    ("profile", "logged"),
    [("full", "sturdis repair"), ("plain", "reading the append only file")],
    ids=["full", "plain"],
)
@pytest.mark.every_other
def test_documented_repair_of_a_claim_works(cluster, tmp_path, report_metrics, profile, logged):
    examples = tmp_path / "examples"
    examples.mkdir()
    pod = (ROOT / "examples/repair-pod.yaml").read_text()
    namespace = "redis" if profile == "full" else ""  # empty: any name
    with deploy_for_faults(
        cluster, tmp_path, f"profile: {profile}\n", namespace=namespace
    ) as redis:
        image = redis.deployed.get("pod", NAME)["spec"]["containers"][0]["image"]
        named = re.sub(r"image: redis:\S+", f"image: {image}", pod)
        named = named.replace("namespace: redis", f"namespace: {redis.deployed.namespace}")
        (examples / "repair-pod.yaml").write_text(named)
        sets = f"for i in $(seq {KEYS}); do echo set key:$i value:$i; done | redis-cli"
        redis.deployed.kubectl("exec", NAME, "-c", "redis", "--", "sh", "-c", sets)
        redis.deployed.kubectl("exec", NAME, "-c", "redis", "--", "sh", "-c", DAMAGE)
        redis.deployed.delete_pods(NAME)
        wait_until(lambda: logged in get_server_log(redis), "the start is refused", seconds=90)
        wait_until(lambda: has_exited(redis), "the exit to appear in the pod's status")
        assert "sturdis repair" in doctor(redis.deployed).output
        for block in read_doc_blocks():
            run_block(block, tmp_path, redis)
        cluster.wait_ready(redis.deployed.namespace, NAME)
        left = set(redis.says("--scan", "--pattern", "key:*").split())
    lost = {f"key:{number}" for number in range(1, KEYS + 1)} - left
    report_metrics(f"repair of a claim: {len(left)} of {KEYS} keys are there, {len(lost)} were hit")
    assert lost == {f"key:{HIT}"}


def has_exited(redis: FaultyDeployment) -> bool:
    """Return whether the kubelet has reported an exit of the server's container."""
    statuses = redis.deployed.get("pod", NAME)["status"].get("containerStatuses", ())
    return any(
        "terminated" in status["state"] or "terminated" in status["lastState"]
        for status in statuses
        if status["name"] == "redis"
    )


def get_server_log(redis: FaultyDeployment) -> str:
    """Return the log of the server's refusal to start, or an empty string so far."""
    logs = ("logs", NAME, "-c", "redis")
    result = redis.deployed.cluster.try_kubectl("-n", redis.deployed.namespace, *logs)
    return result.stdout
