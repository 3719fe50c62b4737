"""Tracks a deployment's rollout until it accepts connections."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.access.kubernetes.pod_problems import (
    DeploymentProblem,
    DeploymentState,
    container_statuses,
    find_latest_event,
)
from sturdis.errors import ClusterError
from sturdis.model.manifests import Manifest, is_ready
from sturdis.text.units import truncate

STARTUP_MARGIN_SECONDS = 120.0
"""Extra startup time for stopping the old pod (30s), attaching volumes and pulling images."""


PROBLEM_GRACE_SECONDS = 3.0
"""How long a problem must last before it is reported, since many resolve themselves."""


class RolloutProgress(Struct, frozen=True):
    """The progress of a deployment that is not ready yet."""

    seconds: float
    """Seconds since the deployment was applied."""
    stage: str
    """A short description of what the rollout is waiting for."""
    problems: tuple[DeploymentProblem, ...]
    """The problems preventing the deployment from becoming ready."""

    def timeout_error(self, code: str, what: str, do: str) -> ClusterError:
        """Build a timeout error with the first problem's advice, falling back to `do`."""
        why = "\n".join(f"{problem.what}: {problem.why}" for problem in self.problems)
        do = self.problems[0].do if self.problems else do
        return ClusterError(code, what, why=why or self.stage, do=do)


class ProblemTimer:
    """Remembers when each problem first appeared, to filter out transient ones."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def filter_persistent(
        self, problems: Sequence[DeploymentProblem], seconds: float
    ) -> tuple[DeploymentProblem, ...]:
        """Return the problems that have outlasted the grace period at the time `seconds`."""
        keys = {problem.about for problem in problems}
        self._since = {key: self._since.get(key, seconds) for key in keys}
        return tuple(
            problem
            for problem in problems
            if seconds - self._since[problem.about] >= PROBLEM_GRACE_SECONDS
        )


def is_serving(state: DeploymentState) -> bool:
    """Return whether a pod of the latest revision accepts connections."""
    stateful_set = state.stateful_set
    pod = state.pod
    if stateful_set is None or pod is None or pod["metadata"].get("deletionTimestamp"):
        return False
    return is_observed(stateful_set) and is_current(stateful_set, pod) and is_ready(pod)


def is_available(state: DeploymentState) -> bool:
    """Return whether the deployment is serving and all pods have passed `minReadySeconds`.

    Until then, the sentinels might not have discovered a replica to promote.
    """
    if not is_serving(state) or state.stateful_set is None:
        return False
    spec = state.stateful_set["spec"]
    status = state.stateful_set.get("status") or {}
    steady = status.get("availableReplicas", 0) >= spec.get("replicas", 1)
    return steady or not spec.get("minReadySeconds")


def is_observed(stateful_set: Manifest) -> bool:
    """Return whether Kubernetes has processed the latest change of a StatefulSet."""
    observed = (stateful_set.get("status") or {}).get("observedGeneration", 0)
    return bool(observed >= stateful_set["metadata"].get("generation", 1))


def describe_stage(state: DeploymentState) -> str:
    """Briefly describe what the rollout is waiting for."""
    stateful_set = state.stateful_set
    pod = state.pod
    if stateful_set is None or not is_observed(stateful_set):
        return "Kubernetes has not processed the StatefulSet yet"
    if pod is None:
        return "the pod has not been created yet"
    if pod["metadata"].get("deletionTimestamp"):
        return "the previous pod is terminating"
    if not is_current(stateful_set, pod):
        return "the previous pod has not been replaced yet"
    return _describe_pod_stage(state, pod)


def _describe_pod_stage(state: DeploymentState, pod: Manifest) -> str:
    claim = state.claim
    node = pod["spec"].get("nodeName")
    if claim is not None and (claim.get("status") or {}).get("phase") != "Bound":
        return f"PVC {claim['metadata']['name']} is waiting for a volume"
    if not node:
        return "the pod is waiting for a node"
    if is_serving(state):
        return "the sentinels have not discovered all replicas yet"
    waiting = [_describe_container_stage(state, pod, status) for status in container_statuses(pod)]
    return "; ".join(filter(None, waiting)) or f"the pod is starting on {node}"


def _describe_container_stage(state: DeploymentState, pod: Manifest, status: Manifest) -> str:
    """Describe what a container is waiting for, or return an empty string if it is ready."""
    name = status["name"]
    phase = status.get("state") or {}
    if status.get("ready"):
        return ""
    if "waiting" in phase:
        event = find_latest_event(state, pod, "Pulling", "Pulled", container=name)
        if event is not None and event["reason"] == "Pulling":
            return f"container {name}: {event['message'].lower()}"
        return f"container {name}: {phase['waiting'].get('reason', 'waiting')}"
    if "terminated" in phase:
        return f"container {name} has exited"
    event = find_latest_event(state, pod, "Unhealthy", container=name)
    if status.get("started"):
        return f"container {name} is not ready"
    why = f": {truncate(' '.join(event['message'].split()), 100)}" if event is not None else ""
    return f"container {name} is starting{why}"


REVISION_LABEL = "controller-revision-hash"
"""The pod label that holds the StatefulSet revision."""


def is_current(stateful_set: Manifest, pod: Manifest) -> bool:
    """Return whether a pod has the latest revision of its StatefulSet."""
    revision = (pod["metadata"].get("labels") or {}).get(REVISION_LABEL)
    return bool(revision) and revision == (stateful_set.get("status") or {}).get("updateRevision")
