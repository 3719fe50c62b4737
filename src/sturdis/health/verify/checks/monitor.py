"""Checks that an operator-managed Prometheus can find the pod via the ServiceMonitor."""

from collections.abc import Sequence
from typing import Any

from sturdis.health.verify.checks.advice import suggest_redeploy
from sturdis.health.verify.checks.check import (
    CheckResult,
    fail_result,
    not_applicable,
    pass_result,
    require_cluster,
    require_fact,
    require_object,
    unknown_result,
    warn_result,
)
from sturdis.model import prometheus_selection
from sturdis.model.facts import ClusterFacts, NotVisible, ServerFacts, Unavailable
from sturdis.model.manifests import (
    PROMETHEUS_RULE,
    SERVICE_MONITOR,
    Manifest,
    Ref,
    matches_selector,
    selects_pod,
)
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import make_step
from sturdis.text import units

NAME_LABEL = "kubernetes.io/metadata.name"
"""Label containing the namespace name, set automatically by the API server."""

MAX_INSTANCES_SHOWN = 3
"""Maximum number of Prometheus objects to list in a message. The rest are shown as a count."""


def describe_selector(selector: Manifest) -> str:
    """Format a label selector as a single line, such as `release=x,team In (a,b)`."""
    terms = [f"{key}={value}" for key, value in (selector.get("matchLabels") or {}).items()]
    for expression in selector.get("matchExpressions") or ():
        values = f" ({','.join(expression['values'])})" if expression.get("values") else ""
        terms.append(f"{expression['key']} {expression['operator']}{values}")
    return ",".join(terms) or "(none)"


def check_monitor_selected(monitor: Manifest, namespace: str, cluster: ClusterFacts) -> CheckResult:
    """Check whether any Prometheus selects a ServiceMonitor in `namespace`.

    Raises:
        InconclusiveCheckError: The Prometheus objects could not be listed.
    """
    show = cluster.commands.kubectl("get", "prometheuses", "-A", "-o", "yaml", namespace="")
    prometheuses = require_fact(
        cluster.prometheuses,
        make_step("ask someone with the required permissions to list the Prometheus objects", show),
    )
    if not prometheuses:
        return warn_result(
            "the cluster has no Prometheus object, and Sturdis does not check other collectors",
            "create a Prometheus, or check that your collector reads ServiceMonitors",
        )
    results = [
        _check_prometheus(prometheus, monitor, namespace, cluster) for prometheus in prometheuses
    ]
    for verdict in (Verdict.PASS, Verdict.UNKNOWN):
        if result := next(
            (candidate for candidate in results if candidate.verdict is verdict), None
        ):
            return result
    return fail_result(
        units.join_with_semicolons(
            [candidate.explanation.summary for candidate in results], MAX_INSTANCES_SHOWN
        ),
        results[0].explanation.steps,
    )


def _check_prometheus(
    prometheus: Manifest, monitor: Manifest, namespace: str, cluster: ClusterFacts
) -> CheckResult:
    """Check whether a Prometheus instance selects the ServiceMonitor.

    In the operator's rules an empty selector matches everything, but a missing one does not.
    """
    own_namespace = prometheus["metadata"]["namespace"]
    spec = prometheus.get("spec") or {}
    name = prometheus_selection.format_instance(prometheus)
    selector = prometheus_selection.get_selector(prometheus, SERVICE_MONITOR.kind)
    if selector is None:
        summary = f"{name} has no serviceMonitorSelector, so it selects no ServiceMonitor"
        return fail_result(summary, f"set serviceMonitorSelector in {name}")
    if not prometheus_selection.selects_labels(prometheus, monitor):
        summary = f"{name} only selects ServiceMonitors labeled {describe_selector(selector)}"
        apply = cluster.commands.sturdis("apply")
        advice = make_step(
            "add matching labels to `labels` in sturdis.yaml, then deploy the change", apply
        )
        return fail_result(summary, advice)
    namespace_selector = spec.get("serviceMonitorNamespaceSelector")
    namespace_advice = (
        f"change the serviceMonitorNamespaceSelector of {name} to include the namespace {namespace}"
    )
    if namespace_selector is None and own_namespace != namespace:
        return fail_result(
            f"{name} only looks for ServiceMonitors in its own namespace", namespace_advice
        )
    labels = cluster.namespace_labels
    if isinstance(labels, Unavailable) and _get_selector_keys(namespace_selector or {}) - {
        NAME_LABEL
    }:
        show = cluster.commands.kubectl("get", "ns", namespace, "--show-labels", namespace="")
        return unknown_result(
            (
                f"{name} selects namespaces by label, but the labels could not be read: "
                f"{labels.reason}"
            ),
            make_step("check the namespace's labels", show),
        )
    visible_labels = {} if isinstance(labels, Unavailable) else labels
    if namespace_selector and not prometheus_selection.selects_namespace(
        prometheus, SERVICE_MONITOR.kind, namespace, visible_labels
    ):
        return fail_result(
            f"{name} only looks in namespaces labeled {describe_selector(namespace_selector)}",
            namespace_advice,
        )
    return pass_result(f"{name} selects the ServiceMonitor")


def _get_selector_keys(selector: Manifest) -> set[str]:
    expressions = selector.get("matchExpressions") or ()
    return {
        *(selector.get("matchLabels") or {}),
        *(expression["key"] for expression in expressions),
    }


