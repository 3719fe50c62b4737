"""Run the rounds of a drill.

Once the load reaches a steady state, each round injects, observes and undoes a fault. A final scan
then reads all of the drill's jobs from Redis. The `DrillEnvironment` holds the run's server, fault,
load and event log.
"""

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from sturdis.access.local import signals
from sturdis.access.redis.client import RedisConnection
from sturdis.drill.events import AddAcknowledged, JobProcessed, JobScan, PhaseEvent, PhaseName
from sturdis.drill.load import final_scan as load_survey
from sturdis.drill.load.log import LogFollower
from sturdis.drill.stage import DRILL_QUEUES, DrillEnvironment, LoadGenerator
from sturdis.drill.verdict import DrillTiming, RunResult
from sturdis.errors import SturdisError
from sturdis.model.report import Verdict

POLL_SECONDS = 0.05

DRAIN_TIMEOUT_SECONDS = 30.0
"""Timeout for the final job submissions, and then for each drop in the pending job count."""


FIXED_VERDICTS = {"drill.lacking": Verdict.UNKNOWN, "drill.cut_too_far": Verdict.FAIL}
"""Error codes with a fixed verdict, regardless of the phase in which they occur."""


class _RunAbortedError(Exception):
    """Raised to abort the run. The last entry in the run's findings gives the reason."""


PhaseCallback = Callable[[PhaseName, int], None]
"""Called at the start of each phase with the round number, or 0 outside any round."""


def run_rounds(stage: DrillEnvironment, notify: PhaseCallback) -> RunResult:
    """Run all rounds of a drill, always undoing every injected fault.

    The run stops early if the server does not recover, the load never reaches a steady state, or a
    load generator fails. The reason is recorded in the result.

    Raises:
        DrillError: The log cannot be written.
    """
    runner = _DrillRunner(stage, notify)
    final_scan = None
    try:
        runner.reach_steady_state()
        rng = random.Random(stage.run.seed)  # noqa: S311  not a secret
        for number in range(1, stage.run.rounds + 1):
            runner.run_round(number, rng.uniform(*stage.run.scenario.under_load))
        final_scan = runner.finish()
    except _RunAbortedError as error:
        if signals.is_interrupt(error):
            raise KeyboardInterrupt from error
    return RunResult(final_scan, dict(stage.fault.figures()), tuple(runner.findings))


