"""The Grafana dashboard of a deployment, as a ConfigMap for Grafana's sidecar."""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import chain

import msgspec
from msgspec import Struct

from sturdis.model import manifests
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, monitoring
from sturdis.model.render.monitoring import INTERVAL
from sturdis.model.spec import Spec

LABEL = {"grafana_dashboard": "1"}
"""Label by which the sidecar of Grafana's and Prometheus' charts finds dashboards."""

SCHEMA = 39
"""The dashboard schema version of Grafana 11, which newer versions also support."""

WIDTH, HEIGHT = 8, 7
"""Size of a panel: three fit into a row of Grafana's 24 columns."""

IN_A_ROW = 24 // WIDTH

SOURCE = {"type": "prometheus", "uid": "${datasource}"}
QUEUE = "${__field.labels.queue:percentencode}"
"""Grafana's variable for the queue of a series."""

PER_SECOND = "[$__rate_interval]"


class Panel(Struct, frozen=True):
    """One graph."""

    title: str
    unit: str
    """One of Grafana's units."""
    queries: tuple[tuple[str, str], ...]
    """The legend and the PromQL query of each series."""
    alert: str = ""
    """Name of the related alert, whose runbook the panel links to; empty for no link."""
    cause: str = ""
    """Title of another panel to link to as a possible cause; empty for no link."""
    queue: str = ""
    """The queue's part of a bull-board URL, to which each series links; empty for no link."""


def name(spec: Spec) -> str:
    """Return the name of the dashboard's ConfigMap."""
    return f"{spec.name}-dashboard"


def dashboard(spec: Spec) -> Manifest:
    """Return the ConfigMap with the dashboard."""
    encoded = msgspec.json.encode(model(spec), order="sorted")
    text = msgspec.json.format(encoded, indent=2).decode()
    return manifests.CONFIG_MAP.build_manifest(
        metadata=metadata.meta(spec, name(spec), more_labels=LABEL),
        # The sidecar copies the files of all namespaces into one folder.
        data={f"{spec.namespace}-{spec.name}.json": f"{text}\n"},
    )


def model(spec: Spec) -> Manifest:
    """Return the dashboard as Grafana's JSON."""
    qualified_name = f"{spec.namespace}/{spec.name}"
    return {
        "uid": _uid(spec),
        "title": f"Redis {qualified_name}",
        "tags": ["redis", "bullmq", metadata.MANAGER],
        "schemaVersion": SCHEMA,
        "editable": False,
        "refresh": INTERVAL,
        "time": {"from": "now-3h", "to": "now"},
        "timezone": "browser",
        "templating": {"list": [_datasource()]},
        "annotations": {"list": []},
        "panels": [*_arranged(spec)],
    }


def _uid(spec: Spec) -> str:
    digest = hashlib.sha256(f"{spec.namespace}/{spec.name}".encode()).hexdigest()
    return f"sturdis-{digest[:12]}"


def panels(spec: Spec) -> Iterator[Panel]:
    """Yield all panels in order."""
    return chain.from_iterable(_sections(spec).values())


def _sections(spec: Spec) -> Mapping[str, tuple[Panel, ...]]:
    return {
        "Server": tuple(_server(spec)),
        "Load": tuple(_load(spec)),
        "Disk": (*_append_only_file(spec), *_archive(spec)),
        "Queues": tuple(_queues(spec)),
    }


def _server(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Up",
        "short",
        (
            ("answering", monitoring.metric(spec, "redis_up")),
            ("loading its data", monitoring.metric(spec, "redis_loading_dump_file")),
        ),
    )
    uptime = monitoring.metric(spec, "redis_uptime_in_seconds")
    yield Panel("Uptime", "s", (("{{instance}}", uptime),))
    yield Panel(
        "Memory",
        "bytes",
        (
            ("used", monitoring.metric(spec, "redis_memory_used_bytes")),
            ("maxmemory", monitoring.metric(spec, "redis_memory_max_bytes")),
            ("resident", monitoring.metric(spec, "redis_memory_used_rss_bytes")),
        ),
    )


