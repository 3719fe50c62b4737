"""Renders the Prometheus ServiceMonitor and alerting rules."""

from collections.abc import Iterable, Iterator
from typing import Literal

from msgspec import Struct

from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, plain, pod_scripts, runbook
from sturdis.model.render.sentinel_conf import QUORUM
from sturdis.model.spec import Spec
from sturdis.text import units


def metric_selector(spec: Spec, metric: str, matchers: str = "") -> str:
    """Return the PromQL selector for a metric of the deployment's exporter.

    `matchers` adds extra label matchers, such as `err="OOM"`.
    """
    deployment = f'namespace="{spec.namespace}",job="{spec.name}"'
    return f"{metric}{{{deployment}{f',{matchers}' if matchers else ''}}}"


def volume_metric_selector(spec: Spec, metric: str) -> str:
    """Return the PromQL selector for a kubelet metric about the deployment's volumes."""
    claims = "|".join(metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec))
    equals = "=~" if metadata.is_replicated(spec) else "="
    return f'{metric}{{namespace="{spec.namespace}",persistentvolumeclaim{equals}"{claims}"}}'


def archiver_offset_selector(spec: Spec) -> str:
    """Return the selector for the backup process's replication offset.

    The backup process is the replica that announces port 0.
    """
    return metric_selector(spec, "redis_connected_slave_offset_bytes", 'slave_port="0"')


def build_waiting_jobs_query(spec: Spec) -> str:
    """Build the PromQL query for the waiting job counts from `render_queue_script`.

    Queue names come from a label, so they are never interpolated into the query.
    """
    selector = metric_selector(
        spec, "redis_script_values", f'filename!~".*{pod_scripts.ALL_QUEUES_SCRIPT_FILENAME}"'
    )
    relabeled = f'label_replace({selector}, "queue", "$1", "key", "(?s)(.*)")'
    return f"max by (namespace, job, queue) ({relabeled})"


def build_job_count_query(spec: Spec, kind: str) -> str:
    """Build the PromQL query for one kind of job count from `load_all_queues_script`."""
    selector = metric_selector(
        spec,
        "redis_script_values",
        f'filename=~".*{pod_scripts.ALL_QUEUES_SCRIPT_FILENAME}",key=~"(?s){kind} .*"',
    )
    relabeled = f'label_replace({selector}, "queue", "$1", "key", "(?s){kind} (.*)")'
    return f"max by (namespace, job, queue) ({relabeled})"


def build_runbook_link(alert: str, document: str) -> str:
    """Return the link to an alert's section in the runbook document."""
    return f"{document}#{alert.lower()}"


COUNTER_WINDOW = "10m"
"""PromQL range for counters: long enough that the alert for a single burst is noticed."""

# More restarts than this within the window count as a crash loop. With the kubelet's backoff of up
# to 5 minutes, a loop restarts about ten times, and planned work once or twice.
MAX_RESTARTS = 3
RESTART_WINDOW = "30m"

ARCHIVER_LOOKBACK_WINDOW = "1d"
"""How long the alert keeps firing after a backup process disconnects, if that process is not
defined in the config file."""

MAX_RESTORE_TEST_AGE_DAYS = 2
"""Days without a successful restore test before alerting. Allows for one failed nightly run."""

MIN_FREE_PERCENT = 20
"""Free space percentage below which RedisVolumeFilling fires. The minimum volume size (3 times
maxmemory) reaches this during a rewrite when memory is full."""


class Alert(Struct, frozen=True):
    """A Prometheus alerting rule."""

    name: str
    expr: str
    minutes: int
    """Minutes that `expr` must be true before the alert fires, or 0 to fire immediately."""
    severity: Literal["critical", "warning"]
    summary: str
    description: str

    def to_rule(self, spec: Spec) -> Manifest:
        """Return the alert as a rule for Prometheus."""
        url = spec.monitoring.runbook_url
        link = build_runbook_link(self.name, url or runbook.get_path(spec))
        return {
            "alert": self.name,
            "expr": self.expr,
            **({"for": f"{self.minutes}m"} if self.minutes else {}),
            "labels": {"severity": self.severity},
            "annotations": {
                "summary": self.summary,
                "description": self.description,
                "runbook_url" if url else "runbook": link,
            },
        }


