"""Fault injector for master failure and replica promotion."""

import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

from msgspec import structs

from sturdis.deploy.up.sentinel import layout
from sturdis.drill import fault_options, journal
from sturdis.drill.events import Event, ServerKilled, ServerRecovered
from sturdis.drill.faults.rig_fault import (
    RECENT_JOBS_WINDOW_MS,
    LocalServerFault,
    extract_job_uuids,
    wait_or_raise,
)
from sturdis.drill.faults.sentinel_deployment import DrillSentinelDeployment
from sturdis.drill.local.bare import ProcessLauncher
from sturdis.drill.local.rig import ServerRig
from sturdis.drill.local.server import CLOCK
from sturdis.drill.undo import ResumeProcess
from sturdis.errors import SturdisError
from sturdis.model.address import Address
from sturdis.model.aof import guard

READ_JOBS_SCRIPT = """\
local found = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
    if redis.call('TYPE', key).ok == 'hash' then
        found[#found + 1] = redis.call('HGET', key, 'data') or ''
    end
end
return table.concat(found, ' ')
"""
"""Lua script that returns all job data. Drills only create a few thousand jobs."""

MAX_REPLICA_LAG_MS = 5000
"""How long a master can keep acknowledging writes after its replicas stop responding."""


class FailoverFault(LocalServerFault):
    """Starts a local Sentinel deployment, then kills or freezes its master.

    `failovers` counts the rounds where a replica was promoted and the old master rejoined as a
    replica.
    """

    options: fault_options.FailoverOptions
    figures_from_zero = ("failovers",)
    deployed: DrillSentinelDeployment
    _old_master: Address
    """The master that was most recently killed or frozen."""
    _pending_kill: ServerKilled | None = None
    """The kill event with all recently added jobs, or None if no failover is pending."""
    _step: int | None = None
    """Number of the undo step that resumes a frozen master."""

    def __init__(self, options: Any, rig: ServerRig, dice: Random, ledger: Path) -> None:
        super().__init__(options, rig, dice, ledger)
        self._stack = ExitStack()

    @property
    def address(self) -> Address:
        """The address of the current master."""
        return self.deployed.master()

    def prepare(self) -> None:
        """Start the deployment."""
        folder = self.rig.data.parent / "several"
        binary = self.rig.server.path
        self.deployed = DrillSentinelDeployment(
            ProcessLauncher(binary, folder, self.rig.journal, self._stack)
        )
        self.sentinels = self.deployed.named

    def inject(self, number: int) -> Sequence[Event]:
        """Kill or freeze the master."""
        self._old_master = self.address
        pid = int(self.deployed.info(self._old_master, "server")["process_id"])
        killed_at = CLOCK.now()
        if self.options.frozen:
            self._step = self.rig.journal.note(
                ResumeProcess(pid, journal.get_process_start_time(pid))
            )
        is_frozen = self.options.frozen or self.options.files != "whole"
        with suppress(ProcessLookupError):  # already exited, which also triggers a failover
            os.kill(pid, signal.SIGSTOP if is_frozen else signal.SIGKILL)
        if self.options.files != "whole":
            self._stop_all(pid)
        recent_jobs = tuple(self._jobs_added_since(killed_at - RECENT_JOBS_WINDOW_MS))
        self._pending_kill = ServerKilled(
            at=killed_at,
            round=number,
            pid=pid,
            delayed_fsyncs=None,
            fsync_pending=None,
            unwritten=recent_jobs,
            answered_at=killed_at,
            most_lag=MAX_REPLICA_LAG_MS,
        )
        return ()

    def _stop_all(self, pid: int) -> None:
        """Damage the frozen master's AOF, kill the replicas, and then kill the master."""
        try:
            number = [server.port for server in self.deployed.servers].index(self._old_master.port)
            aof_folder = layout.server_folder(self.deployed.data, number) / guard.AOF_DIRNAME
            if self.options.files == "wiped":
                shutil.rmtree(aof_folder)
            for increment in aof_folder.glob("*.incr.aof"):
                os.truncate(increment, increment.stat().st_size // 2)
            self.deployed.kill(
                *(server for server in self.deployed.servers if server != self._old_master)
            )
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _is_replica_promoted(self) -> bool:
        """Return whether a replica has been promoted, even if no Sentinel reports it yet."""
        with suppress(SturdisError):
            others = (server for server in self.deployed.servers if server != self._old_master)
            return any(
                self.deployed.info(server, "replication")["role"] == "master" for server in others
            )
        return False

    def _has_successor(self) -> bool:
        """Return whether the sentinels report a new master that is responding."""
        master = self.address
        if master.port in (0, self._old_master.port):
            return False
        with suppress(SturdisError):
            return bool(self.deployed.info(master, "server"))
        return False

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Wait until a replica has taken over and the old master has resynced.

        A frozen master is fenced, because it would otherwise acknowledge the writes sent while it
        was frozen.

        Raises:
            DrillError: `drill.not_served` on timeout.
        """
        if self._pending_kill is None:
            return ()
        kill_event = self._pending_kill
        self._pending_kill = None
        if self.options.thaws:
            wait_or_raise(self._is_replica_promoted, seconds, "a replica to be promoted")
            if journal.get_process_start_time(kill_event.pid):
                with suppress(ProcessLookupError):
                    os.kill(kill_event.pid, signal.SIGCONT)
        wait_or_raise(self._has_successor, seconds, "a replica to take over")
        master = self.address
        pid = int(self.deployed.info(master, "server")["process_id"])
        recovery_event = ServerRecovered(CLOCK.now(), number, pid)
        present = extract_job_uuids(
            self.deployed.call(master, "EVAL", READ_JOBS_SCRIPT, 0).encode()
        )
        missing = tuple(sorted(set(kill_event.unwritten).difference(present)))
        wait_or_raise(
            lambda: not journal.get_process_start_time(kill_event.pid),
            seconds,
            "the former master to exit",
        )
        if self._step is not None:
            self.rig.journal.mark_undone(self._step)
        wait_or_raise(self.deployed.is_fully_synced, seconds, "the former master to resync")
        self.counts["failovers"] += 1
        return structs.replace(kill_event, unwritten=missing, files_read=True), recovery_event

    def close(self) -> None:
        """Stop the deployment."""
        self._stack.close()
