"""How a drill runs: steady state; fault, observation and undo in each round; then the survey."""

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from sturdis.drill.events import Acknowledged, Done, Phase, PhaseName, Survey
from sturdis.drill.load import survey as load_survey
from sturdis.drill.load.log import LogFollower
from sturdis.drill.stage import QUEUES, Load, Stage
from sturdis.drill.verdict import RunResult, Timing
from sturdis.errors import SturdisError
from sturdis.local import signals
from sturdis.redis.client import Link
from sturdis.report import Verdict

POLL_SECONDS = 0.05

DRAINED_WITHIN = 30.0
"""Longest wait in seconds for the last adds; and then, for one pending job less."""


ALWAYS = {"drill.lacking": Verdict.UNKNOWN, "drill.cut_too_far": Verdict.FAIL}
"""Errors whose verdict does not depend on when they come."""


class _RunEndedError(Exception):
    """The run cannot go on, for the last of its reasons."""


NotifyPhase = Callable[[PhaseName, int], None]
"""Called when a phase begins, with the number of its round; 0 before and after all rounds."""


def run_rounds(stage: Stage, notify: NotifyPhase) -> RunResult:
    """Run a drill on its stage. Each fault that was injected is undone, whatever happens.

    A target that does not serve again, a steady state that is not reached and a load that fails end
    the run, and are part of its result.

    Raises:
        DrillError: The log cannot be written.
    """
    rounds = _Rounds(stage, notify)
    survey = None
    try:
        rounds.reach_steady_state()
        dice = random.Random(stage.run.seed)  # noqa: S311  not a secret
        for number in range(1, stage.run.rounds + 1):
            rounds.break_once(number, dice.uniform(*stage.run.scenario.under_load))
        survey = rounds.finish()
    except _RunEndedError as ended:
        if signals.is_interrupt(ended):
            raise KeyboardInterrupt from ended
    return RunResult(survey, dict(stage.fault.figures()), tuple(rounds.found))


