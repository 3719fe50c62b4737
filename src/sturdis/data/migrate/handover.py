"""Execute migration steps on the old and new servers.

The leader is the current master, and the follower is its replica. Closing a server makes it
read-only. The migration's state is stored in a marker key, `sturdis:migrate`.
"""

import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.redis import backlog
from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS
from sturdis.access.redis.external_writes import ExternalWriteTracker
from sturdis.data.migrate import (
    comparison,
    contents,
    drain,
    fencing,
    inventory,
    refusals,
    rollback_preflight,
    server_state,
    sync_progress,
)
from sturdis.data.migrate.clients import WAIT_SECONDS, ManualClientSwitch
from sturdis.data.migrate.plan import (
    MigrationGoal,
    MigrationMarker,
    MigrationRole,
    MigrationState,
    MigrationStep,
    Side,
    StepKind,
)
from sturdis.data.migrate.replicas import resume_failovers, wait_for_replicas
from sturdis.data.migrate.restarts import RewriteOutcome
from sturdis.data.migrate.server import (
    MARKER_KEY,
    MAX_BACKLOG_BYTES,
    MIGRATION_SETTINGS,
    RDB_VERSION_CHECK_SETTING,
    MigrationServer,
)
from sturdis.data.migrate.server_state import ServerState
from sturdis.data.migrate.sync_progress import MAX_SYNC_ATTEMPTS, SyncProgress
from sturdis.data.shared import functions, key_copy
from sturdis.errors import MigrateError, SturdisError
from sturdis.model.replies import get_int_field

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import Queue

GRACE_SECONDS = 0.5
"""Default time for clients to read their last replies before they are disconnected."""

MAX_PAUSE_SECONDS = 10.0
"""Timeout for the write pause, so that it expires if this process is killed."""

STALL_TIMEOUT_SECONDS = 60.0
"""How long to wait for progress while clients are not paused.

The target is unresponsive while resolving the source's hostname, and each lost DNS query adds 5s.
The source is unresponsive while it forks."""

CATCH_UP_SECONDS = 5.0
"""Seconds to wait for the last writes to reach the replica."""

RECHECK_SECONDS = 1.0
"""Time limit for rechecking mismatched keys while writes are paused."""

POLL_SECONDS = 0.1

_READ_ONLY_STEPS = (StepKind.CLOSE, StepKind.PROMOTE, StepKind.SETTLE)
"""The steps after which the former master is read-only, but its clients have not moved yet."""


class ClientSwitch(Protocol):
    """Controls how clients are switched from one server to the other."""

    def prepare(self, leader: MigrationServer) -> None:
        """Wait until the clients of `leader` are ready to be switched."""

    def hold(self, leader: MigrationServer) -> None:
        """Block new connections to both servers. The caller closes existing ones."""

    def send_to(self, server: MigrationServer) -> None:
        """Route clients to `server` only. Idempotent."""

    def see_off(self, server: MigrationServer) -> Sequence[str]:
        """Wait for clients to leave the former master; return the addresses that remain."""


