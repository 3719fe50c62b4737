"""Faults that kill or freeze the server process."""

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from sturdis.access.local import data_folder
from sturdis.access.local.clock import wait_for
from sturdis.access.local.process import process_state
from sturdis.drill import fault_options
from sturdis.drill.events import Event, ServerKilled
from sturdis.drill.fault_options import KillTiming
from sturdis.drill.faults.rig_fault import LocalServerFault, find_rewrite_temp_files, wait_or_raise
from sturdis.drill.local.rig import RigConfig, ServerRig, server_unavailable_error
from sturdis.drill.local.server import CLOCK
from sturdis.model.aof import guard

REWRITE_START_WAIT_SECONDS = 5.0
LOAD_START_WAIT_SECONDS = 10.0
"""Seconds to wait for a starting server to begin loading its data."""

SIGSTOP_TIMEOUT_SECONDS = 2.0
"""Seconds to wait for SIGSTOP to take effect, since the process finishes its time slice first."""

SAVE_DELAY_MICROSECONDS = "50000"
"""`rdb-key-save-delay` in microseconds. Slows the rewrite enough to interrupt it."""

LOAD_DELAY_MICROSECONDS = "20000"
"""`key-load-delay` in microseconds. Slows loading enough to interrupt it."""

LOADING_MESSAGE = b"Reading RDB base file"
READY_MESSAGE = b"Ready to accept connections"
"""Message that the server logs when it has finished loading."""

MAX_REWRITE_KILL_DELAY = 0.15
MAX_LOADING_KILL_DELAY = 0.25
"""Maximum delay in seconds before killing a server that is rewriting or loading."""

LOCK_EXPIRY_TIMEOUT_SECONDS = 60.0
"""Seconds to wait for job locks to expire, so that the data digest is stable."""


class KillFault(LocalServerFault):
    """Kills the server at a random time, during an AOF rewrite, or while it loads its data.

    After a kill in a rewrite, the remaining AOF is verified: it must have the same digest before
    and after another rewrite.
    """

    options: fault_options.KillOptions
    _temp_files: Sequence[Path] = ()

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server at the moment specified by the drill."""
        match self.options.moment:
            case KillTiming.REWRITE:
                return (self._kill_during_rewrite(number),)
            case KillTiming.LOADING:
                return (self._kill_during_loading(number),)
        return (self.kill(number),)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server, verifying the AOF first if it was killed during a rewrite."""
        in_rewrite = self.down and self.options.moment is KillTiming.REWRITE
        if in_rewrite:
            self.counts["broken_chains"] += not is_unchanged_by_rewrite(self.rig, number)
        events = super().undo(number, seconds)
        if in_rewrite:
            self.counts["temporary_files_left"] += sum(path.exists() for path in self._temp_files)
        return events

    def _kill_during_rewrite(self, number: int) -> ServerKilled:
        self.rig.call("CONFIG", "SET", "rdb-key-save-delay", SAVE_DELAY_MICROSECONDS)
        self.rig.call("BGREWRITEAOF")
        has_started = wait_for(
            lambda: self._is_rewriting() or bool(find_rewrite_temp_files(self.rig.data)),
            REWRITE_START_WAIT_SECONDS,
        )
        CLOCK.wait(self.dice.uniform(0, MAX_REWRITE_KILL_DELAY))
        in_rewrite = has_started and self._is_rewriting()
        killed = self.kill(number)
        self.counts["unmet"] += not in_rewrite
        self._temp_files = find_rewrite_temp_files(self.rig.data)
        self.counts["temporary_files"] += len(self._temp_files)
        return killed

    def _is_rewriting(self) -> bool:
        return self.rig.info().get("aof_rewrite_in_progress") == "1"

    def _kill_during_loading(self, number: int) -> ServerKilled:
        """Kill the server, restart it with slow loading, and kill it again while it loads."""
        killed = self.kill(number)
        log = self.rig.data / data_folder.LOG_FILENAME
        before = log.stat().st_size
        self.rig.configure(key_load_delay=LOAD_DELAY_MICROSECONDS)
        try:
            self.rig.start(wait=False)
            has_started = wait_for(
                lambda: LOADING_MESSAGE in log.read_bytes()[before:], LOAD_START_WAIT_SECONDS
            )
            CLOCK.wait(self.dice.uniform(0, MAX_LOADING_KILL_DELAY))
            self.rig.kill_process_group()
        finally:
            self.rig.configure()
        in_loading = has_started and READY_MESSAGE not in log.read_bytes()[before:]
        self.counts["unmet"] += not in_loading
        self.counts["kills"] += 1
        return killed


def is_unchanged_by_rewrite(rig: ServerRig, number: int) -> bool:
    """Return whether an AOF rewrite preserves the data's digest. Runs on a copy of the data.

    Raises:
        DataError: The startup AOF check failed.
        DrillError: `drill.not_served` if the data cannot be loaded or rewritten.
    """
    folder = rig.data.parent / f"proof-{number}"
    shutil.copytree(rig.data / guard.AOF_DIRNAME, folder / "data" / guard.AOF_DIRNAME)
    settings = {"enable-debug-command": "yes"}
    try:
        with ServerRig(
            RigConfig(rig.server.path, rig.plan.guarded, settings), folder, rig.journal
        ) as copy:
            copy.start()
            wait_or_raise(
                lambda: not _has_expiring_keys(copy), LOCK_EXPIRY_TIMEOUT_SECONDS, "locks to expire"
            )
            before = copy.call("DEBUG", "DIGEST")
            if why := copy.to_heal_target().rewrite():
                raise server_unavailable_error(
                    why, "cannot rewrite a copy of the drill's append-only file"
                )
            copy.kill_process_group()
            copy.start()
            return isinstance(before, bytes) and before == copy.call("DEBUG", "DIGEST")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _has_expiring_keys(rig: ServerRig) -> bool:
    databases = (value for name, value in rig.info().items() if name.startswith("db"))
    return any(re.search("expires=[1-9]", database) for database in databases)


class StopFault(LocalServerFault):
    """Freezes the server with SIGSTOP until the fault is undone."""

    _step: int | None = None

    def inject(self, number: int) -> Sequence[Event]:
        """Freeze the server with SIGSTOP."""
        del number
        self._step = self.rig.freeze()
        self.counts["unmet"] += not wait_for(self._is_stopped, SIGSTOP_TIMEOUT_SECONDS)
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Resume the process."""
        del number
        if self._step is not None:
            self.rig.journal.undo(self._step)
            self._step = None
            self.rig.wait_until_ready(seconds)
        return ()

    def _is_stopped(self) -> bool:
        return process_state(self.rig.pid) == "T"
