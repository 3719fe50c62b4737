"""Assemble a deployment's Kubernetes objects and look up their names."""

import copy
import posixpath
from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct, structs

from sturdis.errors import SpecError
from sturdis.model import manifests
from sturdis.model.manifests import (
    CLAIM,
    CONFIG_MAP,
    POD,
    SERVICE_MONITOR,
    STATEFUL_SET,
    Manifest,
    Ref,
    get_ref,
)
from sturdis.model.render import (
    archive,
    board,
    metadata,
    network,
    proxy,
    replication,
    watch,
    workload,
)
from sturdis.model.render.dashboard import build_config_map
from sturdis.model.render.monitoring import build_prometheus_rule, build_service_monitor
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec

if TYPE_CHECKING:
    from sturdis.model.facts import LiveObject

SHARED_NAMESPACE = "default"
"""The namespace that is never rendered, since it always exists and is shared."""


def require_single_server(spec: Spec) -> None:
    """Reject Sentinel deployments for commands that only support a single server.

    Raises:
        SpecError: `spec.topology`.
    """
    if metadata.is_replicated(spec):
        raise SpecError(
            "spec.topology",
            f"this command does not support deployments with topology: {spec.topology}",
            why="in Kubernetes, it only works with a single server",
            do="use kubectl instead. The commands apply, verify, doctor, connect and cli do "
            "support Sentinel",
        )


def ensure_sentinel_password(spec: Spec) -> Spec:
    """Return the spec, adding the default password Secret if Sentinel is used without one.

    Raises:
        SpecError: A setting is incompatible with Sentinel (`spec.topology`).
    """
    replication.validate_sentinel_settings(spec)
    if not metadata.is_replicated(spec) or spec.access.password_secret:
        return spec
    access = structs.replace(spec.access, password_secret=metadata.secret_name(spec))
    return structs.replace(spec, access=access)


def has_namespace(spec: Spec) -> bool:
    """Return whether the deployment's manifests include its Namespace."""
    return spec.gitops.include_namespace and spec.namespace != SHARED_NAMESPACE


def deployment(spec: Spec) -> dict[str, Manifest]:
    """Return the deployment's manifests by file name, in apply order.

    Raises:
        SpecError: `spec.topology`.
    """
    spec = ensure_sentinel_password(spec)
    config = None if metadata.is_plain(spec) else workload.build_config_map(spec)
    by_file = {}
    if has_namespace(spec):
        by_file["namespace.yaml"] = network.build_namespace(spec)
    if config is not None:
        by_file["configmap.yaml"] = config
    if metadata.is_replicated(spec) or metadata.has_proxy(spec):
        by_file |= _build_backend_objects(spec)
    by_file["service.yaml"] = network.build_client_service(spec)
    by_file["service-headless.yaml"] = network.build_headless_service(spec)
    if spec.access.network_policy:
        by_file["networkpolicy.yaml"] = network.build_network_policy(spec)
    by_file["statefulset.yaml"] = workload.build_stateful_set(spec, config)
    if spec.archive.store:
        by_file |= archive.render_objects(spec, spec.archive.store)
    return by_file | _build_monitoring_objects(spec)


def _build_monitoring_objects(spec: Spec) -> dict[str, Manifest]:
    by_file = {}
    if spec.monitoring.service_monitor:
        by_file["servicemonitor.yaml"] = build_service_monitor(spec)
    if spec.monitoring.rules:
        by_file["prometheusrule.yaml"] = build_prometheus_rule(spec)
    if spec.monitoring.dashboard and not metadata.is_plain(spec):
        by_file["dashboard.yaml"] = build_config_map(spec)
    if spec.monitoring.board.image:
        by_file |= board.render_objects(spec, spec.monitoring.board.image)
    if spec.monitoring.watch.secret:
        by_file |= watch.build_objects(spec)
    return by_file