def build_prometheus_rule(spec: Spec) -> Manifest:
    """Build the PrometheusRule containing all of the deployment's alerts."""
    rules = [alert.to_rule(spec) for alert in build_alerts(spec)]
    group = {"name": f"{spec.namespace}.{spec.name}", "rules": rules}
    return manifests.PROMETHEUS_RULE.build_manifest(
        metadata=_build_metadata(spec),
        spec={"groups": [group]},
    )


def render_runbook(deployments: Iterable[Spec]) -> dict[str, str]:
    """Return the runbook for the alerts of these deployments by file name."""
    names = {alert.name for spec in deployments for alert in build_alerts(spec)}
    return {runbook.FILENAME: runbook.render_file(names)}


def build_alerts(spec: Spec) -> Iterator[Alert]:
    """Yield the deployment's alerts.

    RedisQueueDepthHigh is only included if the config file lists queues.
    """
    for alert in _build_all_alerts(spec):
        if alert.name in plain.ALERT_NAMES or not metadata.is_plain(spec):
            yield alert


def _build_all_alerts(spec: Spec) -> Iterator[Alert]:
    deployment_name = f"{spec.namespace}/{spec.name}"
    yield from (
        _build_sentinel_alerts if metadata.is_replicated(spec) else _build_single_server_alerts
    )(spec, deployment_name)
    yield _build_restart_loop_alert(spec, deployment_name)
    yield from _build_connection_alerts(spec, deployment_name)
    yield from _build_aof_alerts(spec, deployment_name)
    yield from _build_memory_alerts(spec, deployment_name)
    yield from _build_write_error_alerts(spec, deployment_name)
    yield _build_volume_alert(spec, deployment_name)
    yield _build_backup_lag_alert(spec, deployment_name)
    if spec.archive.store and spec.archive.prove:
        yield _build_restore_test_alert(spec, deployment_name)
    yield from _build_queue_alerts(spec, deployment_name)
    yield from _build_stuck_job_alerts(spec, deployment_name)
    yield from _build_queue_coverage_alerts(spec, deployment_name)
    if spec.monitoring.queues:
        yield _build_queue_depth_alert(spec, deployment_name)


def _build_single_server_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    up, loading = (metric_selector(spec, f"redis_{item}") for item in ("up", "loading_dump_file"))
    yield Alert(
        # Drop `instance` so the alert keeps firing when an unresponsive pod is deleted.
        name="RedisDown",
        expr=f"max by (namespace, job) ({up} == 0 or {loading} == 1) or absent({up})",
        minutes=5,
        severity="critical",
        summary=f"{deployment_name} is down, or its exporter is",
        description="For 5 minutes the server has not answered, "
        "or has been loading its data. No jobs are "
        "added or processed, unless only the exporter is down.",
    )


def _build_sentinel_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    """Yield the alerts for a missing master, a missing replica, and a quorum on one node."""
    master = metric_selector(spec, "redis_instance_info", 'role="master"')
    yield Alert(
        name="RedisDown",
        expr=f"max by (namespace, job) (absent({master}))",
        minutes=1,
        severity="critical",
        summary=f"{deployment_name} has no master",
        description="For a minute no server has been master, "
        "and the sentinels have not promoted one. No jobs "
        "are added or processed, unless only the exporters are down.",
    )
    replicas = metric_selector(spec, "redis_connected_slaves")
    expected_replicas = metadata.SENTINEL_POD_COUNT - 1
    yield Alert(
        name="RedisReplicaMissing",
        expr=f"max by (namespace, job) ({replicas}) < {expected_replicas}",
        minutes=10,
        severity="warning",
        summary=f"{deployment_name} lacks a replica",
        description=f"Replicas: {{{{ $value }}}} of {expected_replicas}. Without any, "
        "the master refuses new jobs, and "
        "no failover is possible.",
    )
    up_with_node = metric_selector(spec, "redis_up", 'node!=""')
    yield Alert(
        name="RedisQuorumOnOneNode",
        expr=f"count by (namespace, job, node) ({up_with_node}) >= {QUORUM}",
        minutes=30,
        severity="warning",
        summary=f"most servers of {deployment_name} run on one node",
        description="Servers and sentinels on {{ $labels.node }}: {{ $value }} of "
        f"{metadata.SENTINEL_POD_COUNT}. If that node is lost, no server accepts writes.",
    )


