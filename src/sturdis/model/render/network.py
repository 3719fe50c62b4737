"""Renders the Namespace, Services and NetworkPolicy."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, matches_selector
from sturdis.model.render import metadata, workload
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, TLS_PORT
from sturdis.model.spec import Spec

POD_SECURITY_LABEL = "pod-security.kubernetes.io/enforce"


def build_namespace(spec: Spec) -> Manifest:
    """Return the namespace, which enforces the Pod Security level in `access.podSecurity`.

    Argo CD never deletes the namespace, since it contains the data PVC.
    """
    keys = (POD_SECURITY_LABEL, "pod-security.kubernetes.io/warn")
    level = (
        {} if spec.access.pod_security == "unset" else dict.fromkeys(keys, spec.access.pod_security)
    )
    return manifests.NAMESPACE.build_manifest(
        metadata={
            "name": spec.namespace,
            "labels": {metadata.MANAGED_BY_LABEL: metadata.FIELD_MANAGER, **level, **spec.labels},
            "annotations": {
                **spec.annotations,
                "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
            },
        },
    )


def build_client_service(spec: Spec) -> Manifest:
    """Build the client Service, which provides a stable address across pod replacements.

    It routes to the proxy if there is one. A replicated deployment without a proxy only exposes its
    Sentinels.
    """
    if not metadata.has_proxy(spec) and not metadata.is_replicated(spec):
        # Select by pod name only, so clients can also reach the pod of an adopted StatefulSet.
        return _build_direct_service(spec, metadata.pod_name_selector(spec), spec.name)
    routing: Manifest = {"selector": metadata.proxy_selector(spec), "ports": client_ports(spec)}
    if not metadata.has_proxy(spec):
        routing = {"publishNotReadyAddresses": True, "selector": metadata.selector(spec)}
        routing["ports"] = [build_service_port("sentinel", SENTINEL_PORT)]
    elif spec.proxy.every_node:
        routing["internalTrafficPolicy"] = "Local"
    elif spec.proxy.same_node:
        routing["trafficDistribution"] = "PreferSameNode"
    return manifests.SERVICE.build_manifest(
        metadata=metadata.build_metadata(spec, spec.name),
        spec={"type": "ClusterIP", **routing},
    )


def build_pod_service(spec: Spec, number: int) -> Manifest:
    """Build the per-pod Service used by the proxy and the other servers.

    Its address is stable across pod replacements. Connections are refused while no pod exists.
    """
    selector = metadata.pod_selector(spec, number)
    return _build_direct_service(
        spec, selector, metadata.pod_name(spec, number), metadata.MEMBER_COMPONENT
    )


def _build_direct_service(
    spec: Spec, selector: dict[str, str], name: str, component: str = ""
) -> Manifest:
    """Return a Service that routes to a single pod, even if the pod is not ready.

    A failing exporter makes the pod unready, but must not cut off clients. Also, replicated servers
    have to reach each other before they can become ready.
    """
    annotations = _build_pod_name_annotations(spec)
    return manifests.SERVICE.build_manifest(
        metadata=metadata.build_metadata(spec, name, component=component, annotations=annotations),
        spec={
            "type": "ClusterIP",
            "publishNotReadyAddresses": True,
            "selector": selector,
            "ports": client_ports(spec),
        },
    )


def _build_pod_name_annotations(spec: Spec) -> dict[str, str]:
    """kube-score does not know the pod-name label that the StatefulSet controller adds."""
    return {} if metadata.is_plain(spec) else {"kube-score/ignore": "service-targets-pod"}


def build_headless_service(spec: Spec) -> Manifest:
    """Return the headless Service for pod DNS names and metrics. It includes unready pods."""
    # Like the client Service, it must find the pod of an adopted StatefulSet.
    is_single = not metadata.is_replicated(spec)
    target_port = {"targetPort": spec.monitoring.exporter.port_name}
    return manifests.SERVICE.build_manifest(
        metadata=metadata.build_metadata(
            spec,
            metadata.headless_name(spec),
            component=metadata.HEADLESS_COMPONENT,
            annotations=_build_pod_name_annotations(spec) if is_single else {},
        ),
        spec={
            "type": "ClusterIP",
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": (metadata.pod_name_selector if is_single else metadata.selector)(spec),
            "ports": [
                build_service_port("redis", REDIS_PORT) | {"targetPort": REDIS_PORT},
                build_service_port("metrics", workload.exporter_port(spec)) | target_port,
            ],
        },
    )


NAMESPACE_LABEL = "kubernetes.io/metadata.name"
"""Label containing the namespace name, set automatically by Kubernetes."""

PROMETHEUS_POD_LABELS = {"app.kubernetes.io/name": "prometheus"}
"""Labels that the Prometheus operator sets on its pods."""


def build_client_peers(spec: Spec) -> list[Manifest]:
    """Return the NetworkPolicy peers that select the deployment's clients."""
    if spec.access.network_policy == "namespaces":
        labeled = {"matchLabels": metadata.client_namespace_label(spec)}
        return [{"podSelector": {}}, {"namespaceSelector": labeled}]
    client_pods = {"podSelector": {"matchLabels": metadata.client_label(spec)}}
    other_namespaces = (
        {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: name}}} | client_pods
        for name in spec.access.client_namespaces
    )
    return [client_pods, *other_namespaces]


