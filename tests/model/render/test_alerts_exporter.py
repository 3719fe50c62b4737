"""Tests for alerts on real exporter metrics from healthy and faulty servers."""

import asyncio
import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.render import dashboard, monitoring, pod_scripts, redis_conf
from sturdis.model.replies import ErrorReply
from sturdis.model.spec import Monitoring, Spec, Thresholds
from tests import slow_disk
from tests.support import alert_cases, promtool, queries
from tests.support.faults import (
    FAULTS,
    ODD,
    add,
    archive_nothing,
    fill_a_queue,
    url_of,
    wait_for_the_disk,
)
from tests.support.promtool import AlertTestCase
from tests.support.running import SERVERS
from tests.support.scrapes import ScrapeResult, exporter, scrape
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = [pytest.mark.tier("exporter"), pytest.mark.tier("promtool")]

SPEC = Spec(
    monitoring=Monitoring(
        queues=alert_cases.QUEUES, thresholds=Thresholds(connections=10, waiting_jobs=5)
    )
)
SCRAPES = 13
"""How often each scrape is repeated: 6.5 minutes, longer than any alert waits."""

SETTINGS = ("--appendonly", "yes", "--maxmemory", "200mb", "--maxmemory-policy", "noeviction")

DEAF_TO_LIMITS = ("sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh")
"""Starts a server that a limit on its files' size does not kill: its writes fail."""


@contextlib.contextmanager
def run_with_exporter(folder: Path, path: str, *before: str) -> Iterator[tuple[Server, str]]:
    """Run a server as the deployment's and the real exporter beside it."""
    script = folder.with_suffix(".lua")
    every = folder.with_name(pod_scripts.ALL_QUEUES_SCRIPT_FILENAME)
    script.write_text(pod_scripts.render_queue_script(SPEC))
    every.write_text(pod_scripts.load_all_queues_script())
    with (
        start_server(folder, *SETTINGS, server=path, before=before) as server,
        exporter(url_of(server), REDIS_EXPORTER_SCRIPT=f"{script},{every}") as metrics,
    ):
        yield server, metrics


def make_trial(scraped: list[ScrapeResult], *alerts: str) -> AlertTestCase:
    """Let Prometheus have each scrape for a while; these alerts fire at the end, and no other."""
    labels = {"namespace": SPEC.namespace, "job": SPEC.name}
    expected = {alert: dict(labels) for alert in alerts}
    for alert in expected.keys() & {"RedisQueueDepthHigh"}:
        expected[alert]["queue"] = ODD
    for alert in expected.keys() & set(alert_cases.DISCOVERED_QUEUE_ALERTS):
        expected[alert]["queue"] = f"bull:{ODD}"
    minute = (SCRAPES * len(scraped) - 1) // 2
    return AlertTestCase(
        promtool.add_deployment_labels(SPEC, build_series(scraped)), minute, expected
    )


def assert_alerts(folder: Path, *trials: AlertTestCase) -> None:
    """Have Prometheus run the alerts on what was scraped."""
    promtool.assert_fires(monitoring.build_prometheus_rule(SPEC)["spec"]["groups"], trials, folder)


def build_series(scraped: list[ScrapeResult]) -> dict[str, str]:
    """Write scrapes as promtool reads series; of the metrics that alerts look at."""
    queried = queries.extract_metrics(*(alert.expr for alert in monitoring.build_alerts(SPEC)))
    every = dict.fromkeys(
        key for snapshot in scraped for key in snapshot.values if key[0] in queried
    )
    return {
        promtool.add_labels(name, dict(sorted(labels))): " ".join(
            format_series_value(snapshot.values.get((name, labels))) for snapshot in scraped
        )
        for name, labels in every
    }


def format_series_value(value: float | None) -> str:
    return f"_x{SCRAPES}" if value is None else f"{value:.17g}x{SCRAPES - 1}"


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server_path", SERVERS)
@pytest.mark.parametrize("fault", FAULTS)
def test_each_fault_triggers_its_alert(server_path, fault, tmp_path):
    bring, expected = FAULTS[fault]
    with run_with_exporter(tmp_path / "data", server_path, *DEAF_TO_LIMITS) as (server, metrics):
        before = scrape(metrics)
        bring(server)
        after = scrape(metrics)
    assert_alerts(tmp_path, make_trial([before, before]), make_trial([before, after], *expected))


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server_path", SERVERS)
def test_alerts_above_connection_threshold(server_path, tmp_path):
    with (
        run_with_exporter(tmp_path / "data", server_path) as (server, metrics),
        contextlib.ExitStack() as on,
    ):
        before = scrape(metrics)
        for _ in range(11):
            on.enter_context(RedisConnection(Address(LOOPBACK, server.port))).call("PING")
        after = scrape(metrics)
    assert_alerts(tmp_path, make_trial([before, after], "RedisConnectionsHigh"))


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server_path", SERVERS)
def test_restart_loop_fires_at_five_starts(server_path, tmp_path):
    seen = []
    for _ in range(5):
        with run_with_exporter(tmp_path / "data", server_path) as (_server, metrics):
            seen.append(scrape(metrics))
    assert_alerts(tmp_path, make_trial(seen[1:]), make_trial(seen, "RedisRestartLoop"))


