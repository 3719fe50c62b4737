"""Restarts a server, if that is safe, and checks that its data survives."""

import time
from collections.abc import Callable
from contextlib import suppress
from uuid import uuid4

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.access.redis import client, rewrite
from sturdis.access.redis.client import REPLY_SECONDS, Link
from sturdis.errors import AccessError, TargetError
from sturdis.health.verify.own_keys import PREFIX
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.facts import Refused, Restarted, Unseen
from sturdis.model.replies import ErrorReply, text
from sturdis.model.report import Report, Verdict
from sturdis.text.units import capitalized

NEEDED = ("ping", "roundtrip", "persistence.appendonly", "persistence.write")
"""Checks that must pass first: otherwise a restart may lose data that is only in memory."""

SPARE_SECONDS = 60
"""Seconds by which the marker key's TTL exceeds the timeout of the restart."""


class RestartPlan(Struct, frozen=True):
    """The steps of a restart test, shown for confirmation."""

    target: str
    how: str
    """How the server is stopped, and what starts it again."""
    seconds: float
    """How long to wait for the server to come back."""
    agreed: str
    """The command line that runs the restart without confirmation."""

    def __str__(self) -> str:
        return (
            f"Restart test for {self.target}:\n"
            "  1. Rewrite the append-only file, in case it is damaged.\n"
            "  2. Write a test key (sturdis:verify:*).\n"
            f"  3. {capitalized(self.how)}.\n"
            "     Clients will wait or get errors in the meantime.\n"
            f"  4. Wait up to {self.seconds:.0f}s for the server, then read and delete the test "
            "key."
        )


def objection(report: Report) -> str:
    """Return why the server must not be restarted, or an empty string if it may be."""
    not_passed = [
        finding.check
        for finding in report.findings
        if finding.check in NEEDED and finding.verdict is not Verdict.PASS
    ]
    if not not_passed:
        return ""
    return f"not restarted: {', '.join(not_passed)} did not pass, so a restart could lose data"


RETRY_SECONDS = 0.02
"""Time between attempts to reach the new server; the downtime is measured to this precision."""


def shut_down(address: Address) -> Refused | Unseen | None:
    """Send SHUTDOWN, so that the supervisor restarts the server. Return None, or why it failed."""
    with suppress(TargetError), Link(client.admitted(address)) as connection:
        reply = connection.call("SHUTDOWN")  # no reply means success
        is_denied = isinstance(reply, ErrorReply) and reply.is_command_unavailable
        return (Unseen if is_denied else Refused)(f"SHUTDOWN is refused: {text(reply)}")
    return None


def restart_server(
    address: Address, end: Callable[[], Refused | Unseen | None], seconds: float
) -> Restarted | Refused | Unseen:
    """Write a marker key, restart the server, and check that the key survived.

    Args:
        address: The address of both servers.
        end: Stops the old server, or returns why it keeps running.
        seconds: Longest wait for the new server.

    Raises:
        TargetError: The server does not answer before the restart.
        AccessError: The server refuses the credentials.
    """
    address, marker = client.admitted(address), f"{PREFIX}:{uuid4()}:restart"
    written = str(uuid4())
    with Link(address, life_seconds=REPLY_SECONDS) as connection:
        old_id = _run_id(connection)
        if not isinstance(old_id, str):
            return old_id
    if why := _rewrite(address):
        return Refused(f"not restarted: {why}")
    with Link(address, life_seconds=REPLY_SECONDS) as connection:
        reply = connection.call("SET", marker, written, "EX", round(seconds) + SPARE_SECONDS)
    if isinstance(reply, ErrorReply):
        return _not_restarted(reply)
    stopped_at = time.monotonic()
    if failure := end():
        _take_marker(address, marker)
        return failure
    while not _is_replaced(address, old_id):
        if time.monotonic() - stopped_at > seconds:
            return Refused(f"the server did not come back within {seconds:.0f}s")
        clock.sleep(RETRY_SECONDS)
    downtime = (time.monotonic() - stopped_at) * 1000
    return Restarted(marker, written, _take_marker(address, marker), downtime)


def _rewrite(address: Address) -> str:
    """Rewrite the AOF. Return why that failed, or an empty string.

    The existing AOF may be damaged without anyone knowing, and the server would not start from it.
    """
    with Link(address) as conn:

        def read_info() -> dict[str, str]:
            return replies.parse(text(conn.call("INFO", "persistence")))

        return rewrite.anew(conn, read_info) or rewrite.failure(read_info())


def _run_id(connection: Link) -> str | Refused | Unseen:
    """Return the random id that a server chooses at each start."""
    reply = connection.call("INFO", "server")
    if isinstance(reply, ErrorReply):
        return _not_restarted(reply)
    run_id = replies.parse(text(reply)).get("run_id")
    return run_id or Unseen(
        "not restarted: INFO does not report a run_id, which is needed to detect the restart"
    )


def _not_restarted(reply: ErrorReply) -> Refused | Unseen:
    return (Unseen if reply.is_command_unavailable else Refused)(f"not restarted: {reply.text}")


def _is_replaced(address: Address, old_id: str) -> bool:
    with suppress(TargetError, AccessError), Link(address, life_seconds=REPLY_SECONDS) as new:
        new_id = _run_id(new)
        return new.call("PING") == b"PONG" and isinstance(new_id, str) and new_id != old_id
    return False


def _take_marker(address: Address, marker: str) -> str | None:
    """Delete the marker, and return its value."""
    with Link(address, life_seconds=REPLY_SECONDS) as connection:
        value = connection.call("GET", marker)
        connection.call("DEL", marker)
    return None if value is None else text(value)
