"""Carries out the steps of a migration on the old and the new server.

The leader is the current master, and the follower is its replica. Closing a server makes it
read-only. The migration's state is stored in a marker key, `sturdis:migrate`.
"""

import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.redis import backlog
from sturdis.access.redis.client import REPLY_SECONDS
from sturdis.access.redis.foreign import ForeignChanges
from sturdis.data.migrate import comparison, contents, inventory, observed, way_back
from sturdis.data.migrate.clients import WAIT_SECONDS, LeavingClients
from sturdis.data.migrate.observed import Observed
from sturdis.data.migrate.plan import Act, Goal, Note, Pair, Role, Side, Step
from sturdis.data.migrate.replicas import await_replicas, resume_failovers
from sturdis.data.migrate.server import BACKLOG, NOTE_KEY, RELAXED, SETTINGS, MovingServer
from sturdis.data.shared import functions, key_copy
from sturdis.errors import MigrateError, SturdisError
from sturdis.model.commands import PLAIN
from sturdis.model.replies import number
from sturdis.text.units import counted, human_bytes

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import Queue

GRACE_SECONDS = 0.5
"""Default time for clients to read their last replies before they are disconnected."""

HOLD_SECONDS = 10.0
"""Timeout for the write pause, so that it expires if this process is killed."""

SILENT_SECONDS = 60.0
"""How long to wait for progress while clients are not paused.

The target is unresponsive while it resolves the source's name, where one lost DNS query takes 5 s.
The source is unresponsive while it forks.
"""

ATTEMPTS = 3
"""Maximum number of full syncs before the migration gives up."""

REST_SECONDS = 5.0
"""Seconds to wait for the last writes to reach the replica."""

RECHECK_SECONDS = 1.0
"""Time limit for rechecking mismatched keys while writes are paused."""

POLL_SECONDS = 0.1


class Clients(Protocol):
    """Controls how clients are switched from one server to the other."""

    def prepare(self, leader: MovingServer) -> None:
        """Wait until the switch may begin for the clients of `leader`."""

    def hold(self, leader: MovingServer) -> None:
        """Keep new connections away from both servers. The caller then closes existing ones."""

    def send_to(self, server: MovingServer) -> None:
        """Route clients to `server` only. Idempotent."""

    def see_off(self, server: MovingServer) -> Sequence[str]:
        """Wait for clients to leave the former master; return the addresses that remain."""


