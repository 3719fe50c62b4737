"""Find the label selectors in Kubernetes objects."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from sturdis.model.manifests import Manifest

CILIUM_NAMESPACE_LABEL = "io.kubernetes.pod.namespace"

NON_POD_SELECTORS = ("namespaceSelector", "nodeSelector", "nodeAffinity")


def get_keys(selector: Mapping[str, Any]) -> list[str]:
    """Return the label keys that a selector depends on."""
    expressions = selector.get("matchExpressions") or ()
    return [
        *(selector.get("matchLabels") or {}),
        *(expression["key"] for expression in expressions),
    ]


def find_pod_selectors(manifest: Manifest) -> list[Mapping[str, Any]]:
    """Return the selectors with which an object of any kind refers to other pods."""
    spec = manifest.get("spec") or {}
    if manifest["kind"] == "Service":
        return [{"matchLabels": spec["selector"]}] if spec.get("selector") else []
    if manifest["kind"] in ("Deployment", "StatefulSet", "DaemonSet"):
        return list(_iter_selectors(spec["template"]))  # its own selector only finds its own pods
    if manifest["kind"] == "ServiceMonitor":  # it selects Services
        return []
    return list(_iter_selectors(spec))


def find_cross_namespace_selectors(manifest: Manifest) -> list[Mapping[str, Any]]:
    """Return the selectors that can match a pod outside the object's own namespace."""
    spec = manifest.get("spec") or {}
    if manifest["kind"].startswith("Cilium"):
        # Its label keys can have a source, and it selects a namespace with a label of the pod.
        selectors = list(_iter_selectors(json.loads(re.sub('"(k8s|any):', '"', json.dumps(spec)))))
        is_global = "namespace" not in manifest["metadata"]
        return [item for item in selectors if is_global or CILIUM_NAMESPACE_LABEL in get_keys(item)]
    rules = (*(spec.get("ingress") or ()), *(spec.get("egress") or ()))
    peers = (peer for rule in rules for peer in rule.get("from") or rule.get("to") or ())
    return list(_iter_selectors([peer for peer in peers if "namespaceSelector" in peer]))


def mentions_label(manifest: Manifest, labels: Mapping[str, str]) -> bool:
    """Return whether a text selector, such as Calico's `app == 'redis'`, uses one of the labels."""
    texts = re.findall(r'"selector": "((?:[^"\\]|\\.)*)"', json.dumps(manifest.get("spec")))
    word_sets = [set(re.findall(r"[-./\w]+", text)) for text in texts]
    return any(
        key in words and (value in words or "has" in words)
        for words in word_sets
        for key, value in labels.items()
    )


def _iter_selectors(value: Any) -> Iterator[Mapping[str, Any]]:
    match value:
        case {"matchLabels": dict()} | {"matchExpressions": [{"key": str()}, *_]}:
            yield value
        case dict():
            for key, child in value.items():
                if key not in NON_POD_SELECTORS:
                    yield from _iter_selectors(child)
        case list():
            for child in value:
                yield from _iter_selectors(child)
