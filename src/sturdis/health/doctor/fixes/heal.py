"""`doctor --heal`: make a server accept writes again after a failed fsync."""

import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum

from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis import rewrite as redis_rewrite
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.health.doctor.outline import PlanSummary
from sturdis.health.doctor.rules.redis import disk_writes
from sturdis.health.verify import own_keys
from sturdis.health.verify.own_keys import VERIFY_KEY_PREFIX
from sturdis.model import replies, servers, slots
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.replies import ErrorReply, Reply, as_text
from sturdis.model.running_command import suggest
from sturdis.text.units import pluralize

DEFAULT_PAUSE_SECONDS = 10.0
"""Default write pause limit. Increased to twice the rewrite duration if that is longer."""


AOF_MISCONF_PATTERN = re.compile(r"MISCONF .*\bAOF\b")
"""Matches the error for a failed AOF write (Redis 7.0 to 8.0, Valkey 8.1 to 9.1). The MISCONF
prefix is not enough, because failed snapshots use it too."""


INTERRUPTED_WRITE_MESSAGE = (
    "the server rejected writes earlier, and now accepts them again. If a full disk interrupted "
    "a write, the file contains zero bytes and the server cannot restart from it"
)


class WriteState(Enum):
    """Whether a server accepts writes."""

    TAKES = "writes are accepted"
    MISCONF = "writes are refused with MISCONF"
    OTHER = "writes are refused for another reason"


@dataclass(frozen=True)
class WriteProbeResult:
    """The result of sending a test write to a server."""

    target: str
    state: WriteState
    reply: str
    """The server's reply to the no-op write."""
    is_on: bool = True
    """Whether the append-only file is enabled."""
    is_stubborn: bool = False
    """Whether this server version keeps refusing writes until `appendonly` is turned off and on."""
    is_cut_short: bool = False
    """Whether the AOF may contain zero bytes caused by a full disk."""


@dataclass(frozen=True)
class HealPlan:
    """The planned steps for `--heal`."""

    target: str
    seen: str
    agreed: str
    """The command line that runs this plan without confirmation."""
    is_refusing: bool = True
    """Whether writes are being rejected. If False, the file only needs a rewrite."""

    @property
    def outline(self) -> PlanSummary:
        """The summary shown before asking for confirmation."""
        title = f"Plan: repair the append-only file of {self.target}"
        rewrite = (
            "Run BGREWRITEAOF to write all data from memory to a new file. This is the only way to "
            "test whether the disk is still failing. If it is, the server keeps the old file and "
            "adds another incremental file, and the repair stops."
        )
        if not self.is_refusing:
            warning = (
                "Writes continue during the repair. Do not restart the server until it is done."
            )
            return PlanSummary(title, (rewrite,), evidence=self.seen, notes=(warning,))
        toggle = (
            "Only if writes are still rejected (as on Redis 7.0): pause all writes with CLIENT "
            "PAUSE, turn appendonly off and on again, and wait for the rewrite. The pause lasts up "
            f"to {DEFAULT_PAUSE_SECONDS:.0f}s, or twice as long as step 1 took if that is longer."
        )
        crash = (
            "If the server crashes while appendonly is off, it loads the file from step 1. No "
            "acknowledged write is lost, because clients wait during the pause. If the pause "
            "ends before the rewrite, the command fails and says so."
        )
        return PlanSummary(title, (rewrite, toggle), evidence=self.seen, notes=(crash,))

    def __str__(self) -> str:
        """Return the plan as plain text."""
        return str(self.outline)


@dataclass(frozen=True)
class HealResult:
    """The result of `--heal`."""

    target: str
    steps: tuple[str, ...]
    """The steps performed. Empty if no repair was needed."""
    seconds: float
    nodes: "tuple[HealResult, ...]" = ()
    """Per-master results for a Redis Cluster."""


