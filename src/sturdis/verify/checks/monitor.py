"""Decides whether a Prometheus of the Prometheus operator selects a ServiceMonitor."""

from collections.abc import Mapping

from sturdis import units
from sturdis.facts import ClusterFacts, Unseen
from sturdis.manifests import Manifest
from sturdis.report import Verdict
from sturdis.verify.checks.check import Judgement, failed, known, passed, unknown, warned

NAME_LABEL = "kubernetes.io/metadata.name"
"""The label in which the API server repeats the name of every namespace."""

SHOWN = 3
"""Prometheus objects that a message names; further ones are counted."""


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
    found = known(cluster.prometheuses, f"ask somebody who may run {show}")
    if not found:
        return warned(
            "the cluster has no Prometheus object, and other collectors are not checked",
            "create a Prometheus, or check that your collector reads ServiceMonitors",
        )
    results = [_judge_one(one, monitor, namespace, cluster) for one in found]
    for verdict in (Verdict.PASS, Verdict.UNKNOWN):
        if result := next((one for one in results if one.verdict is verdict), None):
            return result
    return failed(units.joined([one.seen for one in results], SHOWN), results[0].do)


def _judge_one(
    prometheus: Manifest, monitor: Manifest, namespace: str, cluster: ClusterFacts
) -> Judgement:
    """Apply the operator's rules, by which a missing selector differs from an empty one."""
    home, spec = prometheus["metadata"]["namespace"], prometheus.get("spec") or {}
    name = f"{prometheus['kind']} {home}/{prometheus['metadata']['name']}"
    selector = spec.get("serviceMonitorSelector")
    if selector is None:
        seen = f"{name} has no serviceMonitorSelector, so it selects no monitor"
        return failed(seen, f"set serviceMonitorSelector in {name}")
    if not matches(selector, monitor["metadata"].get("labels") or {}):
        seen = f"{name} selects only monitors labelled {describe_selector(selector)}"
        apply = cluster.commands.sturdis("apply")
        return failed(seen, f"add matching labels to `labels` in the spec, then {apply}")
    places = spec.get("serviceMonitorNamespaceSelector")
    widen = f"make serviceMonitorNamespaceSelector of {name} select the namespace {namespace}"
    if places is None and home != namespace:
        return failed(f"{name} looks for monitors only in its own namespace", widen)
    labels = cluster.namespace_labels
    if isinstance(labels, Unseen) and _keys(places or {}) - {NAME_LABEL}:
        show = cluster.commands.kubectl("get", "ns", namespace, "--show-labels", namespace="")
        return unknown(f"{name} selects namespaces by label: {labels.reason}", show)
    visible = {} if isinstance(labels, Unseen) else labels
    if places and not matches(places, {**visible, NAME_LABEL: namespace}):
        return failed(
            f"{name} looks only in namespaces labelled {describe_selector(places)}", widen
        )
    return passed(f"{name} selects it")


def _keys(selector: Manifest) -> set[str]:
    expressions = selector.get("matchExpressions") or ()
    return {*(selector.get("matchLabels") or {}), *(one["key"] for one in expressions)}