class Handover:
    """Executes the steps of a migration, and tracks what this run has done with the clients.

    Args:
        source: The old server.
        target: The new server.
        clients: Switches clients from one to the other.
        tell: Called with progress messages.
        grace: Seconds that clients have to read their last replies.
        copies: Whether to copy keys even if replication is possible.
    """

    def __init__(
        self,
        source: MovingServer,
        target: MovingServer,
        clients: Clients,
        tell: Callable[[str], None] = lambda _text: None,
        *,
        grace: float = GRACE_SECONDS,
        copies: bool = False,
    ) -> None:
        self._grace = grace
        self._copies = copies
        self._servers = {Side.SOURCE: source, Side.TARGET: target}
        self._clients = clients
        self._tell = tell
        self._queues: Sequence[Queue] = ()
        self._paused_side: Side | None = None
        self._paused_at = 0.0
        self._may_reopen = False
        self._added: int | None = None
        self._sent_to: Side | None = None
        self._compared_at: int | None = None
        self.replicas = 0
        """How many replicas of the new server must have all data."""
        self.paused = 0.0
        """How long writes were paused, in seconds."""
        self.forgetful: tuple[MovingServer, ...] = ()
        """Servers whose replication role will not survive a restart."""
        self.astray: tuple[str, ...] = ()
        """Addresses of clients that are still connected to the former master."""
        self.still_open = False
        """Whether the former master could not be made read-only."""

    def look(self) -> Pair:
        """Return the current state of both servers."""
        with self._reply_timeouts():
            source, target = (server.look() for server in self._servers.values())
        can_load = not self._copies
        pair = Pair(
            observed.standing(source, target, may_follow=can_load),
            observed.standing(target, source, may_follow=can_load),
            self._paused_side is not None,
            self._sent_to,
        )
        if pair.source.can_resume and pair.source.role is Role.CLOSED:
            can_resume = not way_back.writes_unknown_to(*self._servers.values())
            pair = replace(pair, source=replace(pair.source, can_resume=can_resume))
        return pair if self._paused_side or not pair.has_turned else self._with_job_count(pair)

    @contextmanager
    def _reply_timeouts(self) -> Iterator[None]:
        """Use a long reply timeout on both links, or the normal one while clients are paused."""
        seconds = SILENT_SECONDS if self._paused_side is None else REPLY_SECONDS
        source, target = self._servers.values()
        with source.link.patient(seconds), target.link.patient(seconds):
            yield

    def do(self, step: Step) -> None:
        """Carry out one step."""
        acts = {
            Act.NOTE: self._note,
            Act.FOLLOW: self._follow,
            Act.SYNC: self._await_data,
            Act.RECEIVE: self._receive,
            Act.HOLD: self._hold,
            Act.CLOSE: self._close,
            Act.COPY: self._copy,
            Act.PROMOTE: self._promote,
            Act.SETTLE: self._settle,
            Act.RELEASE: self._release,
            Act.FORGET: self._forget,
        }
        with self._reply_timeouts():
            acts[step.act](step.on)

    def end(self) -> None:
        """Resume paused clients on their original server, and re-enable Sentinel failover.

        That server accepts writes again, unless the other one may already have been promoted.
        """
        self._release_paused()
        with suppress(SturdisError):  # `finish` reports it, unless there is another error already
            resume_failovers(*self._both(Side.TARGET), self._tell)

    def finish(self, goal: Goal) -> None:
        """Re-enable Sentinel failover, and wait until the new server's replicas are in sync.

        Raises:
            MigrateError: `migrate.not_synced`, or a sentinel cannot be configured.
        """
        resume_failovers(*self._both(Side.TARGET), self._tell)
        if goal is not Goal.ABORT:
            await_replicas(self._servers[Side.TARGET], self.replicas, self._tell)

    def _release_paused(self) -> None:
        if self._paused_side is None:
            return
        leader, self._paused_side = self._servers[self._paused_side], None
        if self._may_reopen:
            leader.promote()
        leader.resume()
        self._clients.send_to(leader)
        if leader is self._servers[Side.SOURCE]:
            leader.move_back()

    def _both(self, side: Side) -> tuple[MovingServer, MovingServer]:
        """Return both servers, starting with the one on the given side."""
        return self._servers[side], self._servers[side.other]

    def _with_job_count(self, pair: Pair) -> Pair:
        """Add the former master's total job count to the pair, to detect jobs added there later."""
        old = pair.writer.other
        if self._added is None:
            link = self._servers[old].link
            self._added = contents.added(link, contents.names(link))
        return replace(pair, **{old.value: replace(pair.of(old), added=self._added)})

    def _note(self, side: Side) -> None:
        source, target = self._both(side)
        original_settings = target.settings(*SETTINGS, RELAXED)
        now = int(time.time())
        source.write_note(
            Note(uuid.uuid4().hex, str(source), str(target), now, settings=original_settings)
        )

    def _follow(self, side: Side) -> None:
        server, other = self._both(side)
        self._tell(f"starting replication from {other} to {server}")
        observation, leader = server.look(), other.look()
        if (
            not observed.can_resume(observation, leader)
            or _current_note(other).failed_writes is None
        ):
            other.write_note(_current_note(other, failed_writes=observation.failed_writes))
        server.follow(other)

    def _receive(self, side: Side) -> None:
        server, other = self._both(side)
        if not server.look().is_empty:
            server.discard_old_copy(other)
        server.promote()
        server.write_note(_current_note(other, copying=True, is_left=False))

    def _await_data(self, side: Side) -> None:
        """Wait until the replica has completed its initial sync.

        On a MigrateError, stop the follower's replication and re-raise. Otherwise it would keep
        asking for full syncs, and each may make the leader fork.
        """
        follower, leader = self._both(side)
        try:
            self._watch_data(follower, leader)
        except MigrateError:
            follower.close()
            raise

    def _watch_data(self, follower: MovingServer, leader: MovingServer) -> None:
        last, since = "", time.monotonic()
        max_syncs = number(leader.look().info, "sync_full") + ATTEMPTS
        for observation, sender in self._poll_both(follower, leader):
            if observed.standing(observation, sender).is_synced:
                return
            if observation.is_master:
                raise _promoted(follower, leader)
            stage = _sync_progress(observation, sender)
            self._tell(stage)
            if stage != last:
                last, since = stage, time.monotonic()
            if time.monotonic() - since > SILENT_SECONDS:
                raise _not_synced(follower, leader, stage)
            if number(sender.info, "sync_full") > max_syncs:
                raise _too_many_syncs(follower, leader)

    def _poll_both(
        self, follower: MovingServer, leader: MovingServer, every: float = POLL_SECONDS
    ) -> Iterator[tuple[Observed, Observed]]:
        while True:
            yield follower.look(), leader.look()
            clock.sleep(every)

    def _hold(self, side: Side) -> None:
        """Pause writes, wait until the follower has caught up, and compare both servers."""
        leader, follower = self._both(side)
        follows = observed.role_of(follower.look(), leader.look()) is Role.FOLLOWER
        if follows and side is Side.SOURCE:
            await_replicas(self._servers[Side.TARGET], self.replicas, self._tell)
        suspects = self._suspects() if follows and side is Side.TARGET else ()
        self._clients.prepare(leader)
        self._queues = contents.names(leader.link)
        contents.load_scripts(follower.link)
        questions = contents.questions(self._queues)
        self._tell("pausing writes")
        if not follows:
            self._await_departure(leader)
            self._await_departure(follower)  # Writes there would be overwritten by the copy.
            self._paused_side, self._paused_at = side, time.monotonic()
            return  # clients are gone, and keys are copied once the master is read-only
        _require_complete(follower, leader)
        self._paused_side = side
        with self._reply_timeouts():  # Re-enter for the shorter timeout, now that clients wait.
            self._clients.hold(leader)
            self._paused_at = time.monotonic()
            leader.pause_and_cut_clients(HOLD_SECONDS, self._grace)
            self._await_writes(follower, leader)
            _require_complete(follower, leader)
            differs = contents.difference(leader.link, follower.link, questions)
            differs = differs or comparison.difference(
                leader.link, follower.link, suspects, RECHECK_SECONDS
            )
            self._compared_at = leader.look().written
        if time.monotonic() - self._paused_at > HOLD_SECONDS + self._grace:
            raise _too_slow(leader)
        if differs:
            raise _different(leader, follower, differs)

    def _suspects(self) -> Sequence[comparison.Key]:
        """Return the keys whose values differ, if the servers run different versions."""
        old, new = self._both(Side.SOURCE)
        if old.look().release == new.look().release:
            return ()
        return comparison.suspects(
            new.link, old.link, lambda keys: self._tell(f"comparing keys: {keys:,} checked")
        )

    def _await_departure(self, server: MovingServer) -> None:
        """Wait for all clients to disconnect, since a copy cannot pause or forward them."""
        clients = self._clients
        if not isinstance(clients, LeavingClients):
            clients = LeavingClients(WAIT_SECONDS, self._tell)
        clients.prepare(server)

    def _await_writes(self, follower: MovingServer, leader: MovingServer) -> None:
        """Wait until the follower has reached the paused leader's replication offset."""
        deadline = time.monotonic() + REST_SECONDS
        for observation, sender in self._poll_both(follower, leader, every=0.002):
            same = observation.info.get("master_replid") == sender.info.get("master_replid")
            if same and observed.received(observation, sender) >= sender.written:
                return
            if not same or time.monotonic() > deadline:
                raise _not_synced(follower, leader, "the last writes were not replicated")

    def _close(self, side: Side) -> None:
        self._may_reopen = self._paused_side is side
        self._added = None  # recount, as jobs may have been added since
        self._servers[side].close()

    def _promote(self, side: Side) -> None:
        """Promote a server once it has caught up with the read-only former master."""
        server, other = self._both(side)
        observation, closed = server.look(), other.look()
        # A closed Redis 6.2 has dropped its replicas, so it no longer reports a Dragonfly's offset.
        is_compared = closed.written == self._compared_at
        if observed.role_of(observation, closed) is Role.FOLLOWER and not is_compared:
            self._await_writes(server, other)
        self._may_reopen = False
        server.promote()

    def _copy(self, side: Side) -> None:
        """Copy all keys and functions from the former master, then verify that the jobs match."""
        server, closed = self._both(side)
        if closed.look().is_master:  # clients may have reconnected
            self._await_departure(closed)
        functions.copy(closed.link, server.link)
        total = sum(contents.keys(closed.link).values())
        with ForeignChanges(server.link, server.address) as foreign:

            def tell(copied: int) -> None:
                if changed_keys := foreign.lasting():
                    raise _used_already(server, closed, changed_keys)
                self._tell(f"copying keys: {copied:,} of {total:,}")

            key_copy.copy_all(
                closed.link,
                server.link,
                tell,
                without=NOTE_KEY.encode(),
                passing=foreign.passing,
                fields_expire=inventory.fields_expire(closed.link, closed.look()),
            )
        questions = contents.questions(contents.names(closed.link))
        if differs := contents.difference(closed.link, server.link, questions):
            raise _different(closed, server, differs)
        server.write_note(_current_note(server, copying=False))

    def _settle(self, side: Side) -> None:
        """Advance the new master's job ID counters, and record the switch in its marker."""
        server, other = self._both(side)
        self._added = None
        note = _current_note(server)
        if side is Side.TARGET:
            size = backlog.size_within_memory(BACKLOG, server.look().info)
            server.configure(SETTINGS | {"repl-backlog-size": str(size)})
        queues = self._queues or contents.names(server.link)
        old_job_count = contents.added(other.link, queues)
        contents.raise_ids(server.link, queues)
        closed = other.look()
        closed_at = "" if closed.is_master else closed.place_in_history
        note = replace(
            note, turn=note.turn + 1, writer=side, left=old_job_count, closed_at=closed_at
        )
        unknown = inventory.unknown_writes(server.link, other.link)
        note = replace(note, failed_writes=closed.failed_writes, unknown_writes=unknown)
        server.write_note(replace(note, is_left=False))

    def _release(self, side: Side) -> None:
        """Route clients to the given server, and force existing clients to reconnect."""
        server, other = self._both(side)
        other.renew_pause()  # Redirecting the clients can be slow.
        self._clients.send_to(server)
        if side is Side.SOURCE:
            server.move_back()
        if observed.role_of(other.look(), server.look()) is Role.CLOSED:
            other.cut_clients()
        paused_side, self._paused_side = self._paused_side, None
        if paused_side is not None:
            self.paused = time.monotonic() - self._paused_at
        self._sent_to = side
        server.restore_access(other)
        self.astray = tuple(self._clients.see_off(other))
        if paused_side is not None:
            self._servers[paused_side].resume()
        former = other.look()
        closed = not former.is_master
        self.still_open = not closed and former.note is not None and former.note.is_left
        both = (server, other) if closed else (server,)
        self.forgetful = tuple(member for member in both if not member.remember_role())

    def _forget(self, side: Side) -> None:
        server = self._servers[side]
        note = server.look().note
        if note is not None:
            target = self._servers[Side.TARGET]
            target.configure(note.settings)
            target.remember_role()
        server.write_note(None)


