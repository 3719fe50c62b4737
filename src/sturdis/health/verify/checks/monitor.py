"""Checks that an operator-managed Prometheus can find the pod via the ServiceMonitor."""

from collections.abc import Mapping, Sequence
from typing import Any

from sturdis.health.verify.checks.advice import redeploy, step
from sturdis.health.verify.checks.check import (
    Judgement,
    failed,
    in_cluster,
    known,
    known_object,
    not_applicable,
    passed,
    unknown,
    warned,
)
from sturdis.model.facts import ClusterFacts, NotVisible, ServerFacts, Unseen
from sturdis.model.manifests import SERVICE_MONITOR, Manifest, Ref, selects
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.text import units

NAME_LABEL = "kubernetes.io/metadata.name"
"""The label in which the API server repeats the name of every namespace."""

SHOWN = 3
"""Maximum number of Prometheus objects to list in a message. The rest are shown as a count."""


def matches(selector: Manifest, labels: Mapping[str, str]) -> bool:
    """Return whether labels satisfy a Kubernetes label selector; an empty one matches all."""
    return (selector.get("matchLabels") or {}).items() <= labels.items() and all(
        _satisfies(expression, labels) for expression in selector.get("matchExpressions") or ()
    )


def _satisfies(expression: Manifest, labels: Mapping[str, str]) -> bool:
    key = expression["key"]
    is_listed = labels.get(key) in (expression.get("values") or ())
    results = {
        "In": is_listed,
        "NotIn": not is_listed,
        "Exists": key in labels,
        "DoesNotExist": key not in labels,
    }
    return results.get(expression["operator"], False)


def describe_selector(selector: Manifest) -> str:
    """Return a label selector in one line: `release=x,team In (a,b)`."""
    terms = [f"{key}={value}" for key, value in (selector.get("matchLabels") or {}).items()]
    for expression in selector.get("matchExpressions") or ():
        values = f" ({','.join(expression['values'])})" if expression.get("values") else ""
        terms.append(f"{expression['key']} {expression['operator']}{values}")
    return ",".join(terms) or "(none)"


def judge_selection(monitor: Manifest, namespace: str, cluster: ClusterFacts) -> Judgement:
    """Check whether any Prometheus selects a ServiceMonitor in `namespace`.

    Raises:
        UndecidedError: The Prometheus objects could not be listed.
    """
    show = cluster.commands.kubectl("get", "prometheuses", "-A", "-o", "yaml", namespace="")
    prometheuses = known(
        cluster.prometheuses,
        step("ask someone with the required permissions to list the Prometheus objects", show),
    )
    if not prometheuses:
        return warned(
            "the cluster has no Prometheus object, and Sturdis does not check other collectors",
            "create a Prometheus, or check that your collector reads ServiceMonitors",
        )
    results = [
        _judge_prometheus(prometheus, monitor, namespace, cluster) for prometheus in prometheuses
    ]
    for verdict in (Verdict.PASS, Verdict.UNKNOWN):
        if result := next(
            (candidate for candidate in results if candidate.verdict is verdict), None
        ):
            return result
    return failed(units.joined([candidate.seen for candidate in results], SHOWN), results[0].do)


def _judge_prometheus(
    prometheus: Manifest, monitor: Manifest, namespace: str, cluster: ClusterFacts
) -> Judgement:
    """Check whether a Prometheus instance selects the ServiceMonitor.

    In the operator's rules an empty selector matches everything, but a missing one does not.
    """
    own_namespace, spec = prometheus["metadata"]["namespace"], prometheus.get("spec") or {}
    name = f"{prometheus['kind']} {own_namespace}/{prometheus['metadata']['name']}"
    selector = spec.get("serviceMonitorSelector")
    if selector is None:
        evidence = f"{name} has no serviceMonitorSelector, so it selects no ServiceMonitor"
        return failed(evidence, f"set serviceMonitorSelector in {name}")
    if not matches(selector, monitor["metadata"].get("labels") or {}):
        evidence = f"{name} only selects ServiceMonitors labeled {describe_selector(selector)}"
        apply = cluster.commands.sturdis("apply")
        advice = step(
            "add matching labels to `labels` in sturdis.yaml, then deploy the change", apply
        )
        return failed(evidence, advice)
    namespace_selector = spec.get("serviceMonitorNamespaceSelector")
    namespace_advice = (
        f"change the serviceMonitorNamespaceSelector of {name} to include the namespace {namespace}"
    )
    if namespace_selector is None and own_namespace != namespace:
        return failed(
            f"{name} only looks for ServiceMonitors in its own namespace", namespace_advice
        )
    labels = cluster.namespace_labels
    if isinstance(labels, Unseen) and _keys(namespace_selector or {}) - {NAME_LABEL}:
        show = cluster.commands.kubectl("get", "ns", namespace, "--show-labels", namespace="")
        return unknown(
            (
                f"{name} selects namespaces by label, but the labels could not be read: "
                f"{labels.reason}"
            ),
            step("check the namespace's labels", show),
        )
    visible_labels = {} if isinstance(labels, Unseen) else labels
    if namespace_selector and not matches(
        namespace_selector, {**visible_labels, NAME_LABEL: namespace}
    ):
        return failed(
            f"{name} only looks in namespaces labeled {describe_selector(namespace_selector)}",
            namespace_advice,
        )
    return passed(f"{name} selects the ServiceMonitor")


