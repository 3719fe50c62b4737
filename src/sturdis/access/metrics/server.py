"""Server metrics compatible with oliver006/redis_exporter 1.69.

A test compares the names, labels and values with that exporter on every supported server.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from sturdis.access.metrics.samples import Metric, MetricSample
from sturdis.model import replies, servers

SECTIONS = (
    "server", "clients", "memory", "persistence", "stats", "replication", "cpu", "commandstats",
    "errorstats", "keyspace",
)  # fmt: skip
"""The INFO sections to request. The latency histograms are left out."""


@dataclass(frozen=True)
class InfoMetric:
    """A metric read from one INFO field and divided by `per` to convert its unit."""

    field: str
    metric: Metric
    per: int = 1


def _gauge(field: str, name: str, help_text: str, *, per: int = 1) -> InfoMetric:
    return InfoMetric(field, Metric(f"redis_{name}", "gauge", help_text), per)


def _counter(field: str, name: str, help_text: str, *, per: int = 1) -> InfoMetric:
    return InfoMetric(field, Metric(f"redis_{name}", "counter", help_text), per)


MICROSECONDS_PER_SECOND = 1_000_000
MILLISECONDS_PER_SECOND = 1_000

UP = Metric("redis_up", "gauge", "1 when the server answered this scrape, else 0.")

FIELDS = (
    _gauge("uptime_in_seconds", "uptime_in_seconds", "Seconds since the server started."),
    _gauge("process_id", "process_id", "Process id of the server."),
    _gauge("connected_clients", "connected_clients", "Client connections, without replicas'."),
    _gauge("blocked_clients", "blocked_clients", "Clients waiting in a blocking command."),
    _gauge("maxclients", "max_clients", "Client connections at which more are rejected."),
    _gauge("used_memory", "memory_used_bytes", "Bytes allocated by the server."),
    _gauge(
        "maxmemory",
        "memory_max_bytes",
        "Bytes of data at which writes are refused; 0 means no limit.",
    ),
    _gauge("used_memory_rss", "memory_used_rss_bytes", "Bytes of memory that the process holds."),
    _gauge("used_memory_peak", "memory_used_peak_bytes", "Most bytes ever allocated."),
    _gauge("used_memory_dataset", "memory_used_dataset_bytes", "Bytes of the data itself."),
    _gauge("used_memory_overhead", "memory_used_overhead_bytes", "Bytes of all but the data."),
    _gauge("used_memory_startup", "memory_used_startup_bytes", "Bytes allocated when empty."),
    _gauge("used_memory_lua", "memory_used_lua_bytes", "Bytes used by the Lua engine."),
    _gauge("mem_fragmentation_ratio", "mem_fragmentation_ratio", "Bytes held per byte allocated."),
    _gauge("mem_fragmentation_bytes", "mem_fragmentation_bytes", "Bytes held beyond those."),
    _gauge("allocator_frag_ratio", "allocator_frag_ratio", "The allocator's own fragmentation."),
    _gauge(
        "mem_not_counted_for_evict",
        "mem_not_counted_for_eviction_bytes",
        "Bytes that do not count against the limit: buffers of the append-only file, replicas'.",
    ),
    _gauge("mem_clients_normal", "mem_clients_normal", "Bytes of the clients' buffers."),
    _gauge("lazyfree_pending_objects", "lazyfree_pending_objects", "Objects still to be freed."),
    _gauge("loading", "loading_dump_file", "1 while the data is loaded, else 0."),
    _gauge("aof_enabled", "aof_enabled", "1 when the append-only file is on, else 0."),
    _gauge("aof_rewrite_in_progress", "aof_rewrite_in_progress", "1 during a rewrite, else 0."),
    _gauge("aof_rewrite_scheduled", "aof_rewrite_scheduled", "1 when a rewrite waits, else 0."),
    _gauge(
        "aof_last_rewrite_time_sec",
        "aof_last_rewrite_duration_sec",
        "Seconds that the last rewrite took; -1: none yet.",
    ),
    _gauge(
        "aof_current_rewrite_time_sec",
        "aof_current_rewrite_duration_sec",
        "Seconds since the rewrite in progress began; -1: none.",
    ),
    _gauge(
        "aof_last_bgrewrite_status",
        "aof_last_bgrewrite_status",
        "1 when the last rewrite went well.",
    ),
    _gauge(
        "aof_last_write_status",
        "aof_last_write_status",
        "1 when the last write to the file went well.",
    ),
    _gauge("aof_last_cow_size", "aof_last_cow_size_bytes", "Bytes copied during the last rewrite."),
    _gauge("aof_current_size", "aof_current_size_bytes", "Bytes of the append-only file."),
    _gauge("aof_base_size", "aof_base_size_bytes", "Bytes of it after the last start or rewrite."),
    _gauge("aof_pending_rewrite", "aof_pending_rewrite", "1 when a rewrite follows the save."),
    _gauge("aof_buffer_length", "aof_buffer_length", "Bytes not yet written to the file."),
    _gauge("aof_pending_bio_fsync", "aof_pending_bio_fsync", "Fsyncs that wait for the disk."),
    _gauge("aof_delayed_fsync", "aof_delayed_fsync", "Writes that an unfinished fsync held up."),
    _gauge("rdb_changes_since_last_save", "rdb_changes_since_last_save", "Writes since a save."),
    _gauge("rdb_bgsave_in_progress", "rdb_bgsave_in_progress", "1 while a snapshot is saved."),
    _gauge(
        "rdb_last_save_time", "rdb_last_save_timestamp_seconds", "Unix time of the last snapshot."
    ),
    _gauge(
        "rdb_last_bgsave_status", "rdb_last_bgsave_status", "1 when the last snapshot went well."
    ),
    _gauge(
        "rdb_last_bgsave_time_sec",
        "rdb_last_bgsave_duration_sec",
        "Seconds that the last snapshot took; -1: none yet.",
    ),
    _gauge(
        "latest_fork_usec",
        "latest_fork_seconds",
        "Seconds of the last fork.",
        per=MICROSECONDS_PER_SECOND,
    ),
    _counter("total_connections_received", "connections_received_total", "Connections accepted."),
    _counter("rejected_connections", "rejected_connections_total", "Connections over the limit."),
    _counter(
        "total_commands_processed",
        "commands_processed_total",
        "Commands processed since the server started.",
    ),
    _counter("total_net_input_bytes", "net_input_bytes_total", "Bytes received."),
    _counter("total_net_output_bytes", "net_output_bytes_total", "Bytes sent."),
    _counter("expired_keys", "expired_keys_total", "Keys whose time was over."),
    _counter("evicted_keys", "evicted_keys_total", "Keys dropped to stay below the limit."),
    _counter("keyspace_hits", "keyspace_hits_total", "Reads that found their key."),
    _counter("keyspace_misses", "keyspace_misses_total", "Reads that found none."),
    _gauge("connected_slaves", "connected_slaves", "Replicas connected."),
    _gauge("master_repl_offset", "master_repl_offset", "Bytes written for replicas so far."),
    _gauge(
        "repl_backlog_size", "replication_backlog_bytes", "Bytes kept for replicas to catch up."
    ),
    _counter("used_cpu_sys", "cpu_sys_seconds_total", "Seconds of the processor, for the system."),
    _counter("used_cpu_user", "cpu_user_seconds_total", "Seconds of the processor, as a program."),
    _counter("used_cpu_sys_children", "cpu_sys_children_seconds_total", "The same of its forks."),
    _counter("used_cpu_user_children", "cpu_user_children_seconds_total", "The same of its forks."),
)
"""Metrics that map directly to an `INFO` field."""

START_TIME = Metric(
    "redis_start_time_seconds", "gauge", "Unix time at which the server started, to the second."
)
DB_KEYS = Metric("redis_db_keys", "gauge", "Keys of a database.", ("db",))
DB_KEYS_EXPIRING = Metric(
    "redis_db_keys_expiring", "gauge", "Keys of a database that have an expiry.", ("db",)
)
DB_TTL = Metric(
    "redis_db_avg_ttl_seconds", "gauge", "Mean seconds until those expire, estimated.", ("db",)
)
COMMANDS = Metric("redis_commands_total", "counter", "Calls of a command.", ("cmd",))
COMMAND_DURATION = Metric(
    "redis_commands_duration_seconds_total", "counter", "Seconds spent in a command.", ("cmd",)
)
REJECTED_CALLS = Metric(
    "redis_commands_rejected_calls_total", "counter", "Calls refused before they ran.", ("cmd",)
)
FAILED_CALLS = Metric(
    "redis_commands_failed_calls_total", "counter", "Calls that ended with an error.", ("cmd",)
)
ERRORS = Metric("redis_errors_total", "counter", "Error replies by their first word.", ("err",))
INSTANCE_INFO = Metric(
    "redis_instance_info",
    "gauge",
    "Always 1; the labels describe the server. Valkey names the Redis it is compatible with.",
    (
        "role", "redis_version", "redis_build_id", "redis_mode", "os", "maxmemory_policy",
        "tcp_port", "run_id", "process_id", "master_replid",
    ),
)  # fmt: skip
"""The labels are `INFO` fields. Fields that the server omits are left empty."""

SCRAPES = Metric("redis_exporter_scrapes_total", "counter", "Scrapes of this endpoint.")
SCRAPE_SECONDS = Metric(
    "redis_exporter_last_scrape_duration_seconds", "gauge", "Seconds that this scrape took."
)
SCRAPE_ERROR = Metric(
    "redis_exporter_last_scrape_error", "gauge", "1 when this scrape failed, and why.", ("err",)
)

METRICS = (
    UP,
    *(item.metric for item in FIELDS),
    START_TIME,
    DB_KEYS,
    DB_KEYS_EXPIRING,
    DB_TTL,
    COMMANDS,
    COMMAND_DURATION,
    REJECTED_CALLS,
    FAILED_CALLS,
    ERRORS,
    INSTANCE_INFO,
    SCRAPES,
    SCRAPE_SECONDS,
    SCRAPE_ERROR,
)
"""All server metrics, in the order of docs/metrics.md."""

_DB_NAME_PATTERN = re.compile(r"db\d+")
_STATUS_VALUES = {"ok": 1.0, "err": 0.0, "fail": 0.0}


def collect_samples(
    info: Mapping[str, str], databases: int = servers.DEFAULT_DATABASE_COUNT
) -> Iterator[MetricSample]:
    """Yield metric samples from a server's INFO output, skipping missing fields.

    Args:
        info: The INFO fields for `SECTIONS`.
        databases: The total number of databases, since `info` omits empty ones.
    """
    yield UP(1)
    for field in FIELDS:
        yield from _sample_if_present(field.metric, info.get(field.field), per=field.per)
    if all(info.get(name, "").isdecimal() for name in ("server_time_usec", "uptime_in_seconds")):
        now = int(info["server_time_usec"]) // MICROSECONDS_PER_SECOND
        yield START_TIME(now - int(info["uptime_in_seconds"]))
    yield from _collect_database_samples(info, databases)
    yield from _collect_command_samples(info)
    yield INSTANCE_INFO(1, *(info.get(label, "") for label in INSTANCE_INFO.labels))


def _parse_value(text: str) -> float | None:
    if text in _STATUS_VALUES:
        return _STATUS_VALUES[text]
    try:
        return float(text)
    except ValueError:
        return None


def _collect_database_samples(info: Mapping[str, str], databases: int) -> Iterator[MetricSample]:
    non_empty = {
        name: replies.parse_subfields(text)
        for name, text in info.items()
        if _DB_NAME_PATTERN.fullmatch(name)
    }
    for name in {f"db{number}": None for number in range(databases)} | non_empty:
        parts = non_empty.get(name, {})
        yield DB_KEYS(int(parts.get("keys", 0)), name)
        yield DB_KEYS_EXPIRING(int(parts.get("expires", 0)), name)
        yield from _sample_if_present(
            DB_TTL, parts.get("avg_ttl"), name, per=MILLISECONDS_PER_SECOND
        )


def _collect_command_samples(info: Mapping[str, str]) -> Iterator[MetricSample]:
    for field, text in info.items():
        kind, _, name = field.partition("_")
        parts = replies.parse_subfields(text)
        if kind == "cmdstat":
            yield from _sample_if_present(COMMANDS, parts.get("calls"), name)
            yield from _sample_if_present(
                COMMAND_DURATION, parts.get("usec"), name, per=MICROSECONDS_PER_SECOND
            )
            yield from _sample_if_present(REJECTED_CALLS, parts.get("rejected_calls"), name)
            yield from _sample_if_present(FAILED_CALLS, parts.get("failed_calls"), name)
        elif kind == "errorstat":
            yield from _sample_if_present(ERRORS, parts.get("count"), name)


def _sample_if_present(
    metric: Metric, text: str | None, *labels: str, per: int = 1
) -> Iterator[MetricSample]:
    """Yield a sample if the value is numeric. Providers and older versions omit some fields."""
    if (value := _parse_value(text or "")) is not None:
        yield metric(value / per, *labels)
