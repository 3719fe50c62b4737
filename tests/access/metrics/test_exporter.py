"""Our metrics of a server, value by value against the real redis_exporter's of the same server."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.metrics import samples
from sturdis.access.metrics import server as metrics_server
from sturdis.access.redis.client import RedisConnection
from sturdis.model import address, replies
from sturdis.model.address import Address
from tests.support.running import SERVERS, run_local_server
from tests.support.scrapes import ScrapeResult, exporter, scrape
from tests.support.servers import start_server, wait_until

OWN = {
    metrics_server.SCRAPES.name,
    metrics_server.SCRAPE_SECONDS.name,
    metrics_server.SCRAPE_ERROR.name,
}
"""Told of the endpoint itself; only their kinds and labels can be the same."""

NEAR = {
    "redis_memory_used_bytes": 0.05,
    "redis_memory_used_peak_bytes": 0.05,
    "redis_memory_used_rss_bytes": 0.05,
    "redis_memory_used_dataset_bytes": 0.05,
    "redis_memory_used_overhead_bytes": 0.1,
    "redis_mem_fragmentation_ratio": 0.1,
    "redis_mem_fragmentation_bytes": 0.2,
    "redis_allocator_frag_ratio": 0.1,
    "redis_mem_clients_normal": 0.6,
    "redis_db_avg_ttl_seconds": 0.05,
}
"""Go up and down by themselves, as connections come and go: how far from the exporter's, as a part
of it. The server holds 10 MB, so that each is far from the others."""

QUIET = {
    "redis_aof_buffer_length", "redis_aof_current_rewrite_duration_sec", "redis_aof_delayed_fsync",
    "redis_aof_last_cow_size_bytes", "redis_aof_last_rewrite_duration_sec",
    "redis_aof_pending_bio_fsync", "redis_aof_pending_rewrite", "redis_aof_rewrite_in_progress",
    "redis_aof_rewrite_scheduled", "redis_cpu_sys_children_seconds_total",
    "redis_cpu_user_children_seconds_total", "redis_lazyfree_pending_objects",
    "redis_loading_dump_file", "redis_mem_not_counted_for_eviction_bytes",
    "redis_rdb_bgsave_in_progress", "redis_rdb_last_bgsave_duration_sec",
}  # fmt: skip
"""May be 0 or -1 after `busy`; every other metric of one field is not."""


@contextlib.contextmanager
def busy(at: Address, conn: RedisConnection, server: str, folder: Path) -> Iterator[None]:
    """Bring a server into a state in which as little as possible is 0."""
    conn.call_all([("SET", f"key:{number}", "x" * 2000) for number in range(5000)])
    conn.call_all([("SET", f"old:{number}", "x", "PX", 1) for number in range(20)])
    conn.call_all([("SET", f"new:{number}", "x", "EX", 1000) for number in range(30)])
    wait_until(lambda: read_info(conn, "stats")["expired_keys"] == "20", "the expiry")
    with RedisConnection(Address(at.host, at.port, db=3)) as other:
        other.call_all([("SET", "a", "1"), ("SET", "b", "1", "EX", 2000)])
    conn.call_all(
        [("GET", "key:1"), ("GET", "nothing"), ("GET", "nothing"), ("LPUSH", "key:1", "x")]
    )
    conn.call_all([("NOSUCH",), ("GET",)])
    evict(conn)
    wait_until(lambda: read_info(conn, "server")["uptime_in_seconds"] != "0", "the first second")
    conn.call("BGREWRITEAOF")
    wait_until(
        lambda: read_info(conn, "persistence")["aof_rewrite_in_progress"] == "0", "the rewrite"
    )
    conn.call("BGSAVE")
    wait_until(
        lambda: read_info(conn, "persistence")["rdb_bgsave_in_progress"] == "0", "the snapshot"
    )
    conn.call("SET", "after", "the save")
    reject_one(at, conn)
    conn.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
    with (
        start_server(folder, "--replicaof", f"{at.host} {at.port}", server=server),
        socket.create_connection((at.host, at.port)) as blocked,
    ):
        blocked.sendall(b"BLPOP nothing 0\r\n")
        wait_until(lambda: read_info(conn, "clients")["blocked_clients"] == "1", "a blocked client")
        wait_until(
            lambda: "online" in read_info(conn, "replication").get("slave0", ""), "the replica"
        )
        conn.call("SET", "replicated", "1")
        wait_until(
            lambda: read_info(conn, "persistence")["aof_pending_bio_fsync"] == "0", "the fsync"
        )
        yield


def read_info(conn: RedisConnection, section: str) -> dict[str, str]:
    text = conn.call("INFO", section)
    assert isinstance(text, bytes)
    return replies.parse(text.decode())


def evict(conn: RedisConnection) -> None:
    """Let the server drop some keys, and put its limit back."""
    used = int(read_info(conn, "memory")["used_memory"])
    conn.call_all(
        [
            ("CONFIG", "SET", "maxmemory-policy", "allkeys-random"),
            ("CONFIG", "SET", "maxmemory", used - 500_000),
            ("SET", "one", "more"),
            ("CONFIG", "SET", "maxmemory", 600_000_000),
            ("CONFIG", "SET", "maxmemory-policy", "noeviction"),
        ]
    )
    assert int(read_info(conn, "stats")["evicted_keys"]) > 0


def reject_one(at: Address, conn: RedisConnection) -> None:
    """Let the server turn one connection away."""
    conn.call("CONFIG", "SET", "maxclients", read_info(conn, "clients")["connected_clients"])
    with socket.create_connection((at.host, at.port)) as rejected:
        assert rejected.recv(100).startswith(b"-ERR max number of clients")
    conn.call("CONFIG", "SET", "maxclients", 5000)


def find_differences(before: ScrapeResult, ours: ScrapeResult, after: ScrapeResult) -> list[str]:
    """Name every value of ours that is not the exporter's, which was asked before and after."""
    mismatches = []
    for (name, labels), value in ours.values.items():
        if name in OWN or name.startswith("bullmq_"):
            continue
        if (name, labels) not in after.values:
            mismatches.append(f"{name} {sorted(labels)} is not the exporter's")
            continue
        reference = [
            snapshot.values[name, labels]
            for snapshot in (before, after)
            if (name, labels) in snapshot.values
        ]
        low = min(reference)
        high = max(reference)
        if name == "redis_connected_clients":  # theirs is one of them
            low = low - 1
            high = high - 1
        if name == "redis_start_time_seconds":  # the difference of two times cut to seconds
            low = low - 1
            high = high + 1
        margin = NEAR.get(name, 0) * high
        if not low - margin <= value <= high + margin:
            mismatches.append(f"{name} {sorted(labels)} is {value}, of the exporter {reference}")
    return mismatches


