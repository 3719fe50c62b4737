"""Pull the new pod's images before a takeover stops the old pod."""

from contextlib import suppress

from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import IMAGE_PULL_ERRORS
from sturdis.deploy.apply.comparison import collect
from sturdis.deploy.apply.comparison.difference import Unchecked
from sturdis.errors import ClusterError, suppress_codes
from sturdis.model.manifests import NODE, POD, Manifest, Ref, get_ref
from sturdis.model.spec import Spec

TIMEOUT_SECONDS = 180

POD_FIELDS = ("securityContext", "imagePullSecrets", "tolerations", "automountServiceAccountToken")

RESOURCES = {"cpu": "10m", "memory": "32Mi"}


def require_images(cluster: Cluster, spec: Spec, node_name: str) -> list[str]:
    """Pull the images that the old pod's node lacks, and return what could not be checked.

    Raises:
        ClusterError: `cluster.unsafe_change` if a pull fails.
    """
    if not node_name or "pod/image" in spec.takeover.accept:
        return []
    pod = _build_test_pod(spec, node_name, _list_cached_images(cluster, node_name))
    if not pod["spec"]["containers"]:
        return []
    reason = "you do not have permission to delete pods"
    if cluster.is_allowed("delete", POD, spec.namespace):
        try:
            reason = _pull(cluster, pod)
        except ClusterError as error:
            if error.code not in ("cluster.forbidden", "cluster.refused"):
                raise
            reason = error.why
    return [str(Unchecked("that the node can pull the new images", reason))] if reason else []


def _list_cached_images(cluster: Cluster, node_name: str) -> list[str]:
    with suppress_codes("cluster.forbidden"):
        status = (cluster.get(Ref(NODE, node_name)) or {}).get("status") or {}
        return [name for image in status.get("images") or () for name in image.get("names") or ()]
    return []


def _build_test_pod(spec: Spec, node_name: str, cached_images: list[str]) -> Manifest:
    template = collect.build_new_pod(spec)["spec"]
    containers = [
        {
            "name": container["name"],
            "image": container["image"],
            "command": ["true"],  # the image has been pulled even if it lacks this program
            "securityContext": container["securityContext"],
            "resources": {"requests": RESOURCES, "limits": RESOURCES},
        }
        for container in (*template.get("initContainers", ()), *template["containers"])
        if not any(f"/{name}".endswith(f"/{container['image']}") for name in cached_images)
    ]
    return POD.build_manifest(
        metadata={"name": f"{spec.name}-image-test", "namespace": spec.namespace},
        spec={
            **{field: template[field] for field in POD_FIELDS if field in template},
            "nodeName": node_name,
            "restartPolicy": "Never",
            "activeDeadlineSeconds": TIMEOUT_SECONDS,
            "containers": containers,
        },
    )


def _pull(cluster: Cluster, pod: Manifest) -> str:
    """Run the test pod. Return why the result is unknown, or an empty string."""
    ref = get_ref(pod)
    try:
        cluster.apply(pod)
        for current in cluster.watch(POD, ref.namespace, name=ref.name, seconds=TIMEOUT_SECONDS):
            status = current.get("status") or {}
            containers = status.get("containerStatuses") or ()
            for container in containers:
                _require_pullable(container, pod["spec"]["nodeName"])
            if containers and all(container.get("imageID") for container in containers):
                return ""
            if status.get("phase") == "Failed":
                return str(status.get("message") or "the test pod did not start")
        return f"the test pod did not start within {TIMEOUT_SECONDS}s"
    finally:
        with suppress(ClusterError):
            cluster.delete(ref, at_once=True)


def _require_pullable(container: Manifest, node_name: str) -> None:
    waiting = container.get("state", {}).get("waiting") or {}
    if waiting.get("reason") in IMAGE_PULL_ERRORS:
        raise ClusterError(
            "cluster.unsafe_change",
            f"node {node_name} cannot pull {container['image']}, so nothing was changed",
            why=waiting.get("message") or waiting["reason"],
            do="correct the image in sturdis.yaml, or add the registry's Secret to "
            "pod.pullSecrets. To skip this check, add pod/image to takeover.accept",
        )
