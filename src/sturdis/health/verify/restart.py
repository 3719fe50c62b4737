"""Restarts a server, if that is safe, and checks that its data survives."""

import time
from collections.abc import Callable
from contextlib import suppress
from uuid import uuid4

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.access.redis import client, rewrite
from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS, RedisConnection
from sturdis.errors import AccessError, TargetError
from sturdis.health.verify.own_keys import VERIFY_KEY_PREFIX
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.facts import RefusedAttempt, RestartTestResult, Unavailable
from sturdis.model.replies import ErrorReply, as_text
from sturdis.model.report import Report, Verdict
from sturdis.text.units import capitalize

REQUIRED_CHECK_IDS = ("ping", "roundtrip", "persistence.appendonly", "persistence.write")
"""Checks that must pass before a restart, to avoid losing data that is only in memory."""

TTL_MARGIN_SECONDS = 60
"""Margin added to the restart timeout to get the marker key's TTL."""


class RestartPlan(Struct, frozen=True):
    """The steps of a restart test, shown for confirmation."""

    target: str
    method: str
    """Description of how the server will be stopped and restarted."""
    seconds: float
    """How long to wait for the server to come back."""
    agreed: str
    """The command line that runs the restart without confirmation."""

    def __str__(self) -> str:
        return (
            f"Restart test for {self.target}:\n"
            "  1. Rewrite the append-only file, in case it is damaged.\n"
            "  2. Write a test key (sturdis:verify:*).\n"
            f"  3. {capitalize(self.method)}.\n"
            "     Clients will wait or get errors in the meantime.\n"
            f"  4. Wait up to {self.seconds:.0f}s for the server, then read and delete the test "
            "key."
        )


def find_restart_blocker(report: Report) -> str:
    """Return the reason a restart is unsafe, or an empty string if it is safe."""
    not_passed = [
        finding.check
        for finding in report.findings
        if finding.check in REQUIRED_CHECK_IDS and finding.verdict is not Verdict.PASS
    ]
    if not not_passed:
        return ""
    return f"not restarted: {', '.join(not_passed)} did not pass, so a restart could lose data"


RETRY_SECONDS = 0.02
"""Reconnect interval after a restart. Also determines the precision of the measured downtime."""


def shut_down(address: Address) -> RefusedAttempt | Unavailable | None:
    """Send SHUTDOWN to trigger a supervised restart. Return the failure, or None on success."""
    with suppress(TargetError), RedisConnection(client.resolve_credentials(address)) as connection:
        reply = connection.call("SHUTDOWN")  # no reply means success
        is_denied = isinstance(reply, ErrorReply) and reply.is_command_unavailable
        return (Unavailable if is_denied else RefusedAttempt)(
            f"SHUTDOWN is refused: {as_text(reply)}"
        )
    return None


def restart_server(
    address: Address, end: Callable[[], RefusedAttempt | Unavailable | None], seconds: float
) -> RestartTestResult | RefusedAttempt | Unavailable:
    """Write a marker key, restart the server, and check that the key survived.

    Args:
        address: The server address, which must not change across the restart.
        end: Callback that stops the server, or returns the reason it could not.
        seconds: Timeout for the server to come back up.

    Raises:
        TargetError: The server is unreachable before the restart.
        AccessError: Authentication failed.
    """
    address = client.resolve_credentials(address)
    marker = f"{VERIFY_KEY_PREFIX}:{uuid4()}:restart"
    written = str(uuid4())
    with RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS) as connection:
        old_id = _read_run_id(connection)
        if not isinstance(old_id, str):
            return old_id
    if why := _rewrite(address):
        return RefusedAttempt(f"not restarted: {why}")
    with RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS) as connection:
        reply = connection.call("SET", marker, written, "EX", round(seconds) + TTL_MARGIN_SECONDS)
    if isinstance(reply, ErrorReply):
        return _report_skipped_restart(reply)
    stopped_at = time.monotonic()
    if failure := end():
        _pop_marker(address, marker)
        return failure
    while not _has_restarted(address, old_id):
        if time.monotonic() - stopped_at > seconds:
            return RefusedAttempt(f"the server did not come back within {seconds:.0f}s")
        clock.sleep(RETRY_SECONDS)
    downtime = (time.monotonic() - stopped_at) * 1000
    return RestartTestResult(marker, written, _pop_marker(address, marker), downtime)


def _rewrite(address: Address) -> str:
    """Rewrite the AOF. Return an error message, or an empty string on success.

    The existing AOF could have undetected corruption that would prevent startup.
    """
    with RedisConnection(address) as conn:

        def read_info() -> dict[str, str]:
            return replies.parse(as_text(conn.call("INFO", "persistence")))

        return rewrite.rewrite_and_wait(conn, read_info) or rewrite.get_rewrite_error(read_info())


def _read_run_id(connection: RedisConnection) -> str | RefusedAttempt | Unavailable:
    """Return the server's run ID, which is randomly generated at each startup."""
    reply = connection.call("INFO", "server")
    if isinstance(reply, ErrorReply):
        return _report_skipped_restart(reply)
    run_id = replies.parse(as_text(reply)).get("run_id")
    return run_id or Unavailable(
        "not restarted: INFO does not report a run_id, which is needed to detect the restart"
    )


def _report_skipped_restart(reply: ErrorReply) -> RefusedAttempt | Unavailable:
    return (Unavailable if reply.is_command_unavailable else RefusedAttempt)(
        f"not restarted: {reply.text}"
    )


def _has_restarted(address: Address, old_id: str) -> bool:
    with (
        suppress(TargetError, AccessError),
        RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS) as new,
    ):
        new_id = _read_run_id(new)
        return new.call("PING") == b"PONG" and isinstance(new_id, str) and new_id != old_id
    return False


def _pop_marker(address: Address, marker: str) -> str | None:
    """Delete the marker, and return its value."""
    with RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS) as connection:
        value = connection.call("GET", marker)
        connection.call("DEL", marker)
    return None if value is None else as_text(value)
