"""The alerts as Prometheus runs them: each fires when it should, and no other does."""

from collections.abc import Sequence
from pathlib import Path

import pytest
import yaml

from sturdis.access.metrics.samples import QUEUE_METRICS
from sturdis.model.render import dashboard, monitoring
from sturdis.model.spec import Monitoring, Spec, Thresholds, Tools
from sturdis.model.spec.archive import Archive
from tests import tiers
from tests.support import alert_cases, promtool, queries
from tests.support.alert_cases import CASES, HEALTHY, SPEC, Case
from tests.support.promtool import AlertTestCase

pytestmark = pytest.mark.tier("promtool")


def get_rule_groups(spec):
    return monitoring.build_prometheus_rule(spec)["spec"]["groups"]


def get_alert_labels(alert, spec, queue="mails"):
    """Give the labels of an alert that `promtool.FIRING` keeps."""
    job = "kubelet" if alert == "RedisVolumeFilling" else spec.name
    of_queue = {"queue": queue} if alert == "RedisQueueDepthHigh" else {}
    if alert in alert_cases.DISCOVERED_QUEUE_ALERTS:
        of_queue = {"queue": "bull:mails"}
    return {"namespace": spec.namespace, "job": job, **of_queue}


def assert_cases_fire(cases: Sequence[Case], folder: Path) -> None:
    odd = alert_cases.QUEUES[1]
    trials = [
        AlertTestCase(
            promtool.add_deployment_labels(SPEC, {**HEALTHY, **case.series}),
            case.minute,
            {alert: get_alert_labels(alert, SPEC, odd) for alert in case.alerts},
            case.name,
        )
        for case in cases
    ]
    promtool.assert_fires(get_rule_groups(SPEC), trials, folder)


@pytest.mark.slow
def test_only_the_expected_alert_fires(tmp_path):
    assert_cases_fire(CASES, tmp_path)


@pytest.mark.slow
def test_reports_failing_case(tmp_path):
    wrong = Case("wrong", {}, 10, ("RedisDown",))
    with pytest.raises(AssertionError, match=r"^\{'wrong': .*RedisDown"):
        assert_cases_fire([*CASES[:2], wrong], tmp_path)


def test_thresholds_come_from_the_config(tmp_path):
    thresholds = Thresholds(connections=7, memory_percent=57, waiting_jobs=4)
    spec = Spec(monitoring=Monitoring(queues=alert_cases.QUEUES, thresholds=thresholds))
    above = {"redis_memory_used_bytes": "571x200"}
    at_threshold = {
        "redis_connected_clients": "7x200",
        "redis_memory_used_bytes": "570x200",
        'redis_script_values{key="mails"}': "4x200",
    }
    names = ("RedisConnectionsHigh", "RedisMemoryHigh", "RedisQueueDepthHigh")
    expected = {alert: get_alert_labels(alert, spec) for alert in names}
    trials = [
        AlertTestCase(promtool.add_deployment_labels(spec, HEALTHY | series), 6, fired)
        for series, fired in ((above, expected), (at_threshold, {}))
    ]
    promtool.assert_fires(get_rule_groups(spec), trials, tmp_path)


@pytest.mark.slow
def test_alerts_on_missing_master_or_member(tmp_path):
    spec = Spec(topology="sentinel")
    healthy = {key: value for key, value in HEALTHY.items() if "run_id" not in key}
    master = {'redis_instance_info{role="master",run_id="a"}': "1x200"}
    replica = {'redis_instance_info{role="slave",run_id="a"}': "1x200"}
    two_replicas = {"redis_connected_slaves": "2x200"}
    one_replica = {"redis_connected_slaves": "1x200"}
    cases = (
        (
            "a failover refuses some writes",
            master | two_replicas | alert_cases.errors("READONLY", "0 9x99"),
            "",
        ),
        ("a server is lost", master | one_replica, "RedisReplicaMissing"),
        ("nobody is master", replica | two_replicas, "RedisDown"),
    )
    trials = [
        AlertTestCase(
            promtool.add_deployment_labels(spec, healthy | series),
            12,
            {alert: get_alert_labels(alert, spec)} if alert else {},
            name,
        )
        for name, series, alert in cases
    ]
    promtool.assert_fires(get_rule_groups(spec), trials, tmp_path)