@dataclass
class _DrillRunner:
    """The state of a run in progress."""

    stage: DrillEnvironment
    notify: PhaseCallback
    loads: Sequence[LoadGenerator] = ()
    served_at: int = 0
    """When the server last recovered, in epoch milliseconds."""
    undo_seconds: float = 0.0
    """How long the last undo took."""
    findings: list[tuple[Verdict, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._log = LogFollower(self.stage.run.folder)
        self._scenario = self.stage.run.scenario

    def reach_steady_state(self) -> None:
        """Prepare the fault, start the load, and wait until jobs are added and processed."""
        steady = self._scenario.steady
        with self._track_phase(PhaseName.STEADY):
            with self._abort_on_error(Verdict.UNKNOWN, "cannot prepare the fault"):
                self.stage.fault.prepare()
            with self._abort_on_error(Verdict.UNKNOWN, "cannot generate load"):
                self.loads = self.stage.start_loads()
            if self.loads and not self._wait_for_counts(
                steady.acknowledged, steady.processed, steady.within
            ):
                self._abort(
                    Verdict.UNKNOWN,
                    (
                        f"the load did not reach a steady state within {steady.within:g}s: "
                        f"{self._log.count(AddAcknowledged)} of {steady.acknowledged} jobs "
                        f"acknowledged, {self._log.count(JobProcessed)} of "
                        f"{steady.processed} processed"
                    ),
                )

    def run_round(self, number: int, under_load: float) -> None:
        """Run one round: load, fault, observation, undo and recovery. Events are logged at once."""
        stage = self.stage
        with self._track_phase(PhaseName.LOAD, number):
            if self.loads:
                stage.clock.wait(max(under_load, stage.rest * self.undo_seconds))
        try:
            with (
                self._track_phase(PhaseName.FAULT, number),
                self._abort_on_error(Verdict.UNKNOWN, "cannot inject the fault"),
            ):
                stage.still_allowed()
                stage.log.append(*stage.fault.inject(number)).result()
            if self._scenario.observe:
                with self._track_phase(PhaseName.OBSERVE, number):
                    stage.clock.wait(self._scenario.observe)
        finally:
            self._undo(number)
        if self.loads and self._scenario.load and self._scenario.load.rate:
            self._wait_for_recovery(number)

    def finish(self) -> JobScan | None:
        """Stop the load, wait for the queues to drain, and read the final state of each job."""
        if not self.loads:
            return None
        stage = self.stage
        with self._abort_on_error(Verdict.UNKNOWN, "cannot read the final state of the jobs"):
            with self._track_phase(PhaseName.SETTLE):
                for load in self.loads:
                    load.stop_adding()
                for load in self.loads:
                    load.wait_until_added(DRAIN_TIMEOUT_SECONDS)
                self._wait_for_drain()
                for load in self.loads:
                    load.end()
            with self._track_phase(PhaseName.SURVEY):
                return load_survey.scan_jobs(stage.find_server(), stage.run.prefix, DRILL_QUEUES)

    def _undo(self, number: int) -> None:
        stage = self.stage
        started_at = self.stage.clock.now()
        with (
            signals.defer_signals(),
            self._track_phase(PhaseName.UNDO, number),
            self._abort_on_error(Verdict.FAIL, f"after fault {number}"),
        ):
            timeout = self._scenario.serves_again_within
            stage.log.append(*stage.fault.undo(number, timeout)).result()
        self.served_at = stage.clock.now()
        self.undo_seconds = (self.served_at - started_at) / 1000

    def _wait_for_recovery(self, number: int) -> None:
        """Wait until jobs can be added again, so that the next fault also happens under load."""
        min_jobs = self._scenario.steady.again
        timeout = self._scenario.serves_again_within
        with self._track_phase(PhaseName.RECOVERY, number):
            before = self._log.count(AddAcknowledged)
            if not self._wait_for_counts(before + min_jobs, 0, timeout):
                new_jobs = self._log.count(AddAcknowledged) - before
                self._abort(
                    Verdict.FAIL,
                    (
                        f"only {new_jobs} of {min_jobs} new jobs were "
                        f"acknowledged within {timeout:g}s "
                        f"after fault {number} was undone"
                    ),
                )

    def _wait_for_drain(self) -> None:
        """Wait for stalled jobs to be recovered and the queues to drain, or to stop draining."""
        clock = self.stage.clock
        load = self._scenario.load
        delay = load.longest_delay if load else 0
        settled_at = max(
            self.served_at + DrillTiming.from_scenario(self._scenario).settle_time_ms,
            clock.now() + delay,
        )
        while (now := clock.now()) < settled_at:
            clock.wait((settled_at - now) / 1000)
        min_pending = sys.maxsize
        deadline = settled_at
        while pending := self._count_pending():
            # A busy machine drains the backlog slowly, so any progress extends the deadline.
            if pending < min_pending:
                min_pending = pending
                deadline = clock.now() + round(DRAIN_TIMEOUT_SECONDS * 1000)
            elif clock.now() > deadline:
                return
            clock.wait(POLL_SECONDS)

    def _count_pending(self) -> int:
        with RedisConnection(self.stage.find_server()) as conn:
            return load_survey.count_pending_jobs(conn, self.stage.run.prefix, DRILL_QUEUES)

    def _wait_for_counts(self, acknowledged: int, processed: int, seconds: float) -> bool:
        """Wait for the given acknowledged and processed job counts. Return False on timeout."""
        clock = self.stage.clock
        deadline = clock.now() + seconds * 1000
        while (
            self._log.count(AddAcknowledged) < acknowledged
            or self._log.count(JobProcessed) < processed
        ):
            if clock.now() > deadline:
                return False
            clock.wait(POLL_SECONDS)
        return True

    @contextmanager
    def _track_phase(self, part: PhaseName, number: int = 0) -> Iterator[None]:
        """Report the start of a phase, and log it with its duration when it ends."""
        started_at = self.stage.clock.now()
        self.notify(part, number)
        try:
            yield
        finally:
            phase = PhaseEvent(started_at, part, number, self.stage.clock.now())
            self.stage.log.append(phase).result()

    @contextmanager
    def _abort_on_error(self, verdict: Verdict, what: str) -> Iterator[None]:
        """Turn an error into a finding with this verdict, and abort the run."""
        try:
            yield
        except SturdisError as error:
            if error.code == "drill.log_lost":
                raise
            reason = f"{what}: {error.what}: {error.why}"
            self.findings.append((FIXED_VERDICTS.get(error.code, verdict), reason))
            raise _RunAbortedError from error

    def _abort(self, verdict: Verdict, reason: str) -> None:
        self.findings.append((verdict, reason))
        raise _RunAbortedError
