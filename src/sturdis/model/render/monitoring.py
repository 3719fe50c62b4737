"""The ServiceMonitor and the alerts for Prometheus."""

from collections.abc import Iterator
from typing import Literal

from msgspec import Struct

from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, plain, pod_scripts
from sturdis.model.render.sentinel_conf import QUORUM
from sturdis.model.spec import Spec
from sturdis.text import units


def metric(spec: Spec, metric: str, matchers: str = "") -> str:
    """Return the PromQL selector for a metric of the deployment's exporter.

    `matchers` adds extra label matchers, such as `err="OOM"`.
    """
    deployment = f'namespace="{spec.namespace}",job="{spec.name}"'
    return f"{metric}{{{deployment}{f',{matchers}' if matchers else ''}}}"


def of_volume(spec: Spec, metric: str) -> str:
    """Return the PromQL selector for a kubelet metric about the deployment's volumes."""
    claims = "|".join(metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec))
    equals = "=~" if metadata.is_replicated(spec) else "="
    return f'{metric}{{namespace="{spec.namespace}",persistentvolumeclaim{equals}"{claims}"}}'


def stored_offset(spec: Spec) -> str:
    """Return the selector for the backup process's replication offset.

    The backup process is the replica that announces port 0.
    """
    return metric(spec, "redis_connected_slave_offset_bytes", 'slave_port="0"')


def waiting_jobs(spec: Spec) -> str:
    """Return the query for the waiting jobs by queue, as `queue_script` counts them.

    The queue's name comes from a label, so that no name is ever part of a query.
    """
    selector = metric(spec, "redis_script_values", f'filename!~".*{pod_scripts.EVERY_QUEUE}"')
    relabeled = f'label_replace({selector}, "queue", "$1", "key", "(?s)(.*)")'
    return f"max by (namespace, job, queue) ({relabeled})"


def needing_attention(spec: Spec, kind: str) -> str:
    """Return the query for jobs of one kind by queue, as `every_queue_script` counts them."""
    selector = metric(
        spec,
        "redis_script_values",
        f'filename=~".*{pod_scripts.EVERY_QUEUE}",key=~"(?s){kind} .*"',
    )
    relabeled = f'label_replace({selector}, "queue", "$1", "key", "(?s){kind} (.*)")'
    return f"max by (namespace, job, queue) ({relabeled})"


RUNBOOKS = "docs/operations.md"
"""Document with a section for each alert."""


def runbook(alert: str, document: str) -> str:
    """Return the link to an alert's section in the runbook document."""
    return f"{document}#{alert.lower()}"


WINDOW = "10m"
"""PromQL range for counters: long enough that the alert for a single burst is noticed."""

RESTARTS, RESTART_WINDOW = 3, "30m"
"""More restarts than this within the window count as a crash loop. With the kubelet's backoff of up
to 5 minutes, a loop restarts about ten times, and planned work once or twice."""

ARCHIVED_WINDOW = "1d"
"""How long the alert keeps firing after a backup process disconnects, if that process is not
defined in the config file."""

UNPROVEN_DAYS = 2
"""Days without a successful test restore before the alert fires; one failed night is tolerated."""

FREE_PERCENT = 20
"""Free space below which RedisVolumeFilling fires, in per cent. The smallest allowed volume, 3
times maxmemory, reaches it during a rewrite at full memory."""


class Alert(Struct, frozen=True):
    """A Prometheus alerting rule."""

    name: str
    expr: str
    minutes: int
    """Minutes for which `expr` must hold; 0 fires at once."""
    severity: Literal["critical", "warning"]
    summary: str
    description: str

    def to_rule(self, runbooks: str | None = None) -> Manifest:
        """Return the alert as a rule for Prometheus.

        Args:
            runbooks: URL of the runbook document; None names its path in the repository.
        """
        link = {"runbook_url" if runbooks else "runbook": runbook(self.name, runbooks or RUNBOOKS)}
        return {
            "alert": self.name,
            "expr": self.expr,
            **({"for": f"{self.minutes}m"} if self.minutes else {}),
            "labels": {"severity": self.severity},
            "annotations": {
                "summary": self.summary,
                "description": self.description,
                **link,
            },
        }


