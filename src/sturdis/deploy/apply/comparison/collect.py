"""Read the input for a comparison from the cluster, without changing anything."""

import functools
import hashlib
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import TypeVar

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply import endpoints, running_server, takeover
from sturdis.deploy.apply.comparison import (
    applications,
    capacity,
    module_data,
    secrets,
    server_config,
)
from sturdis.deploy.apply.comparison.inventory import Admission, Inventory, Listing
from sturdis.deploy.apply.comparison.server_config import ServerConfig
from sturdis.deploy.apply.deployment import TERMINAL_POD_PHASES
from sturdis.deploy.apply.facts import ARGOCD_APPLICATION, ApplyFacts
from sturdis.errors import ClusterError
from sturdis.model import manifests
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest, Ref, ResourceKind
from sturdis.model.prometheus_selection import POD_MONITOR, PROMETHEUS_KINDS
from sturdis.model.render import metadata, network, objects, redis_conf
from sturdis.model.spec import Spec

BUILT_IN_KINDS = (
    manifests.SERVICE,
    manifests.NETWORK_POLICY,
    manifests.DISRUPTION_BUDGET,
    ResourceKind("", "v1", "ResourceQuota", "resourcequotas"),
    manifests.POD,
    manifests.DEPLOYMENT,
    manifests.STATEFUL_SET,
    manifests.DAEMON_SET,
    manifests.CRON_JOB,
)

OUTSIDE_KINDS = (
    manifests.SERVICE_MONITOR,
    POD_MONITOR,
    manifests.NETWORK_POLICY,
    ResourceKind("cilium.io", "v2", "CiliumNetworkPolicy", "ciliumnetworkpolicies"),
    ResourceKind(
        "cilium.io", "v2", "CiliumClusterwideNetworkPolicy", "ciliumclusterwidenetworkpolicies"
    ),
    ResourceKind("crd.projectcalico.org", "v1", "NetworkPolicy", "networkpolicies"),
    ResourceKind("crd.projectcalico.org", "v1", "GlobalNetworkPolicy", "globalnetworkpolicies"),
)
"""The kinds that can select the pod from outside its namespace."""

VIOLATIONS_HEADING = "existing pods in namespace"
"""The start of the API server's warning that introduces the list of pods."""

T = TypeVar("T")


def _try_read(read: Callable[[], T]) -> T | Unavailable:
    """Return `Unavailable` if a request is rejected. A lost connection is still an error."""
    try:
        return read()
    except ClusterError as error:
        if error.code not in ("cluster.forbidden", "cluster.refused", "cluster.not_found"):
            raise
        return errors.to_unavailable(error)


def read_server_config(cluster: Cluster, spec: Spec, facts: ApplyFacts) -> ServerConfig:
    """Test `engine.settings` in the server's pod. For a takeover, also query the server."""
    pod = facts.pod
    container = None if pod is None else takeover.find_server_container(pod["spec"])
    if pod is None or container is None or takeover.get_running_image(pod) is None:
        return server_config.build_unavailable(Unavailable("no server is running"))
    script = takeover.STDIN_LOGIN_SCRIPT + server_config.REFERENCE_SCRIPT
    if takeover.is_pending(spec, facts):
        script += server_config.RUNNING_SERVER_SCRIPT
        volume = takeover.find_data_volume(pod["spec"])
        script += module_data.build_script(takeover.get_data_mount_path(container, volume))
    limit = capacity.get_memory_limit(container)
    lines = [directive.line for directive in redis_conf.iter_extra_directives(spec)]
    try:
        result = streams.exec_in_pod(
            cluster,
            manifests.get_ref(pod),
            container["name"],
            ("sh", "-c", script, "sh", str(limit), *lines),
            seconds=running_server.SCRIPT_TIMEOUT_SECONDS,
            line=running_server.read_secret_password(cluster, spec),
        )
    except ClusterError as error:
        return server_config.build_unavailable(errors.to_unavailable(error))
    return server_config.parse(result.out.decode(errors="replace"))