def test_alerts_on_quorum_on_one_node(tmp_path):
    spec = Spec(topology="sentinel")
    alert = "RedisQuorumOnOneNode"
    (group,) = get_rule_groups(spec)
    rules = [rule for rule in group["rules"] if rule["alert"] == alert]
    trials = []
    for nodes, fired in (("abc", {}), ("aba", {alert: get_alert_labels(alert, spec)})):
        up = (f'redis_up{{instance="redis-{n}",node="{node}"}}' for n, node in enumerate(nodes))
        trials.append(
            AlertTestCase(
                promtool.add_deployment_labels(spec, dict.fromkeys(up, "1x200")), 32, fired
            )
        )
    promtool.assert_fires([group | {"rules": rules}], trials, tmp_path)


ARCHIVED = Spec(archive=Archive(store="s3://jobs/redis"), tools=Tools(image="sturdis:1"))


@pytest.mark.slow
def test_alerts_on_backup_untested_for_two_days(tmp_path):
    (group,) = get_rule_groups(ARCHIVED)
    rules = [rule for rule in group["rules"] if rule["alert"] == "RedisArchiveUnproven"]
    created = {'kube_cronjob_created{cronjob="redis-proof"}': "0x6200"}
    proven = {'kube_cronjob_status_last_successful_time{cronjob="redis-proof"}': "9000x6200"}
    unproven = {"RedisArchiveUnproven": {"namespace": "redis"}}
    two_days = 2 * 24 * 60
    trials = [
        AlertTestCase(
            promtool.add_deployment_labels(ARCHIVED, created | series), two_days + minute, fired
        )
        for series, minute, fired in (
            ({}, 4, {}),
            ({}, 7, unproven),
            (proven, 7, {}),
            (proven, 157, unproven),
        )
    ]
    promtool.assert_fires([{**group, "rules": rules}], trials, tmp_path)


def test_alerts_on_never_backed_up_server(tmp_path):
    spec = ARCHIVED
    behind = {"RedisArchiveBehind": get_alert_labels("RedisArchiveBehind", spec)}
    trials = [
        AlertTestCase(promtool.add_deployment_labels(spec, HEALTHY | series), 6, fired)
        for series, fired in (({}, behind), ({alert_cases.ARCHIVER: "100x200"}, {}))
    ]
    promtool.assert_fires(get_rule_groups(spec), trials, tmp_path)


