"""Renders a deployment's Grafana dashboard as a ConfigMap for the Grafana sidecar."""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import chain

import msgspec
from msgspec import Struct

from sturdis.model import manifests
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, monitoring
from sturdis.model.render.monitoring import SCRAPE_INTERVAL
from sturdis.model.spec import Spec

SIDECAR_LABEL = {"grafana_dashboard": "1"}
"""The label that the sidecar in the Grafana and Prometheus charts uses to discover dashboards."""

SCHEMA_VERSION = 39
"""The dashboard schema version of Grafana 11, which newer versions also support."""

# Size of a panel: three fit into a row of Grafana's 24 columns.
PANEL_WIDTH = 8
PANEL_HEIGHT = 7

PANELS_PER_ROW = 24 // PANEL_WIDTH

DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
QUEUE_VARIABLE = "${__field.labels.queue:percentencode}"
"""Grafana variable that expands to the queue name of a series."""

RATE_INTERVAL = "[$__rate_interval]"


class Panel(Struct, frozen=True):
    """A Grafana graph panel."""

    title: str
    unit: str
    """A Grafana unit identifier."""
    queries: tuple[tuple[str, str], ...]
    """The legend and the PromQL query of each series."""
    alert: str = ""
    """Name of the alert whose runbook the panel links to, if any."""
    cause: str = ""
    """Title of a panel to link to as a possible cause, if any."""
    queue: str = ""
    """The queue segment of the bull-board URL that each series links to, if any."""


def config_map_name(spec: Spec) -> str:
    """Return the name of the dashboard's ConfigMap."""
    return f"{spec.name}-dashboard"


def build_config_map(spec: Spec) -> Manifest:
    """Build the ConfigMap that contains the dashboard."""
    encoded = msgspec.json.encode(build_dashboard_json(spec), order="sorted")
    text = msgspec.json.format(encoded, indent=2).decode()
    return manifests.CONFIG_MAP.build_manifest(
        metadata=metadata.build_metadata(spec, config_map_name(spec), more_labels=SIDECAR_LABEL),
        # The sidecar copies the files of all namespaces into one folder.
        data={f"{spec.namespace}-{spec.name}.json": f"{text}\n"},
    )


def build_dashboard_json(spec: Spec) -> Manifest:
    """Build the Grafana dashboard JSON model."""
    qualified_name = f"{spec.namespace}/{spec.name}"
    return {
        "uid": compute_uid(spec),
        "title": f"Redis {qualified_name}",
        "tags": ["redis", "bullmq", metadata.FIELD_MANAGER],
        "schemaVersion": SCHEMA_VERSION,
        "editable": False,
        "refresh": SCRAPE_INTERVAL,
        "time": {"from": "now-3h", "to": "now"},
        "timezone": "browser",
        "templating": {"list": [_build_datasource_variable()]},
        "annotations": {"list": []},
        "panels": [*_arrange_panels(spec)],
    }


def compute_uid(spec: Spec) -> str:
    """Return the dashboard's ID in Grafana. The Helm chart computes it too."""
    digest = hashlib.sha256(f"{spec.namespace}/{spec.name}".encode()).hexdigest()
    return f"sturdis-{digest[:12]}"


def iter_panels(spec: Spec) -> Iterator[Panel]:
    """Yield all panels in order."""
    return chain.from_iterable(_build_sections(spec).values())


def _build_sections(spec: Spec) -> Mapping[str, tuple[Panel, ...]]:
    return {
        "Server": tuple(_iter_server_panels(spec)),
        "Load": tuple(_iter_load_panels(spec)),
        "Disk": (*_iter_aof_panels(spec), *_iter_backup_panels(spec)),
        "Queues": tuple(_iter_queue_panels(spec)),
    }


def _iter_server_panels(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Up",
        "short",
        (
            ("answering", monitoring.metric_selector(spec, "redis_up")),
            ("loading its data", monitoring.metric_selector(spec, "redis_loading_dump_file")),
        ),
    )
    uptime = monitoring.metric_selector(spec, "redis_uptime_in_seconds")
    yield Panel("Uptime", "s", (("{{instance}}", uptime),))
    yield Panel(
        "Memory",
        "bytes",
        (
            ("used", monitoring.metric_selector(spec, "redis_memory_used_bytes")),
            ("maxmemory", monitoring.metric_selector(spec, "redis_memory_max_bytes")),
            ("resident", monitoring.metric_selector(spec, "redis_memory_used_rss_bytes")),
        ),
    )


