"""Interfaces for drill faults, load generators, environments and targets."""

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
from sturdis.drill.scenario import Measurements, Scenario
from sturdis.model.address import Address, Sentinels

DRILL_QUEUES = ("drill-one", "drill-two")
"""Queues used by the load generators, under a key prefix unique to the run."""

KEY_PREFIX = "sturdis:drill"
"""The common prefix of all Redis keys that drills create."""


@dataclass(frozen=True)
class DrillRun:
    """The parameters of a single drill run."""

    scenario: Scenario
    seed: int
    """Random seed for the timing and behavior of faults, and for the jobs that are added."""
    rounds: int
    folder: Path
    """Directory for this run's logs, undo journal and data."""
    name: str
    """Unique run ID, used in the key prefix."""
    modules: Path | None = None
    """Directory with BullMQ in its node_modules, or None to generate load only from Python."""

    @property
    def prefix(self) -> str:
        """The BullMQ key prefix of this run's queues."""
        return f"{KEY_PREFIX}:{self.name}"

    def build_load_plans(
        self, address: Address, writers: Sequence[str], sentinels: Sentinels | None = None
    ) -> Iterator[LoadPlan]:
        """Yield a load plan for each writer. All writers share the total rate and the queues."""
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
                queues=DRILL_QUEUES,
                seed=self.seed,
                prefix=self.prefix,
                **shared,
            )


class FaultInjector(Protocol):
    """Injects and undoes one type of fault in every round of a drill.

    Each change is recorded in the undo journal before it is made, so that `sturdis drill undo` can
    revert it if Sturdis crashes.
    """

    def prepare(self) -> None:
        """Set up the fault before the load starts, e.g. by locating a second server binary.

        Raises:
            DrillError: The fault is not supported in this environment.
        """

    def inject(self, number: int) -> Sequence[Event]:
        """Inject the fault for round `number` (starting at 1) and return the events to log.

        Raises:
            DrillError: The fault could not be injected.
        """

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Undo `inject` and wait until the server is available again.

        Called once after each `inject`, even after Ctrl-C. Must be safe to call if there is nothing
        to undo.

        Raises:
            DrillError: `drill.not_served` if the target does not recover within `seconds`.
        """

    def figures(self) -> Measurements:
        """Return fault-specific counters across all rounds."""


class LoadGenerator(Protocol):
    """A running set of producers and workers."""

    def stop_adding(self) -> None:
        """Stop the producers."""

    def wait_until_added(self, seconds: float) -> None:
        """Wait until every job submission has a reply or is logged with an unknown outcome."""

    def end(self) -> None:
        """Close the workers."""


@dataclass
class DrillEnvironment:
    """The resources for one drill run, created and cleaned up by the target."""

    run: DrillRun
    fault: FaultInjector
    find_server: Callable[[], Address]
    """Callback that returns the server's current address, which can change after a failover."""
    log: LedgerLog
    """The log for events recorded by the drill process itself."""
    start_loads: Callable[[], Sequence[LoadGenerator]]
    """Starts the load generators, if any, after the fault has been prepared."""
    clock: SystemClock = CLOCK
    """The clock used to timestamp drill events."""
    rest: float = 0.0
    """Minimum pause before a fault, as a multiple of the last undo's duration."""
    still_allowed: Callable[[], None] = lambda: None
    """Called before each fault. Raises `drill.not_marked` if drills are no longer allowed."""


class DrillTarget(Protocol):
    """A server or deployment that drills can run against."""

    @property
    def server(self) -> str:
        """Product and version of the server under test, or empty if not yet known."""

    def lacking(self, scenario: Scenario) -> Sequence[str]:
        """Return any reasons why the drill cannot run here, without changing anything."""

    def stage(self, run: DrillRun) -> AbstractContextManager[DrillEnvironment]:
        """Return a context manager that sets up a run's environment and cleans it up on exit.

        The undo journal is in the run's folder (`drill/journal`).

        Raises:
            DrillError: `drill.not_marked`, or a required resource cannot be created.
        """


@contextmanager
def open_run_resources(run: DrillRun) -> Iterator[tuple[Journal, LedgerLog, ExitStack]]:
    """Yield a run's undo journal, event log and exit stack, and close them afterward.

    SIGTERM and SIGHUP are handled like Ctrl-C. A second signal does not interrupt the cleanup.

    Raises:
        DrillError: `drill.running` or `drill.log_lost`.
    """
    with (
        Journal(run.folder) as journal,
        signals.interrupt_on_signal(),
        LedgerLog(run.folder, "drill") as log,
    ):
        stack = ExitStack()
        try:
            yield journal, log, stack
        finally:
            with signals.defer_signals():
                stack.close()


def start_local_load(
    run: DrillRun, entry: Address, stack: ExitStack, sentinels: Sentinels | None = None
) -> Sequence[LoadProcess]:
    """Start local load generators that connect to `entry` or through `sentinels`.

    Raises:
        DrillError: `drill.load_failed`.
    """
    if run.scenario.load is None:
        return ()
    commands = process.build_load_commands(run.modules)
    plans = run.build_load_plans(entry, tuple(commands), sentinels)
    return [stack.enter_context(LoadProcess(commands[plan.writer], plan)) for plan in plans]
