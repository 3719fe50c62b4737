"""Facts of a healthy deployment for `doctor` tests, and helpers that vary them."""

import copy
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ContainerFacts, DeploymentFacts, Filesystem
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec
from tests.support.cluster_objects import COMMANDS, claim, pod
from tests.support.in_cluster import IN_CLUSTER

SPEC = Spec()
GIB = 2**30
NOW = datetime(2026, 11, 25, 12, 0, tzinfo=UTC)
SINCE = "2026-11-25T11:53:00Z"
VOLUME = "pvc-7"


def node(name: str = "node1", ready: str = "True", *, taints: tuple[str, ...] = ()) -> Manifest:
    """Give a node; `ready` is True, False or Unknown."""
    reason = {"Unknown": "NodeStatusUnknown", "False": "KubeletNotReady"}.get(ready, "KubeletReady")
    condition = {
        "type": "Ready",
        "status": ready,
        "reason": reason,
        "message": f"{reason} message.",
        "lastTransitionTime": SINCE,
        "lastHeartbeatTime": "2026-11-25T11:52:20Z",
    }
    return {
        "metadata": {"name": name},
        "spec": {"taints": [{"key": key, "effect": "NoExecute"} for key in taints]},
        "status": {"conditions": [condition]},
    }


def container(name: str = "redis", **status: Any) -> Manifest:
    state: Manifest = {"running": {"startedAt": "2026-11-25T10:00:00Z"}}
    head = {"name": name, "image": "redis:8.2.10", "ready": True, "started": True}
    return {**head, "restartCount": 0, "state": state, **status}


def running(*containers: Manifest) -> Manifest:
    live_pod = pod(SPEC)
    live_pod["spec"]["containers"] = [
        {"name": "redis", "resources": {"limits": {"memory": "1Gi"}}},
        {"name": "redis-exporter"},
    ]
    live_pod["status"]["containerStatuses"] = list(
        containers or (container(), container("redis-exporter"))
    )
    return live_pod


def scene(**changes: Any) -> DeploymentState:
    bound = copy.deepcopy(claim())
    bound["spec"]["volumeName"] = VOLUME
    stateful_set = {
        "metadata": {"name": "redis", "uid": "uid-of-set", "generation": 2},
        "spec": {"replicas": 1},
        "status": {"observedGeneration": 2, "updateRevision": "redis-1"},
    }
    defaults: dict[str, Any] = {"stateful_set": stateful_set, "pod": running(), "claim": bound}
    return DeploymentState(**defaults | changes)


HEALTHY = DeploymentFacts(
    target="pod/redis-0 in namespace redis of test",
    commands=COMMANDS,
    now=NOW,
    state=scene(),
    node=node(),
    attached=[{"spec": {"nodeName": "node1", "source": {"persistentVolumeName": VOLUME}}}],
    server=IN_CLUSTER,
    inside=ContainerFacts(Filesystem(9 * GIB, 10 * GIB), frozenset()),
)


def seen(**changes: Any) -> DeploymentFacts:
    return replace(HEALTHY, **changes)


def with_scene(**changes: Any) -> DeploymentFacts:
    return seen(state=scene(**changes))


def ids(facts: DeploymentFacts) -> list[str]:
    return [diagnosis.id for diagnosis in run.judge(SPEC, facts).found]


def only(facts: DeploymentFacts) -> Diagnosis:
    (diagnosis,) = run.judge(SPEC, facts).found
    return diagnosis