def prometheus_rule(spec: Spec) -> Manifest:
    """Return the PrometheusRule with all alerts of the deployment."""
    rules = [alert.to_rule(spec.monitoring.runbook_url) for alert in alerts(spec)]
    group = {"name": f"{spec.namespace}.{spec.name}", "rules": rules}
    return manifests.PROMETHEUS_RULE.build_manifest(
        metadata=metadata.meta(spec, spec.name),
        spec={"groups": [group]},
    )


def alerts(spec: Spec) -> Iterator[Alert]:
    """Yield the deployment's alerts.

    RedisQueueDepthHigh is only included if the config file lists queues.
    """
    for alert in _all_alerts(spec):
        if alert.name in plain.ALERTS or not metadata.is_plain(spec):
            yield alert


def _all_alerts(spec: Spec) -> Iterator[Alert]:
    deployment_name = f"{spec.namespace}/{spec.name}"
    yield from (_sentinel_availability if metadata.is_replicated(spec) else _single_availability)(
        spec, deployment_name
    )
    yield _restart_loop(spec, deployment_name)
    yield from _connections(spec, deployment_name)
    yield from _append_only_file(spec, deployment_name)
    yield from _memory(spec, deployment_name)
    yield from _refusals(spec, deployment_name)
    yield _volume(spec, deployment_name)
    yield _archive(spec, deployment_name)
    if spec.archive.store and spec.archive.prove:
        yield _unproven(spec, deployment_name)
    yield from _every_queue(spec, deployment_name)
    yield from _stopped_work(spec, deployment_name)
    yield from _uncounted_queues(spec, deployment_name)
    if spec.monitoring.queues:
        yield _named_queues(spec, deployment_name)