def check_service_monitor(spec: Spec, facts: ServerFacts) -> CheckResult:
    """Check that Prometheus can discover the pod's metrics through the ServiceMonitor."""
    cluster = require_cluster(facts)
    apply = cluster.commands.sturdis("apply")
    enable = make_step(
        "set `monitoring.serviceMonitor: true` in sturdis.yaml, then deploy the change", apply
    )
    if not spec.monitoring.service_monitor:
        return not_applicable("sturdis.yaml has `serviceMonitor: false`", enable)
    ref = next((candidate for candidate in cluster.live if candidate.kind == SERVICE_MONITOR), None)
    if ref is None:
        return not_applicable("sturdis.yaml does not define a ServiceMonitor", enable)
    live = cluster.live[ref]
    if isinstance(live, NotVisible):
        advice = make_step("install the Prometheus operator, then deploy again", apply)
        return warn_result(f"{live.reason}, so Prometheus cannot find the exporter", advice)
    monitor = require_object(live, ref, suggest_redeploy(cluster))
    return _check_scrape_path(spec, monitor, ref, cluster)


def _check_scrape_path(
    spec: Spec, monitor: Manifest, ref: Ref, cluster: ClusterFacts
) -> CheckResult:
    """Check each hop from Prometheus through the ServiceMonitor and Service to the pod."""
    show = make_step("list the Services", cluster.commands.kubectl("get", "services"))
    services = require_fact(cluster.services, show)
    apply = suggest_redeploy(cluster)
    namespace_selector = monitor["spec"].get("namespaceSelector", {})
    if not prometheus_selection.watches_namespace(monitor, spec.namespace):
        summary = f"{ref} only looks in namespace {', '.join(namespace_selector['matchNames'])}"
        return fail_result(summary, apply)
    selector = monitor["spec"].get("selector", {})
    selected = [
        service
        for service in services
        if matches_selector(selector, service["metadata"].get("labels") or {})
    ]
    if not selected:
        labels = describe_selector(selector)
        return fail_result(f"{ref} selects no Service, because none is labeled {labels}", apply)
    ports = _check_monitored_ports(monitor, selected, ref, cluster)
    if ports.verdict is not Verdict.PASS:
        return ports
    selection = check_monitor_selected(monitor, spec.namespace, cluster)
    if selection.verdict is Verdict.PASS:
        unloaded = _check_rules_selected(spec, monitor, cluster)
        return unloaded or ports.revise(evidence=(selection.explanation.summary,))
    return selection


def _check_rules_selected(
    spec: Spec, monitor: Manifest, cluster: ClusterFacts
) -> CheckResult | None:
    """Return a warning if the instances that scrape Redis load other rules, but not ours."""
    rules = cluster.live.get(Ref(PROMETHEUS_RULE, spec.name, spec.namespace))
    labels = cluster.namespace_labels
    if (
        not isinstance(rules, dict)
        or isinstance(labels, Unavailable)
        or isinstance(cluster.prometheuses, Unavailable)
    ):
        return None

    def selects(prometheus: Manifest, manifest: Manifest) -> bool:
        return prometheus_selection.selects_labels(
            prometheus, manifest
        ) and prometheus_selection.selects_namespace(
            prometheus, manifest["kind"], spec.namespace, labels
        )

    if any(selects(prometheus, rules) for prometheus in cluster.prometheuses):
        return None
    for prometheus in cluster.prometheuses:
        selector = prometheus_selection.get_selector(prometheus, PROMETHEUS_RULE.kind)
        if selector is not None and selects(prometheus, monitor):
            return warn_result(
                f"{prometheus_selection.format_instance(prometheus)} scrapes Redis, but does not "
                f"select its alerts. It requires these labels: {describe_selector(selector)}",
                "add the labels to `monitoring.labels` in sturdis.yaml, and check that its "
                f"ruleNamespaceSelector includes the namespace {spec.namespace}",
                problem="Prometheus does not load the alerts",
            )
    return None


def _check_monitored_ports(
    monitor: Manifest, services: Sequence[Manifest], ref: Ref, cluster: ClusterFacts
) -> CheckResult:
    names = [endpoint.get("port", "") for endpoint in monitor["spec"].get("endpoints", ())]
    for service in services:
        ports: dict[str, Any] = {
            port.get("name", ""): port.get("targetPort", port["port"])
            for port in service["spec"].get("ports", ())
        }
        reachable = [
            name for name in names if resolve_pod_port(cluster.pod, ports.get(name, "")) is not None
        ]
        if reachable and selects_pod(service, cluster.pod):
            summary = f"{ref} finds port {reachable[0]} of the pod"
            return pass_result(f"{summary} through service {service['metadata']['name']}")
    service_names = ", ".join(service["metadata"]["name"] for service in services)
    port_names = ", ".join(names) or "(none)"
    summary = (
        f"{ref} selects service {service_names}, "
        f"which has no port {port_names} that routes to the pod"
    )
    return fail_result(summary, suggest_redeploy(cluster))


def resolve_pod_port(pod: Manifest, port: int | str) -> int | None:
    """Resolve a Service's target port, given as a name or number, to a pod port number."""
    if isinstance(port, int):
        return port
    for container in pod["spec"]["containers"]:
        for container_port in container.get("ports", ()):
            if container_port.get("name") == port:
                return int(container_port["containerPort"])
    return None