def _build_backend_objects(spec: Spec) -> dict[str, Manifest]:
    """Return the per-pod Services, followed by the proxy objects that depend on them."""
    by_file = {
        f"service-{number}.yaml": network.build_pod_service(spec, number)
        for number in metadata.pod_numbers(spec)
    }
    if metadata.is_replicated(spec):
        by_file["poddisruptionbudget.yaml"] = replication.build_disruption_budget(spec)
    return by_file | (proxy.build_objects(spec) if metadata.has_proxy(spec) else {})


def relabel_for_helm(manifest: Manifest) -> Manifest:
    """Return a copy of a manifest with the managed-by label set to Helm, as Helm does.

    The ServiceMonitor finds its Service by that label.
    """
    installed = copy.deepcopy(manifest)
    label_sets = [installed["metadata"]["labels"]]
    if installed["kind"] == SERVICE_MONITOR.kind:
        label_sets.append(installed["spec"]["selector"]["matchLabels"])
    for labels in label_sets:
        labels[metadata.MANAGED_BY_LABEL] = "Helm"
    if installed["kind"] == manifests.PROMETHEUS_RULE.kind:
        for rule in (rule for group in installed["spec"]["groups"] for rule in group["rules"]):
            if path := rule["annotations"].get("runbook"):  # the chart has its own copy
                rule["annotations"]["runbook"] = posixpath.basename(path)
    return installed


def is_labeled_for_helm(live: Manifest) -> bool:
    """Return whether an object is from a chart. After a takeover, only its annotations say so."""
    return (live["metadata"].get("labels") or {}).get(metadata.MANAGED_BY_LABEL) == "Helm"


STORAGE_CLASS_NAME = "longhorn-replicated"
"""Name of the rendered StorageClass."""


def build_storage_class() -> Manifest:
    """Return a StorageClass with three replicas, volume expansion and the Retain policy."""
    return manifests.STORAGE_CLASS.build_manifest(
        metadata={"name": STORAGE_CLASS_NAME},
        provisioner="driver.longhorn.io",
        allowVolumeExpansion=True,
        reclaimPolicy="Retain",
        volumeBindingMode="Immediate",
        parameters={
            "numberOfReplicas": "3",
            "staleReplicaTimeout": "30",
            "fsType": "ext4",
            "dataLocality": "best-effort",
        },
    )


SERVER_SIDE_APPLY = "ServerSideApply=true"


class GitSource(Struct, frozen=True):
    """The Git repository that contains the rendered manifests."""

    repo_url: str
    folder: str = ""
    """The manifest directory within the repository, or empty for the root."""
    revision: str = ""
    """Replaces the default of `gitops.revision`."""


def build_argocd_application(spec: Spec, source: GitSource, path: str) -> Manifest:
    """Return Argo CD's Application. It has no finalizer, so deleting it keeps the deployment.

    Args:
        spec: The deployment configuration.
        source: The Git repository.
        path: The path to deploy, relative to the source directory.
    """
    return {
        "apiVersion": "argoproj.io/v1alpha1",
        "kind": "Application",
        "metadata": {
            "name": spec.name,
            "namespace": spec.gitops.application_namespace,
            "labels": metadata.build_labels(spec) | spec.labels,
        },
        "spec": {
            "project": spec.gitops.project,
            "source": {
                "repoURL": source.repo_url,
                "targetRevision": source.revision or spec.gitops.revision,
                "path": f"{source.folder}/{path}" if source.folder else path,
            },
            "destination": {
                "server" if "://" in spec.gitops.cluster else "name": spec.gitops.cluster,
                "namespace": spec.namespace,
            },
            "syncPolicy": _build_sync_policy(spec),
        },
    }


def _build_sync_policy(spec: Spec) -> Manifest:
    policy = spec.gitops.sync_policy
    if policy is None:
        policy = {"automated": {"prune": True, "selfHeal": True}}
    options = [*policy.get("syncOptions", ())]
    if not any(option.startswith("ServerSideApply=") for option in options):
        options.append(SERVER_SIDE_APPLY)
    return policy | {"syncOptions": options}


