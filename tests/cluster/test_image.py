"""The Sturdis image runs in a pod as an unprivileged user with a read-only root."""

import json
from pathlib import Path

from sturdis import __version__
from tests.cluster import deployments, pods
from tests.cluster.clusters import Cluster
from tests.cluster.machine.images import STURDIS

USER = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
"""Without a number: the image names its user."""


def test_image_verifies_from_inside_the_cluster(cluster: Cluster, tmp_path: Path):
    with deployments.deployed(cluster, tmp_path) as found:
        host = f"redis.{found.namespace}.svc"
        cluster.wait_routed(found.namespace, deployments.POD, host)
        address = f"redis://{host}:6379"
        containers = [
            pods.container("version", STURDIS, args=["--version"]),
            pods.container("verify", STURDIS, args=["verify", "--json", address]),
        ]
        pod = pods.pod("sturdis", *containers, securityContext=USER, restartPolicy="Never")
        cluster.apply(pod, namespace=found.namespace)
        for container in containers:
            ended = f"?(@.name=='{container['name']}')].state.terminated.reason}}"
            wanted = f"--for=jsonpath={{.status.containerStatuses[{ended}"
            found.kubectl("wait", "pod/sturdis", wanted, "--timeout=90s")
        assert __version__ in found.kubectl("logs", "sturdis", "-c", "version")
        report = json.loads(found.kubectl("logs", "sturdis", "-c", "verify"))
        verdicts = {one["id"]: one["verdict"] for one in report["checks"]}
        assert verdicts["persistence.appendonly"] == "pass", verdicts
