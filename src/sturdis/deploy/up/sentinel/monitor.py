"""Track the current master and the failover candidates of a local Sentinel deployment.

A stamp is a counter that is written to the master and replicated, so that each server's files show
how recent they are. In an election, `up` stops all servers and starts the one with the newest data
as master.
"""

import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from sturdis.access.local import ports
from sturdis.access.redis import sentinels
from sturdis.access.redis.reconnecting import ReconnectingConnection
from sturdis.deploy.up.sentinel.group import LocalSentinelGroup
from sturdis.deploy.up.sentinel.member import MemberReported, SupervisedMember
from sturdis.deploy.up.sentinel.watch import find_stamp
from sturdis.deploy.up.supervisor import ScriptTimedOut
from sturdis.errors import PortError, SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof import stamp as stamps
from sturdis.model.render.redis_conf import DEFAULT_REPLICA_PRIORITY
from sturdis.model.render.sentinel_conf import (
    DOWN_AFTER_MS,
    PROMOTION_TIMEOUT_SECONDS,
    QUORUM,
    SUSPENDED_DOWN_AFTER_MS,
    compute_down_after_ms,
)
from sturdis.model.replies import Reply

PAUSED_DOWN_AFTER_MS = SUSPENDED_DOWN_AFTER_MS - 1
"""The sentinels' timeout during a write pause, in which their PING waits behind their PUBLISH."""


