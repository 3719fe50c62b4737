"""Prometheus for real: its operator reads our objects, it scrapes the pod, and RedisDown fires."""

import json
from collections.abc import Iterator
from functools import partial

import pytest

from tests.cluster import deployments, pods, prometheus
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.machine import images, monitoring, processes
from tests.cluster.prometheus import Prometheus
from tests.support import promtool

pytestmark = [pytest.mark.tier("monitoring"), pytest.mark.xdist_group("monitoring")]

QUEUE = "mails"
INTERVAL = "2m"
"""What Grafana writes for $__rate_interval: four times the 30 s between two scrapes."""
WAITS = "10s"
"""How long a condition holds until its alert fires, in this server's copy of the rules."""
SCRAPES_SECONDS = 150
"""Five scrapes: a deployment that changed is seen by then."""
ABSENT_IMAGE = "cluster.test/none:1"
ADD_A_JOB = (
    "const {Queue} = require('/app/node_modules/bullmq');"
    "const queue = new Queue(process.argv[1], {connection: {host: 'redis'}});"
    "await queue.add('hello', {}); await queue.close();"
)

ILL_QUEUE = """
local now = redis.call('TIME')[1]
redis.call('SET', 'bull:ill:id', 10)
redis.call('ZADD', 'bull:ill:delayed', string.format('%.0f', (now - 3600) * 1000 * 4096), 0)
for job = 1, 10 do redis.call('ZADD', 'bull:ill:failed', now * 1000, job) end"""
"""Makes a queue with an overdue job, and others that have just failed."""


@pytest.fixture(scope="module")
def deployed(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    """Give a deployment that is used: a queue with a job, an error, a key that expires."""
    lines = f"monitoring: {{queues: [{QUEUE}]}}\n"
    folder = tmp_path_factory.mktemp("monitored")
    with deployments.temporary_deployment(cluster, folder, lines=lines) as deployment:
        worker = pods.container("node", images.NODE, "sleep", "infinity")
        cluster.apply(pods.pod("node", worker), namespace=deployment.namespace)
        cluster.wait_ready(deployment.namespace, "node")
        script = f"(async () => {{ {ADD_A_JOB} }})()"
        deployment.kubectl("exec", "node", "--", "node", "-e", script, QUEUE)
        redis = ("exec", POD, "-c", "redis", "--", "redis-cli")
        deployment.kubectl(*redis, "set", "expires", "value", "ex", "3600")
        deployment.kubectl(*redis, "no-such-command")
        yield deployment


@pytest.fixture(scope="module")
def server(
    deployed: RunningDeployment, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prometheus]:
    """Give a Prometheus on what the operator makes of that deployment."""
    folder = tmp_path_factory.mktemp("prometheus")
    with (
        monitoring.run_operator(),
        prometheus.run_prometheus(deployed.cluster, deployed.namespace, folder, WAITS) as instance,
    ):
        processes.wait(
            "the first scrape",
            lambda: bool(instance.query("redis_up == 1")),
            seconds=SCRAPES_SECONDS,
        )
        yield instance


def test_prometheus_accepts_the_operators_rule_files(deployed, server):
    (text,) = prometheus.rules(deployed.cluster, deployed.namespace).values()
    (server.folder / "as-made.yaml").write_text(text)
    checked = promtool.run("check", "rules", "as-made.yaml", folder=server.folder)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    (written,) = deployed.get("prometheusrule", "redis")["spec"]["groups"]
    (loaded,) = server.ask("rules")["groups"]
    assert [rule["name"] for rule in loaded["rules"]] == [
        rule["alert"] for rule in written["rules"]
    ]


def test_pod_is_scraped_every_30_s_under_the_deployments_name(deployed, server):
    (up,) = server.query(f'up{{namespace="{deployed.namespace}", job="redis"}}')
    assert up["metric"]["instance"] == POD
    assert up["value"][1] == "1"
    ours = [
        target
        for target in server.ask("targets")["activeTargets"]
        if target["labels"]["job"] == "redis"
    ]
    assert [(target["health"], target["scrapeInterval"]) for target in ours] == [("up", "30s")]


def test_healthy_deployment_fires_no_alert(server):
    # How full the disk is, is this machine's matter; a job of this module waits for nobody.
    mine = {"RedisVolumeFilling", "RedisQueueNotServed", "RedisQueueBehind"}
    # The rules may have been evaluated last before the first scrape.
    processes.wait("no other alert", lambda: set(server.alerts()) <= mine, seconds=SCRAPES_SECONDS)


def test_counts_waiting_jobs_by_queue(deployed, server):
    counted = server.query(f'redis_script_values{{namespace="{deployed.namespace}"}}')
    values = {sample["metric"]["key"]: sample["value"][1] for sample in counted}
    every = {f"{kind} bull:{QUEUE}": "1" for kind in ("waiting", "untaken")}
    assert values == {QUEUE: "1", **every}


def test_every_query_of_the_dashboard_has_data(deployed, server):
    (text,) = deployed.get("configmap", "redis-dashboard")["data"].values()
    queries = {
        target["expr"].replace("$__rate_interval", INTERVAL): panel["title"]
        for panel in json.loads(text)["panels"]
        for target in panel.get("targets", ())  # a row has none
    }
    assert len(queries) > 20
    redis = ("exec", POD, "-c", "redis", "--", "redis-cli")
    deployed.kubectl(*redis, "eval", ILL_QUEUE, "0")
    try:
        for query, panel in queries.items():
            # The kubelet looks at its volumes once a minute.
            processes.wait(
                f"the panel {panel!r} has data: {query}",
                partial(server.query, query),
                seconds=SCRAPES_SECONDS,
            )
    finally:
        deployed.kubectl(*redis, "del", "bull:ill:id", "bull:ill:delayed", "bull:ill:failed")


@pytest.mark.parametrize(
    ("gone", "back"),
    [
        (
            ("scale", "statefulset/redis", "--replicas=0"),
            ("scale", "statefulset/redis", "--replicas=1"),
        ),
        (
            ("set", "image", f"pod/{POD}", f"redis-exporter={ABSENT_IMAGE}"),
            ("delete", "pod", POD, "--wait=true"),
        ),
        (
            ("set", "image", f"pod/{POD}", f"redis={ABSENT_IMAGE}"),
            ("delete", "pod", POD, "--wait=true"),
        ),
    ],
    ids=["pod", "exporter", "server"],
)
@pytest.mark.thorough
def test_redis_down_alert_is_pending_fires_and_resolves(gone, back, deployed, server):
    assert "RedisDown" not in server.alerts()
    deployed.kubectl(*gone)
    try:
        for state in ("pending", "firing"):
            processes.wait(
                f"RedisDown is {state}",
                lambda: server.alerts().get("RedisDown") == state,  # noqa: B023  within the turn
                seconds=SCRAPES_SECONDS,
            )
    finally:
        deployed.kubectl(*back)
    deployed.cluster.wait_ready(deployed.namespace, POD)
    processes.wait(
        "RedisDown is over", lambda: "RedisDown" not in server.alerts(), seconds=SCRAPES_SECONDS
    )
