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
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        host = f"redis.{deployment.namespace}.svc"
        cluster.wait_routed(deployment.namespace, deployments.POD, host)
        address = f"redis://{host}:6379"
        containers = [
            pods.container("version", STURDIS, args=["--version"]),
            pods.container("verify", STURDIS, args=["verify", "--json", address]),
        ]
        pod = pods.pod("sturdis", *containers, securityContext=USER, restartPolicy="Never")
        cluster.apply(pod, namespace=deployment.namespace)
        for container in containers:
            ended = f"?(@.name=='{container['name']}')].state.terminated.reason}}"
            condition = f"--for=jsonpath={{.status.containerStatuses[{ended}"
            deployment.kubectl("wait", "pod/sturdis", condition, "--timeout=90s")
        assert __version__ in deployment.kubectl("logs", "sturdis", "-c", "version")
        report = json.loads(deployment.kubectl("logs", "sturdis", "-c", "verify"))
        verdicts = {check["id"]: check["verdict"] for check in report["checks"]}
        assert verdicts["persistence.appendonly"] == "pass", verdicts
