"""Faults that kill or freeze the server process."""

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from sturdis.access.local import data_folder
from sturdis.access.local.clock import wait_for
from sturdis.access.local.process import process_state
from sturdis.drill import fault_options
from sturdis.drill.events import Event, Killed
from sturdis.drill.fault_options import Moment
from sturdis.drill.faults.rig_fault import RigFault, require, temporary_files
from sturdis.drill.local.rig import Rig, RigPlan, not_served
from sturdis.drill.local.server import CLOCK
from sturdis.model.aof import guard

REWRITE_BEGINS_WITHIN = 5.0
LOADING_BEGINS_WITHIN = 10.0
"""Seconds to wait for a starting server to begin loading its data."""

STOPPED_WITHIN = 2.0
"""Seconds to wait for SIGSTOP to take effect: the process finishes its time slice first."""

SAVE_DELAY = "50000"
"""`rdb-key-save-delay` in microseconds, so that a rewrite lasts long enough to be hit."""

LOAD_DELAY = "20000"
"""`key-load-delay` in microseconds, so that loading lasts long enough to be hit."""

LOADING = b"Reading RDB base file"
READY = b"Ready to accept connections"
"""The server's log messages at the start and the end of loading."""

LONGEST_REWRITE = 0.15
LONGEST_LOADING = 0.25
"""Maximum seconds from the start of the rewrite or the loading to the kill."""

EXPIRED_WITHIN = 60.0
"""Seconds to wait for job locks to expire. Until then the data's digest depends on the time."""


class KillFault(RigFault):
    """Kills the server at a random time, during an AOF rewrite, or while it loads its data.

    After a kill in a rewrite, the remaining AOF is verified: it must have the same digest before
    and after another rewrite.
    """

    options: fault_options.Kill
    _temp_files: Sequence[Path] = ()

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server at the moment specified by the drill."""
        match self.options.moment:
            case Moment.REWRITE:
                return (self._kill_during_rewrite(number),)
            case Moment.LOADING:
                return (self._kill_during_loading(number),)
        return (self.kill(number),)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server. After a kill in a rewrite, verify the AOF first."""
        in_rewrite = self.down and self.options.moment is Moment.REWRITE
        if in_rewrite:
            self.counts["broken_chains"] += not is_same_rewritten(self.rig, number)
        events = super().undo(number, seconds)
        if in_rewrite:
            self.counts["temporary_files_left"] += sum(path.exists() for path in self._temp_files)
        return events

    def _kill_during_rewrite(self, number: int) -> Killed:
        self.rig.call("CONFIG", "SET", "rdb-key-save-delay", SAVE_DELAY)
        self.rig.call("BGREWRITEAOF")
        has_started = wait_for(
            lambda: self._is_rewriting() or bool(temporary_files(self.rig.data)),
            REWRITE_BEGINS_WITHIN,
        )
        CLOCK.wait(self.dice.uniform(0, LONGEST_REWRITE))
        in_rewrite = has_started and self._is_rewriting()
        killed = self.kill(number)
        self.counts["unmet"] += not in_rewrite
        self._temp_files = temporary_files(self.rig.data)
        self.counts["temporary_files"] += len(self._temp_files)
        return killed

    def _is_rewriting(self) -> bool:
        return self.rig.info().get("aof_rewrite_in_progress") == "1"

    def _kill_during_loading(self, number: int) -> Killed:
        """Kill the server, restart it with slow loading, and kill it again while it loads."""
        killed = self.kill(number)
        log = self.rig.data / data_folder.LOG
        before = log.stat().st_size
        self.rig.configure(key_load_delay=LOAD_DELAY)
        try:
            self.rig.start(wait=False)
            has_started = wait_for(
                lambda: LOADING in log.read_bytes()[before:], LOADING_BEGINS_WITHIN
            )
            CLOCK.wait(self.dice.uniform(0, LONGEST_LOADING))
            self.rig.kill_process_group()
        finally:
            self.rig.configure()
        in_loading = has_started and READY not in log.read_bytes()[before:]
        self.counts["unmet"] += not in_loading
        self.counts["kills"] += 1
        return killed


def is_same_rewritten(rig: Rig, number: int) -> bool:
    """Return whether an AOF rewrite preserves the data's digest. Runs on a copy of the data.

    Raises:
        DataError: The guard refuses the data.
        DrillError: `drill.not_served`: no server loads the data, or rewrites it.
    """
    folder = rig.data.parent / f"proof-{number}"
    shutil.copytree(rig.data / guard.FOLDER, folder / "data" / guard.FOLDER)
    settings = {"enable-debug-command": "yes"}
    try:
        with Rig(RigPlan(rig.server.path, rig.plan.guarded, settings), folder, rig.journal) as copy:
            copy.start()
            require(lambda: not _has_expiring_keys(copy), EXPIRED_WITHIN, "locks to expire")
            before = copy.call("DEBUG", "DIGEST")
            if why := copy.to_heal_target().rewrite():
                raise not_served(why, "cannot rewrite a copy of the drill's append-only file")
            copy.kill_process_group()
            copy.start()
            return isinstance(before, bytes) and before == copy.call("DEBUG", "DIGEST")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _has_expiring_keys(rig: Rig) -> bool:
    databases = (value for name, value in rig.info().items() if name.startswith("db"))
    return any(re.search("expires=[1-9]", database) for database in databases)


class StopFault(RigFault):
    """Freezes the server with SIGSTOP until the fault is undone."""

    _step: int | None = None

    def inject(self, number: int) -> Sequence[Event]:
        """Freeze the server with SIGSTOP."""
        del number
        self._step = self.rig.freeze()
        self.counts["unmet"] += not wait_for(self._is_stopped, STOPPED_WITHIN)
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
