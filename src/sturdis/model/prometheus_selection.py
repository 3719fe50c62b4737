"""The rules by which the Prometheus Operator selects monitors, rules and their targets."""

from collections.abc import Mapping

from sturdis.model.manifests import Manifest, ResourceKind, matches_selector

PROMETHEUS_KINDS = (
    ResourceKind("monitoring.coreos.com", "v1", "Prometheus", "prometheuses"),
    ResourceKind("monitoring.coreos.com", "v1alpha1", "PrometheusAgent", "prometheusagents"),
)

POD_MONITOR = ResourceKind("monitoring.coreos.com", "v1", "PodMonitor", "podmonitors")

_FIELD_PREFIXES = {
    "ServiceMonitor": "serviceMonitor",
    "PodMonitor": "podMonitor",
    "PrometheusRule": "rule",
}


def format_instance(prometheus: Manifest) -> str:
    """Return a name such as `Prometheus monitoring/main`."""
    meta = prometheus["metadata"]
    return f"{prometheus['kind']} {meta['namespace']}/{meta['name']}"


def get_selector(prometheus: Manifest, kind: str) -> Manifest | None:
    """Return the selector for a kind. An empty one matches everything, but None matches nothing."""
    return (prometheus.get("spec") or {}).get(f"{_FIELD_PREFIXES[kind]}Selector")


def selects_labels(prometheus: Manifest, manifest: Manifest) -> bool:
    """Return whether a monitor or rule has the labels that a Prometheus requires."""
    selector = get_selector(prometheus, manifest["kind"])
    labels = manifest["metadata"].get("labels") or {}
    return selector is not None and matches_selector(selector, labels)


def selects_namespace(
    prometheus: Manifest, kind: str, namespace: str, labels: Mapping[str, str]
) -> bool:
    """Return whether a Prometheus looks for a kind in a namespace with these labels."""
    selector = (prometheus.get("spec") or {}).get(f"{_FIELD_PREFIXES[kind]}NamespaceSelector")
    if selector is None:
        return bool(prometheus["metadata"]["namespace"] == namespace)
    return matches_selector(selector, {**labels, "kubernetes.io/metadata.name": namespace})


def watches_namespace(monitor: Manifest, namespace: str) -> bool:
    """Return whether a monitor looks for targets in a namespace."""
    selector = monitor["spec"].get("namespaceSelector") or {}
    names = selector.get("matchNames") or [monitor["metadata"]["namespace"]]
    return bool(selector.get("any")) or namespace in names
