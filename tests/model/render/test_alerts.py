"""Tests that each alert has test cases, a runbook and deployment-specific selectors."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.errors import SpecError
from sturdis.model.render import metadata, monitoring, network, pod_scripts
from sturdis.model.spec import Exporter, Monitoring, Spec
from tests.support import queries
from tests.support.alert_cases import CASES, SPEC
from tests.tiers import ROOT

pytestmark = pytest.mark.pure

ALERTS = tuple(monitoring.build_alerts(SPEC))
UNPROVEN = "RedisArchiveUnproven"
"""Only where the spec has an archive; tests/model/render/test_alerts_promtool.py tries it."""

every_alert = pytest.mark.parametrize("alert", ALERTS, ids=lambda alert: alert.name)


@every_alert
def test_each_alert_has_firing_and_silent_cases(alert):
    """Silent counts where a case moves a metric that the alert looks at."""
    looked_at = queries.extract_metrics(alert.expr)
    moving = [case for case in CASES if {key.partition("{")[0] for key in case.series} & looked_at]
    assert any(alert.name in case.alerts for case in moving)
    assert any(alert.name not in case.alerts for case in moving)


@every_alert
def test_alert_selects_only_its_deployment(alert):
    selectors = queries.extract_selectors(alert.expr)
    assert len(selectors) == alert.expr.count("{") > 0
    for _metric, matchers in selectors:
        assert 'namespace="redis"' in matchers
        assert 'job="redis"' in matchers or 'persistentvolumeclaim="data-redis-0"' in matchers


def read_runbooks() -> dict[str, str]:
    """Give the text of each runbook by the anchor that leads to it."""
    text = (ROOT / "docs/operations.md").read_text()
    _before, *parts = re.split(r"(?m)^### (Redis\w+)\n", text)
    names = parts[::2]
    texts = parts[1::2]
    assert len(set(names)) == len(names)
    return {name: re.split(r"(?m)^## ", text)[0] for name, text in zip(names, texts, strict=True)}


@every_alert
def test_each_alert_has_a_runbook_with_diagnosis_and_fix(alert):
    runbook = read_runbooks()[alert.name]
    link = alert.to_rule(Spec())["annotations"]["runbook"]
    assert link == f"apps/infrastructure/redis/RUNBOOK.md#{alert.name.lower()}"
    for part in ("**Meaning.**", "**Impact.**", "**Diagnosis.**", "**Mitigation.**"):
        assert part in runbook, part


def test_every_runbook_has_an_alert():
    several = monitoring.build_alerts(Spec(topology="sentinel"))
    assert set(read_runbooks()) == {alert.name for alert in (*ALERTS, *several)} | {UNPROVEN}


def test_includes_alerts_of_the_reference_deployment():
    rules = {alert.name: alert.to_rule(Spec()) for alert in monitoring.build_alerts(Spec())}
    for name in ("RedisDown", "RedisMemoryHigh", "RedisConnectionsHigh"):
        assert rules[name]["for"] == "5m"
    assert rules["RedisConnectionsHigh"]["expr"].endswith(" > 100")
    assert rules["RedisMemoryHigh"]["expr"].endswith(" > 0.8")
    assert "RedisQueueNotServed" in rules
    assert "RedisQueueDepthHigh" not in rules, "no queue is named"


def test_alert_rules_contain_no_host_names():
    assert "://" not in str(monitoring.build_prometheus_rule(SPEC))


def test_monitor_selects_the_headless_service_and_its_port():
    spec = Spec(name="cache", monitoring=Monitoring(exporter=Exporter(port=9200)))
    monitor = monitoring.build_service_monitor(spec)
    headless = network.build_headless_service(spec)
    stable = network.build_client_service(spec)
    match_labels = monitor["spec"]["selector"]["matchLabels"].items()
    assert match_labels <= headless["metadata"]["labels"].items()
    assert not match_labels <= stable["metadata"]["labels"].items(), "a pod must be scraped once"
    assert monitor["metadata"]["namespace"] == headless["metadata"]["namespace"]
    (endpoint,) = monitor["spec"]["endpoints"]
    assert endpoint["port"] in {port["name"] for port in headless["spec"]["ports"]}
    assert endpoint["interval"] == "30s"


def test_series_survive_a_pod_address_change():
    (endpoint,) = monitoring.build_service_monitor(Spec(name="cache"))["spec"]["endpoints"]
    by_target = {relabeling["targetLabel"]: relabeling for relabeling in endpoint["relabelings"]}
    assert by_target["job"]["replacement"] == "cache"
    assert by_target["instance"]["sourceLabels"] == ["__meta_kubernetes_pod_name"]


names = st.text(st.characters(exclude_characters=":", exclude_categories=["Cs"]), min_size=1)


@pytest.mark.slow
@given(st.lists(names, unique=True, max_size=9))
def test_queue_name_round_trips_through_the_script(queues):
    script = pod_scripts.render_queue_script(Spec(monitoring=Monitoring(queues=tuple(queues))))
    assert script.isascii()
    table = script.split("local queues = {")[1].split("\nlocal parts")[0]
    assert [
        decode_lua_string(literal) for literal in re.findall(r'(?m)^  "(.*)",$', table)
    ] == queues


def decode_lua_string(text: str) -> str:
    parts = re.split(r"\\(\d{3})", text)
    raw = [bytes([int(part)]) if index % 2 else part.encode() for index, part in enumerate(parts)]
    return b"".join(raw).decode()


@pytest.mark.slow
def test_more_names_than_a_configmap_holds_are_rejected():
    fits = tuple(f"{number:03}{'x' * 253}" for number in range(1000))
    assert len(pod_scripts.render_queue_script(Spec(monitoring=Monitoring(queues=fits)))) > 256_000
    too_long = tuple(f"{number:03}{'ü' * 253}" for number in range(1000))
    with pytest.raises(SpecError, match="1,000 queue names"):
        pod_scripts.render_queue_script(Spec(monitoring=Monitoring(queues=too_long)))


def test_alert_rule_metadata_matches_deployment():
    for manifest in (
        monitoring.build_prometheus_rule(SPEC),
        monitoring.build_service_monitor(SPEC),
    ):
        assert manifest["metadata"] == metadata.build_metadata(SPEC, "redis")