class Handover:
    """Executes migration steps and tracks the state of the client switchover.

    Args:
        source: The old server.
        target: The new server.
        clients: Switches clients between the servers.
        on_progress: Called with progress messages.
        grace: Seconds allowed for clients to read pending replies.
        copies: Whether to copy keys even if replication is possible.
        stall_seconds: How long a sync may make no progress.
    """

    def __init__(
        self,
        source: MigrationServer,
        target: MigrationServer,
        clients: ClientSwitch,
        on_progress: Callable[[str], None] = lambda _text: None,
        *,
        grace: float = GRACE_SECONDS,
        copies: bool = False,
        stall_seconds: float = STALL_TIMEOUT_SECONDS,
    ) -> None:
        self._stall_seconds = stall_seconds
        self._reconnect_deadline = 0.0
        self._grace = grace
        self._force_copy = copies
        self._servers = {Side.SOURCE: source, Side.TARGET: target}
        self._clients = clients
        self._on_progress = on_progress
        self._queues: Sequence[Queue] = ()
        self._paused_side: Side | None = None
        self._paused_at = 0.0
        self._may_reopen = False
        self._job_counts: Mapping[str, int] | None = None
        self._sent_to: Side | None = None
        self._compared_offset: int | None = None
        self._compared_unfinished: list[int] = []
        self.replicas = 0
        """Number of the new server's replicas that must be fully synced."""
        self.paused = 0.0
        """How long writes were paused, in seconds."""
        self.forgetful: tuple[MigrationServer, ...] = ()
        """Servers whose replication role will not survive a restart."""
        self.rewrites: dict[Side, RewriteOutcome] = {}
        """The result of saving each server's role to its config file."""
        self.astray: tuple[str, ...] = ()
        """Addresses of clients that are still connected to the former master."""
        self.still_open = False
        """Whether the former master could not be made read-only."""
        self.pause_failure: str | None = None
        """Why the former master's queues could not be paused. None if that was not tried."""

    def inspect(self) -> MigrationState:
        """Return the current state of both servers."""
        with self._reply_timeouts():
            source, target = (server.inspect() for server in self._servers.values())
        can_load = not self._force_copy
        pair = MigrationState(
            server_state.evaluate_status(source, target, may_follow=can_load),
            server_state.evaluate_status(target, source, may_follow=can_load),
            self._paused_side is not None,
            self._sent_to,
        )
        if pair.source.can_resume and pair.source.role is MigrationRole.CLOSED:
            can_resume = not rollback_preflight.find_unsupported_writes(*self._servers.values())
            pair = replace(pair, source=replace(pair.source, can_resume=can_resume))
        return pair if self._paused_side or not pair.has_switched else self._attach_job_counts(pair)

    @contextmanager
    def _reply_timeouts(self) -> Iterator[None]:
        """Extend the reply timeout on both connections, unless clients are paused."""
        seconds = STALL_TIMEOUT_SECONDS if self._paused_side is None else REPLY_TIMEOUT_SECONDS
        source, target = self._servers.values()
        with source.conn.override_timeout(seconds), target.conn.override_timeout(seconds):
            yield

    def do(self, step: MigrationStep) -> None:
        """Execute a migration step."""
        handlers = {
            StepKind.NOTE: self._create_marker,
            StepKind.RESTORE_NOTE: self._restore_marker,
            StepKind.FOLLOW: self._start_replication,
            StepKind.SYNC: self._wait_for_sync,
            StepKind.RECEIVE: self._prepare_for_copy,
            StepKind.HOLD: self._pause_and_compare,
            StepKind.CLOSE: self._make_read_only,
            StepKind.COPY: self._copy,
            StepKind.PROMOTE: self._promote,
            StepKind.SETTLE: self._record_switch,
            StepKind.RELEASE: self._redirect_clients,
            StepKind.FORGET: self._remove_marker,
        }
        with self._reply_timeouts():
            handlers[step.act](step.on)
            # If the pause expired now, a client that has reconnected would get READONLY.
            if step.act in _READ_ONLY_STEPS and self._paused_side is not None:
                self._servers[self._paused_side].renew_pause()

    def clean_up(self) -> None:
        """Resume paused clients on their original server, and re-enable Sentinel failover.

        That server accepts writes again, unless the other one may already have been promoted.
        """
        self._resume_paused_clients()
        with suppress(SturdisError):  # `finish` reports it, unless there is another error already
            resume_failovers(*self._get_servers(Side.TARGET), self._on_progress)

    def finish(self, goal: MigrationGoal) -> None:
        """Re-enable Sentinel failover, and wait until the new server's replicas are in sync.

        Raises:
            MigrateError: `migrate.not_synced`, or a sentinel cannot be configured.
        """
        resume_failovers(*self._get_servers(Side.TARGET), self._on_progress)
        if goal is not MigrationGoal.ABORT:
            wait_for_replicas(self._servers[Side.TARGET], self.replicas, self._on_progress)

    def find_remaining_clients(self, goal: MigrationGoal) -> tuple[str, ...]:
        """Return the addresses of the application clients on the former master, if there is one."""
        master, former_master = self._get_servers(goal.writer)
        with self._reply_timeouts():
            role = server_state.determine_role(former_master.inspect(), master.inspect())
            if role is not MigrationRole.CLOSED:
                return ()
            clock.sleep(max(0.0, self._reconnect_deadline - time.monotonic()))
            return drain.find_remaining_clients(former_master)

    def _resume_paused_clients(self) -> None:
        if self._paused_side is None:
            return
        leader = self._servers[self._paused_side]
        self._paused_side = None
        if self._may_reopen:
            leader.promote()
        leader.resume()
        self._clients.send_to(leader)
        if leader is self._servers[Side.SOURCE]:
            leader.restore_port()

    def _get_servers(self, side: Side) -> tuple[MigrationServer, MigrationServer]:
        """Return both servers, starting with the one on the given side."""
        return self._servers[side], self._servers[side.other]

    def _attach_job_counts(self, pair: MigrationState) -> MigrationState:
        """Add the former master's job counts, which show whether it was used after the switch."""
        old = pair.writer.other
        if self._job_counts is None:
            conn = self._servers[old].conn
            queues = contents.list_queue_names(conn)
            self._job_counts = {
                "added": contents.count_added_jobs(conn, queues),
                "unfinished": contents.count_unfinished_jobs(conn, queues),
            }
        return replace(pair, **{old.value: replace(pair.get_server(old), **self._job_counts)})

    def _create_marker(self, side: Side) -> None:
        source, target = self._get_servers(side)
        original_settings = target.get_settings(*MIGRATION_SETTINGS, RDB_VERSION_CHECK_SETTING)
        now = int(time.time())
        source.write_marker(
            MigrationMarker(
                uuid.uuid4().hex, str(source), str(target), now, settings=original_settings
            )
        )

    def _restore_marker(self, side: Side) -> None:
        """Give an emptied server the other one's marker, if that marker names it as the source."""
        server, other = self._get_servers(side)
        marker = _read_marker(other)
        if marker.source != str(server):
            raise MigrateError(
                "migrate.not_moved",
                f"there is no migration from {server} to confirm",
                why=f"the data on {other} was migrated from {marker.source}",
                do=f"confirm that migration:\n  {marker.format_command('--confirm')}",
            )
        server.write_marker(marker)

    def _start_replication(self, side: Side) -> None:
        server, other = self._get_servers(side)
        self._on_progress(f"starting replication from {other} to {server}")
        observation = server.inspect()
        leader = other.inspect()
        if (
            not server_state.can_resume(observation, leader)
            or _read_marker(other).failed_writes is None
        ):
            other.write_marker(_read_marker(other, failed_writes=observation.failed_writes))
        fencing.resume_queues(server)
        server.replicate_from(other)

    def _prepare_for_copy(self, side: Side) -> None:
        server, other = self._get_servers(side)
        if not server.inspect().is_empty:
            server.discard_old_copy(other)
        server.promote()
        server.write_marker(_read_marker(other, copying=True, is_left=False))

    def _wait_for_sync(self, side: Side) -> None:
        """Wait until the replica has completed its initial sync, and has written its AOF.

        On a MigrateError, stop the follower's replication and re-raise. Otherwise it would keep
        asking for full syncs, and each may make the leader fork.
        """
        follower, leader = self._get_servers(side)
        try:
            self._monitor_sync(follower, leader)
        except MigrateError:
            follower.close()
            with suppress(SturdisError):
                fencing.pause_queues(follower, leader)
            raise

    def _monitor_sync(self, follower: MigrationServer, leader: MigrationServer) -> None:
        previous = SyncProgress()
        last_progress_at = time.monotonic()
        max_syncs = get_int_field(leader.inspect().info, "sync_full") + MAX_SYNC_ATTEMPTS
        for observation, sender in self._poll_both(follower, leader):
            is_synced = server_state.evaluate_status(observation, sender).is_synced
            if is_synced and not sync_progress.is_writing_aof(observation):
                return
            if observation.is_master:
                raise refusals.unexpected_promotion_error(follower, leader)
            stage = sync_progress.format_progress(observation, sender)
            self._on_progress(stage)
            progress = sync_progress.measure_progress(observation, sender)
            if progress.has_advanced_from(previous):
                last_progress_at = time.monotonic()
            previous = progress
            if time.monotonic() - last_progress_at > self._stall_seconds:
                why = f"no progress for {self._stall_seconds:.0f}s while {stage}"
                raise refusals.not_synced_error(follower, leader, why)
            if get_int_field(sender.info, "sync_full") > max_syncs:
                raise refusals.too_many_syncs_error(follower, leader)

    def _poll_both(
        self, follower: MigrationServer, leader: MigrationServer, interval: float = POLL_SECONDS
    ) -> Iterator[tuple[ServerState, ServerState]]:
        while True:
            yield follower.inspect(), leader.inspect()
            clock.sleep(interval)

    def _pause_and_compare(self, side: Side) -> None:
        """Pause writes, wait until the follower has caught up, and compare both servers."""
        leader, follower = self._get_servers(side)
        self._compared_unfinished = []
        is_replicating = (
            server_state.determine_role(follower.inspect(), leader.inspect())
            is MigrationRole.FOLLOWER
        )
        if is_replicating:  # A quick or resumed sync has no SYNC step to wait for the AOF.
            self._wait_for_sync(side.other)
        if is_replicating and side is Side.SOURCE:
            wait_for_replicas(self._servers[Side.TARGET], self.replicas, self._on_progress)
        mismatched_keys = (
            self._find_mismatched_keys() if is_replicating and side is Side.TARGET else ()
        )
        self._clients.prepare(leader)
        self._queues = contents.list_queue_names(leader.conn)
        contents.load_scripts(follower.conn)
        queries = contents.build_digest_queries(self._queues)
        self._on_progress("pausing writes")
        if not is_replicating:
            self._wait_for_disconnect(leader)
            self._wait_for_disconnect(follower)  # Writes there would be overwritten by the copy.
            self._paused_side, self._paused_at = side, time.monotonic()
            return  # clients are gone, and keys are copied once the master is read-only
        refusals.require_intact_replica(follower, leader)
        self._paused_side = side
        with self._reply_timeouts():  # Re-enter for the shorter timeout, now that clients wait.
            self._clients.hold(leader)
            self._expect_reconnections(leader)
            self._paused_at = time.monotonic()
            leader.pause_and_disconnect(MAX_PAUSE_SECONDS, self._grace)
            self._wait_for_catch_up(follower, leader)
            refusals.require_intact_replica(follower, leader)
            difference = contents.find_difference(
                leader.conn, follower.conn, queries, self._compared_unfinished.append
            )
            difference = difference or comparison.recheck_mismatches(
                leader.conn, follower.conn, mismatched_keys, RECHECK_SECONDS
            )
            self._compared_offset = leader.inspect().replication_offset
        if time.monotonic() - self._paused_at > MAX_PAUSE_SECONDS + self._grace:
            raise refusals.catch_up_timeout_error(leader, MAX_PAUSE_SECONDS)
        if difference:
            raise refusals.data_mismatch_error(leader, follower, difference)

    def _expect_reconnections(self, server: MigrationServer) -> None:
        """Delay the final check until clients that are about to be disconnected can be back."""
        if drain.list_possible_clients(server):
            self._reconnect_deadline = time.monotonic() + self._grace + drain.QUIET_SECONDS

    def _find_mismatched_keys(self) -> Sequence[comparison.DatabaseKey]:
        """Return the keys whose values differ, if the servers run different versions."""
        old, new = self._get_servers(Side.SOURCE)
        if old.inspect().release == new.inspect().release:
            return ()
        return comparison.scan_for_mismatches(
            new.conn, old.conn, lambda keys: self._on_progress(f"comparing keys: {keys:,} checked")
        )

    def _wait_for_disconnect(self, server: MigrationServer) -> None:
        """Wait for all clients to disconnect, since a copy cannot pause or forward them."""
        clients = self._clients
        if not isinstance(clients, ManualClientSwitch):
            clients = ManualClientSwitch(WAIT_SECONDS, self._on_progress)
        clients.prepare(server)

    def _wait_for_catch_up(self, follower: MigrationServer, leader: MigrationServer) -> None:
        """Wait until the follower has reached the paused leader's replication offset."""
        deadline = time.monotonic() + CATCH_UP_SECONDS
        for observation, sender in self._poll_both(follower, leader, interval=0.002):
            has_same_replid = observation.info.get("master_replid") == sender.info.get(
                "master_replid"
            )
            if (
                has_same_replid
                and server_state.get_applied_offset(observation, sender)
                >= sender.replication_offset
            ):
                return
            if not has_same_replid or time.monotonic() > deadline:
                raise refusals.not_synced_error(
                    follower, leader, "the last writes were not replicated"
                )

    def _make_read_only(self, side: Side) -> None:
        self._may_reopen = self._paused_side is side
        self._job_counts = None  # recount, as jobs may have been added since
        self._servers[side].close()

    def _promote(self, side: Side) -> None:
        """Promote a server once it has caught up with the read-only former master."""
        server, other = self._get_servers(side)
        observation = server.inspect()
        other_state = other.inspect()
        # A closed Redis 6.2 has dropped its replicas, so it no longer reports a Dragonfly's offset.
        is_compared = other_state.replication_offset == self._compared_offset
        if (
            server_state.determine_role(observation, other_state) is MigrationRole.FOLLOWER
            and not is_compared
        ):
            self._wait_for_catch_up(server, other)
        self._may_reopen = False
        server.promote()

    def _copy(self, side: Side) -> None:
        """Copy all keys and functions from the former master, then verify that the jobs match."""
        server, source = self._get_servers(side)
        if source.inspect().is_master:  # clients may have reconnected
            self._wait_for_disconnect(source)
        functions.copy_libraries(source.conn, server.conn)
        total = sum(contents.count_keys(source.conn).values())
        with ExternalWriteTracker(server.conn, server.address) as external_changes:
            has_only_marker = sum(contents.count_keys(server.conn).values()) <= 1
            checks_keys = has_only_marker and external_changes.keys() is None

            def require_no_writes(changed_keys: int) -> None:
                if changed_keys:
                    raise refusals.early_writes_error(server, source, changed_keys)

            def on_progress(copied: int) -> None:
                require_no_writes(external_changes.count_changed_keys())
                self._on_progress(f"copying keys: {copied:,} of {total:,}")

            key_copy.copy_all(
                source.conn,
                server.conn,
                on_progress,
                without=MARKER_KEY.encode(),
                passing=external_changes.passing,
                fields_expire=inventory.has_expiring_fields(source.conn, source.inspect()),
                on_existing=require_no_writes if checks_keys else None,
            )
        queries = contents.build_digest_queries(contents.list_queue_names(source.conn))
        if difference := contents.find_difference(source.conn, server.conn, queries):
            raise refusals.data_mismatch_error(source, server, difference)
        server.write_marker(_read_marker(server, copying=False))

    def _record_switch(self, side: Side) -> None:
        """Advance the new master's job ID counters, and record the switch in its marker."""
        server, other = self._get_servers(side)
        self._job_counts = None
        marker = _read_marker(server)
        if self._paused_side is None:
            refusals.require_current_copy(server, other)
        if side is Side.TARGET and not self._force_copy:  # --copy must work without CONFIG SET
            size = backlog.clamp_backlog_size(MAX_BACKLOG_BYTES, server.inspect().info)
            server.configure(MIGRATION_SETTINGS | {"repl-backlog-size": str(size)})
        queues = self._queues or contents.list_queue_names(server.conn)
        old_job_count = contents.count_added_jobs(other.conn, queues)
        if self._paused_side is None:
            # After an interruption, a server that stays writable may have jobs that were not moved.
            old_job_count = min(old_job_count, contents.count_added_jobs(server.conn, queues))
        # Counting again would prolong the write pause.
        unfinished_count = (
            sum(self._compared_unfinished)
            if self._compared_unfinished
            else contents.count_unfinished_jobs(other.conn, queues)
        )
        other.renew_pause()  # this step takes the most round trips
        contents.advance_job_ids(server.conn, queues)
        other_state = other.inspect()
        closed_at = "" if other_state.is_master else other_state.replication_position
        marker = replace(
            marker,
            turn=marker.turn + 1,
            writer=side,
            left=old_job_count,
            unfinished=unfinished_count,
            closed_at=closed_at,
            failed_writes=other_state.failed_writes,
            unknown_writes=inventory.count_unsupported_writes(server.conn, other.conn),
        )
        self._may_reopen = False  # A copy has no PROMOTE step, and a rerun would now go forward.
        if not other_state.is_master:  # Once the marker is written, a rerun has nothing left to do.
            other.persist_role()
        server.write_marker(replace(marker, is_left=False))

    def _redirect_clients(self, side: Side) -> None:
        """Route clients to the given server, and force existing clients to reconnect."""
        server, other = self._get_servers(side)
        other.renew_pause()  # Redirecting the clients can be slow.
        self._clients.send_to(server)
        if side is Side.SOURCE:
            server.restore_port()
        if server_state.determine_role(other.inspect(), server.inspect()) is MigrationRole.CLOSED:
            self._expect_reconnections(other)
            other.disconnect_clients()
        paused_side = self._paused_side
        self._paused_side = None
        if paused_side is not None:
            self.paused = time.monotonic() - self._paused_at
        self._sent_to = side
        server.restore_replication_auth(other)
        if side is Side.SOURCE:  # The migration may have been aborted before the switch.
            other.restore_replication_auth(server)
        self.astray = tuple(self._clients.see_off(other))
        if paused_side is not None:
            self._servers[paused_side].resume()
        former_master = other.inspect()
        is_read_only = not former_master.is_master
        self.still_open = (
            not is_read_only and former_master.note is not None and former_master.note.is_left
        )
        self._pause_former_master(side.other)
        sides = (side, side.other) if is_read_only else (side,)
        self.rewrites = {member: self._servers[member].rewrite_config() for member in sides}
        self.forgetful = tuple(
            self._servers[member]
            for member, outcome in self.rewrites.items()
            if outcome is not RewriteOutcome.SAVED
        )

    def _pause_former_master(self, side: Side) -> None:
        server, master = self._get_servers(side)
        if server_state.determine_role(server.inspect(), master.inspect()) is MigrationRole.CLOSED:
            self.pause_failure = fencing.pause_queues(server, master)

    def _remove_marker(self, side: Side) -> None:
        self._pause_former_master(side.other)  # the run that switched may have been killed
        server = self._servers[side]
        marker = server.inspect().note
        if marker is not None:
            target = self._servers[Side.TARGET]
            target.configure(marker.settings)
            target.persist_role()
        server.write_marker(None)


def _read_marker(server: MigrationServer, **changes: Any) -> MigrationMarker:
    """Read a server's migration marker, and return a copy with `changes` applied to its fields.

    Raises:
        MigrateError: `migrate.unclear` if the marker was deleted.
    """
    marker = server.inspect().note
    if marker is None:
        raise MigrateError(
            "migrate.unclear",
            f"the migration marker is missing from {server}",
            why="the key sturdis:migrate was deleted or overwritten",
            do="run the same command again to see your options",
        )
    return replace(marker, **changes)
