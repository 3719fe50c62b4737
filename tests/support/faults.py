"""Faults to inject into a real server, and the alerts that each must trigger."""

import asyncio
import contextlib
import os
import resource
import signal
import socket
import time
import weakref
from collections.abc import Callable
from threading import Event

from bullmq import Queue

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply
from tests import tiers
from tests.support.alert_cases import QUEUES
from tests.support.processes import child_pids
from tests.support.servers import LOOPBACK, Server, wait_until

ODD = QUEUES[1]


def url_of(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


async def add(server: Server, count: int, **options: int) -> list[BaseException | None]:
    """Add jobs with BullMQ, and return the exception or None for each."""
    queue = Queue(ODD, {"connection": url_of(server)})
    try:
        added = [queue.add("job", {"text": "x" * 1000}, options) for _ in range(count)]
        results = await asyncio.gather(*added, return_exceptions=True)
    finally:
        await queue.close()
    return [result if isinstance(result, BaseException) else None for result in results]


def fill_a_queue(server: Server) -> None:
    assert set(asyncio.run(add(server, 3))) == {None}
    assert set(asyncio.run(add(server, 3, priority=2))) == {None}


def fail_jobs(server: Server) -> None:
    """Let 12 jobs fail, and leave one overdue, a parent stuck and a scheduler dead."""
    now_ms = int(time.time() * 1000)
    failed = [word for job in range(12) for word in (now_ms, job)]
    server.call("ZADD", f"bull:{ODD}:failed", *failed)
    server.call("HSET", f"bull:{ODD}:meta", "version", "bullmq:6.7.0")
    server.call("ZADD", f"bull:{ODD}:delayed", (now_ms - 120_000) * 4096, "13")
    server.call("HSET", f"bull:{ODD}:14", "timestamp", now_ms)
    server.call("ZADD", f"bull:{ODD}:waiting-children", now_ms, "14")
    server.call("SADD", f"bull:{ODD}:14:dependencies", f"bull:{ODD}:0")
    server.call("HSET", f"bull:{ODD}:repeat:tick", "every", 1000, "ic", 7)
    server.call("ZADD", f"bull:{ODD}:repeat", now_ms - 120_000, "tick")


def fill_the_memory(server: Server) -> None:
    server.call("CONFIG", "SET", "maxmemory", int(server.info("memory")["used_memory"]))
    errors = asyncio.run(add(server, 3))
    assert all("OutOfMemory" in repr(error) or "OOM" in repr(error) for error in errors), errors


def unset_maxmemory(server: Server) -> None:
    server.call("CONFIG", "SET", "maxmemory", 0)


def use_most_of_the_memory(server: Server) -> None:
    server.call("SET", "large", "x" * 20_000_000)
    used = int(server.info("memory")["used_memory"])
    server.call("CONFIG", "SET", "maxmemory", used * 100 // 85)


def become_replica(server: Server) -> None:
    server.call("REPLICAOF", LOOPBACK, 1)
    assert isinstance(server.call("SET", "a", "b"), ErrorReply)


def evict(server: Server) -> None:
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.call_all([("SET", f"key:{number}", "x" * 1000) for number in range(1000)])
        conn.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random")

        def is_evicting() -> bool:  # not at once if the memory in use was that of a client
            used = int(server.info("memory")["used_memory"])
            conn.call("CONFIG", "SET", "maxmemory", used - 500_000)
            conn.call("SET", "one", "more")
            return server.info("stats")["evicted_keys"] != "0"

        wait_until(is_evicting, "a key is evicted")
        conn.call("CONFIG", "SET", "maxmemory", "200mb")


def reject(server: Server) -> None:
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.call("CONFIG", "SET", "maxclients", int(server.info("clients")["connected_clients"]))
        with contextlib.ExitStack() as stack:
            wait_until(
                lambda: is_connection_rejected(server, stack), "a connection to be turned away"
            )
        conn.call("CONFIG", "SET", "maxclients", 5000)


def is_connection_rejected(server: Server, connected: contextlib.ExitStack) -> bool:
    client = connected.enter_context(socket.create_connection((LOOPBACK, server.port)))
    client.sendall(b"PING\r\n")
    return client.recv(100).startswith(b"-ERR max number")


def switch_appendonly_off(server: Server) -> None:
    server.call("CONFIG", "SET", "appendonly", "no")


def kill_a_rewrite(server: Server) -> None:
    server.call("SET", "a", "b")
    server.call("CONFIG", "SET", "rdb-key-save-delay", 10_000_000)
    server.call("BGREWRITEAOF")
    wait_until(lambda: bool(child_pids(server.process.pid)), "the rewrite")
    for child in child_pids(server.process.pid):
        os.kill(child, signal.SIGKILL)
    wait_until(
        lambda: get_persistence_field(server, "aof_last_bgrewrite_status") == "err", "its end"
    )


def fill_the_disk(server: Server) -> None:
    tiers.need("prlimit")
    resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (1, 1))
    server.call("SET", "a", "b")
    wait_until(lambda: get_persistence_field(server, "aof_last_write_status") == "err", "MISCONF")


def wait_for_the_disk(server: Server) -> None:
    def delayed() -> bool:
        server.call("INCR", "a")
        return get_persistence_field(server, "aof_delayed_fsync") != "0"

    wait_until(delayed, "a write that is held up")


def get_persistence_field(server: Server, field: str) -> str:
    return server.info("persistence")[field]


def refuse_scripts(server: Server) -> None:
    server.call("ACL", "SETUSER", "default", "-eval")


def archive_nothing(server: Server) -> None:
    """Follow the server as an archiver does, and acknowledge nothing."""
    primary = ReplicationConnection(Address(LOOPBACK, server.port), Event())
    primary.send_psync("?", -1)
    for _chunk in primary.read_snapshot():
        pass
    primary.acknowledge(0)
    weakref.finalize(server, primary.__exit__)
    server.call("SET", "a", "b" * 1000)
    wait_until(lambda: "port=0" in str(server.info("replication")), "it follows")


def kill_server(server: Server) -> None:
    server.kill()


FAULTS: dict[str, tuple[Callable[[Server], None], tuple[str, ...]]] = {
    "a-queue-fills": (fill_a_queue, ("RedisQueueDepthHigh", "RedisQueueNotServed")),
    "jobs-fail": (
        fail_jobs,
        (
            "RedisQueueFailing",
            "RedisDelayedJobsOverdue",
            "RedisFlowParentsStuck",
            "RedisSchedulerDead",
        ),
    ),
    "the-memory-is-full": (fill_the_memory, ("RedisOutOfMemoryErrors", "RedisMemoryHigh")),
    "the-memory-fills": (use_most_of_the_memory, ("RedisMemoryHigh",)),
    "no-limit": (unset_maxmemory, ("RedisMaxmemoryUnset",)),
    "a-replica": (become_replica, ("RedisReadOnlyErrors",)),
    "keys-are-evicted": (evict, ("RedisKeysEvicted",)),
    "connections-are-rejected": (reject, ("RedisConnectionsRejected",)),
    "appendonly-off": (switch_appendonly_off, ("RedisAofDisabled",)),
    "a-rewrite-fails": (kill_a_rewrite, ("RedisAofRewriteFailing",)),
    "the-disk-is-full": (fill_the_disk, ("RedisAofWriteFailing",)),
    "jobs-are-not-counted": (refuse_scripts, ("RedisQueueDepthUnknown", "RedisDown")),
    "nothing-is-archived": (archive_nothing, ("RedisArchiveBehind",)),
    "the-server-dies": (kill_server, ("RedisDown",)),
}