def _iter_load_panels(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Commands per second",
        "ops",
        (_build_rate_query(spec, "redis_commands_processed_total", "commands"),),
    )
    seconds = monitoring.metric_selector(spec, "redis_commands_duration_seconds_total")
    yield Panel(
        "Time by command",
        "percentunit",
        (("{{cmd}}", f"topk(5, rate({seconds}{RATE_INTERVAL}))"),),
    )
    yield Panel(
        "Connections",
        "short",
        (
            ("connected", monitoring.metric_selector(spec, "redis_connected_clients")),
            ("blocked", monitoring.metric_selector(spec, "redis_blocked_clients")),
            _build_rate_query(spec, "redis_rejected_connections_total", "rejected per second"),
        ),
    )
    errors = monitoring.metric_selector(spec, "redis_errors_total")
    yield Panel("Errors per second", "ops", (("{{err}}", f"rate({errors}{RATE_INTERVAL})"),))
    yield Panel(
        "Keys",
        "short",
        (
            ("{{db}}", f"{monitoring.metric_selector(spec, 'redis_db_keys')} > 0"),
            (
                "{{db}} with an expiry",
                f"{monitoring.metric_selector(spec, 'redis_db_keys_expiring')} > 0",
            ),
            _build_rate_query(spec, "redis_evicted_keys_total", "evicted per second"),
        ),
    )
    yield Panel(
        "CPU",
        "percentunit",
        (
            _build_rate_query(spec, "redis_cpu_user_seconds_total", "server"),
            _build_rate_query(spec, "redis_cpu_sys_seconds_total", "system"),
            _build_rate_query(spec, "redis_cpu_user_children_seconds_total", "rewrites"),
        ),
    )


def _iter_aof_panels(spec: Spec) -> Iterator[Panel]:
    yield Panel(
        "Append-only file",
        "bytes",
        (
            ("size", monitoring.metric_selector(spec, "redis_aof_current_size_bytes")),
            (
                "after the last rewrite",
                monitoring.metric_selector(spec, "redis_aof_base_size_bytes"),
            ),
        ),
    )
    yield Panel(
        "Append-only file health: 1 is good",
        "short",
        (
            ("last write", monitoring.metric_selector(spec, "redis_aof_last_write_status")),
            ("last rewrite", monitoring.metric_selector(spec, "redis_aof_last_bgrewrite_status")),
            ("rewrite running", monitoring.metric_selector(spec, "redis_aof_rewrite_in_progress")),
        ),
    )
    delayed = monitoring.metric_selector(spec, "redis_aof_delayed_fsync")
    yield Panel(
        "Disk delays",
        "short",
        (
            ("delayed writes", f"increase({delayed}{RATE_INTERVAL})"),
            ("pending fsyncs", monitoring.metric_selector(spec, "redis_aof_pending_bio_fsync")),
        ),
    )
    yield Panel(
        "Volume",
        "bytes",
        (
            ("used", monitoring.volume_metric_selector(spec, "kubelet_volume_stats_used_bytes")),
            (
                "size",
                monitoring.volume_metric_selector(spec, "kubelet_volume_stats_capacity_bytes"),
            ),
        ),
    )