def _keys(selector: Manifest) -> set[str]:
    expressions = selector.get("matchExpressions") or ()
    return {
        *(selector.get("matchLabels") or {}),
        *(expression["key"] for expression in expressions),
    }


def judge_monitor(spec: Spec, facts: ServerFacts) -> Judgement:
    """Check that Prometheus can discover the pod's metrics through the ServiceMonitor."""
    cluster = in_cluster(facts)
    apply = cluster.commands.sturdis("apply")
    enable = step(
        "set `monitoring.serviceMonitor: true` in sturdis.yaml, then deploy the change", apply
    )
    if not spec.monitoring.service_monitor:
        return not_applicable("sturdis.yaml has `serviceMonitor: false`", enable)
    ref = next((candidate for candidate in cluster.live if candidate.kind == SERVICE_MONITOR), None)
    if ref is None:
        return not_applicable("sturdis.yaml does not define a ServiceMonitor", enable)
    live = cluster.live[ref]
    if isinstance(live, NotVisible):
        advice = step("install the Prometheus operator, then deploy again", apply)
        return warned(f"{live.reason}, so Prometheus cannot find the exporter", advice)
    monitor = known_object(live, ref, redeploy(cluster))
    return _follow_monitor(spec, monitor, ref, cluster)


def _follow_monitor(spec: Spec, monitor: Manifest, ref: Ref, cluster: ClusterFacts) -> Judgement:
    """Check each hop from Prometheus through the ServiceMonitor and Service to the pod."""
    show = step("list the Services", cluster.commands.kubectl("get", "services"))
    services, apply = known(cluster.services, show), redeploy(cluster)
    namespace_selector = monitor["spec"].get("namespaceSelector", {})
    namespaces = namespace_selector.get("matchNames") or [spec.namespace]
    if not namespace_selector.get("any") and spec.namespace not in namespaces:
        evidence = f"{ref} only looks in namespace {', '.join(namespace_selector['matchNames'])}"
        return failed(evidence, apply)
    selector = monitor["spec"].get("selector", {})
    selected = [
        service
        for service in services
        if matches(selector, service["metadata"].get("labels") or {})
    ]
    if not selected:
        labels = describe_selector(selector)
        return failed(f"{ref} selects no Service, because none is labeled {labels}", apply)
    ports = _monitored_ports(monitor, selected, ref, cluster)
    if ports.verdict is not Verdict.PASS:
        return ports
    selection = judge_selection(monitor, spec.namespace, cluster)
    evidence = f"{ports.seen}. {units.capitalized(selection.seen)}"
    return Judgement(selection.verdict, evidence, selection.do)


def _monitored_ports(
    monitor: Manifest, services: Sequence[Manifest], ref: Ref, cluster: ClusterFacts
) -> Judgement:
    names = [endpoint.get("port", "") for endpoint in monitor["spec"].get("endpoints", ())]
    for service in services:
        ports: dict[str, Any] = {
            port.get("name", ""): port.get("targetPort", port["port"])
            for port in service["spec"].get("ports", ())
        }
        reachable = [
            name for name in names if pod_port(cluster.pod, ports.get(name, "")) is not None
        ]
        if reachable and selects(service, cluster.pod):
            summary = f"{ref} finds port {reachable[0]} of the pod"
            return passed(f"{summary} through service {service['metadata']['name']}")
    service_names = ", ".join(service["metadata"]["name"] for service in services)
    port_names = ", ".join(names) or "(none)"
    evidence = f"{ref} selects service {service_names}, which has no port {port_names} that routes to the pod"
    return failed(evidence, redeploy(cluster))


def pod_port(pod: Manifest, port: int | str) -> int | None:
    """Resolve a Service's target port, given as a name or number, to a pod port number."""
    if isinstance(port, int):
        return port
    for container in pod["spec"]["containers"]:
        for container_port in container.get("ports", ()):
            if container_port.get("name") == port:
                return int(container_port["containerPort"])
    return None
