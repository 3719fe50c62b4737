"""`cluster.monitor` applies the selectors of Prometheus as its operator does."""

import pytest

from sturdis.model.facts import Unavailable
from sturdis.model.report import Verdict
from tests.support.healthy_facts import get_check_finding
from tests.support.in_cluster import PROMETHEUS, with_cluster

pytestmark = pytest.mark.pure

NAME = "app.kubernetes.io/name"
STACK = {"matchLabels": {"release": "stack"}}
BY_NAME = {"matchLabels": {"kubernetes.io/metadata.name": "redis"}}
BY_TEAM = {"matchLabels": {"team": "mail"}}


def make_prometheus(monitors, namespaces, home="monitoring"):
    spec = {"serviceMonitorSelector": monitors, "serviceMonitorNamespaceSelector": namespaces}
    return PROMETHEUS | {"metadata": {"name": "main", "namespace": home}, "spec": spec}


def make_selector(key, operator, *values):
    return {"matchExpressions": [{"key": key, "operator": operator, "values": list(values)}]}


def check_monitor(*prometheuses, **changes):
    return get_check_finding(with_cluster(prometheuses=prometheuses, **changes), "cluster.monitor")


@pytest.mark.parametrize(
    ("found", "is_selected"),
    [
        (make_prometheus({}, {}), True),
        (make_prometheus(None, {}), False),
        (make_prometheus(STACK, {}), False),
        (make_prometheus({}, None), False),
        (make_prometheus({}, None, home="redis"), True),
        (make_prometheus({}, BY_NAME), True),
        (make_prometheus({}, BY_TEAM), True),
        (make_prometheus({}, make_selector("team", "NotIn", "mail")), False),
        (make_prometheus(make_selector(NAME, "Exists"), {}), True),
        (make_prometheus(make_selector(NAME, "DoesNotExist"), {}), False),
        (make_prometheus(make_selector(NAME, "In", "other"), {}), False),
        (make_prometheus(make_selector("release", "NotIn", "stack"), {}), True),
    ],
)
def test_monitor_passes_only_if_both_selectors_match(found, is_selected):
    assert check_monitor(found).verdict is (Verdict.PASS if is_selected else Verdict.FAIL)


def test_missing_label_is_named_and_one_matching_prometheus_is_enough():
    ignored = check_monitor(make_prometheus(STACK, {}))
    assert "Prometheus monitoring/main only selects ServiceMonitors" in ignored.seen
    assert ignored.seen.endswith("labeled release=stack")
    assert "`labels` in sturdis.yaml" in ignored.do
    assert check_monitor(make_prometheus(STACK, {}), PROMETHEUS).verdict is Verdict.PASS


def test_selectors_or_labels_that_cannot_be_read_are_unknown():
    forbidden = Unavailable("may not list")
    assert (
        get_check_finding(with_cluster(prometheuses=forbidden), "cluster.monitor").verdict
        is Verdict.UNKNOWN
    )
    assert (
        check_monitor(make_prometheus({}, BY_TEAM), namespace_labels=forbidden).verdict
        is Verdict.UNKNOWN
    )
    assert (
        check_monitor(make_prometheus({}, BY_NAME), namespace_labels=forbidden).verdict
        is Verdict.PASS
    )


def test_cluster_without_any_prometheus_warns():
    assert check_monitor().verdict is Verdict.WARN


@pytest.mark.parametrize(("selector", "verdict"), [({}, Verdict.PASS), (STACK, Verdict.WARN)])
def test_alerts_that_prometheus_does_not_load_are_reported(selector, verdict):
    prometheus = make_prometheus({}, {})
    prometheus["spec"] |= {"ruleSelector": selector, "ruleNamespaceSelector": {}}
    assert check_monitor(prometheus).verdict is verdict
