"""The failure of a master, whose place a replica takes."""

import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

from msgspec import structs

from sturdis.address import Address
from sturdis.aof import guard
from sturdis.drill import fault_options, journal
from sturdis.drill.events import Event, Killed, Served
from sturdis.drill.faults.deployed import Deployed
from sturdis.drill.faults.rig_fault import RECENT, RigFault, jobs_in, require
from sturdis.drill.local.bare import Workshop
from sturdis.drill.local.rig import Rig
from sturdis.drill.local.server import CLOCK
from sturdis.drill.undo import ResumeProcess
from sturdis.errors import SturdisError
from sturdis.up.sentinel import layout

JOBS = """\
local found = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
    if redis.call('TYPE', key).ok == 'hash' then
        found[#found + 1] = redis.call('HGET', key, 'data') or ''
    end
end
return table.concat(found, ' ')
"""
"""Returns the data of all jobs, of which a drill has some thousand."""

WINDOW = 5000
"""Milliseconds of writes that a master can acknowledge after its replicas have fallen silent."""


class FailoverFault(RigFault):
    """SIGKILL or SIGSTOP for the master of an `up` with several servers, beside the rig's server.

    `failovers`: rounds in which a replica took over, and the former master became its replica.
    """

    options: fault_options.Failover
    figures_from_zero = ("failovers",)
    deployed: Deployed
    _former: Address
    """The master that was broken last."""
    _failed: Killed | None = None
    """How it ended, with all jobs that were added before; None: another one serves."""
    _step: int | None = None
    """Of the journal: it resumes a frozen master."""

    def __init__(self, options: Any, rig: Rig, dice: Random, ledger: Path) -> None:
        super().__init__(options, rig, dice, ledger)
        self._stack = ExitStack()

    @property
    def address(self) -> Address:
        """Where the master answers now."""
        return self.deployed.master()

    def prepare(self) -> None:
        """Start the deployment."""
        folder = self.rig.data.parent / "several"
        program = self.rig.server.path
        self.deployed = Deployed(Workshop(program, folder, self.rig.journal, self._stack))
        self.sentinels = self.deployed.named

    def inject(self, number: int) -> Sequence[Event]:
        """Kill or freeze the master."""
        self._former = self.address
        pid = int(self.deployed.info(self._former, "server")["process_id"])
        at = CLOCK.now()
        if self.options.frozen:
            self._step = self.rig.journal.note(ResumeProcess(pid, journal.started(pid)))
        is_frozen = self.options.frozen or self.options.files != "whole"
        with suppress(ProcessLookupError):  # it ended by itself: a replica takes over all the same
            os.kill(pid, signal.SIGSTOP if is_frozen else signal.SIGKILL)
        if self.options.files != "whole":
            self._stop_all(pid)
        added = tuple(self._jobs_added_since(at - RECENT))
        self._failed = Killed(
            at, number, pid, None, None, added, answered_at=at, most_lag=WINDOW
        )  # fmt: skip
        return ()

    def _stop_all(self, pid: int) -> None:
        """Take data from the files of the frozen master, and kill it after its replicas."""
        try:
            number = [at.port for at in self.deployed.servers].index(self._former.port)
            parts = layout.server_folder(self.deployed.data, number) / guard.FOLDER
            if self.options.files == "wiped":
                shutil.rmtree(parts)
            for increment in parts.glob("*.incr.aof"):
                os.truncate(increment, increment.stat().st_size // 2)
            self.deployed.kill(*(at for at in self.deployed.servers if at != self._former))
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _is_replaced(self) -> bool:
        """Return whether a replica has been promoted, even if no sentinel says so yet."""
        with suppress(SturdisError):
            others = (at for at in self.deployed.servers if at != self._former)
            return any(self.deployed.info(at, "replication")["role"] == "master" for at in others)
        return False

    def _has_successor(self) -> bool:
        """Return whether another master is named, and answers: on a busy machine it may be down."""
        master = self.address
        if master.port in (0, self._former.port):
            return False
        with suppress(SturdisError):
            return bool(self.deployed.info(master, "server"))
        return False

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Wait until a replica has taken over, and the former master has all data again.

        `up` fences a frozen master: it would acknowledge what clients have sent it meanwhile.

        Raises:
            DrillError: `drill.not_served`: that takes longer than `seconds`.
        """
        if self._failed is None:
            return ()
        failed, self._failed = self._failed, None
        if self.options.thaws:
            require(self._is_replaced, seconds, "a replica to be promoted")
            if journal.started(failed.pid):
                with suppress(ProcessLookupError):
                    os.kill(failed.pid, signal.SIGCONT)
        require(self._has_successor, seconds, "a replica to take over")
        master = self.address
        pid = int(self.deployed.info(master, "server")["process_id"])
        served = Served(CLOCK.now(), number, pid)
        has = jobs_in(self.deployed.call(master, "EVAL", JOBS, 0).encode())
        lacking = tuple(sorted(set(failed.unwritten).difference(has)))
        require(lambda: not journal.started(failed.pid), seconds, "the former master to end")
        if self._step is not None:
            self.rig.journal.undone(self._step)
        require(self.deployed.is_whole, seconds, "the former master to have all data")
        self.counts["failovers"] += 1
        return structs.replace(failed, unwritten=lacking, files_read=True), served

    def close(self) -> None:
        """End the deployment."""
        self._stack.close()