@pytest.mark.slow
@pytest.mark.tier("exporter")
@pytest.mark.parametrize("server_path", SERVERS)
def test_values_match_redis_exporter(server_path, tmp_path):
    with (
        run_local_server("--ephemeral", "--server", server_path) as up,
        RedisConnection(address.parse(up.url)) as conn,
        exporter(up.url) as url,
        busy(address.parse(up.url), conn, server_path, tmp_path / "replica"),
    ):
        scrape(up.ready["metrics"])  # so that both have sent each of their commands once
        # A gauge such as aof_pending_bio_fsync can rise and fall between the exporter's scrapes.
        # A value that we get wrong differs each time.
        for _attempt in range(5):
            before = scrape(url)
            wait_until(lambda: b"redis_exporter" not in client_list(conn), "the exporter to leave")
            ours = scrape(up.ready["metrics"])
            after = scrape(url)
            if not find_differences(before, ours, after):
                break
    assert find_differences(before, ours, after) == []
    single = {field.metric.name for field in metrics_server.FIELDS}
    still = {name for name in single if ours.value(name) <= 0}
    assert still <= QUIET, "nothing is shown by a 0 that is a 0 everywhere"
    served = {name for name, _labels in ours.values}
    search_metrics = {
        samples.QUEUES_OMITTED.name,
        samples.SEARCH_COMPLETE.name,
        samples.KEYS_NOT_SEARCHED.name,
    }
    assert served == {metric.name for metric in metrics_server.METRICS} | search_metrics
    for name in served - search_metrics:
        assert ours.kinds[name] == after.kinds[name], name
        if name != metrics_server.SCRAPE_ERROR.name:
            assert (
                before.get_label_sets(name)
                <= ours.get_label_sets(name)
                <= after.get_label_sets(name)
            ), name
    assert {dict(labels)["err"] for labels in ours.get_label_sets("redis_errors_total")} >= {
        "ERR",
        "WRONGTYPE",
    }


def client_list(conn: RedisConnection) -> bytes:
    reply = conn.call("CLIENT", "LIST")
    assert isinstance(reply, bytes)
    return reply


def test_reports_differing_value():
    name = ("redis_db_keys", frozenset({("db", "db0")}))
    first = ScrapeResult({}, {name: 1})
    second = ScrapeResult({}, {name: 2})
    assert find_differences(first, first, first) == []
    assert find_differences(first, second, first) == [
        "redis_db_keys [('db', 'db0')] is 2, of the exporter [1, 1]"
    ]
    assert find_differences(first, first, ScrapeResult({}, {})) == [
        "redis_db_keys [('db', 'db0')] is not the exporter's"
    ]