def _build_restart_loop_alert(spec: Spec, deployment_name: str) -> Alert:
    runs = f"last_over_time({metric_selector(spec, 'redis_instance_info')}[{RESTART_WINDOW}])"
    labels = "namespace, job, instance" if metadata.is_replicated(spec) else "namespace, job"
    return Alert(
        name="RedisRestartLoop",
        expr=f"count by ({labels}) (count by ({labels}, run_id) ({runs})) > {MAX_RESTARTS + 1}",
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} keeps restarting",
        description=f"Server starts within {RESTART_WINDOW}: {{{{ $value }}}}. "
        "Check the server log for the cause.",
    )


def _build_connection_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    threshold = spec.monitoring.thresholds.connections
    yield Alert(
        name="RedisConnectionsHigh",
        expr=f"{metric_selector(spec, 'redis_connected_clients')} > {threshold}",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has more than {threshold} connections",
        description="Connections: {{ $value }}. "
        "A queue opens one and a worker two; a number that keeps "
        "growing is a leak.",
    )
    yield Alert(
        name="RedisConnectionsRejected",
        expr=_build_increase_query(metric_selector(spec, "redis_rejected_connections_total")),
        minutes=0,
        severity="warning",
        summary=f"{deployment_name} rejects connections",
        description="Connections rejected because of maxclients: "
        "about {{ $value | humanize }} within "
        f"{COUNTER_WINDOW}. Rejected workers process no jobs.",
    )


def _build_aof_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisAofDisabled",
        expr=f"{metric_selector(spec, 'redis_aof_enabled')} == 0",
        minutes=1,
        severity="critical",
        summary=f"the append-only file of {deployment_name} is off",
        description="appendonly was turned off. A restart loses all writes made since then.",
    )
    yield Alert(
        name="RedisAofWriteFailing",
        expr=f"{metric_selector(spec, 'redis_aof_last_write_status')} == 0",
        minutes=1,
        severity="critical",
        summary=f"{deployment_name} cannot write its append-only file and refuses writes (MISCONF)",
        description="The last write or fsync failed. "
        "The only complete copy of the data is in the server's "
        "memory: do not restart it until the runbook says so.",
    )
    yield Alert(
        name="RedisAofRewriteFailing",
        expr=f"{metric_selector(spec, 'redis_aof_last_bgrewrite_status')} == 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} cannot rewrite its append-only file",
        description="The last rewrite failed. The file grows until one succeeds "
        "or the volume is full.",
    )
    yield Alert(
        name="RedisAofFsyncDelayed",
        expr=_build_increase_query(metric_selector(spec, "redis_aof_delayed_fsync")),
        minutes=0,
        severity="warning",
        summary=f"{deployment_name} is waiting for its disk",
        description="Writes delayed by an fsync of more than 2s: "
        "about {{ $value | humanize }} within "
        f"{COUNTER_WINDOW}. A crash at such a moment loses up to 2s, "
        "or the longest fsync plus 1s.",
    )


def _build_memory_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    used, limit = (metric_selector(spec, f"redis_memory_{item}_bytes") for item in ("used", "max"))
    percent = spec.monitoring.thresholds.memory_percent
    yield Alert(
        # Division by a limit of 0 is +Inf, which is above any threshold.
        name="RedisMemoryHigh",
        expr=f"{used} / ({limit} > 0) > {percent / 100}",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} uses more than {percent}% of maxmemory",
        description="Used: {{ $value | humanizePercentage }} of maxmemory, which is "
        f"{units.format_quantity(specs.maxmemory(spec))} in sturdis.yaml. At 100%, new jobs are "
        "rejected.",
    )
    yield Alert(
        name="RedisMaxmemoryUnset",
        expr=f"{limit} == 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has no maxmemory",
        description="The server can grow until it reaches the memory limit, "
        "where the kernel kills it.",
    )
    yield Alert(
        name="RedisKeysEvicted",
        expr=_build_increase_query(metric_selector(spec, "redis_evicted_keys_total")),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} deletes keys to stay below maxmemory",
        description="Keys evicted: about {{ $value | humanize }} within "
        f"{COUNTER_WINDOW}. Jobs may be among "
        "them: maxmemory-policy is no longer noeviction.",
    )


def _build_write_error_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisOutOfMemoryErrors",
        expr=_build_new_errors_query(metric_selector(spec, "redis_errors_total", 'err="OOM"')),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} refuses writes: it is at maxmemory",
        description="OOM errors: about {{ $value | humanize }}. "
        "New jobs are lost unless the producer retries.",
    )
    if metadata.is_replicated(spec):  # after each failover clients briefly write to a replica
        return
    yield Alert(
        name="RedisReadOnlyErrors",
        expr=_build_new_errors_query(metric_selector(spec, "redis_errors_total", 'err="READONLY"')),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} refuses writes: it is a replica",
        description="READONLY errors: about {{ $value | humanize }}. "
        "The server was configured to replicate from another server.",
    )