def read_inventory(
    cluster: Cluster, spec: Spec, facts: ApplyFacts, *, is_gitops: bool
) -> Inventory:
    """Read the objects that a takeover affects, and dry-run the new pod and namespace label.

    Raises:
        ClusterError: The cluster is unreachable.
    """
    pod = build_new_pod(spec)
    listed, unlisted = _list_namespace(cluster, spec.namespace)
    all_applications = _try_read(lambda: _list_applications(cluster))
    tracked, unreadable = _read_tracked(cluster, spec, facts, all_applications)
    inventory = Inventory(
        applications=all_applications,
        tracked=tracked,
        unreadable=unreadable,
        prometheuses=_try_read(lambda: cluster.list_installed(PROMETHEUS_KINDS)),
        outside_objects=_try_read(lambda: _list_outside(cluster, spec.namespace)),
        rendered_pod=pod,
        objects=listed,
        unlisted=unlisted,
        all_pods=_try_read(lambda: _list_active(cluster, manifests.POD, None)),
        nodes=_try_read(lambda: cluster.list(manifests.NODE)),
        namespaces=_try_read(lambda: cluster.list(manifests.NAMESPACE)),
        volume=_try_read(lambda: _get_volume(cluster, facts.claim)),
        admission=_dry_run_pod(cluster, pod),
        policy_violations=_try_read(lambda: _dry_run_policy(cluster, spec)) if is_gitops else (),
        routed_services=_try_read(lambda: endpoints.list_routed_services(cluster, spec)),
        password_hashes=_hash_passwords(cluster, spec),
        conf_files=list(_read_conf_files(cluster, spec, facts)),
    )
    cluster.take_warnings()  # deprecation notices about other people's resources
    return inventory


def build_new_pod(spec: Spec) -> Manifest:
    """Return the first pod as the StatefulSet controller would create it."""
    template = objects.deployment(spec)["statefulset.yaml"]["spec"]["template"]
    volumes = list(template["spec"].get("volumes") or ())
    if not spec.storage.existing_claim:
        claim = {"claimName": metadata.claim_name(spec)}
        volumes.append({"name": takeover.DATA_VOLUME_NAME, "persistentVolumeClaim": claim})
    labels = template["metadata"]["labels"] | metadata.pod_name_selector(spec)
    labels["apps.kubernetes.io/pod-index"] = "0"
    identity = {"name": metadata.pod_name(spec), "namespace": spec.namespace, "labels": labels}
    return manifests.POD.build_manifest(
        metadata=template["metadata"] | identity, spec=template["spec"] | {"volumes": volumes}
    )


def _list_namespace(cluster: Cluster, namespace: str) -> tuple[list[Manifest], dict[str, str]]:
    kinds = list(BUILT_IN_KINDS)
    listed: list[Manifest] = []
    unlisted = {}
    for group, version in cluster.list_custom_groups():
        custom_kinds = _try_read(functools.partial(cluster.list_namespaced_kinds, group, version))
        if isinstance(custom_kinds, Unavailable):
            unlisted[group] = custom_kinds.reason
        else:
            kinds += custom_kinds
    for kind in kinds:
        items = _try_read(functools.partial(_list_active, cluster, kind, namespace))
        if isinstance(items, Unavailable):
            unlisted[kind.plural] = items.reason
        else:
            listed += [item | {"kind": _qualify_kind(kind)} for item in items]
    return listed, unlisted


def _list_outside(cluster: Cluster, namespace: str) -> list[Manifest]:
    items = cluster.list_installed(OUTSIDE_KINDS)
    return [item for item in items if item["metadata"].get("namespace") != namespace]


def _list_applications(cluster: Cluster) -> Listing:
    if not cluster.supports_kind(ARGOCD_APPLICATION):
        return Unavailable("Argo CD does not run in this cluster")
    return cluster.list(ARGOCD_APPLICATION)


