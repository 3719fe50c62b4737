"""Out-of-memory faults: reaching `maxmemory`, and reaching the cgroup's limit."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.rig_fault import LocalServerFault
from sturdis.drill.local.rig import RigConfig
from sturdis.drill.scenario import Measurements
from sturdis.errors import TargetError
from sturdis.model import spec
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import REMOVE_BATCH_SIZE
from sturdis.model.replies import ErrorReply, Reply, as_byte_strings

OOM_TIMEOUT_SECONDS = 10.0
"""How long to wait for the first rejected write."""

CLEANUP_TIMEOUT_SECONDS = 60.0
"""Maximum time to spend cleaning jobs while waiting for writes to succeed."""

REWRITE_TIMEOUT_SECONDS = 30.0
"""Maximum time to wait for an AOF rewrite."""

FILLER_KEY_PREFIX = "sturdis:drill:filling:"
"""Prefix of the dummy keys that a drill writes to fill memory."""

FILLER_VALUE = b"x" * 10_000
"""The value of each filler key."""

BATCH_SIZE = 100

SAVE_DELAY_MICROSECONDS = "100"
"""`rdb-key-save-delay` in microseconds. Slows the rewrite, so that all pages can be dirtied."""


class ServerClient(Protocol):
    """Interface for sending commands to a local or Kubernetes server."""

    @property
    def address(self) -> Address:
        """The server's address."""

    def call(self, *words: str | bytes | int) -> Reply:
        """Send one command and return its reply."""

    def info(self) -> Mapping[str, str]:
        """Return the server's parsed INFO output."""


class MemoryLimiter:
    """Lowers a server's `maxmemory` to its current usage plus `room` bytes."""

    def __init__(self, server: ServerClient, room: int) -> None:
        self._server = server
        self._headroom = room
        self._original_limit = ""
        self._filled_at = self._initial_oom_count = self._peak_oom_rate = 0.0
        self._cleaned_jobs = self._failed_cleanups = 0

    def get_maxmemory(self) -> str:
        """Return the server's `maxmemory`, in bytes."""
        reply = self._server.call("CONFIG", "GET", "maxmemory")
        value = reply[1] if isinstance(reply, tuple) and len(reply) > 1 else b""
        return value.decode() if isinstance(value, bytes) else ""

    def fill(self) -> bool:
        """Lower `maxmemory`, and return whether a write was then refused with OOM."""
        self._original_limit = self.get_maxmemory()
        self._initial_oom_count, self._filled_at = self._count_oom_errors(), time.monotonic()
        used = int(self._server.info()["used_memory"]) + self._headroom
        self._server.call("CONFIG", "SET", "maxmemory", used)
        return wait_for(
            lambda: self._count_oom_errors() > self._initial_oom_count, OOM_TIMEOUT_SECONDS
        )

    def free(self, queues: Iterable[tuple[str, str]]) -> None:
        """Clean the (prefix, name) queues until writes succeed, then restore the limit.

        This is a no-op unless `fill` was called.
        """
        if not self._original_limit:
            return
        oom_count = self._count_oom_errors() - self._initial_oom_count
        rate = oom_count / (time.monotonic() - self._filled_at)
        self._peak_oom_rate = max(self._peak_oom_rate, rate)
        queue_list = tuple(queues)
        self._failed_cleanups += not wait_for(
            lambda: self._clean_and_test_write(queue_list), CLEANUP_TIMEOUT_SECONDS
        )
        self._server.call("CONFIG", "SET", "maxmemory", self._original_limit)
        self._original_limit = ""

    def get_stats(self) -> Measurements:
        """Return the counters.

        `refusals_per_second` is the peak OOM error rate. It can far exceed the job submission rate
        if workers retry failed fetches immediately. `unfreed` counts the rounds where cleaning
        freed no memory.
        """
        return {
            "cleaned_jobs": self._cleaned_jobs,
            "unfreed": self._failed_cleanups,
            "refusals_per_second": round(self._peak_oom_rate, 1),
        }

    def _clean_and_test_write(self, queues: Iterable[tuple[str, str]]) -> bool:
        """Run one cleanup pass and return whether a test write succeeded.

        A write is tried after each batch, because retried adds soon use up the freed memory.
        """
        replies: list[Reply] = []

        def write() -> None:
            replies.append(self._server.call("SET", f"{FILLER_KEY_PREFIX}probe", "x", "PX", 1000))

        self._cleaned_jobs += clean_completed_jobs(self._server.address, queues, write)
        write()
        return any(not isinstance(reply, ErrorReply) for reply in replies)

    def _count_oom_errors(self) -> int:
        reply = self._server.call("INFO", "errorstats")
        lines = reply.decode().splitlines() if isinstance(reply, bytes) else []
        oom_lines = (line for line in lines if line.startswith("errorstat_OOM"))
        return sum(int(line.partition("count=")[2]) for line in oom_lines)