def _iter_queue_panels(spec: Spec) -> Iterator[Panel]:
    """Yield the panels with job counts: for all queues, and for those in `monitoring.queues`."""

    def queue_panel(title: str, kind: str, alert: str, cause: str) -> Panel:
        query = ("{{queue}}", monitoring.build_job_count_query(spec, kind))
        return Panel(
            title=title,
            unit="short",
            queries=(query,),
            alert=alert,
            cause=cause,
            queue=QUEUE_VARIABLE,
        )

    yield queue_panel("Waiting jobs", "waiting", "RedisQueueBehind", "CPU")
    yield queue_panel("Jobs without a worker", "untaken", "RedisQueueNotServed", "Connections")
    yield queue_panel(
        "Failed jobs in failing queues", "failing", "RedisQueueFailing", "Errors per second"
    )
    yield queue_panel("Overdue delayed jobs", "overdue", "RedisDelayedJobsOverdue", "Connections")
    if spec.monitoring.queues:
        waiting_query = ("{{queue}}", monitoring.build_waiting_jobs_query(spec))
        title, queue = "Waiting jobs in configured queues", f"bull%3A{QUEUE_VARIABLE}"
        yield Panel(
            title=title,
            unit="short",
            queries=(waiting_query,),
            alert="RedisQueueDepthHigh",
            cause="CPU",
            queue=queue,
        )


def _iter_backup_panels(spec: Spec) -> Iterator[Panel]:
    if not spec.archive.store:
        return
    master_offset = monitoring.metric_selector(spec, "redis_master_repl_offset")
    stored = monitoring.archiver_offset_selector(spec)
    lag_query = f"max by (namespace) ({master_offset}) - max by (namespace) ({stored})"
    write_rate = f"clamp_min(max by (namespace) (rate({master_offset}{RATE_INTERVAL})), 1)"
    alert = "RedisArchiveBehind"
    yield Panel("Backup lag in bytes", "bytes", (("behind", lag_query),), alert)
    yield Panel("Backup lag in seconds", "s", (("behind", f"({lag_query}) / {write_rate}"),), alert)
    if spec.archive.prove:
        age_query = ("proven", monitoring.build_restore_test_age_query(spec))
        yield Panel("Time since the last restore test", "s", (age_query,), "RedisArchiveUnproven")


def _build_rate_query(spec: Spec, counter: str, legend: str) -> tuple[str, str]:
    return legend, f"rate({monitoring.metric_selector(spec, counter)}{RATE_INTERVAL})"


def _arrange_panels(spec: Spec) -> Iterator[Manifest]:
    """Yield the panels in rows, each section below its heading."""
    sections = _build_sections(spec)
    titles = (panel.title for panel in iter_panels(spec))
    ids = {title: number for number, title in enumerate((*sections, *titles), 1)}
    top = 0
    for heading, section_panels in sections.items():
        position = {"x": 0, "y": top, "w": PANELS_PER_ROW * PANEL_WIDTH, "h": 1}
        yield {
            "id": ids[heading],
            "type": "row",
            "title": heading,
            "gridPos": position,
            "panels": [],
        }
        top += 1
        for start in range(0, len(section_panels), PANELS_PER_ROW):
            for column, panel in enumerate(section_panels[start : start + PANELS_PER_ROW]):
                position = {
                    "x": column * PANEL_WIDTH,
                    "y": top,
                    "w": PANEL_WIDTH,
                    "h": PANEL_HEIGHT,
                }
                links = [*_iter_panel_links(spec, panel, ids)]
                yield _panel_json(spec, panel) | {
                    "id": ids[panel.title],
                    "gridPos": position,
                    "links": links,
                }
            top += PANEL_HEIGHT


def _iter_panel_links(spec: Spec, panel: Panel, ids: Mapping[str, int]) -> Iterator[Manifest]:
    if panel.alert and spec.monitoring.runbook_url:
        url = monitoring.build_runbook_link(panel.alert, spec.monitoring.runbook_url)
        yield {"title": f"What to do: {panel.alert}", "url": url, "targetBlank": True}
    if panel.cause:
        current_view = "${__url_time_range}&${__all_variables}"
        url = f"/d/{compute_uid(spec)}?viewPanel={ids[panel.cause]}&{current_view}"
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
        "datasource": DATASOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}},
        "targets": [
            {
                "refId": chr(ord("A") + position),
                "datasource": DATASOURCE,
                "expr": query,
                "legendFormat": _legend_per_pod(query, legend) if is_replicated else legend,
            }
            for position, (legend, query) in enumerate(panel.queries)
        ],
    }


def _build_datasource_variable() -> Manifest:
    return {
        "name": "datasource",
        "label": "Prometheus",
        "type": "datasource",
        "query": "prometheus",
        "current": {},
        "hide": 0,
    }