@pytest.mark.slow
@pytest.mark.tier("compiler")
@pytest.mark.tier("redis-server")
def test_alerts_on_slow_disk(tmp_path):
    slow = slow_disk.library(tmp_path, "fdatasync", 2500)
    redis = str(shutil.which("redis-server"))
    with run_with_exporter(tmp_path / "data", redis, "env", f"LD_PRELOAD={slow}") as (
        server,
        metrics,
    ):
        before = scrape(metrics)
        wait_for_the_disk(server)
        after = scrape(metrics)
    assert_alerts(tmp_path, make_trial([before, after], "RedisAofFsyncDelayed"))


def test_faults_cover_every_alert_except_the_kubelets():
    by_a_test = {"RedisConnectionsHigh", "RedisRestartLoop", "RedisAofFsyncDelayed"}
    by_promtool = {"RedisVolumeFilling", "RedisQueueBehind", "RedisQueuesNotWatched"}
    by_faults = {alert for _bring, expected in FAULTS.values() for alert in expected}
    every = {alert.name for alert in monitoring.build_alerts(SPEC)}
    assert every - by_faults - by_a_test == by_promtool


@pytest.mark.slow
@pytest.mark.parametrize("server_path", SERVERS)
def test_exporter_serves_every_queried_metric(server_path, tmp_path):
    queried = queries.extract_metrics(
        *(alert.expr for alert in monitoring.build_alerts(SPEC)),
        *(query for panel in dashboard.iter_panels(SPEC) for _legend, query in panel.queries),
    )
    with run_with_exporter(tmp_path / "data", server_path) as (server, metrics):
        assert isinstance(server.call("GET"), ErrorReply)
        archive_nothing(server)  # replicas have figures of their own
        served = {name for name, _labels in scrape(metrics).values}
    missing = {name for name in queried - served if not name.startswith("kubelet_volume_stats_")}
    assert missing == set()


@pytest.mark.slow
@pytest.mark.parametrize("server_path", SERVERS)
def test_exporter_user_can_read_all_queried_data(server_path, tmp_path):
    user = ("ACL", "SETUSER", "exporter", "on", ">secret", *redis_conf.EXPORTER_USER.rules)
    with run_with_exporter(tmp_path / "data", server_path) as (server, metrics):
        server.call(*user)
        login = {"REDIS_USER": "exporter", "REDIS_PASSWORD": "secret"}
        scripts = [
            str(tmp_path / name) for name in ("data.lua", pod_scripts.ALL_QUEUES_SCRIPT_FILENAME)
        ]
        paths = ",".join(scripts)
        with exporter(url_of(server), REDIS_EXPORTER_SCRIPT=paths, **login) as as_user:
            fill_a_queue(server)
            all_of_it = scrape(metrics)
            its_own = scrape(as_user)
    assert {name for name, _labels in its_own.values} == {name for name, _ in all_of_it.values}
    for script in scripts:
        assert its_own.value("redis_script_result", filename=script) == 1
    assert {"err": "NOPERM"} not in map(dict, its_own.get_label_sets("redis_errors_total"))


@pytest.mark.slow
@pytest.mark.parametrize("server_path", SERVERS)
def test_counts_jobs_for_any_queue_name(server_path, tmp_path):
    with run_with_exporter(tmp_path / "data", server_path) as (server, metrics):
        fill_a_queue(server)
        asyncio.run(add(server, 4, delay=3_600_000))
        server.call("LPUSH", f"bull:{ODD}:paused", "as BullMQ 5 does")
        server.call("SET", "bull:mails:wait", "no queue's")
        scraped = scrape(metrics)
        server.call("CONFIG", "SET", "maxmemory", 1)
        full = scrape(metrics)
    for snapshot in (scraped, full):
        counted = {
            dict(labels)["key"]: value
            for (name, labels), value in snapshot.values.items()
            if name == "redis_script_values"
            and pod_scripts.ALL_QUEUES_SCRIPT_FILENAME not in str(labels)
        }
        assert counted == {"mails": 0, ODD: 7}


@pytest.mark.tier("embedded")
def test_script_skips_search_over_100000_keys(tmp_path):
    with start_server(tmp_path / "data", "--enable-debug-command", "yes") as server:
        server.call("DEBUG", "POPULATE", 100_001)
        reply = server.call("EVAL", pod_scripts.load_all_queues_script(), 0)
    assert reply == (b"unsearched", b"100001")
