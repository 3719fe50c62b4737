"""Finds out why the proxy's pods are not ready."""

from msgspec.structs import replace

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.troubles import DeploymentState, Trouble, latest, troubles
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, Manifest, is_ready
from sturdis.model.render import metadata
from sturdis.model.spec import Spec


def proxy_troubles(cluster: Cluster, spec: Spec, workload: Manifest | None) -> tuple[Trouble, ...]:
    """Return the proxy pods' problems, one per kind.

    The result is empty if no cause is found or the user cannot list pods.

    Raises:
        ClusterError: The API server does not answer.
    """
    try:
        pods = cluster.list(POD, spec.namespace, labels=metadata.proxy_selector(spec))
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return ()
    events = kubernetes_pod.events(cluster, spec.namespace)
    by_kind: dict[str, Trouble] = {}
    for pod in pods:
        if is_ready(pod) or pod["metadata"].get("deletionTimestamp"):
            continue
        for trouble in troubles(DeploymentState(pod=pod, events=events), cluster.commands):
            about, do = f"proxy {trouble.about}", _advice(cluster, spec, pod, trouble)
            by_kind.setdefault(about, replace(trouble, about=about, do=do))
    refusal = latest(DeploymentState(events=events), workload, "FailedCreate")
    if refusal and not by_kind:
        do = "fix the quota, policy or webhook that rejects it"
        return (Trouble("proxy pod", "Kubernetes rejected a proxy pod", refusal["message"], do),)
    return tuple(by_kind.values())


def _advice(cluster: Cluster, spec: Spec, pod: Manifest, trouble: Trouble) -> str:
    """Return proxy-specific advice, since the default advice refers to server settings."""
    if trouble.about.startswith("image"):
        return (
            "check proxy.image in sturdis.yaml, or add the registry's credentials to "
            "pod.pullSecrets"
        )
    describe = cluster.commands.kubectl("describe", "pod", pod["metadata"]["name"])
    if trouble.about == "node" and spec.proxy.every_node:
        return (
            "allow the proxy on every node, or remove proxy.everyNode from sturdis.yaml, then "
            "apply again. Check the pod's node selectors, including the namespace's:\n"
            f"  {describe}"
        )
    return f"inspect the pod:\n  {describe}"