class FailoverMonitor:
    """Monitors replication and failovers between master elections."""

    def __init__(self, group: LocalSentinelGroup) -> None:
        self._group = group
        self._conns = {
            member: ReconnectingConnection(group.get_address(member))
            for member in (*group.servers, *group.sentinels)
        }
        self.master = group.master
        self._lost_at: dict[SupervisedMember, float] = {}
        """Monotonic time at which the master exited or was fenced."""
        self._master_exited = False

    def start(self) -> None:
        """Start to write position stamps to the master, and to fence it if it hangs."""
        self._group.watch.down_after = compute_down_after_ms(self._group.longest_script) / 1000
        self._group.watch.start(self._fence, lambda: self.master.cpu_ticks())  # noqa: PLW0108  it changes

    def close(self) -> None:
        """Write a final position stamp and close all connections."""
        if self.master in self._lost_at:
            self.master.kill()
        self._group.watch.close()
        for conn in self._conns.values():
            conn.close()

    def record_master_exit(self) -> None:
        """Record that the master process has exited."""
        self._master_exited = True
        self._lost_at.setdefault(self.master, time.monotonic())

    def _fence(self, unresponsive: Address) -> None:
        """Prevent a hung master from acknowledging writes that would be lost in a failover."""
        master = self.master
        group = self._group
        if master.at.port == unresponsive.port:
            if master not in self._lost_at and not group.watch.is_idle:
                group.events.put(MemberReported(master, ScriptTimedOut(group.longest_script)))
            master.fence()
            self._lost_at.setdefault(master, time.monotonic())

    def has_elected_data(self, folder: Path) -> bool:
        """Return whether the master loaded the same data that it had during the election."""
        data = self._group.elected_for
        if data is None or data.is_in(folder):
            return True
        # A server may rewrite its AOF immediately after loading a large incremental file.
        info = replies.parse(replies.as_text(self._call(self.master, "INFO", "persistence") or b""))
        stamp = find_stamp(self._call(self.master, *stamps.READ_STAMP_COMMAND))
        return replies.get_int_field(info, "aof_rewrites") > 0 and stamp == data.holding.stamp

    def is_replicated(self) -> bool:
        """Return whether every runnable replica is fully synced and eligible for promotion."""
        infos = [
            self._get_replication_info(member)
            for member in self._get_replicas()
            if not member.problem
        ]
        return all(_is_fully_synced(info) and info.get("slave_priority") != "0" for info in infos)

    def has_sentinel_quorum(self) -> bool:
        """Return whether the runnable sentinels have discovered each other (CKQUORUM)."""
        runnable = [member for member in self._group.sentinels if not member.problem]
        command = ("SENTINEL", "CKQUORUM", self._group.addresses.master_name)
        responses = (replies.as_text(self._call(member, *command)) for member in runnable)
        return len(runnable) < QUORUM or all(response.startswith("OK") for response in responses)

    def allow_promotion(self) -> None:
        """Make fully synced replicas eligible for promotion."""
        for member in self._get_replicas():
            info = self._get_replication_info(member)
            if _is_fully_synced(info) and info.get("slave_priority") == "0":
                self._call(member, "CONFIG", "SET", "replica-priority", DEFAULT_REPLICA_PRIORITY)

    def follow_failover(self) -> float | None:
        """Switch to the master reported by the sentinels.

        Returns:
            Seconds since the previous master was lost (0 if it was not), or None if the
            master has not changed.
        """
        master = self._master_from_sentinels()
        if master is None or master is self.master:
            return None
        old_master = self.master
        lost_at = self._lost_at.get(self.master)
        # A server that may be ahead of the new master is restarted, which backs up its data first.
        unresponsive = [
            replica
            for replica in self._get_replicas()
            if replica is not master and not self._get_replication_info(replica)
        ]
        for member in (old_master, *unresponsive):
            member.kill()
        self.master = master
        self._lost_at = {}
        self._master_exited = False
        self._group.watch.master = self._group.get_address(master)
        return 0.0 if lost_at is None else time.monotonic() - lost_at

    def set_down_after(self) -> None:
        """Set `down-after-milliseconds` to allow for slow scripts and pauses of a live master."""
        name = self._group.addresses.master_name
        setting = "down-after-milliseconds"
        watch = self._group.watch
        is_lost = self.master in self._lost_at
        limit = DOWN_AFTER_MS if is_lost else compute_down_after_ms(self._group.longest_script)
        desired = PAUSED_DOWN_AFTER_MS if watch.are_writes_paused and not is_lost else limit
        settings = []
        for member in self._group.sentinels:
            view = sentinels.parse_fields(self._call(member, "SENTINEL", "MASTER", name))
            if setting not in view:
                continue
            current = replies.get_int_field(view, setting)
            is_suspended = current >= SUSPENDED_DOWN_AFTER_MS
            if current != desired and not is_suspended:
                self._call(member, "SENTINEL", "SET", name, setting, desired)
            settings.append(current if is_suspended else limit)  # a paused master can hang too
        if settings:
            watch.down_after = min(settings) / 1000

    def get_election_reason(self) -> str:
        """Return why an election is needed to replace the master, or an empty string."""
        lost_at = self._lost_at.get(self.master)
        if lost_at is None:
            return ""
        if not any(map(self._can_take_over, self._get_replicas())):
            return "the master went down, and no running replica had its latest writes"
        if self._master_exited and not is_port_free(self.master):
            return "the master went down, and another process took its port"
        if time.monotonic() - lost_at > PROMOTION_TIMEOUT_SECONDS:
            return (
                "the master went down, and the sentinels did not promote a replica within "
                f"{PROMOTION_TIMEOUT_SECONDS:.0f}s"
            )
        return ""

    def kill_unresponsive_servers(self) -> None:
        """Kill unresponsive servers, since they would ignore a stop request."""
        for member in self._group.servers:
            if not self._get_replication_info(member):
                member.kill()

    def _can_take_over(self, member: SupervisedMember) -> bool:
        info = self._get_replication_info(member)
        if not info or info.get("slave_priority") == "0":
            return False
        master_stamp = self._group.watch.stamp
        replica_stamp = find_stamp(self._call(member, *stamps.READ_STAMP_COMMAND))
        return master_stamp is None or (replica_stamp is not None and replica_stamp >= master_stamp)

    def _master_from_sentinels(self) -> SupervisedMember | None:
        """Return the current master according to the sentinels."""
        name = self._group.addresses.master_name
        views = (
            sentinels.query_master(partial(self._call, sentinel), name)
            for sentinel in self._group.sentinels
        )
        port = replies.get_int_field(sentinels.choose_master(views), "port")
        return next((member for member in self._group.servers if member.at.port == port), None)

    def _get_replicas(self) -> list[SupervisedMember]:
        return [member for member in self._group.servers if member is not self.master]

    def _get_replication_info(self, member: SupervisedMember) -> Mapping[str, str]:
        return replies.parse(replies.as_text(self._call(member, "INFO", "replication") or b""))

    def _call(self, member: SupervisedMember, *args: str | int) -> Reply:
        """Send a command to a member and return the reply, or None if it is unavailable."""
        if member.is_over:  # Another program may be listening on its port.
            return None
        try:
            (reply,) = self._conns[member].call_all([args])
        except SturdisError:
            return None
        return reply


def is_port_free(member: SupervisedMember) -> bool:
    """Return whether a stopped member's port is available."""
    try:
        ports.ensure_available(member.at.port, option="--port")
    except PortError:
        return False
    return True


def _is_fully_synced(info: Mapping[str, str]) -> bool:
    """Return whether a replica has completed its sync and is connected to its master.

    This checks the link status, because `master_sync_in_progress` is also 0 before a sync starts.
    """
    return info.get("role") == "slave" and info.get("master_link_status") == "up"
