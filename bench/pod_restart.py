"""Compare the pod restart time of our deployment with a minimal manifest.

The bare one is a StatefulSet with the same image, data, memory, readiness probe and exporter, whose
server gets its settings as arguments: no start script, no startup probe. Needs `make cluster`.
"""

import copy
import json
from typing import Any

from tests.cluster import clusters
from tests.cluster.clusters import Cluster
from tests.support.spec_text import parse

from bench.figures import check_baseline_ratio, wall_ms
from sturdis.model.render import objects, workload
from sturdis.model.spec import Spec

PAIRS = 10
MAX_RATIO = 1.5
KEYS = 20_000

SPEC = """\
engine: {image: "redis:8.0.2"}
memory: {limit: 128Mi}
storage: {size: 1Gi}
environments: {}
"""


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    cluster = clusters.find()
    if not isinstance(cluster, Cluster):
        print(f"pod restart: {cluster}: nothing to measure on")
        return True
    with cluster.namespace("bench-bare"), cluster.namespace("bench-ours"):
        ours = parse(f"namespace: bench-ours\n{SPEC}", source="bench")
        bare = parse(f"namespace: bench-bare\n{SPEC}", source="bench")
        _deploy(cluster, list(objects.deployment(ours).values()))
        _deploy(cluster, _build_baseline_manifests(bare))
        for namespace in ("bench-bare", "bench-ours"):
            _fill(cluster, namespace)
        pairs = [
            (_restart(cluster, "bench-bare"), _restart(cluster, "bench-ours")) for _ in range(PAIRS)
        ]
    print(f"pod delete to serving: medians of {PAIRS} pairs, {KEYS} keys")
    return check_baseline_ratio("our deployment over the bare manifest", pairs, MAX_RATIO)


def _deploy(cluster: Cluster, manifests: list[dict[str, Any]]) -> None:
    namespace = manifests[-1]["metadata"]["namespace"]
    kinds = ("Namespace", "ConfigMap", "Service", "StatefulSet")
    items = [manifest for manifest in manifests if manifest["kind"] in kinds]
    listed = {"apiVersion": "v1", "kind": "List", "items": items}
    cluster.kubectl(
        "apply", "--server-side", "--force-conflicts", "-f", "-", given=json.dumps(listed)
    )
    cluster.wait_ready(namespace, "redis-0")


def _build_baseline_manifests(spec: Spec) -> list[dict[str, Any]]:
    """Return our manifests, modified to run redis-server directly."""
    manifests = copy.deepcopy(objects.deployment(spec))
    server = manifests["statefulset.yaml"]["spec"]["template"]["spec"]["containers"][0]
    server["command"] = ["redis-server"]
    server["args"] = [
        "--appendonly", "yes", "--appendfsync", "everysec", "--maxmemory-policy", "noeviction",
        "--protected-mode", "no", "--dir", "/data",
    ]  # fmt: skip
    del server["startupProbe"], server["livenessProbe"]
    assert workload.PROBE_SCRIPT_FILENAME in server["readinessProbe"]["exec"]["command"][1]
    return list(manifests.values())


def _fill(cluster: Cluster, namespace: str) -> None:
    script = f"for i=1,{KEYS} do redis.call('SET', 'k'..i, string.rep('v', 100)) end"
    args = ("redis-cli", "EVAL", script, "0")
    cluster.kubectl("exec", "-n", namespace, "redis-0", "-c", "redis", "--", *args)


def _restart(cluster: Cluster, namespace: str) -> float:
    """Return the time from the pod's deletion until the next one is ready, in ms."""

    def restart() -> None:
        cluster.kubectl("delete", "pod", "-n", namespace, "redis-0")
        cluster.wait_ready(namespace, "redis-0")

    return wall_ms(restart)
