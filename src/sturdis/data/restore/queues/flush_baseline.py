"""Decides whether a server can have been flushed more often than its backup knows."""

from typing import NamedTuple

from sturdis.data.archive.exports.records import ServerCounters


class FlushBaseline(NamedTuple):
    """The server's flushes that cannot have followed a restore of a loss."""

    counted: int
    """A lower bound for the server's flush count."""
    may_omit_loss: bool = False
    """Whether the loss itself may be a flush that `counted` does not include."""
    total_commands: int = 0
    """How many commands the server had run by then, or 0 if unknown."""

    def may_lack_flush(self, now: ServerCounters) -> bool:
        """Return whether the server's counters show another flush, or cannot rule one out."""
        if now.flushes is None:
            return True
        has_fewer_commands = (now.total_commands or self.total_commands) < self.total_commands
        was_reset = now.flushes < self.counted or has_fewer_commands
        return was_reset or now.flushes > self.counted + self.may_omit_loss
