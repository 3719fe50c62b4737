"""Tests for the rendered Grafana dashboard."""

import json
from itertools import combinations
from urllib.parse import parse_qs

import pytest
from msgspec.structs import replace

from sturdis.model.render import dashboard
from sturdis.model.render.monitoring import build_alerts
from sturdis.model.spec import Board, Spec
from tests.support import queries
from tests.support.alert_cases import SPEC

pytestmark = pytest.mark.pure


def parse_model(config_map):
    (text,) = config_map["data"].values()
    return json.loads(text)


def test_config_map_holds_the_dashboard_where_grafana_looks():
    config_map = dashboard.build_config_map(SPEC)
    assert config_map["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert parse_model(config_map) == dashboard.build_dashboard_json(SPEC)
    assert config_map == dashboard.build_config_map(SPEC)


def test_deployments_do_not_replace_each_others_dashboard():
    config_maps = [
        dashboard.build_config_map(spec) for spec in (Spec(), Spec(namespace="b"), Spec(name="b"))
    ]
    for config_map, other_map in combinations(config_maps, 2):
        assert config_map["data"].keys().isdisjoint(other_map["data"])
        assert parse_model(config_map)["uid"] != parse_model(other_map)["uid"]
        assert parse_model(config_map)["title"] != parse_model(other_map)["title"]
    assert all(len(parse_model(config_map)["uid"]) <= 40 for config_map in config_maps), (
        "Grafana's limit"
    )


def test_panels_are_unique_and_do_not_overlap():
    panels = dashboard.build_dashboard_json(SPEC)["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels) > 10
    assert len({panel["title"] for panel in panels}) == len(panels)
    cells = [
        (x, y)
        for position in (panel["gridPos"] for panel in panels)
        for x in range(position["x"], position["x"] + position["w"])
        for y in range(position["y"], position["y"] + position["h"])
    ]
    assert len(set(cells)) == len(cells)
    assert max(x for x, _y in cells) == 23


def test_panels_query_the_chosen_source_and_deployment():
    model = dashboard.build_dashboard_json(SPEC)
    (variable,) = model["templating"]["list"]
    assert variable["type"] == "datasource"
    assert variable["query"] == "prometheus"
    graphs = [panel for panel in model["panels"] if panel["type"] != "row"]
    assert len(graphs) == len([*dashboard.iter_panels(SPEC)])
    for panel in graphs:
        targets = panel["targets"]
        assert len({target["refId"] for target in targets}) == len(targets) > 0
        for target in targets:
            assert target["datasource"]["uid"] == f"${{{variable['name']}}}"
            selectors = queries.extract_selectors(target["expr"])
            assert selectors
            assert all('namespace="redis"' in matchers for _metric, matchers in selectors)


def collect_links(spec):
    return [
        link
        for panel in dashboard.build_dashboard_json(spec)["panels"]
        for link in panel.get("links", ())
    ]


def test_links_lead_to_panels_and_runbooks_that_exist():
    model = dashboard.build_dashboard_json(SPEC)
    by_id = {str(panel["id"]): panel["title"] for panel in model["panels"]}
    assert collect_links(SPEC)
    for link in collect_links(SPEC):
        path, _question, rest = link["url"].partition("?")
        assert path == f"/d/{model['uid']}"
        assert link["title"] == f"Possible cause: {by_id[parse_qs(rest)['viewPanel'][0]]}"
    document = "https://wiki.example/runbooks"
    spec = replace(SPEC, monitoring=replace(SPEC.monitoring, runbook_url=document))
    runbooks = {link["url"] for link in collect_links(spec) if link["url"].startswith(document)}
    alerts = {alert.to_rule(spec)["annotations"]["runbook_url"] for alert in build_alerts(spec)}
    assert runbooks < alerts
    assert len(runbooks) == 5


def test_queue_series_link_to_the_board():
    board = Board(image="board:1", password_secret="board", url="https://tools.example/jobs/")
    spec = replace(SPEC, monitoring=replace(SPEC.monitoring, board=board))
    graphs = [
        panel for panel in dashboard.build_dashboard_json(spec)["panels"] if panel["type"] != "row"
    ]
    linked = [panel["fieldConfig"]["defaults"].get("links") for panel in graphs]
    (first,) = linked[-5]
    assert first["url"] == (
        "https://tools.example/jobs/queue/${__field.labels.queue:percentencode}"
    )
    assert [bool(links) for links in linked] == [False] * (len(graphs) - 5) + [True] * 5


def test_dashboard_charts_configured_queues():
    titles = [
        [panel["title"] for panel in dashboard.build_dashboard_json(spec)["panels"]]
        for spec in (Spec(), SPEC)
    ]
    assert "Waiting jobs" in titles[0]
    assert titles[1] == [*titles[0], "Waiting jobs in configured queues"]