def _current_note(server: MovingServer, **changes: Any) -> Note:
    """Read a server's migration marker, and return a copy with `changes` applied to its fields.

    Raises:
        MigrateError: `migrate.unclear`: somebody has removed it.
    """
    note = server.look().note
    if note is None:
        raise MigrateError(
            "migrate.unclear",
            f"the migration marker is missing from {server}",
            why="the key sturdis:migrate was deleted or overwritten",
            do="run the same command again to see your options",
        )
    return replace(note, **changes)


def _require_complete(follower: MovingServer, leader: MovingServer) -> None:
    """Raise an error if the replica was promoted or has dropped writes.

    A replica that has dropped writes is also detached from its master.

    Raises:
        MigrateError: `migrate.not_synced`, `migrate.differs`.
    """
    observation, sender = follower.look(), leader.look()
    if observation.is_master:
        raise _promoted(follower, leader)
    if observed.has_dropped_writes(observation, sender):
        follower.close()
        raise MigrateError(
            "migrate.differs",
            f"{follower} dropped writes from {leader}, so clients were not switched",
            why=f"{observation.product} does not support these commands, which are listed in that "
            f"server's log. {leader} still has all the data",
            do=f"empty {follower} (REPLICAOF NO ONE, FLUSHALL, FUNCTION FLUSH), then run the "
            "command again with --copy",
        )