def _single_availability(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    up, loading = (metric(spec, f"redis_{item}") for item in ("up", "loading_dump_file"))
    yield Alert(
        # Drop `instance` so the alert keeps firing when an unresponsive pod is deleted.
        name="RedisDown",
        expr=f"max by (namespace, job) ({up} == 0 or {loading} == 1) or absent({up})",
        minutes=5,
        severity="critical",
        summary=f"{deployment_name} is down, or its exporter is",
        description="For 5 minutes the server has not answered, or has been loading its data. No jobs are "
        "added or processed, unless only the exporter is down.",
    )


def _sentinel_availability(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    """Yield the alerts for a missing master, a missing replica, and a quorum on one node."""
    master = metric(spec, "redis_instance_info", 'role="master"')
    yield Alert(
        name="RedisDown",
        expr=f"max by (namespace, job) (absent({master}))",
        minutes=1,
        severity="critical",
        summary=f"{deployment_name} has no master",
        description="For a minute no server has been master, and the sentinels have not promoted one. No jobs "
        "are added or processed, unless only the exporters are down.",
    )
    replicas, expected_replicas = metric(spec, "redis_connected_slaves"), metadata.SERVERS - 1
    yield Alert(
        name="RedisReplicaMissing",
        expr=f"max by (namespace, job) ({replicas}) < {expected_replicas}",
        minutes=10,
        severity="warning",
        summary=f"{deployment_name} lacks a replica",
        description=f"Replicas: {{{{ $value }}}} of {expected_replicas}. Without any, the master refuses new jobs, and "
        "nobody replaces it when it fails.",
    )
    up_with_node = metric(spec, "redis_up", 'node!=""')
    yield Alert(
        name="RedisQuorumOnOneNode",
        expr=f"count by (namespace, job, node) ({up_with_node}) >= {QUORUM}",
        minutes=30,
        severity="warning",
        summary=f"most servers of {deployment_name} run on one node",
        description="Servers and sentinels on {{ $labels.node }}: {{ $value }} of "
        f"{metadata.SERVERS}. If that node is lost, no server accepts writes.",
    )


def _restart_loop(spec: Spec, deployment_name: str) -> Alert:
    runs = f"last_over_time({metric(spec, 'redis_instance_info')}[{RESTART_WINDOW}])"
    labels = "namespace, job, instance" if metadata.is_replicated(spec) else "namespace, job"
    return Alert(
        name="RedisRestartLoop",
        expr=f"count by ({labels}) (count by ({labels}, run_id) ({runs})) > {RESTARTS + 1}",
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} keeps restarting",
        description=f"Runs of the server within {RESTART_WINDOW}: {{{{ $value }}}}. "
        "The cause will not go away by itself.",
    )


def _connections(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    threshold = spec.monitoring.thresholds.connections
    yield Alert(
        name="RedisConnectionsHigh",
        expr=f"{metric(spec, 'redis_connected_clients')} > {threshold}",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has more than {threshold} connections",
        description="Connections: {{ $value }}. A queue opens one and a worker two; a number that keeps "
        "growing is a leak.",
    )
    yield Alert(
        name="RedisConnectionsRejected",
        expr=_rises(metric(spec, "redis_rejected_connections_total")),
        minutes=0,
        severity="warning",
        summary=f"{deployment_name} rejects connections",
        description="Connections rejected because of maxclients: about {{ $value | humanize }} within "
        f"{WINDOW}. Rejected workers process no jobs.",
    )


def _append_only_file(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisAofDisabled",
        expr=f"{metric(spec, 'redis_aof_enabled')} == 0",
        minutes=1,
        severity="critical",
        summary=f"the append-only file of {deployment_name} is off",
        description="Somebody switched appendonly off: a restart loses every write since.",
    )
    yield Alert(
        name="RedisAofWriteFailing",
        expr=f"{metric(spec, 'redis_aof_last_write_status')} == 0",
        minutes=1,
        severity="critical",
        summary=f"{deployment_name} cannot write its append-only file and refuses writes (MISCONF)",
        description="The last write or fsync failed. The only complete copy of the data is in the server's "
        "memory: do not restart it until the runbook says so.",
    )
    yield Alert(
        name="RedisAofRewriteFailing",
        expr=f"{metric(spec, 'redis_aof_last_bgrewrite_status')} == 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} cannot rewrite its append-only file",
        description="The last rewrite failed. The file grows until one succeeds or the volume is full.",
    )
    yield Alert(
        name="RedisAofFsyncDelayed",
        expr=_rises(metric(spec, "redis_aof_delayed_fsync")),
        minutes=0,
        severity="warning",
        summary=f"{deployment_name} is waiting for its disk",
        description="Writes delayed by an fsync of more than 2 s: about {{ $value | humanize }} within "
        f"{WINDOW}. A crash at such a moment loses up to 2 s, or the longest fsync plus 1 s.",
    )


def _memory(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    used, limit = (metric(spec, f"redis_memory_{item}_bytes") for item in ("used", "max"))
    percent = spec.monitoring.thresholds.memory_percent
    yield Alert(
        # Division by a limit of 0 is +Inf, which is above any threshold.
        name="RedisMemoryHigh",
        expr=f"{used} / ({limit} > 0) > {percent / 100}",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} uses more than {percent} % of maxmemory",
        description="Used: {{ $value | humanizePercentage }} of maxmemory, which is "
        f"{units.rounded_quantity(specs.maxmemory(spec))} in the spec. At 100 % every new job is "
        "refused.",
    )
    yield Alert(
        name="RedisMaxmemoryUnset",
        expr=f"{limit} == 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has no maxmemory",
        description="The server can grow until it reaches the memory limit, where the kernel kills it.",
    )
    yield Alert(
        name="RedisKeysEvicted",
        expr=_rises(metric(spec, "redis_evicted_keys_total")),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} deletes keys to stay below maxmemory",
        description="Keys evicted: about {{ $value | humanize }} within "
        f"{WINDOW}. Jobs may be among "
        "them: maxmemory-policy is no longer noeviction.",
    )


def _refusals(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisOutOfMemoryErrors",
        expr=_appears(metric(spec, "redis_errors_total", 'err="OOM"')),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} refuses writes: it is at maxmemory",
        description="OOM errors: about {{ $value | humanize }}. New jobs are lost unless the producer retries.",
    )
    if metadata.is_replicated(spec):  # after each failover clients briefly write to a replica
        return
    yield Alert(
        name="RedisReadOnlyErrors",
        expr=_appears(metric(spec, "redis_errors_total", 'err="READONLY"')),
        minutes=0,
        severity="critical",
        summary=f"{deployment_name} refuses writes: it is a replica",
        description="READONLY errors: about {{ $value | humanize }}. Somebody made it follow another server.",
    )