BROKEN = {
    "redis_up": "0x200",
    "redis_connected_clients": "5000x200",
    "redis_aof_enabled": "0x200",
    "redis_aof_last_write_status": "0x200",
    "redis_aof_last_bgrewrite_status": "0x200",
    "redis_memory_used_bytes": "999x200",
    "redis_rejected_connections_total": "0+1x200",
    "redis_aof_delayed_fsync": "0+1x200",
    "redis_evicted_keys_total": "0+1x200",
    'redis_errors_total{err="OOM"}': "0+1x200",
    'redis_errors_total{err="READONLY"}': "0+1x200",
    'redis_script_values{key="mails"}': "5000x200",
    "redis_script_result": "0x200",
    "kubelet_volume_stats_available_bytes": "1x200",
    **alert_cases.runs(5, 10),
    **alert_cases.every("untaken", "5x200"),
    **alert_cases.every("waiting", "5x200"),
    **alert_cases.every("failing", "50x200"),
    **alert_cases.every("overdue", "5x200"),
    **alert_cases.every("stuck", "5x200"),
    **alert_cases.every("dead", "5x200"),
    f'redis_script_values{{{alert_cases.EVERY},key="unsearched"}}': "300000x200",
    alert_cases.ARCHIVER: "100x200",
    alert_cases.WRITTEN: "100+50x200",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [
        Spec(namespace="other", monitoring=SPEC.monitoring),
        Spec(name="cache", monitoring=SPEC.monitoring),
    ],
    ids=["in-another-namespace", "beside-it"],
)
def test_two_deployments_in_one_prometheus_do_not_mix(other, tmp_path):
    series = promtool.add_deployment_labels(SPEC, HEALTHY) | promtool.add_deployment_labels(
        other, HEALTHY | BROKEN
    )
    later = {"RedisMaxmemoryUnset", "RedisQueueBehind"}
    every = {alert.name for alert in monitoring.build_alerts(other)} - later
    expected = {alert: get_alert_labels(alert, other) for alert in every}
    groups = [*get_rule_groups(SPEC), *get_rule_groups(other)]
    gone = promtool.add_deployment_labels(SPEC, HEALTHY)
    down = {"RedisDown": get_alert_labels("RedisDown", other)}
    trials = [AlertTestCase(series, 27, expected), AlertTestCase(gone, 27, down)]
    promtool.assert_fires(groups, trials, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("spec", [Spec(), SPEC], ids=["defaults", "with-queues"])
def test_rules_pass_promtool_check(spec, tmp_path):
    rules = [alert.to_rule(spec) for alert in monitoring.build_alerts(spec)]
    assert promtool.check(rules, tmp_path) == ""
    assert "parse error" in promtool.check([rules[0] | {"expr": "redis_up =="}], tmp_path)
    broken = rules[0] | {"annotations": {"summary": "{{ $valve }}"}}
    assert "undefined variable" in promtool.check([broken], tmp_path)


def test_promtool_reads_every_query_of_the_dashboard(tmp_path):
    panels = (*dashboard.iter_panels(SPEC), *dashboard.iter_panels(ARCHIVED))
    queries = [query for panel in panels for _legend, query in panel.queries]
    rules = [
        {"record": f"test:{number}", "expr": query.replace("$__rate_interval", "2m")}
        for number, query in enumerate(queries)
    ]
    assert len(rules) > 20
    assert promtool.check(rules, tmp_path) == ""


def make_local_series(**series: str) -> dict[str, str]:
    """Give series as `up` has them of a queue, where these are not those of a healthy one."""
    healthy = {
        'bullmq_job_count{state="waiting"}': "0x200",
        'bullmq_job_count{state="active"}': "0x200",
        "bullmq_queue_paused": "0x200",
        "bullmq_oldest_waiting_job_age_seconds": "9x200",
        "bullmq_overdue_delayed_jobs": "0x200",
        'bullmq_recent_jobs{state="failed"}': "9x200",
        'bullmq_recent_jobs{state="completed"}': "20x200",
    }
    target = {"job": "up", "prefix": "bull", "queue": "mails"}
    return {
        promtool.add_labels(name, target): values for name, values in (healthy | series).items()
    }


WAITING = {'bullmq_job_count{state="waiting"}': "5x200"}
UP_CASES: tuple[tuple[dict[str, str], str | None], ...] = (
    ({}, None),
    (WAITING, "RedisQueueNotServed"),
    (WAITING | {'bullmq_job_count{state="active"}': "1x200"}, None),
    (WAITING | {"bullmq_queue_paused": "1x200"}, None),
    ({"bullmq_oldest_waiting_job_age_seconds": "4000x200"}, "RedisQueueBehind"),
    ({"bullmq_overdue_delayed_jobs": "1x200"}, "RedisDelayedJobsOverdue"),
    ({"bullmq_stuck_parents": "1x200"}, "RedisFlowParentsStuck"),
    ({"bullmq_dead_schedulers": "1x200"}, "RedisSchedulerDead"),
    ({'bullmq_recent_jobs{state="failed"}': "21x200"}, "RedisQueueFailing"),
    ({'bullmq_recent_jobs{state="failed"}': "20x200"}, None),
)


@pytest.mark.slow
def test_example_rules_for_up_fire(tmp_path):
    groups = yaml.safe_load((tiers.ROOT / "examples/queue-alerts.yaml").read_text())["groups"]
    assert promtool.check(groups[0]["rules"], tmp_path) == ""
    labels = {"job": "up", "queue": "mails"}
    trials = [
        AlertTestCase(make_local_series(**series), 6, {alert: labels} if alert else {})
        for series, alert in UP_CASES
    ]
    promtool.assert_fires(groups, trials, tmp_path)
    queried = queries.extract_metrics(*(f"{rule['expr']}" for rule in groups[0]["rules"]))
    assert queried <= {metric.name for metric in QUEUE_METRICS}
