"""A clock of the server that jumps."""

import math
import time
from collections.abc import Sequence

from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.disk import ShimFault
from sturdis.drill.local.shim import SwitchWord
from sturdis.local.clock import wait_for
from sturdis.redis import client
from sturdis.redis.client import Link
from sturdis.replies import Reply

FSYNC_WITHIN = 2.5
"""Seconds. Under writes `everysec` begins an fsync each second."""

TOLERANCE = 60.0
"""Most seconds between the clock that was set and the one that the server reports."""

LATE = 60_000
"""Milliseconds. No key of a drill expires so late, unless the clock was ahead."""


class ClockStepFault(ShimFault):
    """The server's clock jumps ahead in odd rounds and back in even ones, and later returns.

    Each return is a step as well, so one of the two goes back. After a step back, a server that
    decides by the clock when the next fsync is due makes none until the clock has caught up, and
    keys that were to expire soon expire after that. Both are counted, and repaired as a person
    would.
    """

    options: fault_options.ClockStep
    figures_from_zero = (
        "fsyncs_stopped_ahead", "fsyncs_stopped_back", "fsyncs_not_mended", "late_expiries",
    )  # fmt: skip
    _ahead = 0.0

    def inject(self, number: int) -> Sequence[Event]:
        """Let the clock jump."""
        self._step(self.options.step if number % 2 else -self.options.step)
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Let the clock return."""
        del number, seconds
        if self._ahead:
            self._step(0.0)
        return ()

    def _step(self, ahead: float) -> None:
        """Set the clock, count what that does to the server, and repair it."""
        back = ahead < self._ahead
        self.shim.set_clock(ahead)
        self._ahead = ahead
        self.counts["steps"] += 1
        self.counts["unmet"] += abs(self._server_ahead() - ahead) > TOLERANCE
        if not self._fsyncs(2):  # the first may have been due before the step
            self.counts["fsyncs_stopped_back" if back else "fsyncs_stopped_ahead"] += 1
            self._fsync_now()
            self.counts["fsyncs_not_mended"] += not self._fsyncs(1)
        self.counts["late_expiries"] += self._delete_late_checks()

    def _server_ahead(self) -> float:
        """Return how many seconds the server's clock is ahead of this machine's."""
        reply = self.rig.call("TIME")
        seconds = reply[0] if isinstance(reply, tuple) else None
        return int(seconds) - time.time() if isinstance(seconds, bytes) else math.inf

    def _fsyncs(self, number: int) -> bool:
        """Return whether the server makes so many fsyncs in time."""
        wanted = self.shim.count(SwitchWord.COMPLETED) + number
        return wait_for(lambda: self.shim.count(SwitchWord.COMPLETED) >= wanted, FSYNC_WITHIN)

    def _fsync_now(self) -> None:
        """Have one write fsynced at once: from then on the server goes by its new clock."""
        with Link(self.rig.address) as link:
            link.call("CONFIG", "SET", "appendfsync", "always")
            link.call("SET", "sturdis:drill:clock", 1, "PX", 1)
            link.call("CONFIG", "SET", "appendfsync", "everysec")

    def _delete_late_checks(self) -> int:
        """Delete `stalled-check` keys that would keep BullMQ from looking for stalled jobs."""
        with Link(self.rig.address) as link:
            found = list(client.steps(link, "MATCH", "*:stalled-check"))
            late = [key for keys in found for key in keys if _is_late(link.call("PTTL", key))]
            return sum(link.call("DEL", key) == 1 for key in late)


def _is_late(milliseconds: Reply) -> bool:
    return isinstance(milliseconds, int) and milliseconds > LATE
