"""Decides whether a Prometheus of the Prometheus operator selects a ServiceMonitor."""

from collections.abc import Mapping

from sturdis.health.verify.checks.check import Judgement, failed, known, passed, unknown, warned
from sturdis.model.facts import ClusterFacts, Unseen
from sturdis.model.manifests import Manifest
from sturdis.model.report import Verdict
from sturdis.text import units

NAME_LABEL = "kubernetes.io/metadata.name"
"""The label in which the API server repeats the name of every namespace."""

SHOWN = 3
"""Maximum number of Prometheus objects that a message names; the rest are counted."""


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
    """Judge whether any Prometheus selects a monitor in `namespace`.

    Raises:
        UndecidedError: The Prometheus objects could not be listed.
    """
    show = cluster.commands.kubectl("get", "prometheuses", "-A", "-o", "yaml", namespace="")
    prometheuses = known(cluster.prometheuses, f"ask somebody who may run {show}")
    if not prometheuses:
        return warned(
            "the cluster has no Prometheus object, and other collectors are not checked",
            "create a Prometheus, or check that your collector reads ServiceMonitors",
        )
    results = [
        _judge_prometheus(prometheus, monitor, namespace, cluster) for prometheus in prometheuses
    ]
    for verdict in (Verdict.PASS, Verdict.UNKNOWN):
        if result := next(
            (judgement for judgement in results if judgement.verdict is verdict), None
        ):
            return result
    return failed(units.joined([judgement.seen for judgement in results], SHOWN), results[0].do)


def _judge_prometheus(
    prometheus: Manifest, monitor: Manifest, namespace: str, cluster: ClusterFacts
) -> Judgement:
    """Judge whether one Prometheus selects the monitor.

    In the operator's rules an empty selector matches everything, but a missing one does not.
    """
    own_namespace, spec = prometheus["metadata"]["namespace"], prometheus.get("spec") or {}
    name = f"{prometheus['kind']} {own_namespace}/{prometheus['metadata']['name']}"
    selector = spec.get("serviceMonitorSelector")
    if selector is None:
        evidence = f"{name} has no serviceMonitorSelector, so it selects no monitor"
        return failed(evidence, f"set serviceMonitorSelector in {name}")
    if not matches(selector, monitor["metadata"].get("labels") or {}):
        evidence = f"{name} selects only monitors labelled {describe_selector(selector)}"
        apply = cluster.commands.sturdis("apply")
        return failed(evidence, f"add matching labels to `labels` in the spec, then {apply}")
    namespace_selector = spec.get("serviceMonitorNamespaceSelector")
    widen = f"make serviceMonitorNamespaceSelector of {name} select the namespace {namespace}"
    if namespace_selector is None and own_namespace != namespace:
        return failed(f"{name} looks for monitors only in its own namespace", widen)
    labels = cluster.namespace_labels
    if isinstance(labels, Unseen) and _keys(namespace_selector or {}) - {NAME_LABEL}:
        show = cluster.commands.kubectl("get", "ns", namespace, "--show-labels", namespace="")
        return unknown(f"{name} selects namespaces by label: {labels.reason}", show)
    visible = {} if isinstance(labels, Unseen) else labels
    if namespace_selector and not matches(namespace_selector, {**visible, NAME_LABEL: namespace}):
        return failed(
            f"{name} looks only in namespaces labelled {describe_selector(namespace_selector)}",
            widen,
        )
    return passed(f"{name} selects it")


def _keys(selector: Manifest) -> set[str]:
    expressions = selector.get("matchExpressions") or ()
    return {
        *(selector.get("matchLabels") or {}),
        *(expression["key"] for expression in expressions),
    }