def compute_pause_limit(rewrite_seconds: float) -> float:
    """Return the write pause limit in seconds for a given rewrite duration."""
    return max(DEFAULT_PAUSE_SECONDS, 2 * rewrite_seconds)


def plan_heal(seen: WriteProbeResult, commands: Commands) -> HealPlan | None:
    """Return the repair plan, or None if writes succeed and the AOF appears intact.

    Raises:
        TargetError: `target.not_healed` if writes are rejected for another reason.
    """
    confirm_command = commands.sturdis("doctor", "--heal", "--yes")
    if seen.state is WriteState.TAKES:
        rewrite = HealPlan(
            seen.target, INTERRUPTED_WRITE_MESSAGE, confirm_command, is_refusing=False
        )
        return rewrite if seen.is_cut_short else None
    if seen.state is WriteState.OTHER or not seen.is_on:
        why = seen.reply if seen.is_on else f"{seen.reply}. Its append-only file is off"
        raise TargetError(
            "target.not_healed",
            f"{seen.target} refuses writes, but not because of its append-only file",
            why=why,
            do=f"find out what is wrong (nothing was changed):\n  {commands.sturdis('doctor')}",
        )
    return HealPlan(seen.target, seen.reply, confirm_command)


def needs_aof_toggle(product: str, version: tuple[int, ...]) -> bool:
    """Return whether a server version still rejects writes after a successful rewrite.

    In tests, Redis 7.0 does, while Redis 8.0, Valkey 8.1 and Valkey 9.1 do not. Versions in between
    are untested and treated like Redis 7.0.
    """
    return version < ((8, 1) if product == "valkey" else (8, 0))


def disk_failure_error(seen: WriteProbeResult, why: str, commands: Commands) -> TargetError:
    """Build the error for a disk that is still failing, with the AOF on and no data lost."""
    heal = commands.sturdis("doctor", "--heal")
    writes = "writes are accepted" if seen.state is WriteState.TAKES else "writes are still refused"
    return TargetError(
        "target.not_healed",
        f"{seen.target} still cannot write its append-only file to disk",
        why=f"{why}. The append-only file is on, the data in memory is intact, and {writes}",
        do="free some disk space, or fix the I/O errors in the server's log. Then run:\n"
        f"  {heal}\n"
        "Do not restart the server, because acknowledged writes may exist only in its memory",
    )


def aof_disabled_error(target: str, why: str, commands: Commands) -> TargetError:
    """Build the error for the worst case, where the AOF could not be re-enabled."""
    switch_on = commands.redis("config", "set", "appendonly", "yes")
    return TargetError(
        "target.not_healed",
        f"the append-only file of {target} is off, and could not be enabled again",
        why=f"{why}. New writes exist only in memory",
        do="repeat this command until it replies OK:\n"
        f"  {switch_on}\n"
        "Do not restart the server before that. The previous file is unchanged",
    )


def _pause_ended_error(target: str, seconds: float) -> TargetError:
    return TargetError(
        "target.not_healed",
        f"the write pause on {target} ended after {seconds:.0f}s, before the rewrite did",
        why="clients can write again, but a crash would lose their writes until the rewrite "
        "finishes",
        do="do not restart the server until this shows aof_rewrite_in_progress:0 and "
        f"aof_last_bgrewrite_status:ok:\n  {suggest('cli', 'info', 'persistence')}",
    )