def _load(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Commands per second", "ops", (_rate(spec, "redis_commands_processed_total", "commands"),)
    )
    seconds = monitoring.metric(spec, "redis_commands_duration_seconds_total")
    yield Panel(
        "Time by command",
        "percentunit",
        (("{{cmd}}", f"topk(5, rate({seconds}{PER_SECOND}))"),),
    )
    yield Panel(
        "Connections",
        "short",
        (
            ("connected", monitoring.metric(spec, "redis_connected_clients")),
            ("blocked", monitoring.metric(spec, "redis_blocked_clients")),
            _rate(spec, "redis_rejected_connections_total", "rejected per second"),
        ),
    )
    errors = monitoring.metric(spec, "redis_errors_total")
    yield Panel("Errors per second", "ops", (("{{err}}", f"rate({errors}{PER_SECOND})"),))
    yield Panel(
        "Keys",
        "short",
        (
            ("{{db}}", f"{monitoring.metric(spec, 'redis_db_keys')} > 0"),
            ("{{db}} with an expiry", f"{monitoring.metric(spec, 'redis_db_keys_expiring')} > 0"),
            _rate(spec, "redis_evicted_keys_total", "evicted per second"),
        ),
    )
    yield Panel(
        "CPU",
        "percentunit",
        (
            _rate(spec, "redis_cpu_user_seconds_total", "server"),
            _rate(spec, "redis_cpu_sys_seconds_total", "system"),
            _rate(spec, "redis_cpu_user_children_seconds_total", "rewrites"),
        ),
    )


def _append_only_file(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Append-only file",
        "bytes",
        (
            ("size", monitoring.metric(spec, "redis_aof_current_size_bytes")),
            ("after the last rewrite", monitoring.metric(spec, "redis_aof_base_size_bytes")),
        ),
    )
    yield Panel(
        "Append-only file health: 1 is good",
        "short",
        (
            ("last write", monitoring.metric(spec, "redis_aof_last_write_status")),
            ("last rewrite", monitoring.metric(spec, "redis_aof_last_bgrewrite_status")),
            ("rewrite running", monitoring.metric(spec, "redis_aof_rewrite_in_progress")),
        ),
    )
    delayed = monitoring.metric(spec, "redis_aof_delayed_fsync")
    yield Panel(
        "Disk delays",
        "short",
        (
            ("delayed writes", f"increase({delayed}{PER_SECOND})"),
            ("pending fsyncs", monitoring.metric(spec, "redis_aof_pending_bio_fsync")),
        ),
    )
    yield Panel(
        "Volume",
        "bytes",
        (
            ("used", monitoring.of_volume(spec, "kubelet_volume_stats_used_bytes")),
            ("size", monitoring.of_volume(spec, "kubelet_volume_stats_capacity_bytes")),
        ),
    )


def _queues(spec: Spec) -> Iterator[Panel]:
    """Yield the panels with job counts: for all queues, and for those in `monitoring.queues`."""

    def queue_panel(title: str, kind: str, alert: str, cause: str) -> Panel:
        query = ("{{queue}}", monitoring.needing_attention(spec, kind))
        return Panel(
            title=title, unit="short", queries=(query,), alert=alert, cause=cause, queue=QUEUE
        )

    yield queue_panel("Waiting jobs", "waiting", "RedisQueueBehind", "CPU")
    yield queue_panel("Jobs that nobody takes", "untaken", "RedisQueueNotServed", "Connections")
    yield queue_panel(
        "Failed jobs, where most fail", "failing", "RedisQueueFailing", "Errors per second"
    )
    yield queue_panel("Overdue delayed jobs", "overdue", "RedisDelayedJobsOverdue", "Connections")
    if spec.monitoring.queues:
        waiting_query = ("{{queue}}", monitoring.waiting_jobs(spec))
        title, queue = "Waiting jobs of named queues", f"bull%3A{QUEUE}"
        yield Panel(
            title=title,
            unit="short",
            queries=(waiting_query,),
            alert="RedisQueueDepthHigh",
            cause="CPU",
            queue=queue,
        )


