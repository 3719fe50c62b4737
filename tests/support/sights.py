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
from tests.support.cluster_objects import COMMANDS, make_claim, make_pod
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


def make_running_pod(*containers: Manifest) -> Manifest:
    live_pod = make_pod(SPEC)
    live_pod["spec"]["containers"] = [
        {"name": "redis", "resources": {"limits": {"memory": "1Gi"}}},
        {"name": "redis-exporter"},
    ]
    live_pod["status"]["containerStatuses"] = list(
        containers or (container(), container("redis-exporter"))
    )
    return live_pod


def make_state(**changes: Any) -> DeploymentState:
    bound = copy.deepcopy(make_claim())
    bound["spec"]["volumeName"] = VOLUME
    stateful_set = {
        "metadata": {"name": "redis", "uid": "uid-of-set", "generation": 2},
        "spec": {"replicas": 1},
        "status": {"observedGeneration": 2, "updateRevision": "redis-1"},
    }
    defaults: dict[str, Any] = {
        "stateful_set": stateful_set,
        "pod": make_running_pod(),
        "claim": bound,
    }
    return DeploymentState(**defaults | changes)


HEALTHY = DeploymentFacts(
    target="pod/redis-0 in namespace redis of test",
    commands=COMMANDS,
    now=NOW,
    state=make_state(),
    node=node(),
    attached=[{"spec": {"nodeName": "node1", "source": {"persistentVolumeName": VOLUME}}}],
    server=IN_CLUSTER,
    inside=ContainerFacts(Filesystem(9 * GIB, 10 * GIB), frozenset()),
)


def make_facts(**changes: Any) -> DeploymentFacts:
    return replace(HEALTHY, **changes)


def with_state(**changes: Any) -> DeploymentFacts:
    return make_facts(state=make_state(**changes))


def get_diagnosis_ids(facts: DeploymentFacts) -> list[str]:
    return [diagnosis.id for diagnosis in run.diagnose_deployment(SPEC, facts).found]


def get_only_diagnosis(facts: DeploymentFacts) -> Diagnosis:
    (diagnosis,) = run.diagnose_deployment(SPEC, facts).found
    return diagnosis