def _build_volume_alert(spec: Spec, deployment_name: str) -> Alert:
    claim = metadata.claim_name(spec)
    if metadata.is_replicated(spec):
        claim = "{{ $labels.persistentvolumeclaim }}"
    free, size = (
        volume_metric_selector(spec, f"kubelet_volume_stats_{item}_bytes")
        for item in ("available", "capacity")
    )
    return Alert(
        name="RedisVolumeFilling",
        expr=f"{free} / {size} < {MIN_FREE_PERCENT / 100}",
        minutes=5,
        severity="warning",
        summary=f"the volume of {deployment_name} has less than {MIN_FREE_PERCENT}% free",
        description="Free: {{ $value | humanizePercentage }} of the claim "
        f"{claim}. When it is full, writes are refused.",
    )


def _build_backup_lag_alert(spec: Spec, deployment_name: str) -> Alert:
    """Return the alert for a lagging or disconnected backup process.

    A backup process is expected if `archive.store` is set, or if one was connected recently.
    """
    stored = archiver_offset_selector(spec)
    written = f"{metric_selector(spec, 'redis_master_repl_offset')} offset 1m"
    now, before = (f"max by (namespace, job) ({offset})" for offset in (stored, written))
    expected = (
        f"max by (namespace, job) ({metric_selector(spec, 'redis_up')} == 1)"
        if spec.archive.store
        else f"max by (namespace, job) (last_over_time({stored}[{ARCHIVER_LOOKBACK_WINDOW}]))"
    )
    return Alert(
        name="RedisArchiveBehind",
        expr=f"({now} < {before}) or ({expected} unless {now})",
        minutes=3,
        severity="warning",
        summary=f"the backup of {deployment_name} is falling behind",
        description="For 3 minutes the backup process has been more than a minute behind, "
        "or disconnected. Recent writes are not backed up.",
    )


def build_restore_test_age_query(spec: Spec) -> str:
    """Build the PromQL query for the age of the last successful restore test.

    Requires kube-state-metrics.
    """
    matchers = f'{{namespace="{spec.namespace}",cronjob="{metadata.restore_test_name(spec)}"}}'
    last_success = f"kube_cronjob_status_last_successful_time{matchers}"
    return (
        f"time() - max by (namespace, cronjob) ({last_success} or kube_cronjob_created{matchers})"
    )


def _build_restore_test_alert(spec: Spec, deployment_name: str) -> Alert:
    return Alert(
        name="RedisArchiveUnproven",
        expr=f"{build_restore_test_age_query(spec)} > {MAX_RESTORE_TEST_AGE_DAYS * 86_400}",
        minutes=5,
        severity="warning",
        summary=f"no restore test of {deployment_name} has passed for "
        f"{MAX_RESTORE_TEST_AGE_DAYS} days",
        description="The last restore test passed {{ $value | humanizeDuration }} ago. "
        "The backup may not be restorable.",
    )


def _build_queue_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisQueueNotServed",
        expr=f"{build_job_count_query(spec, 'untaken')} > 0",
        minutes=5,
        severity="critical",
        summary=f"jobs are waiting in a queue of {deployment_name}, but no worker takes them",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}. "
        "For 5 minutes no job of the queue was "
        "active: its workers are disconnected, or are not fetching jobs.",
    )
    yield Alert(
        name="RedisQueueBehind",
        expr=f"{build_job_count_query(spec, 'waiting')} > 0",
        minutes=60,
        severity="warning",
        summary=f"jobs have been waiting in a queue of {deployment_name} for an hour",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}. "
        "The queue was never empty for an hour: "
        "it is paused, or its workers do not keep up.",
    )
    yield Alert(
        name="RedisQueueFailing",
        expr=f"{build_job_count_query(spec, 'failing')} > 0",
        minutes=5,
        severity="warning",
        summary=f"most jobs in a queue of {deployment_name} fail",
        description="Jobs in {{ $labels.queue }} that failed permanently within 10 minutes: "
        "{{ $value }}, more "
        "than were completed.",
    )
    yield Alert(
        name="RedisDelayedJobsOverdue",
        expr=f"{build_job_count_query(spec, 'overdue')} > 0",
        minutes=5,
        severity="warning",
        summary=f"delayed jobs in a queue of {deployment_name} are overdue",
        description="Delayed jobs in {{ $labels.queue }} that were due over a minute ago: "
        "{{ $value }}. Only "
        "a running worker promotes delayed jobs.",
    )