def heal_server(
    server: "HealTarget",
    commands: Commands,
    confirm: Callable[[HealPlan], None],
    on_step: Callable[[str], None],
) -> HealResult:
    """Clear a MISCONF error, or rewrite an AOF that may contain zero bytes.

    This is a no-op if the server accepts writes and has never rejected any.

    Args:
        server: The server to repair.
        commands: Builds suggested commands for the server.
        confirm: Called with the plan before any changes. Can raise to cancel.
        on_step: Called after each step.

    Raises:
        TargetError: The server is not responding, or `target.not_healed` if the disk
            is still failing or writes are rejected for another reason.
        AccessError: Authentication failed.
    """
    before = server.probe_writes()
    plan = plan_heal(before, commands)
    if plan is None:
        return HealResult(before.target, (), 0.0)
    if why := server.check_pending_write():
        raise disk_failure_error(before, f"{why}. Nothing was changed", commands)
    confirm(plan)
    start = time.monotonic()
    steps = ["rewrote the append-only file"]
    if why := server.rewrite():
        raise disk_failure_error(before, why, commands)
    on_step(steps[0])
    after = server.probe_writes()
    if after.state is not WriteState.TAKES and before.is_stubborn:
        if why := server.toggle_aof(compute_pause_limit(time.monotonic() - start)):
            raise aof_disabled_error(before.target, why, commands)
        steps.append("turned appendonly off and on again, with writes paused")
        on_step(steps[1])
        after = server.probe_writes()
    if after.state is not WriteState.TAKES or not server.can_write_after_fsync():
        raise disk_failure_error(before, server.probe_writes().reply, commands)
    return HealResult(before.target, tuple(steps), time.monotonic() - start)


POLL_SECONDS = 0.05

SETTLE_SECONDS = 2.0
"""Maximum wait for writes to resume after a rewrite, while a background thread closes the old file.
"""

FSYNC_SECONDS = 2.5
"""Maximum delay between a write and its fsync. With everysec, fsync runs once per second but can be
postponed."""

RETRY_SECONDS = 2.5
"""Maximum wait for the server to retry a failed write: 1s, plus a margin for busy machines."""

PROBE_KEY = f"{VERIFY_KEY_PREFIX}:heal:nothing"
"""A nonexistent key, deleted as a no-op write."""


