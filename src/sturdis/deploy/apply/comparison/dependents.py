"""Check the objects and clients that find the old pod by its labels, ports or DNS name."""

from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from sturdis.access.kubernetes import owners
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import pod_spec, selectors
from sturdis.deploy.apply.comparison.difference import Difference, Outcome, Unchecked
from sturdis.deploy.apply.comparison.inventory import Inventory, format_name, get_labels
from sturdis.deploy.apply.comparison.server_config import ServerConfig
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest, get_pod_template, matches_selector, selects_pod
from sturdis.model.render import metadata, network, objects
from sturdis.model.spec import Spec
from sturdis.model.spec.inline_yaml import format_value
from sturdis.model.spec.rules import RESERVED_POD_LABELS
from sturdis.text.units import format_list


def compare_dependents(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Iterator[Outcome]:
    """Yield the objects that would treat the new pod differently from the old one."""
    if inventory.unlisted:
        resources = format_list(list(inventory.unlisted), 8)
        reason = next(iter(inventory.unlisted.values()))
        yield Unchecked(f"these resources in the namespace ({resources})", reason)
    template = takeover.get_old_template(spec, facts)
    new_pod = inventory.new_pod
    # `--prepare` may have relabeled the pod, so the template takes precedence.
    old_labels = (
        metadata.pod_name_selector(spec) | get_labels(facts.pod or {}) | get_labels(template)
    )
    old_pod = {"metadata": {"labels": old_labels}, "spec": template["spec"]}
    replaced = {str(ref) for ref in facts.live} | {format_name(new_pod)}
    for manifest in inventory.objects:
        is_owned_pod = manifest["kind"] == "Pod" and owners.get_controller(manifest)
        if format_name(manifest) in replaced or is_owned_pod:
            continue
        yield from _compare_selection(spec, manifest, old_labels, get_labels(new_pod))
        yield from _compare_ports(manifest, old_pod, new_pod)
        if manifest["kind"] == "Service" and selects_pod(manifest, old_pod):
            yield from _check_other_endpoints(spec, manifest)
    if lost := _find_lost_labels(get_labels(template), get_labels(new_pod)):
        yield from _check_lost_labels(inventory, old_labels, lost)


def _check_lost_labels(
    inventory: Inventory, old: Mapping[str, str], lost: dict[str, str]
) -> Iterator[Outcome]:
    """Check the policies outside the namespace, and the selectors that are written as text."""
    outside = inventory.outside_objects
    if isinstance(outside, Unavailable):
        yield Unchecked("the policies and monitors outside the namespace", outside.reason)
        outside = ()
    namespace = {selectors.CILIUM_NAMESPACE_LABEL: inventory.rendered_pod["metadata"]["namespace"]}
    old = {**old, **namespace}
    new = get_labels(inventory.new_pod) | namespace
    users = [
        item for item in (*inventory.objects, *outside) if selectors.mentions_label(item, lost)
    ]
    users += [
        item
        for item in outside
        for selector in selectors.find_cross_namespace_selectors(item)
        if matches_selector(selector, old) and not matches_selector(selector, new)
    ]
    places = {
        f"{format_name(item)} in {item['metadata'].get('namespace', 'the cluster')}"
        for item in users
    }
    names = format_list(sorted(places), 3) if users else "other tools"
    yield Difference(
        "pod/labels",
        f"the pod loses {format_value(lost)}, which {names} may select",
        is_blocking=bool(users),
        config={"pod.labels": lost},
    )


def _find_lost_labels(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that `pod.labels` could keep."""
    return {
        key: value
        for key, value in old.items()
        if new.get(key) != value and key not in RESERVED_POD_LABELS
    }


def _compare_selection(
    spec: Spec, manifest: Manifest, old: Mapping[str, str], new: Mapping[str, str]
) -> Iterator[Difference]:
    changed = [
        selector
        for selector in selectors.find_pod_selectors(manifest)
        if matches_selector(selector, old) != matches_selector(selector, new)
    ]
    if not changed:
        return
    keys = {key for selector in changed for key in selectors.get_keys(selector)}
    kept = {key: value for key, value in _find_lost_labels(old, new).items() if key in keys}
    can_keep = all(
        matches_selector(selector, old) == matches_selector(selector, {**new, **kept})
        for selector in changed
    )
    text = "would select the new pod, but does not select the old one"
    advice = ""
    if matches_selector(changed[0], old):
        text = "selects the old pod, but would not select the new one"
        if manifest["kind"] == "Service":
            text += ", so its clients would be cut off"
        by_name = format_value(metadata.pod_name_selector(spec))
        advice = f"change its selector to {by_name}, which matches both pods"
    yield Difference(
        format_name(manifest),
        text,
        config={"pod.labels": kept} if can_keep else {},
        advice="" if can_keep else advice,
    )


def find_port(pod: Manifest, target: str | int) -> tuple[Mapping[str, Any], int] | None:
    """Return the container that declares a port with this name or number, and the number."""
    for container in pod["spec"]["containers"]:
        for port in container.get("ports") or ():
            if target in (port.get("name"), port["containerPort"]):
                return container, port["containerPort"]
    return None


def is_metrics_port(pod: Manifest, target: str | int) -> bool:
    declared = find_port(pod, target)
    return declared is not None and pod_spec.is_exporter(declared[0])


def _iter_target_ports(manifest: Manifest, pod: Manifest) -> Iterator[str | int]:
    """Yield the pod's ports that a Service, a PodMonitor or, by name, a NetworkPolicy uses."""
    spec = manifest.get("spec") or {}
    if manifest["kind"] == "Service" and selects_pod(manifest, pod):
        yield from (port.get("targetPort", port["port"]) for port in spec.get("ports") or ())
    elif manifest["kind"] == "PodMonitor":
        if matches_selector(spec.get("selector") or {}, get_labels(pod)):
            ports = (endpoint.get("port") for endpoint in spec.get("podMetricsEndpoints") or ())
            yield from filter(None, ports)
    elif manifest["kind"] == "NetworkPolicy" and "podSelector" in spec:
        rules = list(spec.get("egress") or ())
        if matches_selector(spec["podSelector"], get_labels(pod)):
            rules += spec.get("ingress") or ()
        ports = (port.get("port") for rule in rules for port in rule.get("ports") or ())
        yield from (port for port in ports if isinstance(port, str))


def _compare_ports(manifest: Manifest, old: Manifest, new: Manifest) -> Iterator[Difference]:
    for target in dict.fromkeys(_iter_target_ports(manifest, old)):
        declared = find_port(old, target)
        if find_port(new, target) or (declared is None and isinstance(target, str)):
            continue
        name = f"{format_name(manifest)}/{target}"
        text = f"refers to the pod's port {target}, which the new pod does not have"
        if is_metrics_port(old, target):
            key = "portName" if isinstance(target, str) else "port"
            yield Difference(name, text, config={f"monitoring.exporter.{key}": target})
            continue
        advice = (
            "if that is the port of Redis, change it to 6379 in that object as soon as the pod "
            "is replaced. Its clients cannot connect until then"
        )
        if declared and find_port(new, declared[1]):
            advice = f"replace the port name {target} with the number {declared[1]} in that object"
        yield Difference(name, text, advice=advice)


def _check_other_endpoints(spec: Spec, service: Manifest) -> Iterator[Difference]:
    workloads = [
        format_name(manifest)
        for manifest in objects.deployment(spec).values()
        if manifest["kind"] != "StatefulSet"
        if (template := get_pod_template(manifest)) and selects_pod(service, template)
    ]
    if workloads:
        yield Difference(
            f"{format_name(service)}/endpoints",
            f"would also send clients to the pods of {', '.join(workloads)}",
            advice="move the labels that it selects from labels to pod.labels",
        )


def check_dns_name(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Iterator[Outcome]:
    """Yield a difference if the pod's DNS name would change. Any Secret or code can contain it."""
    live = facts.stateful_set(spec)
    name = live["spec"].get("serviceName") if live else None
    is_headless = any(
        service["metadata"]["name"] == name and service["spec"].get("clusterIP") == "None"
        for service in inventory.get_objects("Service")
    )
    if is_headless and name != metadata.service_name(spec):
        yield Difference(
            "pod/dnsName",
            f"{metadata.pod_name(spec)}.{name} would stop resolving",
            config={"pod.serviceName": name},
        )


def check_network_policy(
    spec: Spec, facts: ApplyFacts, inventory: Inventory, server: ServerConfig
) -> Iterator[Outcome]:
    """Yield a difference if `access.networkPolicy` does not allow every connected client."""
    if not spec.access.network_policy:
        return
    if isinstance(server.clients, Unavailable):
        yield Unchecked("that access.networkPolicy allows the clients", server.clients.reason)
        return
    pods = {(pod.get("status") or {}).get("podIP"): pod for pod in inventory.visible_pods}
    namespaces = () if isinstance(inventory.namespaces, Unavailable) else inventory.namespaces
    blocked = set()
    for client in server.clients:
        address = client["addr"].rpartition(":")[0].strip("[]")
        if "U" in client.get("flags", "") or ip_address(address).is_loopback:
            continue
        if (pod := pods.get(address)) is None:
            blocked.add(address)
        elif not network.admits_pod(spec, pod, namespaces):
            blocked.add(f"{pod['metadata']['namespace']}/{pod['metadata']['name']}")
    if blocked:
        yield Difference(
            "access.networkPolicy",
            f"the new policy may block these connected clients: {format_list(sorted(blocked), 5)}",
            advice="enable the policy after the takeover, or "
            + network.format_admission_advice(spec, facts.commands),
        )
