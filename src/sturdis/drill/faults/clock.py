"""A fault that makes the server's clock jump."""

import math
import time
from collections.abc import Sequence

from sturdis.access.local.clock import wait_for
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.disk import ShimFault
from sturdis.drill.local.shim import ControlField
from sturdis.model.replies import as_int

FSYNC_TIMEOUT_SECONDS = 2.5
"""Seconds to wait for fsyncs. With `everysec`, a busy server starts one every second."""

CLOCK_TOLERANCE_SECONDS = 60.0
"""Maximum difference in seconds between the requested clock and the server's TIME reply."""

MAX_STALLED_CHECK_TTL_MS = 60_000
"""Maximum normal `stalled-check` TTL. A longer one was set while the clock was ahead."""


class ClockStepFault(ShimFault):
    """Temporarily shifts the server's clock forward in odd rounds and backward in even ones.

    Resetting the clock is also a jump, so every round has one backward jump. After that, a server
    that schedules fsyncs by wall-clock time stops syncing until the clock catches up, and short
    TTLs become long. Both effects are counted and then fixed the way an operator would fix them.
    """

    options: fault_options.ClockStep
    figures_from_zero = (
        "fsyncs_stopped_ahead",
        "fsyncs_stopped_back",
        "fsyncs_not_mended",
        "late_expiries",
    )
    _clock_offset = 0.0

    def inject(self, number: int) -> Sequence[Event]:
        """Shift the server's clock."""
        self._shift_clock(self.options.step if number % 2 else -self.options.step)
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Reset the server's clock."""
        del number, seconds
        if self._clock_offset:
            self._shift_clock(0.0)
        return ()

    def _shift_clock(self, offset: float) -> None:
        """Set the clock offset, then record and repair its effects on the server."""
        is_backward = offset < self._clock_offset
        self.shim.set_clock(offset)
        self._clock_offset = offset
        self.counts["steps"] += 1
        self.counts["unmet"] += abs(self._measure_clock_offset() - offset) > CLOCK_TOLERANCE_SECONDS
        if not self._wait_for_fsyncs(2):  # the first may have been due before the step
            self.counts["fsyncs_stopped_back" if is_backward else "fsyncs_stopped_ahead"] += 1
            self._force_fsync()
            self.counts["fsyncs_not_mended"] += not self._wait_for_fsyncs(1)
        self.counts["late_expiries"] += self._delete_stalled_check_keys()

    def _measure_clock_offset(self) -> float:
        """Return how many seconds the server's clock is ahead of this machine's."""
        reply = self.rig.call("TIME")
        seconds = reply[0] if isinstance(reply, tuple) else None
        return int(seconds) - time.time() if isinstance(seconds, bytes) else math.inf

    def _wait_for_fsyncs(self, number: int) -> bool:
        """Return whether the server completes `number` more fsyncs before the timeout."""
        target_count = self.shim.count(ControlField.COMPLETED) + number
        return wait_for(
            lambda: self.shim.count(ControlField.COMPLETED) >= target_count, FSYNC_TIMEOUT_SECONDS
        )

    def _force_fsync(self) -> None:
        """Force an fsync so that the server schedules future fsyncs using the new time."""
        with RedisConnection(self.rig.address) as conn:
            conn.call("CONFIG", "SET", "appendfsync", "always")
            conn.call("SET", "sturdis:drill:clock", 1, "PX", 1)
            conn.call("CONFIG", "SET", "appendfsync", "everysec")

    def _delete_stalled_check_keys(self) -> int:
        """Delete `stalled-check` keys that would keep BullMQ from looking for stalled jobs."""
        with RedisConnection(self.rig.address) as conn:
            batches = list(client.scan_batches(conn, "MATCH", "*:stalled-check"))
            stale_keys = [
                key
                for keys in batches
                for key in keys
                if as_int(conn.call("PTTL", key)) > MAX_STALLED_CHECK_TTL_MS
            ]
            return sum(conn.call("DEL", key) == 1 for key in stale_keys)