def _read_tracked(
    cluster: Cluster, spec: Spec, facts: ApplyFacts, all_applications: Listing
) -> tuple[list[Manifest], dict[str, str]]:
    """Return the values of `Inventory.tracked` and `Inventory.unreadable`."""
    refs = [Ref(manifests.SECRET, name, spec.namespace) for name in secrets.find_references(spec)]
    refs += [*secrets.find_pod_sources(facts.pod), Ref(manifests.NAMESPACE, spec.namespace)]
    unreadable = {}
    find_kind = functools.cache(cluster.find_kind)
    visible = () if isinstance(all_applications, Unavailable) else all_applications
    namesakes = (item for item in visible if item["metadata"]["name"] == spec.name)
    for entry in chain.from_iterable(map(applications.list_resources, namesakes)):
        kind = _try_read(
            functools.partial(find_kind, entry.get("group", ""), entry["version"], entry["kind"])
        )
        if isinstance(kind, Unavailable):
            unreadable[f"{entry['kind'].lower()}/{entry['name']}"] = kind.reason
        elif kind:
            refs.append(Ref(kind, entry["name"], entry.get("namespace", "")))
    claims = _try_read(lambda: cluster.list(manifests.CLAIM, spec.namespace))
    tracked = [] if isinstance(claims, Unavailable) else claims
    for ref in dict.fromkeys(refs):
        manifest = _try_read(functools.partial(cluster.get, ref))
        if isinstance(manifest, Unavailable):
            unreadable[str(ref)] = manifest.reason
        elif manifest:
            tracked.append({"kind": _qualify_kind(ref.kind), "metadata": manifest["metadata"]})
    return tracked, unreadable


def _qualify_kind(kind: ResourceKind) -> str:
    """Add the group to a kind such as Knative's Service, which has another schema."""
    is_namesake = any(
        kind.kind == other.kind and kind.group != other.group for other in BUILT_IN_KINDS
    )
    return f"{kind.kind}.{kind.group}" if is_namesake else kind.kind


def _list_active(cluster: Cluster, kind: ResourceKind, namespace: str | None) -> list[Manifest]:
    items = cluster.list(kind, namespace)
    if kind != manifests.POD:
        return items
    return [pod for pod in items if pod["status"].get("phase") not in TERMINAL_POD_PHASES]


def _get_volume(cluster: Cluster, claim: Manifest | None) -> Manifest | None:
    name = claim["spec"].get("volumeName") if claim else None
    return cluster.get(Ref(manifests.VOLUME, name)) if name else None


def _dry_run_pod(cluster: Cluster, pod: Manifest) -> Admission | Unavailable:
    # RBAC and admission controllers both respond with status 403, so ask about RBAC first.
    if not cluster.is_allowed("create", manifests.POD, pod["metadata"]["namespace"]):
        return Unavailable("you do not have permission to create pods, which a dry run requires")
    try:
        return Admission(pod=cluster.dry_run_create(pod))
    except ClusterError as error:
        if error.code not in ("cluster.forbidden", "cluster.refused"):
            raise
        # Drop the dry run's generated pod name.
        return Admission(rejection=error.why.split(" is forbidden: ", 1)[-1])


def _dry_run_policy(cluster: Cluster, spec: Spec) -> Sequence[str]:
    cluster.take_warnings()
    cluster.apply(network.build_namespace(spec), dry_run=True, force=True)
    return [text for text in cluster.take_warnings() if not text.startswith(VIOLATIONS_HEADING)]


def _hash_passwords(cluster: Cluster, spec: Spec) -> dict[str, str]:
    ref = Ref(manifests.SECRET, spec.access.password_secret or "", spec.namespace)
    data = _read_data(cluster, ref) if ref.name else {}
    if isinstance(data, Unavailable):  # `secrets` reports it
        return {}
    return {key: hashlib.sha256(b64decode(value)).hexdigest() for key, value in data.items()}


def _read_conf_files(
    cluster: Cluster, spec: Spec, facts: ApplyFacts
) -> Iterator[str | Unavailable]:
    pod_spec = takeover.get_old_template(spec, facts)["spec"]
    container = takeover.find_server_container(pod_spec) or {}
    mounted = {mount["name"] for mount in container.get("volumeMounts") or ()}
    for volume in pod_spec.get("volumes") or ():
        if volume["name"] in mounted and "configMap" in volume:
            ref = Ref(manifests.CONFIG_MAP, volume["configMap"]["name"], spec.namespace)
            paths = {item["key"]: item["path"] for item in volume["configMap"].get("items") or ()}
            data = _read_data(cluster, ref)
            if isinstance(data, Unavailable):
                yield data
                continue
            for key, text in data.items():
                if paths.get(key, key).endswith(".conf"):
                    yield text


def _read_data(cluster: Cluster, ref: Ref) -> dict[str, str] | Unavailable:
    """Return the data of a Secret or ConfigMap, which is empty if it does not exist."""
    return _try_read(lambda: dict((cluster.get(ref) or {}).get("data") or {}))
