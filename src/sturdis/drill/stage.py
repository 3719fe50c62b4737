"""The interfaces between a drill's rounds and its target: fault, load, stage and target."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from msgspec import structs

from sturdis.access.local import signals
from sturdis.drill.events import Event
from sturdis.drill.journal import Journal
from sturdis.drill.load import process
from sturdis.drill.load.log import LedgerLog
from sturdis.drill.load.plan import LoadPlan
from sturdis.drill.load.process import LoadProcess
from sturdis.drill.local.server import CLOCK, SystemClock
from sturdis.drill.scenario import Figures, Scenario
from sturdis.model.address import Address, Sentinels

QUEUES = ("drill-one", "drill-two")
"""Queues that the load uses, below a prefix of the run's own."""

PREFIX = "sturdis:drill"
"""All keys of all drills are below this."""


@dataclass(frozen=True)
class DrillRun:
    """A drill to run."""

    scenario: Scenario
    seed: int
    """Decides when each fault comes, what it does, and which jobs are added."""
    rounds: int
    folder: Path
    """The run's own folder, for its logs, undo journal and data."""
    name: str
    """A unique id, which is part of the run's key prefix."""
    modules: Path | None = None
    """A folder with the Node BullMQ in its node_modules; None: only Python makes load."""

    @property
    def prefix(self) -> str:
        """The BullMQ key prefix of this run's queues."""
        return f"{PREFIX}:{self.name}"

    def load_plans(
        self, address: Address, writers: Sequence[str], sentinels: Sentinels | None = None
    ) -> Iterator[LoadPlan]:
        """Yield the plan of each load process in `writers`. They share the rate and the queues."""
        load = self.scenario.load
        if load is None:
            return
        shared = structs.asdict(load) | {"rate": load.rate / len(writers)}
        for writer in writers:
            yield LoadPlan(
                writer=writer,
                folder=str(self.folder),
                address=address,
                sentinels=sentinels,
                queues=QUEUES,
                seed=self.seed,
                prefix=self.prefix,
                **shared,
            )


class Fault(Protocol):
    """One way to break a target, for all rounds of a drill.

    What must be undone is in the undo journal before it is done, so that `sturdis drill undo` can
    do it after a crash of this program.
    """

    def prepare(self) -> None:
        """Set the fault up before the load starts, such as by finding a second server.

        Raises:
            DrillError: It cannot be done here.
        """

    def inject(self, number: int) -> Sequence[Event]:
        """Inject the fault in round `number`, counted from 1; return events for the log.

        Raises:
            DrillError: It could not be injected.
        """

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Undo what `inject` did, and return when the target serves again.

        Called once after each `inject`, even after a Ctrl-C, and harmless if nothing is broken.

        Raises:
            DrillError: `drill.not_served`: the target did not serve within `seconds`.
        """

    def figures(self) -> Figures:
        """Return the fault's own counters over all rounds."""


class Load(Protocol):
    """Producers and workers."""

    def stop_adding(self) -> None:
        """Have the producers add no more."""

    def wait_until_added(self, seconds: float) -> None:
        """Wait until every add has a reply, or is logged as in doubt."""

    def end(self) -> None:
        """Close the workers."""


@dataclass
class Stage:
    """Everything that one run works with; made and removed by a target."""

    run: DrillRun
    fault: Fault
    find_server: Callable[[], Address]
    """Returns the server's current address, which a failover changes."""
    log: LedgerLog
    """The drill's own part of the ledger's log."""
    start_loads: Callable[[], Sequence[Load]]
    """Starts the load, once the fault is prepared; none if the drill has none."""
    clock: SystemClock = CLOCK
    """The clock that gives the drill's events their timestamps."""
    rest: float = 0.0
    """Minimum pause before a fault, as a multiple of the last undo's duration."""
    still_allowed: Callable[[], None] = lambda: None
    """Called before each fault; raises `drill.not_marked` if the target may not be broken now."""


class Target(Protocol):
    """A server or deployment that drills can run against."""

    @property
    def server(self) -> str:
        """Product and version of the server that is broken; empty: not known yet."""

    def lacking(self, scenario: Scenario) -> Sequence[str]:
        """Return why the drill cannot run here; empty: it can. Nothing is changed."""

    def stage(self, run: DrillRun) -> AbstractContextManager[Stage]:
        """Return a context that sets up a run's stage, and cleans everything up on exit.

        The undo journal is in the run's folder (`drill/journal`).

        Raises:
            DrillError: `drill.not_marked`, or something that the run needs cannot be made.
        """


@contextmanager
def run_parts(run: DrillRun) -> Iterator[tuple[Journal, LedgerLog, ExitStack]]:
    """Yield the journal and log of a run, and a stack for what it starts; all end with the block.

    SIGTERM and SIGHUP end the block as Ctrl-C does; a second signal does not interrupt its end.

    Raises:
        DrillError: `drill.running` or `drill.log_lost`.
    """
    with (
        Journal(run.folder) as journal,
        signals.unwinding(),
        LedgerLog(run.folder, "drill") as log,
    ):
        stack = ExitStack()
        try:
            yield journal, log, stack
        finally:
            with signals.deferred():
                stack.close()


def start_loads_here(
    run: DrillRun, entry: Address, stack: ExitStack, sentinels: Sentinels | None = None
) -> Sequence[LoadProcess]:
    """Start the load of a run on this machine; its clients connect to `entry`, or ask `sentinels`.

    Raises:
        DrillError: `drill.load_failed`.
    """
    if run.scenario.load is None:
        return ()
    commands = process.commands(run.modules)
    plans = run.load_plans(entry, tuple(commands), sentinels)
    return [stack.enter_context(LoadProcess(commands[plan.writer], plan)) for plan in plans]