SERVER_CONTAINER_NAME = "redis"
"""Name of the server container in the pod."""


class ClusterDeployment(Struct, frozen=True):
    """A Kubernetes deployment's object names and rendered manifests."""

    pod: Ref
    container: str
    claim: Ref
    config: Ref
    """The ConfigMap with the start script."""
    wanted: tuple[Manifest, ...]
    """All rendered objects."""
    host: str
    """The hostname that clients connect to."""


def client_host(spec: Spec) -> str:
    """Return the DNS name of the client Service."""
    return f"{spec.name}.{spec.namespace}.svc.cluster.local"


def pod_hosts(spec: Spec) -> tuple[str, ...]:
    """Return the DNS names of the per-pod Services."""
    return tuple(
        f"{metadata.pod_name(spec, number)}.{spec.namespace}.svc.cluster.local"
        for number in metadata.pod_numbers(spec)
    )


def client_port(spec: Spec) -> int:
    """Return the port on `client_host`: the Sentinel port if replicated, else the Redis port."""
    return SENTINEL_PORT if metadata.is_replicated(spec) else REDIS_PORT


def get_service_port(spec: Spec, service: "LiveObject" = None) -> int:
    """Return the Service's Redis port if it exposes one, otherwise its Sentinel port.

    Args:
        spec: The deployment configuration.
        service: The live Service, if known. Earlier versions did not render a proxy.
    """
    selector = service["spec"].get("selector") if isinstance(service, dict) else None
    direct = (metadata.selector, metadata.pod_selector, metadata.pod_name_selector)
    is_direct = any(selector == select(spec) for select in direct)
    return REDIS_PORT if metadata.has_proxy(spec) and not is_direct else client_port(spec)


def build_cluster_deployment(spec: Spec, number: int = 0) -> ClusterDeployment:
    """Return the object names and manifests of a deployment, for the pod at index `number`."""
    return ClusterDeployment(
        pod=Ref(POD, metadata.pod_name(spec, number), spec.namespace),
        container=SERVER_CONTAINER_NAME,
        claim=Ref(CLAIM, metadata.claim_name(spec, number), spec.namespace),
        config=Ref(CONFIG_MAP, workload.config_map_name(spec), spec.namespace),
        wanted=tuple(deployment(spec).values()),
        host=client_host(spec),
    )


def has_startup_aof_check(
    deployment: ClusterDeployment, pod: Manifest, config: "LiveObject"
) -> bool:
    """Return whether a pod runs the spec's start script, which checks the AOF before each start.

    Args:
        deployment: The deployment.
        pod: The server pod.
        config: The ConfigMap mounted in the pod.
    """
    desired_data = next(
        (item["data"] for item in deployment.wanted if get_ref(item) == deployment.config), None
    )
    if desired_data is None:  # the plain profile
        return False
    live_data = config.get("data", {}) if isinstance(config, dict) else {}
    has_same_script = (
        live_data.get(workload.START_SCRIPT_FILENAME)
        == desired_data[workload.START_SCRIPT_FILENAME]
    )
    return bool(has_same_script and runs_rendered_command(deployment.wanted, pod))


def runs_rendered_command(rendered: Iterable[Manifest], pod: Manifest) -> bool:
    """Return whether a pod's server has the same command as in the rendered StatefulSet."""
    (stateful_set,) = (item for item in rendered if item["kind"] == STATEFUL_SET.kind)
    return _get_server_command(pod) == _get_server_command(stateful_set["spec"]["template"])


def _get_server_command(pod: Manifest) -> list[str]:
    for container in pod["spec"]["containers"]:
        if container["name"] == SERVER_CONTAINER_NAME:
            return list(container.get("command") or ())
    return []
