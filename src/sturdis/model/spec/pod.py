"""The `pod` section of the config file."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from sturdis.model.spec.value_types import (
    DNS_LABEL_PATTERN,
    LABEL_VALUE_PATTERN,
    CpuQuantity,
    LabelKey,
    Labels,
    Section,
    Subdomain,
)
from sturdis.text import units


class Toleration(Section, frozen=True, omit_defaults=True):
    """A taint that the pod tolerates, as in Kubernetes."""

    key: Annotated[
        LabelKey | None, Meta(description="Taint key to match; omit it to match all taints.")
    ] = None
    operator: Annotated[
        Literal["Equal", "Exists"] | None,
        Meta(description="Equal (the default) matches `value`. Exists matches any value."),
    ] = None
    value: Annotated[
        Annotated[str, Meta(pattern=LABEL_VALUE_PATTERN)] | None,
        Meta(description="Taint value to match."),
    ] = None
    effect: Annotated[
        Literal["NoSchedule", "PreferNoSchedule", "NoExecute"] | None,
        Meta(description="Taint effect to match; omit it to match all effects."),
    ] = None
    toleration_seconds: Annotated[
        Annotated[int, Meta(ge=0, le=units.MAX_BYTES)] | None,
        Meta(description="Seconds until a NoExecute taint evicts the pod; by default, never."),
    ] = None


class Pod(Section, frozen=True):
    """Where the pod runs, and its processor."""

    cpu: Annotated[
        CpuQuantity,
        Meta(
            description="CPU request for the server, such as 250m, 0.5 or 2. Default 100m. BullMQ "
            "only keeps a server busy at thousands of jobs per second."
        ),
    ] = "100m"
    cpu_limit: Annotated[
        CpuQuantity | None,
        Meta(
            description="CPU limit for the server, for namespaces whose quota requires one. "
            "Default none, because a throttled server stalls all clients "
            "(docs/decisions/kubernetes.md)."
        ),
    ] = None
    node_selector: Annotated[
        Labels, Meta(description="Labels that a node must have to run the pod. Default none.")
    ] = msgspec.field(default_factory=dict)
    tolerations: Annotated[
        tuple[Toleration, ...],
        Meta(
            max_length=100,
            description="Taints that the pod tolerates, as in Kubernetes: key, operator, value, "
            "effect, tolerationSeconds. Default none.",
        ),
    ] = ()
    affinity: Annotated[
        dict[str, Any],
        Meta(
            description="Affinity rules for the pod, as in Kubernetes: nodeAffinity, podAffinity, "
            "podAntiAffinity. With Sentinel, they replace the rule that spreads the servers over "
            "nodes. Default none."
        ),
    ] = msgspec.field(default_factory=dict)
    priority_class: Annotated[
        Subdomain | None,
        Meta(description="PriorityClass for the pod. Default: the cluster's default."),
    ] = None
    pull_secrets: Annotated[
        tuple[Subdomain, ...],
        Meta(
            max_length=100,
            description="Image pull Secrets in the deployment's namespace, with credentials for "
            "the registries. Default none.",
        ),
    ] = ()
    lost_node_seconds: Annotated[
        Annotated[int, Meta(ge=1, le=3600)] | None,
        Meta(
            description="Seconds until the pod is evicted from a node that is not ready, so that "
            "Longhorn can move it. Default none, so Kubernetes waits 300s. Evicting the pod "
            "does not fence the node. If the node is only disconnected, the old server keeps "
            "acknowledging jobs that are then lost (docs/failures.md)."
        ),
    ] = None
    labels: Annotated[
        Labels,
        Meta(
            description="Extra labels for the server pods only. Default none. They let your own "
            "Services and policies select the server (docs/takeover.md)."
        ),
    ] = msgspec.field(default_factory=dict)
    annotations: Annotated[
        dict[LabelKey, str],
        Meta(description="Extra annotations for the server pods only. Default none."),
    ] = msgspec.field(default_factory=dict)
    config_map: Annotated[
        Subdomain | None,
        Meta(
            description="Name of the ConfigMap that Sturdis creates for the server's settings and "
            "scripts. Default: NAME-config. Set it if another ConfigMap already has that name."
        ),
    ] = None
    service_name: Annotated[
        Annotated[str, Meta(pattern=DNS_LABEL_PATTERN)] | None,
        Meta(
            description="Name of the Service that gives the pod its DNS name, NAME-0.SERVICE. "
            "Default: NAME-headless. A takeover sets it to keep the old name (docs/takeover.md)."
        ),
    ] = None
