"""Scheduling for the supporting pods: the proxy, the backup process and `watch`."""

from sturdis.model.manifests import DEPLOYMENT, Manifest
from sturdis.model.render import metadata, workload
from sturdis.model.spec import Spec

EVICTION_SECONDS = 10
"""Eviction delay after a node failure, reduced from the default of 300s. These pods have no volume,
so moving them early is safe."""


def build_placement(spec: Spec, *avoided: tuple[int, dict[str, str]]) -> Manifest:
    """Return scheduling fields that avoid the server's node and evict quickly on node loss.

    Args:
        spec: The deployment configuration. `pod.affinity` only applies to the server.
        avoided: (weight, labels) pairs for pods to avoid. Defaults to the server pods.
    """
    anti_affinity = metadata.anti_affinity(*(avoided or [(100, metadata.selector(spec))]))
    fields = workload.build_placement(spec.pod, lost_node_seconds=EVICTION_SECONDS)
    fields.pop("affinity", None)
    return fields | {"affinity": anti_affinity}


def build_singleton_deployment(
    spec: Spec, meta: Manifest, selector: dict[str, str], pod: Manifest
) -> Manifest:
    """Build a single-replica Deployment with the Recreate strategy for a Redis client."""
    labels = selector | metadata.client_label(spec) | spec.labels
    annotations = {"annotations": spec.annotations} if spec.annotations else {}
    return DEPLOYMENT.build_manifest(
        metadata=meta,
        spec={
            "replicas": 1,
            "selector": {"matchLabels": selector},
            "strategy": {"type": "Recreate"},
            "template": {"metadata": {"labels": labels, **annotations}, "spec": pod},
        },
    )
