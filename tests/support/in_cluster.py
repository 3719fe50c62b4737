"""Facts of a healthy Kubernetes deployment, and helpers that vary them."""

import copy
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from sturdis.model.facts import ClusterFacts, PingFromPod, ServerFacts
from sturdis.model.manifests import Manifest, Ref, ResourceKind, get_ref
from sturdis.model.render.objects import ClusterDeployment, build_cluster_deployment
from sturdis.model.spec import Spec
from tests.support.cluster_objects import COMMANDS
from tests.support.healthy_facts import CONFIG, HEALTHY

SPEC = Spec()
DEPLOYMENT: ClusterDeployment = build_cluster_deployment(SPEC)
LIVE = {get_ref(manifest): manifest for manifest in DEPLOYMENT.wanted}
STATEFUL_SET = next(manifest for manifest in DEPLOYMENT.wanted if manifest["kind"] == "StatefulSet")

LIVE_POD: Manifest = {
    "metadata": {
        "name": "redis-0",
        "namespace": "redis",
        "labels": STATEFUL_SET["spec"]["template"]["metadata"]["labels"]
        | {"controller-revision-hash": "redis-1", "statefulset.kubernetes.io/pod-name": "redis-0"},
    },
    "spec": STATEFUL_SET["spec"]["template"]["spec"] | {"nodeName": "node1"},
    "status": {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [
            {"name": "redis", "ready": True, "restartCount": 0},
            {"name": "redis-exporter", "ready": True, "restartCount": 0},
        ],
    },
}

LIVE_CLAIM: Manifest = {
    "metadata": {"name": "data-redis-0"},
    "spec": {
        "storageClassName": "longhorn-replicated",
        "resources": {"requests": {"storage": "10Gi"}},
    },
    "status": {"phase": "Bound", "capacity": {"storage": "10Gi"}},
}

PROMETHEUS: Manifest = {
    "kind": "Prometheus",
    "metadata": {"name": "main", "namespace": "monitoring"},
    "spec": {"serviceMonitorSelector": {}, "serviceMonitorNamespaceSelector": {}},
}

CLUSTER = ClusterFacts(
    commands=COMMANDS,
    host=DEPLOYMENT.host,
    wanted=DEPLOYMENT.wanted,
    pod=LIVE_POD,
    claim=LIVE_CLAIM,
    live=LIVE,
    services=tuple(manifest for manifest in DEPLOYMENT.wanted if manifest["kind"] == "Service"),
    events=(),
    logs={},
    from_another_pod=PingFromPod("PONG", "10.0.0.1"),
    from_its_own_pod=PingFromPod("PONG", "10.0.0.1"),
    prometheuses=(PROMETHEUS,),
    namespace_labels={"team": "mail"},
)

IN_CLUSTER = replace(HEALTHY, cluster=CLUSTER, config=CONFIG | {"bind": "* -::*"})


def with_cluster(**changes: Any) -> ServerFacts:
    return replace(IN_CLUSTER, cluster=replace(CLUSTER, **changes))


def copy_and_modify(manifest: Manifest, change: Callable[[Manifest], object]) -> Manifest:
    other = copy.deepcopy(manifest)
    change(other)
    return other


def put(*path: str | int, value: Any) -> Callable[[Manifest], None]:
    """Return a function that sets the value at `path` in a manifest."""

    def change(manifest: Manifest) -> None:
        inner: Any = manifest
        for key in path[:-1]:
            inner = inner[key]
        inner[path[-1]] = value

    return change


def with_pod(change: Callable[[Manifest], object]) -> ServerFacts:
    return with_cluster(pod=copy_and_modify(LIVE_POD, change))


def with_claim(change: Callable[[Manifest], object]) -> ServerFacts:
    return with_cluster(claim=copy_and_modify(LIVE_CLAIM, change))


def with_live(
    kind: ResourceKind, change: Callable[[Manifest], object], name: str = "redis"
) -> ServerFacts:
    ref = Ref(kind, name, "redis")
    return with_cluster(live=LIVE | {ref: copy_and_modify(LIVE[ref], change)})