def _build_stuck_job_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisFlowParentsStuck",
        expr=f"{build_job_count_query(spec, 'stuck')} > 0",
        minutes=5,
        severity="warning",
        summary=f"parents of flows in a queue of {deployment_name} will never run",
        description="Parents in {{ $labels.queue }} that wait for a child that has "
        "failed or is gone: at "
        "least {{ $value }}.",
    )
    yield Alert(
        name="RedisSchedulerDead",
        expr=f"{build_job_count_query(spec, 'dead')} > 0",
        minutes=5,
        severity="warning",
        summary=f"a job scheduler in a queue of {deployment_name} has stopped",
        description="Schedulers in {{ $labels.queue }} that are overdue and have no next job: "
        "{{ $value }}.",
    )


def _build_queue_coverage_alerts(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    unsearched = metric_selector(spec, "redis_script_values", 'key=~"unsearched|left out"')
    yield Alert(
        name="RedisQueuesNotWatched",
        expr=f"max by (namespace, job) ({unsearched}) > 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has too many keys or queues to check them all",
        description="Not checked: {{ $value }}. Queue alerts may not fire, except for the alert on "
        "monitoring.queues.",
    )
    yield Alert(
        name="RedisQueueDepthUnknown",
        expr=f"min by (namespace, job) ({metric_selector(spec, 'redis_script_result')}) == 0",
        minutes=5,
        severity="warning",
        summary=f"the jobs of {deployment_name} cannot be counted",
        description="A script that counts them fails, so the alerts on queues cannot fire.",
    )


def _build_queue_depth_alert(spec: Spec, deployment_name: str) -> Alert:
    threshold = spec.monitoring.thresholds.waiting_jobs
    return Alert(
        name="RedisQueueDepthHigh",
        expr=f"{build_waiting_jobs_query(spec)} > {threshold}",
        minutes=5,
        severity="warning",
        summary=f"more than {threshold} jobs are waiting in a queue of {deployment_name}",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}, "
        "including prioritized ones and those "
        "of a paused queue.",
    )


def _build_increase_query(counter: str) -> str:
    return f"increase({counter}[{COUNTER_WINDOW}]) > 0"


def _build_new_errors_query(counter: str) -> str:
    """Return a query that matches when a counter increases or first appears.

    `increase` needs two values, and so misses the first burst.
    """
    return (
        f"{_build_increase_query(counter)} or ({counter} unless {counter} offset "
        f"{COUNTER_WINDOW}) > 0"
    )


SCRAPE_INTERVAL = "30s"
"""The scrape interval, which is half of the shortest `for` duration of any alert."""

METRICS_PORT_NAME = "metrics"
"""Name of the exporter's port in the headless Service."""


def build_service_monitor(spec: Spec) -> Manifest:
    """Return the ServiceMonitor. It selects the headless Service, which includes unready pods.

    `job` is set to the deployment name and `instance` to the pod name, so that series continue when
    a pod is replaced. Replicated deployments also get a `node` label.
    """
    source_labels = {"instance": "__meta_kubernetes_pod_name"}
    if metadata.is_replicated(spec):
        source_labels["node"] = "__meta_kubernetes_pod_node_name"
    return manifests.SERVICE_MONITOR.build_manifest(
        metadata=_build_metadata(spec),
        spec={
            "selector": {"matchLabels": metadata.build_labels(spec, metadata.HEADLESS_COMPONENT)},
            "endpoints": [
                {
                    "port": METRICS_PORT_NAME,
                    "path": "/metrics",
                    "interval": SCRAPE_INTERVAL,
                    "relabelings": [
                        {"action": "replace", "targetLabel": "job", "replacement": spec.name},
                        *(
                            {"action": "replace", "sourceLabels": [source], "targetLabel": label}
                            for label, source in source_labels.items()
                        ),
                    ],
                }
            ],
        },
    )


def _build_metadata(spec: Spec) -> Manifest:
    fields = metadata.build_metadata(spec, spec.name)
    return fields | {"labels": fields["labels"] | spec.monitoring.labels}
