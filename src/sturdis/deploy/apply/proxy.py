"""Diagnose proxy pods that are not ready."""

from msgspec.structs import replace

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import (
    DeploymentProblem,
    DeploymentState,
    find_latest_event,
    find_problems,
)
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, Manifest, is_ready
from sturdis.model.render import metadata
from sturdis.model.spec import Spec


def diagnose_proxy_pods(
    cluster: Cluster, spec: Spec, workload: Manifest | None
) -> tuple[DeploymentProblem, ...]:
    """Return the proxy pods' problems, one per kind.

    The result is empty if no cause is found or the user cannot list pods.

    Raises:
        ClusterError: The API server is unreachable.
    """
    try:
        pods = cluster.list(POD, spec.namespace, labels=metadata.proxy_selector(spec))
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return ()
    events = kubernetes_pod.list_events(cluster, spec.namespace)
    by_kind: dict[str, DeploymentProblem] = {}
    for pod in pods:
        if is_ready(pod) or pod["metadata"].get("deletionTimestamp"):
            continue
        for problem in find_problems(DeploymentState(pod=pod, events=events), cluster.commands):
            kind = f"proxy {problem.about}"
            advice = _build_advice(cluster, spec, pod, problem)
            by_kind.setdefault(kind, replace(problem, about=kind, do=advice))
    failure_event = find_latest_event(DeploymentState(events=events), workload, "FailedCreate")
    if failure_event and not by_kind:
        advice = "fix the quota, policy or webhook that rejects it"
        return (
            DeploymentProblem(
                "proxy pod", "Kubernetes rejected a proxy pod", failure_event["message"], advice
            ),
        )
    return tuple(by_kind.values())


def _build_advice(cluster: Cluster, spec: Spec, pod: Manifest, problem: DeploymentProblem) -> str:
    """Return proxy-specific advice, since the default advice refers to server settings."""
    if problem.about.startswith("image"):
        return (
            "check proxy.image in sturdis.yaml, or add the registry's credentials to "
            "pod.pullSecrets"
        )
    describe = cluster.commands.kubectl("describe", "pod", pod["metadata"]["name"])
    if problem.about == "node" and spec.proxy.every_node:
        return (
            "allow the proxy on every node, or remove proxy.everyNode from sturdis.yaml, then "
            "apply again. Check the pod's node selectors, including the namespace's:\n"
            f"  {describe}"
        )
    return f"inspect the pod:\n  {describe}"