def _volume(spec: Spec, deployment_name: str) -> Alert:
    claim = metadata.claim_name(spec)
    if metadata.is_replicated(spec):
        claim = "{{ $labels.persistentvolumeclaim }}"
    free, size = (
        of_volume(spec, f"kubelet_volume_stats_{item}_bytes") for item in ("available", "capacity")
    )
    return Alert(
        name="RedisVolumeFilling",
        expr=f"{free} / {size} < {FREE_PERCENT / 100}",
        minutes=5,
        severity="warning",
        summary=f"the volume of {deployment_name} has less than {FREE_PERCENT} % free",
        description="Free: {{ $value | humanizePercentage }} of the claim "
        f"{claim}. When it is full, writes are refused.",
    )


def _archive(spec: Spec, deployment_name: str) -> Alert:
    """Return the alert for a lagging or disconnected backup process.

    A backup process is expected if `archive.store` is set, or if one was connected recently.
    """
    stored = stored_offset(spec)
    written = f"{metric(spec, 'redis_master_repl_offset')} offset 1m"
    now, before = (f"max by (namespace, job) ({offset})" for offset in (stored, written))
    expected = (
        f"max by (namespace, job) ({metric(spec, 'redis_up')} == 1)"
        if spec.archive.store
        else f"max by (namespace, job) (last_over_time({stored}[{ARCHIVED_WINDOW}]))"
    )
    return Alert(
        name="RedisArchiveBehind",
        expr=f"({now} < {before}) or ({expected} unless {now})",
        minutes=3,
        severity="warning",
        summary=f"the archive of {deployment_name} does not get what the server writes",
        description="For 3 minutes the archiver has been more than a minute behind, or gone. What was written "
        "since is only on the server.",
    )


def unproven_seconds(spec: Spec) -> str:
    """Return PromQL for the age of the last successful test restore; needs kube-state-metrics."""
    matchers = f'{{namespace="{spec.namespace}",cronjob="{metadata.proof_name(spec)}"}}'
    last_success = f"kube_cronjob_status_last_successful_time{matchers}"
    return (
        f"time() - max by (namespace, cronjob) ({last_success} or kube_cronjob_created{matchers})"
    )


def _unproven(spec: Spec, deployment_name: str) -> Alert:
    return Alert(
        name="RedisArchiveUnproven",
        expr=f"{unproven_seconds(spec)} > {UNPROVEN_DAYS * 86_400}",
        minutes=5,
        severity="warning",
        summary=f"no restore of {deployment_name} has been proven for {UNPROVEN_DAYS} days",
        description="Last proven {{ $value | humanizeDuration }} ago. Whether the archive could be restored is "
        "not known.",
    )


def _every_queue(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisQueueNotServed",
        expr=f"{needing_attention(spec, 'untaken')} > 0",
        minutes=5,
        severity="critical",
        summary=f"jobs are waiting in a queue of {deployment_name}, and nobody takes them",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}. For 5 minutes no job of the queue was "
        "active: its workers are gone, or run without fetching.",
    )
    yield Alert(
        name="RedisQueueBehind",
        expr=f"{needing_attention(spec, 'waiting')} > 0",
        minutes=60,
        severity="warning",
        summary=f"jobs have been waiting in a queue of {deployment_name} for an hour",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}. The queue was never empty for an hour: "
        "it is paused, or its workers do not keep up.",
    )
    yield Alert(
        name="RedisQueueFailing",
        expr=f"{needing_attention(spec, 'failing')} > 0",
        minutes=5,
        severity="warning",
        summary=f"most jobs in a queue of {deployment_name} fail",
        description="Jobs of {{ $labels.queue }} that failed for good within 10 minutes: {{ $value }}, more "
        "than were completed.",
    )
    yield Alert(
        name="RedisDelayedJobsOverdue",
        expr=f"{needing_attention(spec, 'overdue')} > 0",
        minutes=5,
        severity="warning",
        summary=f"delayed jobs in a queue of {deployment_name} are overdue",
        description="Delayed jobs of {{ $labels.queue }} that were due over a minute ago: {{ $value }}. Only "
        "its workers move them on.",
    )


