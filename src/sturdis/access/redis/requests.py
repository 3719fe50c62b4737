"""Per-connection debug logging, with one line per batch of commands.

Only command names and error codes are logged. Keys contain job ids, and arguments and replies
contain job data and passwords.
"""

import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from sturdis.model.address import Address
from sturdis.model.replies import Command, ErrorReply
from sturdis.text.logs import Logger

logger = Logger(__name__)

_WITH_SUBCOMMAND = frozenset({
    "ACL", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "FUNCTION", "INFO", "LATENCY", "MEMORY",
    "MODULE", "OBJECT", "PUBSUB", "SCRIPT", "SELECT", "SENTINEL", "SLOWLOG", "XGROUP", "XINFO",
})  # fmt: skip
"""The commands whose first argument is a keyword or a database number."""

_ERROR_CODES = frozenset({
    "ASK", "BUSY", "BUSYKEY", "CLUSTERDOWN", "CROSSSLOT", "DENIED", "EXECABORT", "LOADING",
    "MASTERDOWN", "MISCONF", "MOVED", "NOAUTH", "NOPERM", "NOREPLICAS", "NOSCRIPT", "OOM",
    "READONLY", "TRYAGAIN", "WRONGPASS", "WRONGTYPE",
})  # fmt: skip
"""Error codes that are safe to log.

All others are logged as ERR, because a script error can start with arbitrary text."""


@dataclass
class _Batch:
    unanswered: deque[Command]
    began: float
    outcomes: Counter[str] = field(default_factory=Counter)


class RequestLog:
    """Matches replies with their commands, and logs each batch when its last reply arrives."""

    def __init__(self, address: Address) -> None:
        self._server = address.without_login()
        self._batches: deque[_Batch] = deque()

    def record_sent(self, commands: Sequence[Command]) -> None:
        """Start timing a batch of commands."""
        if commands:
            self._batches.append(_Batch(deque(commands), time.monotonic()))

    def record_received(self, *replies: object) -> None:
        """Match received replies to the pending batches."""
        for reply in replies:
            # Pub/Sub messages are not replies to a command.
            if not self._batches:
                return
            batch = self._batches[0]
            batch.outcomes[_format_outcome(batch.unanswered.popleft(), reply)] += 1
            if not batch.unanswered:
                self._log(self._batches.popleft())

    def abandon(self, reason: str) -> None:
        """Log the batches whose replies will never be read."""
        while self._batches:
            batch = self._batches.popleft()
            for command in batch.unanswered:
                batch.outcomes[
                    f"{_format_command_name(command, is_accepted=False)} -> {reason}"
                ] += 1
            self._log(batch)

    def _log(self, batch: _Batch) -> None:
        parts = [
            name if count == 1 else f"{count} x {name}" for name, count in batch.outcomes.items()
        ]
        took_ms = 1000 * (time.monotonic() - batch.began)
        logger.debug("%s %s (%.1fms)", self._server, ", ".join(parts), took_ms)


def create_request_log(address: Address) -> RequestLog | None:
    """Create a log for a new connection, or return None if debug logging is off."""
    return RequestLog(address) if logger.is_enabled else None


def _format_outcome(command: Command, reply: object) -> str:
    if not isinstance(reply, ErrorReply):
        return _format_command_name(command, is_accepted=True)
    code = reply.text.partition(" ")[0]
    if code not in _ERROR_CODES:
        code = "ERR"
    return f"{_format_command_name(command, is_accepted=code != 'ERR')} -> {code}"


def _format_command_name(command: Command, *, is_accepted: bool) -> str:
    name = command[0]
    if isinstance(name, bytes):
        # `sturdis cli` sends raw user input as bytes, which could be a misplaced password.
        return name.decode("latin-1").upper() if is_accepted else "(command)"
    if name in _WITH_SUBCOMMAND:
        return " ".join(map(str, command[:2]))
    return str(name)
