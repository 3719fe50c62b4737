"""Facts of a healthy server, and helpers that vary them."""

from typing import Any

from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import (
    FeatureSupport,
    HostFacts,
    JobRun,
    KeySample,
    PingResult,
    RoundTrip,
    ScrapeResult,
    ServerFacts,
)
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec

GIB = 2**30

USUAL_CHECKS = len(checks.CHECKS) - len(
    {
        checks.RESTART_CHECK_ID,
        "quota",
        *checks.KUBERNETES_CHECK_IDS,
        *checks.SENTINEL_CHECK_IDS,
        *checks.SLOT_CHECK_IDS,
    }
    | {"cluster.placement", "cluster.lost_node"}
)
"""How many checks run on any server."""

CONFIG = {
    "aof-timestamp-enabled": "yes",
    "aof-use-rdb-preamble": "yes",
    "appendfsync": "everysec",
    "appendonly": "yes",
    "bind": "127.0.0.1",
    "disable-thp": "yes",
    "maxmemory": "644245094",
    "maxmemory-policy": "noeviction",
    "no-appendfsync-on-rewrite": "no",
    "protected-mode": "no",
    "save": "",
    "shutdown-timeout": "10",
    "tcp-keepalive": "60",
    "timeout": "0",
}

INFO = {
    "aof_base_size": "90",
    "aof_current_size": "1000",
    "aof_delayed_fsync": "0",
    "aof_enabled": "1",
    "aof_last_bgrewrite_status": "ok",
    "aof_last_write_status": "ok",
    "blocked_clients": "1",
    "connected_clients": "4",
    "connected_slaves": "0",
    "maxclients": "10000",
    "maxmemory": "644245094",
    "mem_not_counted_for_evict": "24",
    "redis_version": "7.2.4",
    "rejected_connections": "0",
    "role": "master",
    "total_system_memory": str(8 * GIB),
    "used_memory": "1067720",
    "used_memory_dataset": "68768",
    "used_memory_rss": "6578176",
    "valkey_version": "9.1.2",
}

MACHINE = HostFacts(
    memory_limit=8 * GIB,
    limited_by="all memory of its machine",
    available=6 * GIB,
    commit_room=5 * GIB,
    overcommit="0",
    huge_pages="madvise",
    disk_free=50 * GIB,
)

HEALTHY = ServerFacts(
    address="redis://127.0.0.1:6379",
    commands=DEFAULT_COMMANDS,
    ping=PingResult("PONG", 0.2),
    config=CONFIG,
    info=INFO,
    guarded=True,
    machine=MACHINE,
    password_required=False,
    round_trip=RoundTrip("sturdis:verify:1:roundtrip", "x", "x", 1),
    scrape=ScrapeResult("http://127.0.0.1:9121/metrics", {"redis_up": 1}),
    job=JobRun("sturdis:verify:1:probe", "1", "completed", "x", "x", 12.0),
    features=FeatureSupport({}, 15),
    sample=KeySample(0, 0, 0, 0, ()),
    queues=(),
)


def with_config(**settings: str) -> ServerFacts:
    changed = {name.replace("_", "-"): value for name, value in settings.items()}
    return replace(HEALTHY, config=CONFIG | changed)


def with_info(**fields: str | int) -> ServerFacts:
    return replace(HEALTHY, info=INFO | {name: str(value) for name, value in fields.items()})


def with_machine(**changes: Any) -> ServerFacts:
    return replace(HEALTHY, machine=replace(MACHINE, **changes))


def with_queue(completed: int = 0, failed: int = 0, **seen: Any) -> ServerFacts:
    counts = {"completed": completed, "failed": failed}
    seen.setdefault("release", "6.7.0")
    return replace(HEALTHY, queues=(QueueSnapshot(Queue("bull", "mails"), counts, **seen),))


def get_non_passing(facts: ServerFacts, spec: Spec | None = None) -> dict[str, Verdict]:
    report = checks.check(spec or Spec(), facts)
    return {
        result.check: result.verdict
        for result in report.findings
        if result.verdict is not Verdict.PASS
    }


def get_check_finding(facts: ServerFacts, check: str, spec: Spec | None = None) -> Finding:
    (match,) = (
        result for result in checks.check(spec or Spec(), facts).findings if result.check == check
    )
    return match