def admits_pod(spec: Spec, pod: Manifest, namespaces: Iterable[Manifest]) -> bool:
    """Return whether a pod is one of the NetworkPolicy's clients, given the Namespace objects."""
    name = pod["metadata"]["namespace"]
    labels = {NAMESPACE_LABEL: name}
    for namespace in namespaces:
        if namespace["metadata"]["name"] == name:
            labels |= namespace["metadata"].get("labels") or {}
    own_namespace = {"matchLabels": {NAMESPACE_LABEL: spec.namespace}}
    return any(
        matches_selector(peer.get("namespaceSelector", own_namespace), labels)
        and matches_selector(peer.get("podSelector", {}), pod["metadata"].get("labels") or {})
        for peer in build_client_peers(spec)
    )


def format_admission_advice(spec: Spec, commands: Commands, namespaces: Sequence[str] = ()) -> str:
    """Return how to let clients through the NetworkPolicy. Pass their namespaces if known."""
    if spec.access.network_policy != "namespaces":
        ((key, value),) = metadata.client_label(spec).items()
        return (
            f'add the label `{key}: "{value}"` to the pod template of each client, and list the '
            f"namespaces of clients outside {spec.namespace} in access.clientNamespaces"
        )
    ((key, value),) = metadata.client_namespace_label(spec).items()
    words = ("label", "namespace", *(namespaces or ["NAMESPACE"]), f"{key}={value}")
    return (
        f"label the namespace of each client outside {spec.namespace}:\n"
        f"  {commands.kubectl(*words, namespace='')}"
    )


def build_ingress_policy(meta: Manifest, pods: Mapping[str, str], *rules: Manifest) -> Manifest:
    """Return a NetworkPolicy that restricts ingress for the selected pods to `rules`."""
    policy = {"podSelector": {"matchLabels": pods}, "policyTypes": ["Ingress"]}
    ingress = {"ingress": list(rules)} if rules else {}
    return manifests.NETWORK_POLICY.build_manifest(metadata=meta, spec=policy | ingress)


def build_network_policy(spec: Spec) -> Manifest:
    """Return the NetworkPolicy that allows client connections and Prometheus scrapes."""
    peers = build_client_peers(spec)
    if metadata.is_replicated(spec):
        peers.append({"podSelector": {"matchLabels": metadata.selector(spec)}})
    prometheus = {"namespaceSelector": {}, "podSelector": {"matchLabels": PROMETHEUS_POD_LABELS}}
    ports = [{"protocol": "TCP", "port": entry["name"]} for entry in client_ports(spec)]
    metrics_port = spec.monitoring.exporter.port_name
    return build_ingress_policy(
        metadata.build_metadata(spec, spec.name),
        metadata.selector(spec),
        {"from": peers, "ports": ports},
        {"from": [prometheus], "ports": [{"protocol": "TCP", "port": metrics_port}]},
        *([_build_restore_ingress_rule(spec)] if spec.archive.store else []),
    )


def _build_restore_ingress_rule(spec: Spec) -> Manifest:
    """Return the ingress rule that lets the backup process query a server during a restore."""
    return {
        "from": [{"podSelector": {"matchLabels": metadata.client_label(spec)}}],
        "ports": [{"protocol": "TCP", "port": workload.RESTORE_PORT}],
    }


def get_access_warnings(spec: Spec) -> Iterator[str]:
    """Yield a warning if the deployment has no password."""
    if not (spec.access.password_secret or metadata.is_replicated(spec)):
        yield (
            f"{spec.name} has no password, so any pod that reaches it can read and delete all "
            "jobs\nto require a password, set access: {passwordSecret: NAME} in sturdis.yaml"
        )


def get_node_failure_advice(spec: Spec) -> str:
    """Return advice on detecting node failures, or an empty string if the proxies handle it."""
    if metadata.has_proxy(spec) and spec.proxy.every_node:
        return ""
    notice = (
        "set socketTimeout in your clients, with the other settings that `connect` prints, or they "
        "can hang for up to 15 minutes when a node goes down"
    )
    if spec.proxy.image is not None:
        notice += (
            f". For clients on port {REDIS_PORT}, setting proxy.everyNode: true in sturdis.yaml "
            "also prevents this"
        )
    return notice


def client_ports(spec: Spec) -> list[Manifest]:
    """Return the ports that clients connect to."""
    # Target the port by number, since an adopted pod may not have a named port.
    ports = [build_service_port("redis", REDIS_PORT) | {"targetPort": REDIS_PORT}]
    if spec.access.tls_secret:
        ports.append(build_service_port("redis-tls", TLS_PORT))
    if metadata.is_replicated(spec):
        ports.append(build_service_port("sentinel", SENTINEL_PORT))
    return ports


def build_service_port(name: str, number: int) -> Manifest:
    """Return a Service port that targets the container port of the same name."""
    return {"name": name, "protocol": "TCP", "port": number, "targetPort": name}