def _stopped_work(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    yield Alert(
        name="RedisFlowParentsStuck",
        expr=f"{needing_attention(spec, 'stuck')} > 0",
        minutes=5,
        severity="warning",
        summary=f"parents of flows in a queue of {deployment_name} will never run",
        description="Parents in {{ $labels.queue }} that wait for a child that has failed or is gone: at "
        "least {{ $value }}.",
    )
    yield Alert(
        name="RedisSchedulerDead",
        expr=f"{needing_attention(spec, 'dead')} > 0",
        minutes=5,
        severity="warning",
        summary=f"a job scheduler in a queue of {deployment_name} has stopped",
        description="Schedulers of {{ $labels.queue }} that are overdue and have no next job: {{ $value }}.",
    )


def _uncounted_queues(spec: Spec, deployment_name: str) -> Iterator[Alert]:
    unsearched = metric(spec, "redis_script_values", 'key=~"unsearched|left out"')
    yield Alert(
        name="RedisQueuesNotWatched",
        expr=f"max by (namespace, job) ({unsearched}) > 0",
        minutes=5,
        severity="warning",
        summary=f"{deployment_name} has too many keys or queues to look at all of them",
        description="Not looked at: {{ $value }}. The alerts on every queue may not fire; that on "
        "monitoring.queues does.",
    )
    yield Alert(
        name="RedisQueueDepthUnknown",
        expr=f"min by (namespace, job) ({metric(spec, 'redis_script_result')}) == 0",
        minutes=5,
        severity="warning",
        summary=f"the jobs of {deployment_name} cannot be counted",
        description="A script that counts them fails, so the alerts on queues cannot fire.",
    )


def _named_queues(spec: Spec, deployment_name: str) -> Alert:
    threshold = spec.monitoring.thresholds.waiting_jobs
    return Alert(
        name="RedisQueueDepthHigh",
        expr=f"{waiting_jobs(spec)} > {threshold}",
        minutes=5,
        severity="warning",
        summary=f"more than {threshold} jobs are waiting in a queue of {deployment_name}",
        description="Jobs waiting in {{ $labels.queue }}: {{ $value }}, including prioritized ones and those "
        "of a paused queue.",
    )


def _rises(counter: str) -> str:
    return f"increase({counter}[{WINDOW}]) > 0"


def _appears(counter: str) -> str:
    """Return a query that matches when a counter increases or first appears.

    `increase` needs two values, and so misses the first burst.
    """
    return f"{_rises(counter)} or ({counter} unless {counter} offset {WINDOW}) > 0"


INTERVAL = "30s"
"""The scrape interval, which is half of the shortest `for` duration of any alert."""

PORT = "metrics"
"""Name of the exporter's port in the headless Service."""


def service_monitor(spec: Spec) -> Manifest:
    """Return the ServiceMonitor. It selects the headless Service, which includes unready pods.

    `job` is set to the deployment name and `instance` to the pod name, so that series continue when
    a pod is replaced. Replicated deployments also get a `node` label.
    """
    source_labels = {"instance": "__meta_kubernetes_pod_name"}
    if metadata.is_replicated(spec):
        source_labels["node"] = "__meta_kubernetes_pod_node_name"
    return manifests.SERVICE_MONITOR.build_manifest(
        metadata=metadata.meta(spec, spec.name),
        spec={
            "selector": {"matchLabels": metadata.labels(spec, metadata.HEADLESS)},
            "endpoints": [
                {
                    "port": PORT,
                    "path": "/metrics",
                    "interval": INTERVAL,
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
