"""Disk faults: power cuts, slow and failed fsyncs, and a full disk.

The shim is an LD_PRELOAD library that records, delays or fails the server's fsyncs. An increment is
an incremental AOF file.
"""

import contextlib
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from sturdis.access.local.clock import wait_for
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import DataDestroyed, Event, PowerCutEvent
from sturdis.drill.fault_options import KillTiming
from sturdis.drill.faults import power_cut
from sturdis.drill.faults.rig_fault import (
    JOB_UUID_PATTERN,
    LocalServerFault,
    find_rewrite_temp_files,
    read_jobs_in_aof,
    wait_or_raise,
)
from sturdis.drill.local.rig import (
    RigConfig,
    ServerRig,
    missing_capability_error,
    server_unavailable_error,
)
from sturdis.drill.local.server import CLOCK
from sturdis.drill.local.shim import ControlField, Shim
from sturdis.drill.scenario import Measurements

FSYNC_TIMEOUT_SECONDS = 2.5
"""How long to wait for the next fsync. Under load, `everysec` starts one every second."""

POWER_CUT_DELAY_RANGE = (0.05, 0.85)
"""Delay range in seconds after an fsync, so power is cut after new writes but before the next."""

REWRITE_FSYNC_DELAY_RANGE = (0.2, 0.5)
"""Range of fsync durations, in seconds, at the start of an AOF rewrite."""

SLOW_FSYNC_TIMEOUT_SECONDS = 30.0
"""How long to wait for an fsync to delay a write or rewrite. Allows for several fsyncs."""

KILL_DELAY_RANGE = (0.1, 1.0)
"""Delay range in seconds between a postponed write and the kill, while writes are buffered."""

WRITE_ERROR_TIMEOUT_SECONDS = 15.0
"""Seconds to wait for the next fsync or write to make the server reject writes."""

RECOVERY_TIMEOUT_SECONDS = 2.5
"""Time allowed for automatic recovery, enough for two `everysec` fsyncs."""

REPAIR_TIMEOUT_SECONDS = 10.0
REWRITE_TIMEOUT_SECONDS = 30.0
WRITE_RESUME_TIMEOUT_SECONDS = 10.0
"""Seconds to wait for writes to succeed again after the disk was freed."""

FAULT_DURATION_SECONDS = 0.3
"""How long clients are exposed to a fault before the next step, in seconds."""

CHUNK_SIZE = 1 << 16
PAGE_SIZE = 4096
MIB = 1 << 20


class ShimFault(LocalServerFault):
    """A fault that needs the LD_PRELOAD shim, which intercepts the server's system calls."""

    _max_fsync_seconds = 0.0

    @staticmethod
    def plan(options: Any, plan: RigConfig) -> RigConfig:
        """Return the test server config with the shim library preloaded."""
        del options
        return replace(plan, preload=True)

    @property
    def shim(self) -> Shim:
        """The controller for the server's preloaded shim.

        Raises:
            DrillError: `drill.lacking`.
        """
        if self.rig.shim is None:
            raise missing_capability_error(
                "the LD_PRELOAD library", "the drill's server was set up without it"
            )
        return self.rig.shim

    def longest_fsync(self) -> float:
        """Return the longest fsync duration in seconds, including any fsync in progress."""
        self._max_fsync_seconds = max(self._max_fsync_seconds, self.shim.longest_fsync())
        return self._max_fsync_seconds

    def figures(self) -> Measurements:
        """Return the counters and the maximum fsync duration."""
        return {**super().figures(), "longest_fsync": self.longest_fsync()}