@dataclass
class _Rounds:
    """One run as it goes on."""

    stage: Stage
    notify: NotifyPhase
    loads: Sequence[Load] = ()
    served_at: int = 0
    """When the target last began to serve again (ms since 1970)."""
    undo_seconds: float = 0.0
    """How long the last undo took."""
    found: list[tuple[Verdict, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._log = LogFollower(self.stage.run.folder)
        self._scenario = self.stage.run.scenario

    def reach_steady_state(self) -> None:
        """Prepare the fault, start the load, and wait until jobs are added and processed."""
        steady = self._scenario.steady
        with self._phase(PhaseName.STEADY):
            with self._ending_by(Verdict.UNKNOWN, "the fault could not be prepared"):
                self.stage.fault.prepare()
            with self._ending_by(Verdict.UNKNOWN, "load could not be made"):
                self.loads = self.stage.start_loads()
            if self.loads and not self._reach(steady.acknowledged, steady.processed, steady.within):
                self._end(
                    Verdict.UNKNOWN,
                    f"no steady state within {steady.within:g} s: {self._log.count(Acknowledged)} "
                    f"of {steady.acknowledged} acknowledged, {self._log.count(Done)} of "
                    f"{steady.processed} processed",
                )

    def break_once(self, number: int, under_load: float) -> None:
        """Run one round. What happened is logged as soon as it is known."""
        stage = self.stage
        with self._phase(PhaseName.LOAD, number):
            if self.loads:
                stage.clock.wait(max(under_load, stage.rest * self.undo_seconds))
        try:
            with (
                self._phase(PhaseName.FAULT, number),
                self._ending_by(Verdict.UNKNOWN, "the fault could not be injected"),
            ):
                stage.still_allowed()
                stage.log.append(*stage.fault.inject(number)).result()
            if self._scenario.observe:
                with self._phase(PhaseName.OBSERVE, number):
                    stage.clock.wait(self._scenario.observe)
        finally:
            self._undo(number)
        if self.loads and self._scenario.load and self._scenario.load.rate:
            self._recover(number)

    def finish(self) -> Survey | None:
        """End the load, let all jobs settle, and survey them."""
        if not self.loads:
            return None
        stage = self.stage
        with self._ending_by(Verdict.UNKNOWN, "the jobs could not be surveyed"):
            with self._phase(PhaseName.SETTLE):
                for load in self.loads:
                    load.stop_adding()
                for load in self.loads:
                    load.wait_until_added(DRAINED_WITHIN)
                self._settle()
                for load in self.loads:
                    load.end()
            with self._phase(PhaseName.SURVEY):
                return load_survey.take(stage.find_server(), stage.run.prefix, QUEUES)

    def _undo(self, number: int) -> None:
        stage, began = self.stage, self.stage.clock.now()
        with (
            signals.deferred(),
            self._phase(PhaseName.UNDO, number),
            self._ending_by(Verdict.FAIL, f"after fault {number}"),
        ):
            within = self._scenario.serves_again_within
            stage.log.append(*stage.fault.undo(number, within)).result()
        self.served_at = stage.clock.now()
        self.undo_seconds = (self.served_at - began) / 1000

    def _recover(self, number: int) -> None:
        """Wait until clients are served again: a fault without load would prove little."""
        least, within = self._scenario.steady.again, self._scenario.serves_again_within
        with self._phase(PhaseName.RECOVERY, number):
            before = self._log.count(Acknowledged)
            if not self._reach(before + least, 0, within):
                more = self._log.count(Acknowledged) - before
                self._end(
                    Verdict.FAIL,
                    f"{more} of {least} adds were acknowledged within {within:g} s after fault "
                    f"{number} was undone",
                )

    def _settle(self) -> None:
        """Wait until every stalled job is on its way again and every job is done, if it ever is."""
        clock, load = self.stage.clock, self._scenario.load
        delay = load.longest_delay if load else 0
        settled = max(self.served_at + Timing.of(self._scenario).settling, clock.now() + delay)
        while (now := clock.now()) < settled:
            clock.wait((settled - now) / 1000)
        least, until = sys.maxsize, settled
        while left := self._pending():
            if left < least:  # a busy machine works off slowly what has gathered
                least, until = left, clock.now() + round(DRAINED_WITHIN * 1000)
            elif clock.now() > until:
                return
            clock.wait(POLL_SECONDS)

    def _pending(self) -> int:
        with Link(self.stage.find_server()) as link:
            return load_survey.pending(link, self.stage.run.prefix, QUEUES)

    def _reach(self, acknowledged: int, processed: int, seconds: float) -> bool:
        """Wait until so many adds and jobs are logged; return whether they are within `seconds`."""
        clock = self.stage.clock
        until = clock.now() + seconds * 1000
        while self._log.count(Acknowledged) < acknowledged or self._log.count(Done) < processed:
            if clock.now() > until:
                return False
            clock.wait(POLL_SECONDS)
        return True

    @contextmanager
    def _phase(self, part: PhaseName, number: int = 0) -> Iterator[None]:
        """Log when a phase begins and ends, and report its begin."""
        began = self.stage.clock.now()
        self.notify(part, number)
        try:
            yield
        finally:
            phase = Phase(began, part, number, self.stage.clock.now())
            self.stage.log.append(phase).result()

    @contextmanager
    def _ending_by(self, verdict: Verdict, what: str) -> Iterator[None]:
        """End the run by an error, which becomes a reason of its verdict."""
        try:
            yield
        except SturdisError as error:
            if error.code == "drill.log_lost":
                raise
            reason = f"{what}: {error.what}: {error.why}"
            self.found.append((ALWAYS.get(error.code, verdict), reason))
            raise _RunEndedError from error

    def _end(self, verdict: Verdict, reason: str) -> None:
        self.found.append((verdict, reason))
        raise _RunEndedError