def _archive(spec: Spec) -> Iterator[Panel]:
    if not spec.archive.store:
        return
    master_offset = monitoring.metric(spec, "redis_master_repl_offset")
    stored = monitoring.stored_offset(spec)
    lag_query = f"max by (namespace) ({master_offset}) - max by (namespace) ({stored})"
    write_rate = f"clamp_min(max by (namespace) (rate({master_offset}{PER_SECOND})), 1)"
    alert = "RedisArchiveBehind"
    yield Panel("Not archived yet", "bytes", (("behind", lag_query),), alert)
    yield Panel(
        "Seconds not archived yet", "s", (("behind", f"({lag_query}) / {write_rate}"),), alert
    )
    if spec.archive.prove:
        age_query = ("proven", monitoring.unproven_seconds(spec))
        yield Panel("Since the archive was proven", "s", (age_query,), "RedisArchiveUnproven")


def _rate(spec: Spec, counter: str, legend: str) -> tuple[str, str]:
    return legend, f"rate({monitoring.metric(spec, counter)}{PER_SECOND})"


def _arranged(spec: Spec) -> Iterator[Manifest]:
    """Yield the panels in rows, each section below its heading."""
    sections = _sections(spec)
    titles = (panel.title for panel in panels(spec))
    ids = {title: number for number, title in enumerate((*sections, *titles), 1)}
    top = 0
    for heading, section_panels in sections.items():
        position = {"x": 0, "y": top, "w": IN_A_ROW * WIDTH, "h": 1}
        yield {
            "id": ids[heading],
            "type": "row",
            "title": heading,
            "gridPos": position,
            "panels": [],
        }
        top += 1
        for start in range(0, len(section_panels), IN_A_ROW):
            for column, panel in enumerate(section_panels[start : start + IN_A_ROW]):
                position = {"x": column * WIDTH, "y": top, "w": WIDTH, "h": HEIGHT}
                links = [*_links(spec, panel, ids)]
                yield _panel_json(spec, panel) | {
                    "id": ids[panel.title], "gridPos": position, "links": links
                }  # fmt: skip
            top += HEIGHT


def _links(spec: Spec, panel: Panel, ids: Mapping[str, int]) -> Iterator[Manifest]:
    if panel.alert and spec.monitoring.runbook_url:
        url = monitoring.runbook(panel.alert, spec.monitoring.runbook_url)
        yield {"title": f"What to do: {panel.alert}", "url": url, "targetBlank": True}
    if panel.cause:
        current_view = "${__url_time_range}&${__all_variables}"
        url = f"/d/{_uid(spec)}?viewPanel={ids[panel.cause]}&{current_view}"
        yield {"title": f"Possible cause: {panel.cause}", "url": url}


def _legend_per_pod(query: str, legend: str) -> str:
    """Prefix a legend with the pod's or claim's name, unless the query aggregates over pods."""
    if "{{instance}}" in legend or query.startswith("max by"):
        return legend
    label = "persistentvolumeclaim" if "kubelet_" in query else "instance"
    return f"{{{{{label}}}}} {legend}"


def _panel_json(spec: Spec, panel: Panel) -> Manifest:
    is_replicated = metadata.is_replicated(spec)
    defaults: Manifest = {"unit": panel.unit, "min": 0}
    if panel.queue and spec.monitoring.board.url:
        url = f"{spec.monitoring.board.url.rstrip('/')}/queue/{panel.queue}"
        defaults["links"] = [{"title": "Open the queue", "url": url, "targetBlank": True}]
    return {
        "type": "timeseries",
        "title": panel.title,
        "datasource": SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}},
        "targets": [
            {
                "refId": chr(ord("A") + position),
                "datasource": SOURCE,
                "expr": query,
                "legendFormat": _legend_per_pod(query, legend) if is_replicated else legend,
            }
            for position, (legend, query) in enumerate(panel.queries)
        ],
    }


def _datasource() -> Manifest:
    return {
        "name": "datasource",
        "label": "Prometheus",
        "type": "datasource",
        "query": "prometheus",
        "current": {},
        "hide": 0,
    }