class PowerCutFault(ShimFault):
    """Kills the server and its children, and discards a random amount of unsynced data.

    At the start of a rewrite, the previous incremental AOF is fsynced while the next one is
    written, so a power failure can truncate both. No server can load the result, so the startup AOF
    check rejects it and the drill repairs it.
    """

    options: fault_options.PowerCutOptions
    figures_from_zero = ("repaired",)

    def inject(self, number: int) -> Sequence[Event]:
        """Simulate a power failure."""
        in_rewrite = self.options.moment is KillTiming.REWRITE
        has_started = self._start_slow_rewrite() if in_rewrite else self._wait_between_fsyncs()
        killed = self.kill(number)
        longest = self.longest_fsync()
        synced = self._get_last_fsync_time()
        loss = power_cut.simulate_power_cut(self.rig.data, self.shim, self.dice)
        self.counts["unmet"] += not (has_started and loss.at_stake)
        self.counts["lost_bytes"] += loss.lost
        self.counts["unsynced_bytes"] += loss.unsynced
        cut = PowerCutEvent(
            at=killed.at,
            round=number,
            synced_at=synced,
            longest_fsync=round(longest * 1000),
            lost=loss.lost,
            unsynced=loss.unsynced,
            uuids=loss.jobs,
            at_stake=loss.at_stake,
        )
        return (killed, cut)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server, repairing the data first if the startup AOF check fails."""
        self.shim.set_fsync_delay(0, 0, 0)
        return self.start_with_repair(number, seconds)

    def _wait_between_fsyncs(self) -> bool:
        """Wait for an fsync, then for a random delay so that new jobs are not yet synced."""
        before = self.shim.count(ControlField.COMPLETED)
        wait_for(lambda: self.shim.count(ControlField.COMPLETED) > before, FSYNC_TIMEOUT_SECONDS)
        CLOCK.wait(self.dice.uniform(*POWER_CUT_DELAY_RANGE))
        return True

    def _start_slow_rewrite(self) -> bool:
        """Start an AOF rewrite on a slow disk. Return True if it started.

        Returns while the previous incremental AOF is still being fsynced.
        """
        before = self.rig.find_last_incremental_aof()
        self.shim.set_fsync_delay(*REWRITE_FSYNC_DELAY_RANGE, self.dice.getrandbits(60))
        self.rig.call("BGREWRITEAOF")
        has_started = wait_for(
            lambda: self.rig.find_last_incremental_aof() != before, SLOW_FSYNC_TIMEOUT_SECONDS
        )
        CLOCK.wait(self.dice.uniform(0, REWRITE_FSYNC_DELAY_RANGE[1]))
        return has_started

    def _get_last_fsync_time(self) -> int | None:
        """Return the start time of the last completed AOF fsync, in Unix milliseconds."""
        records = self.shim.read_fsync_records().values()
        start_times = [record.began for record in records if record.increment and record.began]
        return int(max(start_times) * 1000) if start_times else None


class SlowFsyncFault(ShimFault):
    """Slows down fsync, and kills the server during an fsync once a write has been delayed."""

    options: fault_options.SlowFsync

    def prepare(self) -> None:
        """Enable the fsync delay."""
        self._slow_down()

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server during an fsync."""
        wait_or_raise(
            self._has_delayed_fsync, SLOW_FSYNC_TIMEOUT_SECONDS, "an fsync that delays a write"
        )
        CLOCK.wait(self.dice.uniform(*KILL_DELAY_RANGE))
        wait_or_raise(self.shim.is_fsync_in_progress, SLOW_FSYNC_TIMEOUT_SECONDS, "an fsync")
        killed = self.kill(number)
        in_progress = self.shim.is_fsync_in_progress()  # killed during the fsync
        self.longest_fsync()
        self.counts["delayed_fsyncs"] += killed.delayed_fsyncs or 0
        self.counts["unmet"] += not (in_progress or killed.fsync_pending)
        return (killed,)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server with fast fsyncs, then slow them down again."""
        if not self.down:
            return ()
        self.shim.set_fsync_delay(0, 0, 0)
        events = super().undo(number, seconds)
        self._slow_down()
        return events

    def _slow_down(self) -> None:
        self.shim.set_fsync_delay(self.options.least, self.options.most, self.dice.getrandbits(60))

    def _has_delayed_fsync(self) -> bool:
        return self.rig.info().get("aof_delayed_fsync", "0") != "0"


class FailedFsyncFault(ShimFault):
    """Makes fsync fail with EIO so that writes are rejected, then kills the server.

    After a single error, a server that accepted writes in the meantime fsyncs again and recovers.
    If that fsync also fails, the server has nothing left to sync. It rejects all writes and never
    fsyncs again, so it stays stuck even though the disk is healthy.
    """

    options: fault_options.FailedFsync
    _max_recovery_seconds = 0.0
    _failing = False

    def inject(self, number: int) -> Sequence[Event]:
        """Fail the next `options.errors` fsyncs in odd rounds, or a single one in even rounds."""
        self.shim.fail_next_fsyncs(self.options.errors if number % 2 else 1)
        self._failing = True
        self.counts["unmet"] += not wait_for(self.is_rejecting_writes, WRITE_ERROR_TIMEOUT_SECONDS)
        wait_for(lambda: not self.shim.count(ControlField.FAILURES), FSYNC_TIMEOUT_SECONDS)
        self.counts["reads_refused"] += self.is_rejecting_reads()
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Stop failing fsyncs, wait for recovery, then kill the server to check for data loss."""
        if not self._failing:
            return super().undo(number, seconds)
        self.shim.fail_next_fsyncs(0)
        self._failing = False
        started_at = time.monotonic()
        self.counts[f"healed_by_{self._recover_writes()}"] += 1
        self._max_recovery_seconds = max(self._max_recovery_seconds, time.monotonic() - started_at)
        return (self.kill(number), *super().undo(number, seconds))

    def figures(self) -> Measurements:
        """Return the counters and the maximum write recovery time in seconds."""
        return {**super().figures(), "longest_heal": self._max_recovery_seconds}

    def _recover_writes(self) -> str:
        """Wait for writes to recover, or fix them like `doctor --heal`. Return what worked.

        Raises:
            DrillError: `drill.not_served` if writes could not be recovered.
        """
        if wait_for(lambda: not self.is_rejecting_writes(), RECOVERY_TIMEOUT_SECONDS):
            return "itself"
        rewrite = self.rig.to_heal_target().rewrite()
        if not self.is_rejecting_writes():
            return "rewrite"
        toggle = self.rig.to_heal_target().toggle_aof(REPAIR_TIMEOUT_SECONDS)
        if not self.is_rejecting_writes():
            return "toggle"
        why = f"rewrite: {rewrite or 'done'}; toggle: {toggle or 'done'}"
        raise server_unavailable_error(why, "the server still rejected writes after a failed fsync")


