"""Decides whether a loss is restored without asking anybody.

The invariant: jobs are restored only if a restart or a failover explains why they are gone, and the
backup was current until then. Whatever is unsure is left to a person.
"""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from sturdis.data.archive.losses import CameBack
from sturdis.text import units

MAX_BEHIND_MS = 5_000
"""How long the server may have worked unseen by the backup. Jobs that ran then would run again."""

MAX_AGE_MS = 15 * 60_000
"""After this long, the server may only have been out of reach, or somebody may have acted."""

MAX_RESTARTS = 2
RESTARTS_MS = 10 * 60_000
"""More restarts than that within this time are a crash loop, which the jobs may be causing."""

UPTIME_ERROR_MS = 2_000
"""The server reports its uptime in whole seconds."""

CLOCK_ERROR_MS = 5_000
"""A job's timestamp comes from its producer's clock."""

EMPTY_AOF_BYTES = 1024
"""An append-only file without keys still has a header."""

MEMORY_PER_BYTE = 2
"""A job takes at most about this many times as much memory as its line in an export."""

FULL_PERCENT = 90


class ServerFacts(Struct, frozen=True, kw_only=True):
    """A server process, as INFO describes it."""

    run_id: str
    started_ms: int
    is_ready: bool = True
    """Whether it is a master that has loaded its data."""
    was_replica: bool = False
    loaded_keys: int | None = None
    """The keys in the snapshot that it started from; None if it does not say."""
    aof_bytes: int = 0
    """The size of its append-only file at the start, or after the last rewrite."""
    flushes: int | None = 0
    """Calls of FLUSHALL and FLUSHDB since the start; None if it does not count them."""
    evicted_keys: int = 0
    used_memory: int = 0
    maxmemory: int = 0


class Outage(Struct, frozen=True, kw_only=True):
    """The time before another server process answered."""

    current_ms: int
    """When the backup was last known to be current."""
    seen_ms: int
    """When the previous process last answered."""
    behind_ms: int = 0
    """How long the server may have worked since `current_ms`."""
    is_observed: bool = True
    """False if it happened before this backup process began."""


class Follower:
    """Follows a server from poll to poll, and records its restarts and failovers.

    Args:
        stored_ms: When the backup last stored something, before this backup process began.
    """

    def __init__(self, stored_ms: int) -> None:
        self._run_id = ""
        self._is_new = not stored_ms
        """Whether the backup has not been current yet, and so has nothing that could be stale."""
        self._polled_ms = stored_ms
        self._current_ms = stored_ms
        self._seen_ms = stored_ms
        self._behind_ms = 0
        self.outages: list[Outage] = []

    def see(self, now_ms: int, server: ServerFacts | None, *, is_current: bool) -> None:
        """Record a poll. `server` is None if it did not answer."""
        if server and self._run_id in ("", server.run_id):
            self._behind_ms += now_ms - self._polled_ms
        self._polled_ms = now_ms
        if server is None:
            return

        # A process that was running before the last stored write is the one that was backed up.
        is_newer = 0 < self._seen_ms < server.started_ms + UPTIME_ERROR_MS
        if server.run_id != self._run_id and (self._run_id or is_newer):
            outage = Outage(
                current_ms=self._current_ms,
                seen_ms=self._seen_ms,
                behind_ms=self._behind_ms,
                is_observed=bool(self._run_id),
            )
            self.outages = [*self.outages[-MAX_RESTARTS - 1 :], outage]
        self._run_id = server.run_id
        self._seen_ms = now_ms
        self._is_new &= not is_current
        if is_current or self._is_new:
            self._current_ms = now_ms
            self._behind_ms = 0

    def note_suspension(self, duration_ms: int) -> None:
        """Record that this process, and so the backup, did not run for a while."""
        self._behind_ms += duration_ms

    def outage_before(self, noticed_ms: int) -> Outage | None:
        """Return the outage after which the backup noticed a loss; None if it is older than all."""
        earlier = [outage for outage in self.outages if outage.current_ms <= noticed_ms]
        return earlier[-1] if earlier else None


def cause_of(server: ServerFacts, outage: Outage) -> Literal["restart", "failover"]:
    """Return why another process answers. One that ran before the outage has taken over."""
    return "failover" if server.started_ms < outage.seen_ms - UPTIME_ERROR_MS else "restart"


def obstacle(
    came_back: CameBack,
    server: ServerFacts,
    outage: Outage,
    restarts_ms: Sequence[int],
    now_ms: int,
) -> str:
    """Return why a loss is not restored, as a clause after "because"; empty if it is.

    `restarts_ms` are the times of the known restarts and failovers, including this one.
    """
    if cause_of(server, outage) == "failover" and not server.was_replica:
        return "another server answers at this address"
    if reason := deletion_since_start(server) or _other_explanation(came_back, server):
        return reason
    if not outage.is_observed:
        return "the backup process was not running, so the jobs may have run or been deleted"
    if outage.behind_ms > MAX_BEHIND_MS:
        behind = units.lasting(outage.behind_ms / 1000)
        return f"the backup was up to {behind} behind, so some of the jobs may have run"
    if now_ms - outage.current_ms > MAX_AGE_MS:
        age = units.lasting((now_ms - outage.current_ms) / 1000)
        return f"the backup was last current {age} ago"
    restarts = sum(now_ms - time_ms <= RESTARTS_MS for time_ms in restarts_ms)
    if restarts > MAX_RESTARTS:
        return f"the server restarted {restarts} times in {units.lasting(RESTARTS_MS / 1000)}"
    return ""


def deletion_since_start(server: ServerFacts) -> str:
    """Return what has deleted keys of this process, which may be intended or happen again."""
    if server.flushes:
        return "a client has also called FLUSHALL or FLUSHDB"
    if server.evicted_keys:
        return "the server has evicted keys"
    return ""


def _other_explanation(came_back: CameBack, server: ServerFacts) -> str:
    if not came_back:
        return "a client may have deleted them, or this may be another server"
    if came_back == "older":
        return ""
    if server.loaded_keys or server.aof_bytes > EMPTY_AOF_BYTES:
        return (
            "the server started with data. A client may have deleted the jobs since, or this may "
            "be another server"
        )
    if server.loaded_keys is None and server.flushes is None:
        return "the server does not report whether it started empty or was flushed"
    return ""


def later_deletion(server: ServerFacts, newest_job_ms: int) -> str:
    """Return why a restart cannot have lost the jobs, like `obstacle`."""
    if newest_job_ms > server.started_ms + CLOCK_ERROR_MS:
        return "some of them were added after the restart, so a client has deleted them"
    return ""


def lack_of_memory(server: ServerFacts, file_bytes: int) -> str:
    """Return why the jobs of an export file do not fit, like `obstacle`."""
    needed = MEMORY_PER_BYTE * file_bytes
    if (
        not server.maxmemory
        or server.used_memory + needed <= server.maxmemory * FULL_PERCENT // 100
    ):
        return ""
    return (
        f"they need up to {units.human_bytes(needed)}, and the server already uses "
        f"{units.human_bytes(server.used_memory)} of {units.human_bytes(server.maxmemory)}"
    )
