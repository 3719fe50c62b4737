"""Check that each Prometheus that monitors Redis now would still do so after a takeover."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from sturdis.access.kubernetes import owners
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import dependents
from sturdis.deploy.apply.comparison.difference import Difference, Outcome, Unchecked
from sturdis.deploy.apply.comparison.inventory import Inventory, format_name, get_labels
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.model import prometheus_selection as selection
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest, get_ref, matches_selector, selects_pod
from sturdis.model.render import objects
from sturdis.model.spec import Spec
from sturdis.model.spec.inline_yaml import format_value
from sturdis.model.spec.rules import RESERVED_LABELS

MONITOR_KINDS = ("ServiceMonitor", "PodMonitor")


def check_monitoring(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Iterator[Outcome]:
    """Yield the reasons why metrics or alerts would stop."""
    rendered = list(objects.deployment(spec).values())
    planned = [item for item in rendered if item["kind"] in ("ServiceMonitor", "PrometheusRule")]
    monitors = inventory.list_everywhere(*MONITOR_KINDS)
    old_pod = facts.pod or takeover.get_old_template(spec, facts)
    services = inventory.get_objects("Service")
    scraping = [item for item in monitors if _finds_pod(spec, item, services, old_pod)]
    current = [*scraping, *filter(None, (facts.live.get(get_ref(item)) for item in planned))]
    if scraping and not spec.monitoring.service_monitor:
        new_services = {format_name(item): item for item in (*services, *rendered)}
        kept = [item for item in new_services.values() if item["kind"] == "Service"]
        if not any(_finds_pod(spec, item, kept, inventory.new_pod) for item in scraping):
            yield Difference(
                "monitoring/target",
                f"{format_name(scraping[0])} would no longer find the exporter",
                config={"monitoring.serviceMonitor": True},
            )
    has_known_collector = False
    if not isinstance(inventory.prometheuses, Unavailable):
        for prometheus in inventory.prometheuses:
            selected = [item for item in current if _selects(spec, facts, prometheus, item)]
            for manifest in planned if selected else ():
                has_known_collector = True
                yield from _check_selected(spec, facts, prometheus, manifest, selected)
    if current and planned and not has_known_collector:
        if isinstance(inventory.prometheuses, Unavailable):
            yield Unchecked("what Prometheus selects", inventory.prometheuses.reason)
        yield from _compare_labels(spec, facts, current, planned[0])


def _finds_pod(spec: Spec, monitor: Manifest, services: Sequence[Manifest], pod: Manifest) -> bool:
    if not selection.watches_namespace(monitor, spec.namespace):
        return False
    selector = monitor["spec"].get("selector") or {}
    if monitor["kind"] == "PodMonitor":
        endpoints = monitor["spec"].get("podMetricsEndpoints") or ()
        return matches_selector(selector, get_labels(pod)) and any(
            "port" not in item or dependents.find_port(pod, item["port"]) for item in endpoints
        )
    names = {item.get("port") for item in monitor["spec"].get("endpoints") or ()}
    return any(
        None in names or port.get("name") in names
        for service in services
        if matches_selector(selector, get_labels(service)) and selects_pod(service, pod)
        for port in service["spec"].get("ports") or ()
    )


def _selects(spec: Spec, facts: ApplyFacts, prometheus: Manifest, manifest: Manifest) -> bool:
    """Return whether a Prometheus uses an object. Unknown namespace labels are assumed to match."""
    if not selection.selects_labels(prometheus, manifest):
        return False
    is_elsewhere = manifest["metadata"]["namespace"] != spec.namespace
    return is_elsewhere or _looks_in_namespace(spec, facts, prometheus, manifest["kind"])


def _looks_in_namespace(spec: Spec, facts: ApplyFacts, prometheus: Manifest, kind: str) -> bool:
    if not isinstance(facts.namespace, dict):
        return True
    return selection.selects_namespace(
        prometheus, kind, spec.namespace, get_labels(facts.namespace)
    )


def _check_selected(
    spec: Spec, facts: ApplyFacts, prometheus: Manifest, new: Manifest, selected: Sequence[Manifest]
) -> Iterator[Difference]:
    if _selects(spec, facts, prometheus, new):
        return
    kind = new["kind"]
    name = selection.format_instance(prometheus)
    selector = selection.get_selector(prometheus, kind)
    labels = _find_required_labels(selector or {}, selected, new)
    can_label = (
        selector is not None
        and _looks_in_namespace(spec, facts, prometheus, kind)
        and matches_selector(selector, get_labels(new) | labels)
    )
    is_monitor = kind in MONITOR_KINDS
    is_used_now = any((item["kind"] in MONITOR_KINDS) == is_monitor for item in selected)
    if not (is_used_now or can_label):
        return
    effect = "scrape Redis" if is_monitor else "load the alerts"
    yield Difference(
        f"{format_name(new)}/selection",
        f"{name} would not select the new object, so it would not {effect}",
        config=_build_label_config(spec, facts, labels) if can_label else {},
        advice="" if can_label else f"change the selectors of {name} to include that object",
    )


def _find_required_labels(
    selector: Mapping[str, Any], selected: Sequence[Manifest], new: Manifest
) -> dict[str, str]:
    current = {key: value for item in selected for key, value in get_labels(item).items()}
    required = dict(selector.get("matchLabels") or {})
    for expression in selector.get("matchExpressions") or ():
        key = expression["key"]
        if matches_selector({"matchExpressions": [expression]}, get_labels(new)):
            continue
        if key in current and matches_selector({"matchExpressions": [expression]}, current):
            required[key] = current[key]
        elif expression["operator"] in ("In", "Exists"):
            required[key] = (expression.get("values") or ["true"])[0]
    return {key: value for key, value in required.items() if key not in RESERVED_LABELS}


def _compare_labels(
    spec: Spec, facts: ApplyFacts, current: Sequence[Manifest], new: Manifest
) -> Iterator[Difference]:
    """Keep all labels, since any of them may be the one that a collector selects."""
    ignored = {*RESERVED_LABELS, *get_labels(new)}
    lost = {
        key: value
        for item in current
        for key, value in get_labels(item).items()
        if key not in ignored and not owners.is_tracking_label(key)
    }
    if lost:
        yield Difference(
            "monitoring/labels",
            f"the monitor and the rules lose {format_value(lost)}, which Prometheus may select",
            config=_build_label_config(spec, facts, lost),
        )


def _build_label_config(spec: Spec, facts: ApplyFacts, labels: dict[str, str]) -> dict[str, Any]:
    """Use `labels`, unless it would change which pods the existing selectors match."""
    pod_keys = {*get_labels(takeover.get_old_template(spec, facts)), *spec.pod.labels, *spec.labels}
    is_safe = pod_keys.isdisjoint(labels) and not any(map(owners.is_tracking_label, labels))
    return {"labels" if is_safe else "monitoring.labels": labels}
