"""`cluster.monitor` applies the selectors of Prometheus as its operator does."""

import pytest

from sturdis.model.facts import Unseen
from sturdis.model.report import Verdict
from tests.support.healthy_facts import finding
from tests.support.in_cluster import PROMETHEUS, seen

pytestmark = pytest.mark.pure

NAME = "app.kubernetes.io/name"
STACK = {"matchLabels": {"release": "stack"}}
BY_NAME = {"matchLabels": {"kubernetes.io/metadata.name": "redis"}}
BY_TEAM = {"matchLabels": {"team": "mail"}}


def prometheus(monitors, namespaces, home="monitoring"):
    spec = {"serviceMonitorSelector": monitors, "serviceMonitorNamespaceSelector": namespaces}
    return PROMETHEUS | {"metadata": {"name": "main", "namespace": home}, "spec": spec}


def where(key, operator, *values):
    return {"matchExpressions": [{"key": key, "operator": operator, "values": list(values)}]}


def judged(*prometheuses, **changes):
    return finding(seen(prometheuses=prometheuses, **changes), "cluster.monitor")


@pytest.mark.parametrize(
    ("found", "is_selected"),
    [
        (prometheus({}, {}), True),
        (prometheus(None, {}), False),
        (prometheus(STACK, {}), False),
        (prometheus({}, None), False),
        (prometheus({}, None, home="redis"), True),
        (prometheus({}, BY_NAME), True),
        (prometheus({}, BY_TEAM), True),
        (prometheus({}, where("team", "NotIn", "mail")), False),
        (prometheus(where(NAME, "Exists"), {}), True),
        (prometheus(where(NAME, "DoesNotExist"), {}), False),
        (prometheus(where(NAME, "In", "other"), {}), False),
        (prometheus(where("release", "NotIn", "stack"), {}), True),
    ],
)
def test_the_monitor_passes_only_if_both_selectors_match(found, is_selected):
    assert judged(found).verdict is (Verdict.PASS if is_selected else Verdict.FAIL)


def test_the_missing_label_is_named_and_one_matching_prometheus_is_enough():
    ignored = judged(prometheus(STACK, {}))
    assert "Prometheus monitoring/main only selects ServiceMonitors" in ignored.seen
    assert ignored.seen.endswith("labeled release=stack")
    assert "`labels` in sturdis.yaml" in ignored.do
    assert judged(prometheus(STACK, {}), PROMETHEUS).verdict is Verdict.PASS


def test_selectors_or_labels_that_cannot_be_read_are_unknown():
    forbidden = Unseen("may not list")
    assert finding(seen(prometheuses=forbidden), "cluster.monitor").verdict is Verdict.UNKNOWN
    assert judged(prometheus({}, BY_TEAM), namespace_labels=forbidden).verdict is Verdict.UNKNOWN
    assert judged(prometheus({}, BY_NAME), namespace_labels=forbidden).verdict is Verdict.PASS


def test_a_cluster_without_any_prometheus_warns():
    assert judged().verdict is Verdict.WARN
