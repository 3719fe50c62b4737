"""Compare the existing objects that the rendered objects would overwrite."""

from collections.abc import Iterator

from sturdis.access.kubernetes import owners, pruning
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import dependents
from sturdis.deploy.apply.comparison.difference import Difference, Outcome, Unchecked
from sturdis.deploy.apply.comparison.inventory import Inventory, format_name, get_labels
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.model import manifests
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest, get_ref
from sturdis.model.render import metadata, network, objects, workload
from sturdis.model.spec import Spec
from sturdis.model.spec.inline_yaml import format_value
from sturdis.text.units import format_list

SERVICE_DEFAULTS = {"internalTrafficPolicy": "Cluster", "ipFamilyPolicy": "SingleStack"}

HARMLESS_SERVICE_FIELDS = (
    "clusterIP", "clusterIPs", "ipFamilies", "publishNotReadyAddresses", "sessionAffinity",
    "sessionAffinityConfig", "trafficDistribution",
    # These only apply to another `type`, which is reported.
    "externalTrafficPolicy", "allocateLoadBalancerNodePorts", "healthCheckNodePort",
    # These are checked separately.
    "selector", "ports",
)  # fmt: skip

MONITORING_KEYS = {
    "ServiceMonitor": "monitoring.serviceMonitor",
    "PrometheusRule": "monitoring.rules",
}

STATEFUL_SET_DEFAULTS = {
    "minReadySeconds": 0,
    "updateStrategy": {"type": "RollingUpdate"},
    "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain", "whenScaled": "Retain"},
}
"""The other fields are requirements of a takeover, or have no effect on a single pod."""

WORKLOAD_KINDS = ("Pod", "Deployment", "StatefulSet", "DaemonSet", "CronJob")

POD_SECURITY_STRICTNESS = {"unset": 0, "privileged": 0, "baseline": 1, "restricted": 2}


def _is_rendered(manifest: Manifest) -> bool:
    return get_labels(manifest).get(metadata.MANAGED_BY_LABEL) == metadata.FIELD_MANAGER


def compare_objects(spec: Spec, facts: ApplyFacts) -> Iterator[Difference]:
    """Yield what is lost by overwriting objects that Sturdis did not render."""
    for rendered in objects.deployment(spec).values():
        ref = get_ref(rendered)
        live = facts.live.get(ref)
        if live is None or _is_rendered(live):
            continue
        yield from _compare_metadata(live, rendered)
        if ref.kind == manifests.STATEFUL_SET:
            yield from _compare_stateful_set(live, rendered)
        elif ref.kind == manifests.SERVICE:
            yield from _compare_service(live, rendered, takeover.get_old_template(spec, facts))
        elif ref.kind == manifests.CONFIG_MAP and ref.name == workload.config_map_name(spec):
            yield Difference(
                str(ref),
                "would be overwritten. If the old server reads it and restarts, it loses its "
                "settings, including any password",
                config={"pod.configMap": f"{ref.name}-sturdis"},
            )
        elif ref.kind == manifests.NETWORK_POLICY and ref.name == spec.name:
            yield Difference(
                str(ref),
                "would be overwritten, which changes who can connect",
                config={"access.networkPolicy": False, "access.clientNamespaces": []},
            )
        elif key := MONITORING_KEYS.get(ref.kind.kind):
            yield from _compare_monitoring(live, rendered, key)
        else:
            yield Difference(str(ref), "would be overwritten", advice="rename that object first")


def _compare_service(live: Manifest, rendered: Manifest, old_pod: Manifest) -> Iterator[Difference]:
    name = format_name(live)
    planned = SERVICE_DEFAULTS | rendered["spec"]
    advice = (
        "copy the Service under another name, and switch the clients that need this to the copy"
    )
    for field, value in live["spec"].items():
        if field not in HARMLESS_SERVICE_FIELDS and value != planned.get(field):
            text = f"changes from {format_value(value)} to {planned.get(field, 'none')}"
            yield Difference(f"{name}/{field}", text, advice=advice)
    planned_ports = {port["port"] for port in planned["ports"]}
    for port in live["spec"].get("ports") or ():
        if port["port"] not in planned_ports:
            is_metrics = dependents.is_metrics_port(old_pod, port.get("targetPort", port["port"]))
            yield Difference(
                f"{name}/{port['port']}",
                f"the new Service does not define port {port['port']}",
                is_blocking=not is_metrics and port["port"] != workload.EXPORTER_DEFAULT_PORT,
                advice="add port 6379 to the Service if it is missing, with the same targetPort. "
                f"Switch the clients to it, and then remove port {port['port']}",
            )


def _compare_metadata(live: Manifest, rendered: Manifest) -> Iterator[Difference]:
    ignored = {manifests.LAST_APPLIED, owners.TRACKING_ID, pruning.PROTECTIONS["Argo CD"][0]}
    for field in ("labels", "annotations"):
        keys = {*(live["metadata"].get(field) or ())} - {*(rendered["metadata"].get(field) or ())}
        if lost := sorted(key for key in keys - ignored if not owners.is_tracking_label(key)):
            text = f"the new {live['kind']} does not define {format_list(lost, 5)}"
            yield Difference(f"{format_name(live)}/{field}", text, is_blocking=False)


