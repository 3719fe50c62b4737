"""Tests for the rendered Grafana dashboard."""

import json
from itertools import combinations
from urllib.parse import parse_qs

import pytest
from msgspec.structs import replace

from sturdis.model.render import dashboard
from sturdis.model.render.monitoring import alerts as alerts_of
from sturdis.model.spec import Board, Spec
from tests.support import queries
from tests.support.alert_cases import SPEC

pytestmark = pytest.mark.pure


def model_in(config_map):
    (text,) = config_map["data"].values()
    return json.loads(text)


def test_a_config_map_holds_the_dashboard_where_grafana_looks():
    config_map = dashboard.dashboard(SPEC)
    assert config_map["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert model_in(config_map) == dashboard.model(SPEC)
    assert config_map == dashboard.dashboard(SPEC)


def test_deployments_do_not_replace_each_others_dashboard():
    config_maps = [
        dashboard.dashboard(spec) for spec in (Spec(), Spec(namespace="b"), Spec(name="b"))
    ]
    for config_map, other_map in combinations(config_maps, 2):
        assert config_map["data"].keys().isdisjoint(other_map["data"])
        assert model_in(config_map)["uid"] != model_in(other_map)["uid"]
        assert model_in(config_map)["title"] != model_in(other_map)["title"]
    assert all(len(model_in(config_map)["uid"]) <= 40 for config_map in config_maps), (
        "Grafana's limit"
    )


def test_panels_are_unique_and_do_not_overlap():
    panels = dashboard.model(SPEC)["panels"]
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
    model = dashboard.model(SPEC)
    (variable,) = model["templating"]["list"]
    assert (variable["type"], variable["query"]) == ("datasource", "prometheus")
    graphs = [panel for panel in model["panels"] if panel["type"] != "row"]
    assert len(graphs) == len([*dashboard.panels(SPEC)])
    for panel in graphs:
        targets = panel["targets"]
        assert len({target["refId"] for target in targets}) == len(targets) > 0
        for target in targets:
            assert target["datasource"]["uid"] == f"${{{variable['name']}}}"
            selectors = queries.selectors(target["expr"])
            assert selectors
            assert all('namespace="redis"' in matchers for _metric, matchers in selectors)


def links(spec):
    return [link for panel in dashboard.model(spec)["panels"] for link in panel.get("links", ())]


def test_links_lead_to_panels_and_runbooks_that_exist():
    model = dashboard.model(SPEC)
    by_id = {str(panel["id"]): panel["title"] for panel in model["panels"]}
    assert links(SPEC)
    for link in links(SPEC):
        path, _question, rest = link["url"].partition("?")
        assert path == f"/d/{model['uid']}"
        assert link["title"] == f"Possible cause: {by_id[parse_qs(rest)['viewPanel'][0]]}"
    document = "https://wiki.example/runbooks"
    spec = replace(SPEC, monitoring=replace(SPEC.monitoring, runbook_url=document))
    runbooks = {link["url"] for link in links(spec) if link["url"].startswith(document)}
    alerts = {alert.to_rule(document)["annotations"]["runbook_url"] for alert in alerts_of(spec)}
    assert runbooks < alerts
    assert len(runbooks) == 5


def test_queue_series_link_to_the_board():
    board = Board(image="board:1", password_secret="board", url="https://tools.example/jobs/")
    spec = replace(SPEC, monitoring=replace(SPEC.monitoring, board=board))
    graphs = [panel for panel in dashboard.model(spec)["panels"] if panel["type"] != "row"]
    linked = [panel["fieldConfig"]["defaults"].get("links") for panel in graphs]
    (first,) = linked[-5]
    assert first["url"] == (
        "https://tools.example/jobs/queue/${__field.labels.queue:percentencode}"
    )
    assert [bool(links) for links in linked] == [False] * (len(graphs) - 5) + [True] * 5


def test_named_queues_are_drawn_too():
    titles = [
        [panel["title"] for panel in dashboard.model(spec)["panels"]] for spec in (Spec(), SPEC)
    ]
    assert "Waiting jobs" in titles[0]
    assert titles[1] == [*titles[0], "Waiting jobs of named queues"]