class SmallDiskFault(LocalServerFault):
    """Base class for faults that fill a small disk.

    After a rewrite, the server writes its incremental AOF without O_APPEND. A short write is
    truncated without resetting the file offset, so the next write leaves a zero-filled hole that no
    server can load. The startup AOF check rejects such data, and the drill repairs it.
    """

    options: fault_options.DiskFull | fault_options.DiskFullRewrite

    @staticmethod
    def plan(options: Any, plan: RigConfig) -> RigConfig:
        """Return the test server config with its data on a tmpfs of `options.size` MiB."""
        return replace(plan, small_disk=options.size)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Free disk space and start the server, repairing the data if the AOF check fails."""
        self.free()
        return self.start_with_repair(number, seconds)

    def fill(self, room: int = 0) -> None:
        """Fill the disk, leaving `room` bytes free."""
        self._write_until_full(CHUNK_SIZE)
        if room:
            os.truncate(self._filler_path, max(0, self._filler_path.stat().st_size - room))
        else:
            self._write_until_full(PAGE_SIZE)

    def free(self) -> None:
        """Delete the filler file."""
        self._filler_path.unlink(missing_ok=True)

    def _write_until_full(self, size: int) -> None:
        with contextlib.suppress(OSError), self._filler_path.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(size))

    @property
    def _filler_path(self) -> Path:
        return self.rig.data / "filler"


class DiskFullFault(SmallDiskFault):
    """The disk is filled, freed and filled again, and then the server is killed.

    Writes must be refused while reads work, and must recover once there is space. Jobs that the
    server acknowledged but could not write exist only in memory. They are found by comparing its
    memory right before the kill, when it accepts no writes, with its AOF.
    """

    options: fault_options.DiskFull
    figures_from_zero = ("repaired", "unhealed", "reads_refused")
    _max_recovery_seconds = 0.0
    _max_unwritten_jobs = 0

    def prepare(self) -> None:
        """Rewrite the AOF once, as a long-running server would have done."""
        self.rig.to_heal_target().rewrite()

    def inject(self, number: int) -> Sequence[Event]:
        """Fill the disk, free it, fill it again, and kill the server."""
        self._fill_disk_and_wait()
        self.free()
        started_at = time.monotonic()
        self.counts["unhealed"] += not wait_for(
            lambda: not self.is_rejecting_writes(), WRITE_RESUME_TIMEOUT_SECONDS
        )
        self._max_recovery_seconds = max(self._max_recovery_seconds, time.monotonic() - started_at)
        CLOCK.wait(FAULT_DURATION_SECONDS)
        self._fill_disk_and_wait()
        in_memory = read_jobs_in_memory(self.rig)
        buffer = int(self.rig.info().get("aof_buffer_length", 0))
        killed = self.kill(number)
        unwritten = tuple(sorted(in_memory - read_jobs_in_aof(self.rig)))
        self._max_unwritten_jobs = max(self._max_unwritten_jobs, len(unwritten))
        return (killed, DataDestroyed(killed.at, number, buffer, unwritten))

    def figures(self) -> Measurements:
        """Return the counters, the longest recovery time and the peak count of unwritten jobs."""
        extra_metrics = {
            "longest_heal": self._max_recovery_seconds,
            "most_unwritten": self._max_unwritten_jobs,
        }
        return {**super().figures(), **extra_metrics}

    def _fill_disk_and_wait(self) -> None:
        self.fill()
        self.counts["unmet"] += not wait_for(self.is_rejecting_writes, WRITE_ERROR_TIMEOUT_SECONDS)
        self.counts["reads_refused"] += self.is_rejecting_reads()
        CLOCK.wait(FAULT_DURATION_SECONDS)


class DiskFullRewriteFault(SmallDiskFault):
    """Makes an AOF rewrite run out of disk space, then kills the server.

    The old AOF remains valid.
    """

    options: fault_options.DiskFullRewrite
    figures_from_zero = ("repaired",)

    def prepare(self) -> None:
        """Write incompressible data, so that the base file has a minimum size."""
        for number in range(self.options.ballast):
            self.rig.call("SET", f"sturdis:drill:ballast:{number}", self.dice.randbytes(MIB))

    def inject(self, number: int) -> Sequence[Event]:
        """Leave disk space for only half a base file, start a rewrite, and kill the server."""
        self.fill(self.options.ballast * MIB // 2)
        self.rig.call("BGREWRITEAOF")
        self.counts["unmet"] += not wait_for(self._has_rewrite_failed, REWRITE_TIMEOUT_SECONDS)
        self.counts["reads_refused"] += self.is_rejecting_reads()
        self.counts["temporary_files"] += len(find_rewrite_temp_files(self.rig.data))
        wait_for(lambda: not self.is_rejecting_writes(), WRITE_RESUME_TIMEOUT_SECONDS)
        self.counts["writes_refused"] += self.is_rejecting_writes()
        return (self.kill(number),)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Free disk space, start the server, and rewrite the AOF."""
        was_down = self.down
        events = super().undo(number, seconds)
        if was_down:
            self.counts["temporary_files_left"] += len(find_rewrite_temp_files(self.rig.data))
            self.counts["rewrites_refused"] += bool(self.rig.to_heal_target().rewrite())
        return events

    def _has_rewrite_failed(self) -> bool:
        info = self.rig.info()
        ended = info.get("aof_rewrite_in_progress") == "0"
        return ended and info.get("aof_last_bgrewrite_status") == "err"


def read_jobs_in_memory(rig: ServerRig) -> set[str]:
    """Return the UUIDs of all jobs in the server's memory.

    Raises:
        TargetError: The server is not responding.
    """
    job_uuids: set[str] = set()
    with RedisConnection(rig.address) as conn:
        for keys in client.scan_batches(conn, "TYPE", "hash"):
            for data in conn.call_all([("HGET", key, "data") for key in keys]):
                uuids = JOB_UUID_PATTERN.findall(data) if isinstance(data, bytes) else ()
                job_uuids.update(uuid.decode() for uuid in uuids)
    return job_uuids