def _compare_stateful_set(live: Manifest, rendered: Manifest) -> Iterator[Difference]:
    key = pruning.PROTECTIONS["Argo CD"][0]
    if "Force=true" in (live["metadata"].get("annotations") or {}).get(key, ""):
        yield Difference(
            f"{format_name(live)}/force",
            "has the sync option Force=true, so Argo CD may delete it along with all that it owns",
            advice="remove that option first",
        )
    planned = STATEFUL_SET_DEFAULTS | rendered["spec"]
    for field in STATEFUL_SET_DEFAULTS:
        old = live["spec"].get(field)
        if old and any(manifests.find_drift(planned[field], old)):
            text = f"changes from {format_value(old)} to {format_value(planned[field])}"
            yield Difference(f"{format_name(live)}/{field}", text, is_blocking=False)


def _compare_monitoring(live: Manifest, rendered: Manifest, key: str) -> Iterator[Difference]:
    """Compare a ServiceMonitor or PrometheusRule. `monitoring` checks that it is still used."""
    name = format_name(live)
    old, new = (_flatten_monitoring_spec(manifest["spec"]) for manifest in (live, rendered))
    text = f"is overwritten, unless you set {key}: false"
    if changed := [field for field, value in old.items() if value != new.get(field)]:
        text += f". This changes {format_list(changed, 8)}"
    yield Difference(name, text, is_blocking=False)
    if live["kind"] == "PrometheusRule" and (lost := sorted(old.keys() - new.keys())):
        yield Difference(
            f"{name}/rules",
            f"the new object does not have {format_list(lost, 8)}",
            advice="copy the rules that you want to keep to a PrometheusRule with another name, "
            "and then accept this difference",
        )


def _flatten_monitoring_spec(spec: Manifest) -> Manifest:
    """Return a PrometheusRule's rules by name, or the fields of a ServiceMonitor."""
    if "groups" in spec:
        rules = (rule for group in spec["groups"] for rule in group.get("rules") or ())
        return {rule.get("alert") or rule.get("record"): rule for rule in rules}
    fields = {name: value for name, value in spec.items() if name != "endpoints"}
    for position, endpoint in enumerate(spec.get("endpoints") or ()):
        fields |= {f"endpoints[{position}].{name}": value for name, value in endpoint.items()}
    return fields


def compare_namespace(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Iterator[Outcome]:
    """Yield what changes when a GitOps tool applies the rendered Namespace."""
    if not objects.has_namespace(spec) or facts.namespace is None:
        return
    if isinstance(facts.namespace, Unavailable):
        yield Unchecked("the namespace's Pod Security level", facts.namespace.reason)
        return
    labels = get_labels(facts.namespace)
    current = labels.get(network.POD_SECURITY_LABEL, "unset")
    if current != spec.access.pod_security:
        yield from _compare_pod_security(spec, inventory, current)
    ignored_labels = {network.NAMESPACE_LABEL, network.POD_SECURITY_LABEL}
    ignored_labels.update(filter(owners.is_tracking_label, labels))
    lost = labels.keys() - ignored_labels - get_labels(network.build_namespace(spec)).keys()
    lost -= _list_manual_labels(facts.namespace)
    if lost and owners.detect_gitops_tool(facts.namespace, facts.applications):
        yield Difference(
            "namespace/labels",
            f"the sync may remove these labels from the namespace: {', '.join(sorted(lost))}",
            config={"gitops.includeNamespace": False},
        )


def _list_manual_labels(manifest: Manifest) -> set[str]:
    """Return the labels that a sync keeps, because they were set with `kubectl label`."""
    return {
        field.removeprefix("f:")
        for entry in manifest["metadata"].get("managedFields") or ()
        if entry["manager"] == "kubectl-label"
        for field in (entry.get("fieldsV1") or {}).get("f:metadata", {}).get("f:labels", ())
    }


def _compare_pod_security(spec: Spec, inventory: Inventory, current: str) -> Iterator[Outcome]:
    planned = spec.access.pod_security
    text = f"the enforced Pod Security level changes from {current} to {planned}"
    own = (f"statefulset/{spec.name}", f"pod/{metadata.pod_name(spec)}")
    neighbors = [
        manifest
        for manifest in inventory.get_objects(*WORKLOAD_KINDS)
        if format_name(manifest) not in own and not _is_rendered(manifest)
    ]
    if neighbors:
        top_level = [manifest for manifest in neighbors if not owners.get_controller(manifest)]
        text += f", also for {format_list([*map(format_name, top_level or neighbors)], 5)}"
    violations = inventory.policy_violations
    if isinstance(violations, Unavailable):
        yield Unchecked("which pods the new Pod Security level rejects", violations.reason)
    elif violations:
        pods = [violation.partition(": ")[0] for violation in violations]
        text += f". Kubernetes would refuse to recreate {format_list(pods, 5)}"
    is_weaker = POD_SECURITY_STRICTNESS[planned] < POD_SECURITY_STRICTNESS[current]
    is_blocking = (
        is_weaker or bool(neighbors) or isinstance(violations, Unavailable) or bool(violations)
    )
    yield Difference(
        "namespace/podSecurity",
        text,
        is_blocking=is_blocking,
        config={"access.podSecurity": current} if is_blocking else {},
    )