def clean_completed_jobs(
    address: Address,
    queues: Iterable[tuple[str, str]],
    cleaned: Callable[[], None] = lambda: None,
) -> int:
    """Remove completed jobs from the (prefix, name) queues via BullMQ and return the count.

    Args:
        address: The server.
        queues: The queues.
        cleaned: Called after each step.
    """
    return asyncio.run(_clean(address, queues, cleaned))


async def _clean(
    address: Address, queues: Iterable[tuple[str, str]], on_batch: Callable[[], None]
) -> int:
    import bullmq
    from redis.exceptions import OutOfMemoryError

    from sturdis.drill.load.python_bullmq import connect_bullmq

    deleted = 0
    for prefix, name in queues:
        queue = bullmq.Queue(name, {"connection": connect_bullmq(address), "prefix": prefix})
        try:
            while batch := await queue.clean(0, REMOVE_BATCH_SIZE, "completed"):
                deleted += len(batch)
                on_batch()
        except OutOfMemoryError:  # without completed jobs the script only writes its event
            pass
        finally:
            await queue.close()
    return deleted


class MemoryFullFault(LocalServerFault):
    """Lowers `maxmemory` to the current usage until BullMQ's `clean` frees memory."""

    options: fault_options.MemoryFull
    _memory: MemoryLimiter

    def prepare(self) -> None:
        """Set up the counters."""
        self._memory = MemoryLimiter(self.rig, self.options.room)

    def inject(self, number: int) -> Sequence[Event]:
        """Lower `maxmemory`, so that writes fail with OOM."""
        del number
        self.counts["unmet"] += not self._memory.fill()
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Remove completed jobs with BullMQ until writes succeed, then restore the limit."""
        self._memory.free(self._iter_queues())
        return super().undo(number, seconds)

    def figures(self) -> Measurements:
        """Return the counters and the peak rate of OOM errors."""
        return {**self.counts, **self._memory.get_stats()}

    def _iter_queues(self) -> Iterator[tuple[str, str]]:
        """Yield the prefix and name of each queue."""
        for key in as_byte_strings(self.rig.call("KEYS", "*:id")):
            prefix, name, _id = key.decode().rsplit(":", 2)
            yield prefix, name


MAX_RESTARTS = 5
"""Maximum number of restarts while the filler keys are deleted."""


class KernelOomFault(LocalServerFault):
    """Memory is filled to `maxmemory`, and part of the data is overwritten during a rewrite.

    `kernel_kills` counts OOM-killed processes. `peak_of_limit` is the combined peak memory of the
    server and its rewrite child, excluding page cache, as a fraction of the limit.
    """

    options: fault_options.KernelOomOptions
    figures_from_zero = ("failed_rewrites",)
    _key_count = 0
    _oom_kills: int | None = None
    _peak: float | None = None

    @staticmethod
    def plan(options: Any, plan: RigConfig) -> RigConfig:
        """Return the test server config with a cgroup memory limit and matching `maxmemory`."""
        limit = options.limit
        maxmemory = str(limit * spec.MAXMEMORY_PERCENT // 100)
        return replace(plan, memory_limit=limit, settings={"maxmemory": maxmemory})

    def inject(self, number: int) -> Sequence[Event]:
        """Fill the memory, then trigger an AOF rewrite under write load."""
        del number
        try:
            self._fill()
            self._rewrite()
        except TargetError:  # The server was OOM-killed.
            self.counts["failed_rewrites"] += 1
        self._measure()
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Restart the server if it was OOM-killed, and delete the filler keys."""
        events: list[Event] = []
        for starts_left in reversed(range(MAX_RESTARTS)):
            if not self.rig.info():
                self.rig.kill_process_group()
                self.down = True
            events += super().undo(number, seconds)
            try:
                self._delete_filler_keys()
                break
            except TargetError:  # OOM-killed again. The keys deleted so far stay deleted.
                if not starts_left:
                    raise
        return events

    def _delete_filler_keys(self) -> None:
        with RedisConnection(self.rig.address) as conn:
            for keys in self._iter_key_batches():
                conn.call("DEL", *keys)
        self._key_count = 0

    def figures(self) -> Measurements:
        """Return the counters, the OOM kills and the peak memory."""
        return {**self.counts, "kernel_kills": self._oom_kills, "peak_of_limit": self._peak}

    def _fill(self) -> None:
        with RedisConnection(self.rig.address) as conn:
            is_full = False
            while not is_full:
                keys = [
                    f"{FILLER_KEY_PREFIX}{self._key_count + offset}" for offset in range(BATCH_SIZE)
                ]
                replies = conn.call_all([("SET", key, FILLER_VALUE) for key in keys])
                is_full = any(isinstance(reply, ErrorReply) for reply in replies)
                self._key_count += BATCH_SIZE

    def _rewrite(self) -> None:
        """Overwrite keys during an AOF rewrite, to force copy-on-write."""
        self.rig.call("CONFIG", "SET", "rdb-key-save-delay", SAVE_DELAY_MICROSECONDS)
        self.rig.call("BGREWRITEAOF")
        with RedisConnection(self.rig.address) as conn:
            for keys in self._iter_key_batches(self.options.churn):
                pairs = ((("DEL", key), ("SET", key, FILLER_VALUE)) for key in keys)
                conn.call_all([command for pair in pairs for command in pair])
                self._measure()
        wait_for(
            lambda: self.rig.info().get("aof_rewrite_in_progress") == "0", REWRITE_TIMEOUT_SECONDS
        )
        status = self.rig.info().get("aof_last_bgrewrite_status")
        self.counts["failed_rewrites"] += status != "ok"

    def _iter_key_batches(self, share: float = 1.0) -> Iterator[Sequence[str]]:
        keys = [f"{FILLER_KEY_PREFIX}{number}" for number in range(int(self._key_count * share))]
        return (keys[start : start + BATCH_SIZE] for start in range(0, len(keys), BATCH_SIZE))

    def _measure(self) -> None:
        """Update the OOM kill count and peak memory from cgroup v1 or v2 stats."""
        if (cgroup := self.rig.cgroup) is None:
            return
        events = _read_cgroup_stats(cgroup / "memory.events") or _read_cgroup_stats(
            cgroup / "memory.oom_control"
        )
        if "oom_kill" in events:
            self._oom_kills = int(events["oom_kill"])
        used = _read_cgroup_stats(cgroup / "memory.stat")
        if anonymous := used.get("anon") or used.get("rss"):
            share = round(int(anonymous) / self.options.limit, 2)
            self._peak = max(self._peak or 0.0, share)


def _read_cgroup_stats(path: Path) -> Mapping[str, str]:
    """Parse a file of `name value` lines. Return an empty dict if it does not exist."""
    if not path.exists():
        return {}
    lines = path.read_text(encoding="ascii").splitlines()
    return dict(line.split(maxsplit=1) for line in lines if " " in line)