@dataclass(frozen=True)
class HealTarget:
    """The server operations that `--heal` needs.

    Args:
        address: The server's address.
        target: The server's display name.
    """

    address: Address
    target: str

    def probe_writes(self) -> WriteProbeResult:
        """Test whether the server accepts writes by sending a no-op write.

        Raises:
            TargetError: The server is not responding. Also raised by the other methods.
            AccessError: Authentication failed.
        """
        with RedisConnection(self.address) as conn:
            reply = conn.call("DEL", _get_probe_key(conn))
            info = self._read_info(conn)
        state = WriteState.TAKES
        if isinstance(reply, ErrorReply):
            state = (
                WriteState.MISCONF if AOF_MISCONF_PATTERN.match(reply.text) else WriteState.OTHER
            )
        is_on = info.get("aof_enabled") == "1"
        may_have_zeros = disk_writes.is_aof_corruption_likely(info)
        return WriteProbeResult(
            target=self.target,
            state=state,
            reply=as_text(reply),
            is_on=is_on,
            is_stubborn=_server_needs_aof_toggle(info),
            is_cut_short=may_have_zeros,
        )

    def check_pending_write(self) -> str:
        """Wait for the server to retry a failed write. Return the error, or an empty string.

        The server retries failed writes every second, but does not retry a failed fsync.
        """
        deadline = time.monotonic() + RETRY_SECONDS
        with RedisConnection(self.address) as conn:
            while True:
                info = self._read_info(conn)
                pending_bytes = info.get("aof_buffer_length", "0")
                if info.get("aof_last_write_status") != "err" or pending_bytes == "0":
                    return ""
                if time.monotonic() > deadline:
                    size = pluralize(int(pending_bytes), "byte")
                    return f"{size} could not be written, although the server retries every second"
                clock.sleep(POLL_SECONDS)

    def can_write_after_fsync(self) -> bool:
        """Write and delete a key, and return whether writes still work after the next fsync."""
        with RedisConnection(self.address) as conn:
            key = _get_probe_key(conn)
            conn.call("SET", key, "1", "PX", round(FSYNC_SECONDS * 1000))
            conn.call("DEL", key)
            deadline = time.monotonic() + FSYNC_SECONDS
            while time.monotonic() < deadline:
                if isinstance(conn.call("DEL", key), ErrorReply):
                    return False
                clock.sleep(POLL_SECONDS)
        return True

    def rewrite(self) -> str:
        """Rewrite the AOF. Return an error message, or an empty string on success."""
        with RedisConnection(self.address) as conn:
            if why := redis_rewrite.rewrite_and_wait(
                conn, lambda: self._read_info(conn)
            ) or self._failure(conn):
                return why
            if not _server_needs_aof_toggle(self._read_info(conn)):
                self._wait_until_writable()
        return ""

    def toggle_aof(self, seconds: float) -> str:
        """Turn the AOF off and on with writes paused, and return an error message or "".

        The AOF is re-enabled even if the call is interrupted.

        Raises:
            TargetError: `target.not_healed` if the pause ends before the rewrite.
        """
        with RedisConnection(self.address) as conn:
            deadline = time.monotonic() + seconds
            self._check_reply(conn.call("CLIENT", "PAUSE", round(seconds * 1000), "WRITE"))
            try:
                self._check_reply(conn.call("CONFIG", "SET", "appendonly", "no"))
                try:
                    self._await_rewrite(conn, deadline)  # a running rewrite would block the next
                finally:
                    failure = self._enable_aof(conn, deadline)
                outcome = failure or self._await_rewrite(conn, deadline)
                if outcome is None:
                    raise _pause_ended_error(self.target, seconds)
                return outcome
            finally:
                conn.call("CLIENT", "UNPAUSE")

    def _enable_aof(self, conn: RedisConnection, deadline: float) -> str:
        while True:
            reply = conn.call("CONFIG", "SET", "appendonly", "yes")
            if not isinstance(reply, ErrorReply):
                return ""
            if time.monotonic() > deadline:
                return reply.text
            clock.sleep(POLL_SECONDS)

    def _await_rewrite(self, conn: RedisConnection, deadline: float) -> str | None:
        """Return the rewrite's error or "", or None if it is still running at the deadline."""
        for _info in redis_rewrite.poll_rewrite(lambda: self._read_info(conn)):
            if time.monotonic() > deadline:
                return None
        return self._failure(conn)

    def _failure(self, conn: RedisConnection) -> str:
        return redis_rewrite.get_rewrite_error(self._read_info(conn))

    def _wait_until_writable(self) -> None:
        """Wait up to `SETTLE_SECONDS` for the server to accept writes."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while self.probe_writes().state is WriteState.MISCONF and time.monotonic() < deadline:
            clock.sleep(POLL_SECONDS)

    def _read_info(self, conn: RedisConnection) -> dict[str, str]:
        return replies.parse(as_text(self._check_reply(conn.call("INFO"))))

    def _check_reply(self, reply: Reply) -> Reply:
        return client.require_allowed(
            reply,
            f"{self.target} rejected a command that --heal needs",
            do="connect as a user with permission to run INFO, BGREWRITEAOF, CLIENT PAUSE and "
            "CONFIG SET",
        )


def _get_probe_key(conn: RedisConnection) -> str:
    """Return a nonexistent key. In a Redis Cluster, it hashes to a slot on this node."""
    is_cluster = replies.parse(as_text(conn.call("INFO", "cluster"))).get("cluster_enabled") == "1"
    nodes = conn.call("CLUSTER", "NODES") if is_cluster else None
    if not isinstance(nodes, bytes):
        return PROBE_KEY
    return f"{own_keys.build_key_prefix(own_keys.new_uuid(slots.parse(as_text(nodes))))}:heal"


def _server_needs_aof_toggle(info: Mapping[str, str]) -> bool:
    product, version = servers.get_reported_version(info)
    return needs_aof_toggle(
        product, tuple(int(part) for part in version.split(".") if part.isdecimal())
    )
