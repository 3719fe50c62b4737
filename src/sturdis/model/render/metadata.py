"""Names, labels and selectors of a deployment's objects."""

from collections.abc import Mapping

from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec

FIELD_MANAGER = "sturdis"
"""The server-side apply field manager name, also used as the `MANAGED_BY_LABEL` value."""

MANAGED_BY_LABEL = "app.kubernetes.io/managed-by"

COMPONENT_LABEL = "app.kubernetes.io/component"
HEADLESS_COMPONENT = "headless"
"""The component label of the headless Service, which is for Prometheus rather than clients."""

MEMBER_COMPONENT = "member"
"""Component label of a per-pod Service."""

PASSWORD_KEY = "password"  # noqa: S105  a key's name
EXPORTER_KEY = "exporter-password"
STURDIS_KEY = "sturdis-password"
"""Keys in the `access.passwordSecret` Secret for the application, exporter and Sturdis passwords.
"""

PREVIOUS_PASSWORD_KEY = "previous-password"  # noqa: S105  the name of a key in the Secret
"""Optional Secret key for the previous application password, which remains valid during a rotation.
"""

APPS_DIR = "apps/infrastructure"
"""Directory of a Git repository that contains the Kustomize trees."""

CONFIG_FOLDER = "/etc/redis"
DATA_FOLDER = "/data"
RUN_FOLDER = "/run/redis"
TLS_FOLDER = "/etc/redis-tls"
"""Container paths for the configuration, data volume, runtime files and TLS certificate."""


def selector(spec: Spec) -> dict[str, str]:
    """Return the deployment's pod selector labels. These must never change.

    app.kubernetes.io/instance is not used, since Argo CD may overwrite it.
    """
    return workload_selector(spec.name)


def workload_selector(name: str) -> dict[str, str]:
    """Return the pod selector labels for the named workload."""
    return {"app.kubernetes.io/name": name, MANAGED_BY_LABEL: FIELD_MANAGER}


def is_rendered(stateful_set: Manifest) -> bool:
    """Return whether Sturdis rendered a StatefulSet, regardless of who applied it."""
    selected = (stateful_set["spec"].get("selector") or {}).get("matchLabels") or {}
    return selected.get(MANAGED_BY_LABEL) == FIELD_MANAGER


def build_labels(spec: Spec, component: str = "") -> dict[str, str]:
    """Return the standard labels for a deployment's objects."""
    return selector(spec) | ({COMPONENT_LABEL: component} if component else {})


def build_metadata(
    spec: Spec,
    name: str,
    *,
    component: str = "",
    annotations: Mapping[str, str] | None = None,
    more_labels: Mapping[str, str] | None = None,
) -> Manifest:
    """Return the metadata of an object in the deployment's namespace."""
    fields: Manifest = {
        "name": name,
        "namespace": spec.namespace,
        "labels": build_labels(spec, component) | dict(more_labels or {}) | spec.labels,
    }
    all_annotations = dict(annotations or {}) | spec.annotations
    return fields | ({"annotations": all_annotations} if all_annotations else {})


def anti_affinity(*avoided: tuple[int, dict[str, str]]) -> Manifest:
    """Build a preferred pod anti-affinity from (weight, labels) pairs."""
    preferred = [
        {
            "weight": weight,
            "podAffinityTerm": {
                "labelSelector": {"matchLabels": labels},
                "topologyKey": "kubernetes.io/hostname",
            },
        }
        for weight, labels in avoided
    ]
    return {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}


def service_name(spec: Spec) -> str:
    """Return the StatefulSet's `serviceName`, which is a part of each pod's DNS name."""
    return spec.pod.service_name or f"{spec.name}-{HEADLESS_COMPONENT}"


def headless_name(spec: Spec) -> str:
    """Return the name of the headless Service, which the client Service cannot share."""
    name = service_name(spec)
    return f"{name}-{HEADLESS_COMPONENT}" if name == spec.name else name


def first_pod_host(spec: Spec) -> str:
    """Return a name, within the namespace, that resolves to the first pod even if it is unready."""
    headless = headless_name(spec)
    return f"{pod_name(spec)}.{headless}" if headless == service_name(spec) else headless


SENTINEL_POD_COUNT = 3
"""Number of pods in a Sentinel deployment. Each runs a server and a sentinel."""


def is_replicated(spec: Spec) -> bool:
    """Return whether the deployment uses the Sentinel topology."""
    return spec.topology == "sentinel"


def is_plain(spec: Spec) -> bool:
    """Return whether the spec has `profile: plain`, which renders no scripts and no ConfigMap."""
    return spec.profile == "plain"


def has_proxy(spec: Spec) -> bool:
    """Return whether clients reach the server through a proxy."""
    return (is_replicated(spec) or spec.proxy.every_node) and spec.proxy.image is not None


def proxy_name(spec: Spec) -> str:
    return f"{spec.name}-proxy"


def proxy_selector(spec: Spec) -> dict[str, str]:
    """Return the proxy pod labels, which do not match any server selector."""
    return workload_selector(proxy_name(spec))


RESTORE_CONTAINER_NAME = "restore"
"""Name of the init container that restores an empty volume from the backup."""


def pod_numbers(spec: Spec) -> range:
    """Return the deployment's pod ordinals."""
    return range(SENTINEL_POD_COUNT if is_replicated(spec) else 1)


def pod_name(spec: Spec, number: int = 0) -> str:
    """Return a pod's name, which is also the name of its per-pod Service, if any."""
    return f"{spec.name}-{number}"


def pod_selector(spec: Spec, number: int = 0) -> dict[str, str]:
    """Return the labels that select one of the deployment's pods."""
    return selector(spec) | pod_name_selector(spec, number)


def pod_name_selector(spec: Spec, number: int = 0) -> dict[str, str]:
    """Return a selector for the pod-name label, which every StatefulSet sets on its pods."""
    return {"statefulset.kubernetes.io/pod-name": pod_name(spec, number)}


def claim_name(spec: Spec, number: int = 0) -> str:
    """Return the name of a pod's volume claim, either configured or derived from the pod."""
    return spec.storage.existing_claim or f"data-{pod_name(spec, number)}"


def master_name(spec: Spec) -> str:
    """Return the Sentinel master name, which is unique in the cluster."""
    return f"{spec.namespace}.{spec.name}"


def secret_name(spec: Spec) -> str:
    """Return the default name of the password Secret."""
    return f"{spec.name}-passwords"


def restore_test_name(spec: Spec) -> str:
    """Return the name of the daily restore test CronJob."""
    return f"{spec.name}-proof"


def client_label(spec: Spec) -> dict[str, str]:
    """Return the label that grants pods access through the NetworkPolicy."""
    return {f"{spec.name}-client": "true"}


def client_namespace_label(spec: Spec) -> dict[str, str]:
    """Return the label that grants a namespace access with `networkPolicy: namespaces`.

    Its prefix tells apart deployments that have the same name in different namespaces.
    """
    return {f"{spec.namespace}/{key}": value for key, value in client_label(spec).items()}
