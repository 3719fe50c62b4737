"""Where the pods around the server run: the proxy, the archiver and `watch`."""

from sturdis.manifests import Manifest
from sturdis.render import metadata, workload
from sturdis.spec import Spec

EVICTION_SECONDS = 10
"""Seconds that such a pod stays on a lost node, instead of 300: it has no volume to wait for."""


def placement(spec: Spec, *avoided: tuple[int, dict[str, str]]) -> Manifest:
    """Return the fields of a pod that leaves a lost node quickly, and avoids the server's node.

    Args:
        spec: The deployment's spec. Its `pod.affinity` is for the server alone.
        avoided: The weight and labels of pods whose nodes it avoids; by default the server's.
    """
    preferred = [
        {
            "weight": weight,
            "podAffinityTerm": {
                "labelSelector": {"matchLabels": labels},
                "topologyKey": "kubernetes.io/hostname",
            },
        }
        for weight, labels in avoided or [(100, metadata.selector(spec))]
    ]
    apart = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
    fields = workload.placement(spec.pod, lost_node_seconds=EVICTION_SECONDS)
    fields.pop("affinity", None)
    return fields | {"affinity": apart}
