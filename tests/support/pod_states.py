"""Pod and container statuses as an API server reports them."""

from typing import Any

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.model.spec import Spec
from tests.support.cluster_objects import make_claim, make_pod

SPEC = Spec()


def container(name: str = "redis", **status: Any) -> dict[str, Any]:
    head = {"name": name, "image": "redis:8.2.10", "ready": False, "restartCount": 0}
    return head | status


def make_deployment_state(*containers: dict[str, Any], **overrides: Any) -> DeploymentState:
    """Return a deployment state whose scheduled pod has the given container statuses."""
    live_pod = make_pod(SPEC, ready=False)
    live_pod["status"]["containerStatuses"] = list(containers)
    stateful_set = {
        "metadata": {"name": "redis", "uid": "uid-of-set", "generation": 2},
        "status": {"observedGeneration": 2, "updateRevision": "redis-1"},
    }
    defaults: dict[str, Any] = {
        "stateful_set": stateful_set,
        "pod": live_pod,
        "claim": make_claim(),
    }
    return DeploymentState(**defaults | overrides)