def _promoted(follower: MovingServer, leader: MovingServer) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        f"{follower} stopped replicating from {leader}, so clients were not switched",
        why="it was restarted, or something else promoted it, such as a Kubernetes operator",
        do=f"empty {follower} (FLUSHALL), then run the command again with --copy, which does not "
        "change that server's role",
    )


def _different(old: MovingServer, new: MovingServer, why: str) -> MigrateError:
    return MigrateError(
        "migrate.differs",
        f"{new} does not have the same jobs as {old}, so clients were not switched",
        why=why,
        do="to cancel the migration, run the same command with --abort",
    )


def _used_already(server: MovingServer, closed: MovingServer, keys: int) -> MigrateError:
    queues = PLAIN.sturdis("queues", str(server))
    return MigrateError(
        "migrate.clients",
        f"clients started writing to {server} before all keys were copied",
        why=f"they changed {counted(keys, 'key')}, which the copy would overwrite",
        do="stop these clients, and check which jobs they added:\n"
        f"  {queues}\n"
        f"Add those jobs to {closed}, which accepts writes again.\n"
        f"Then empty {server} and run the same command again",
    )


def _sync_progress(follower: Observed, leader: Observed) -> str:
    """Describe the progress of a follower's full sync."""
    bytes_left = int(follower.info.get("master_sync_left_bytes", "-1"))
    if follower.info.get("master_sync_in_progress") == "1" and bytes_left > 0:
        return f"transferring data: {human_bytes(bytes_left)} left"
    if follower.info.get("loading") == "1":
        return f"loading the transferred data: {follower.info.get('loading_loaded_perc', '0')}%"
    replica = leader.replica(follower)
    if replica is None:
        return "waiting for the replica to connect"
    return f"preparing the data for replication ({replica.get('state', 'unknown')})"


def _not_synced(follower: MovingServer, leader: MovingServer, why: str) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        f"{follower} did not receive all the data from {leader}, so clients were not switched",
        why=why,
        do=f"check the log of {follower}, then run the same command again. To cancel the "
        "migration instead, add --abort",
    )


def _too_many_syncs(follower: MovingServer, leader: MovingServer) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        (
            f"the full sync from {leader} restarted more than {ATTEMPTS} times without finishing, "
            f"so clients were not switched"
        ),
        why=f"writes during the sync overflow the replication buffer for {follower}, or the "
        "network is unreliable",
        do=f"increase client-output-buffer-limit for replicas on {leader}, then run the same "
        "command again. To cancel the migration instead, add --abort",
    )


def _too_slow(leader: MovingServer) -> MigrateError:
    return MigrateError(
        "migrate.not_synced",
        (
            f"the replica did not catch up with {leader} within {HOLD_SECONDS:.0f}s, so clients "
            f"were not switched"
        ),
        why="switching would have paused writes for too long",
        do="run the same command again when the load is lower",
    )
