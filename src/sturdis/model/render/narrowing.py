"""Warn when a new NetworkPolicy is stricter than the policy it replaces.

Early versions allowed clients from any namespace and let any pod read the metrics. See
docs/upgrading.md.
"""

from collections.abc import Iterator

from sturdis.model.render import metadata, network
from sturdis.model.spec import Spec


def narrowing_warnings(spec: Spec, existing: object) -> Iterator[str]:
    """Yield a warning for each kind of pod that loses access; `existing` may be malformed."""
    if not spec.access.network_policy:
        return
    policy = f"networkpolicy/{spec.name} in {spec.namespace}"
    if any(_admits_every_namespace(rule) for rule in _rules(existing, "redis")):
        namespaces = ", ".join(dict.fromkeys((spec.namespace, *spec.access.client_namespaces)))
        yield (
            f"{policy} becomes stricter: it allowed pods labeled "
            f"{_selector(metadata.client_label(spec))} from every namespace, and will only allow "
            f"them from {namespaces}\n"
            "before you deploy it, add every other namespace with clients to "
            "access.clientNamespaces in sturdis.yaml"
        )
    if any(not rule.get("from") for rule in _rules(existing, "metrics")):
        yield (
            f"{policy} becomes stricter: any pod could read the metrics, and now only pods "
            f"labeled {_selector(network.PROMETHEUS)} can\n"
            "if you have another scraper, add your own NetworkPolicy that allows it to reach the "
            "port named metrics"
        )


def _rules(policy: object, port: str) -> Iterator[dict[str, object]]:
    """Yield the ingress rules that apply to the given port."""
    match policy:
        case {"spec": {"ingress": list(rules)}}:
            for rule in rules:
                match rule:
                    case {"ports": list(ports)} if port in _values(ports, "port"):
                        yield rule


def _admits_every_namespace(rule: dict[str, object]) -> bool:
    peers = rule.get("from")
    return isinstance(peers, list) and {} in _values(peers, "namespaceSelector")


def _values(items: list[object], key: str) -> list[object]:
    return [item.get(key) for item in items if isinstance(item, dict)]


def _selector(labels: dict[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in labels.items())
