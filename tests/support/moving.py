"""A simulation of two servers and their clients, with interruptions and restarts."""

import functools
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from sturdis.data.migrate import plan
from sturdis.data.migrate.plan import (
    MigrationGoal,
    MigrationMarker,
    MigrationRole,
    MigrationServerStatus,
    MigrationState,
    MigrationStep,
    Side,
    StepKind,
)

NEVER = 1_000_000
NOTE = MigrationMarker("one", "redis://old", "redis://new", begun=0)


class CutOffError(Exception):
    """Simulates the migration being killed, or its machine losing power."""


@dataclass
class Server:
    """A simulated server with its ordered writes and replication role."""

    writes: list[int] = field(default_factory=list)
    role: MigrationRole = MigrationRole.PRIMARY
    note: MigrationMarker | None = None
    can_resume: bool = False
    """Whether it was closed with exactly what the other had, and neither was restarted since."""
    can_replace: bool = False
    """Whether it was not written to or restarted since clients left it."""


@dataclass
class SimulatedMigration:
    """Two servers, and clients that write whenever they can."""

    source: Server = field(default_factory=lambda: Server([0]))
    target: Server = field(default_factory=Server)
    clients_at: Side = Side.SOURCE
    held: bool = False
    sent_to: Side | None = None
    loads: bool = True
    """Whether one server can replicate the other."""
    requests_left: int = NEVER
    """Each request counts twice, so a run can be interrupted before or after it is sent."""
    acknowledged: list[int] = field(default_factory=lambda: [0])
    steps: list[MigrationStep] = field(default_factory=list)
    strays: int = 0
    """Number of jobs reported to exist only on the server that the clients have left."""

    def of(self, side: Side) -> Server:
        return self.source if side is Side.SOURCE else self.target

    def look(self) -> MigrationState:
        return MigrationState(
            self._get_state(Side.SOURCE), self._get_state(Side.TARGET), self.held, self.sent_to
        )

    def do(self, step: MigrationStep) -> None:
        assert len(self.steps) < 100, "it goes round in circles"
        self.steps.append(step)
        {
            StepKind.NOTE: self._note,
            StepKind.FOLLOW: self._follow,
            StepKind.SYNC: lambda side: self._request(lambda: self._replicate(side)),
            StepKind.RECEIVE: self._receive,
            StepKind.HOLD: self._hold,
            StepKind.COPY: self._copy,
            StepKind.CLOSE: self._close,
            StepKind.PROMOTE: self._promote,
            StepKind.SETTLE: self._settle,
            StepKind.RELEASE: self._release,
            StepKind.FORGET: lambda side: self._write_note(side, None),
        }[step.act](step.on)

    def run(self, goal: MigrationGoal, requests: int = NEVER) -> bool:
        """Run toward the goal, and return whether it was reached within the request limit."""
        self.requests_left = requests
        self.steps = []
        self.sent_to = None
        try:
            while step := plan.next_step(goal, seen := self.look()):
                self.strays = seen.stray_job_count
                self.do(step)
        except CutOffError:
            return False
        finally:
            self.held = False
            self._write()
        return True

    def restart(self, side: Side) -> None:
        """Restart a server, which keeps its data, and forgets its role."""
        self.of(side).role = MigrationRole.PRIMARY
        self.of(side).can_replace = False
        self.source.can_resume = self.target.can_resume = False
        self._write()

    def _get_state(self, side: Side) -> MigrationServerStatus:
        server = self.of(side)
        other = self.of(side.other)
        synced = server.role is MigrationRole.FOLLOWER and server.writes == other.writes
        resumes = server.can_resume and server.writes == other.writes[: len(server.writes)]
        synced = synced and server.note == other.note
        return MigrationServerStatus(
            server.role,
            server.note,
            is_empty=not server.writes,
            can_load=self.loads,
            is_synced=synced,
            can_resume=resumes,
            can_replace=server.can_replace and server.role is MigrationRole.CLOSED,
            added=len(server.writes),
        )

    def _request(self, act: Callable[[], None]) -> None:
        self._maybe_interrupt()
        act()
        self._write()
        self._maybe_interrupt()

    def _maybe_interrupt(self) -> None:
        if self.requests_left <= 0:
            raise CutOffError
        self.requests_left -= 1

    def _write(self) -> None:
        """Let a client write, and a follower that is synced receive it."""
        server = self.of(self.clients_at)
        synced = [side for side in Side if self._get_state(side).is_synced]
        if server.role is MigrationRole.PRIMARY and not self.held:
            server.writes.append(len(self.acknowledged))
            self.acknowledged.append(len(self.acknowledged))
        for side in synced:
            self._replicate(side)

    def _replicate(self, side: Side) -> None:
        server = self.of(side)
        other = self.of(side.other)
        server.writes, server.note = list(other.writes), other.note

    def _write_note(self, side: Side, note: MigrationMarker | None) -> None:
        self._request(lambda: setattr(self.of(side), "note", note))

    def _note(self, side: Side) -> None:
        self._write_note(side, NOTE)

    def _follow(self, side: Side) -> None:
        seen = self._get_state(side)
        loads = self.loads and (seen.is_empty or seen.can_replace)
        assert seen.can_resume or loads, "it deletes data"
        self._request(lambda: setattr(self.of(side), "role", MigrationRole.FOLLOWER))

    def _receive(self, side: Side) -> None:
        note = self.of(side.other).note
        assert note is not None
        assert not self.of(side).writes
        self._write_note(side, replace(note, copying=True))

    def _hold(self, _side: Side) -> None:
        self.held = True

    def _copy(self, side: Side) -> None:
        """Copy one key after another, in any order."""
        server = self.of(side)
        closed = self.of(side.other)
        assert closed.role is MigrationRole.CLOSED
        for key in reversed(closed.writes):
            if key not in server.writes:
                self._request(functools.partial(server.writes.append, key))
        assert {*server.writes} == {*closed.writes}
        assert server.note is not None
        server.writes.sort()
        self._write_note(side, replace(server.note, copying=False))

    def _close(self, side: Side) -> None:
        server = self.of(side)
        other = self.of(side.other)

        def close() -> None:
            server.can_resume = MigrationRole.FOLLOWER in {server.role, other.role}
            server.role = MigrationRole.CLOSED

        self._request(close)

    def _promote(self, side: Side) -> None:
        if self.of(side).role is MigrationRole.FOLLOWER:
            self._replicate(side)
        self._request(lambda: setattr(self.of(side), "role", MigrationRole.PRIMARY))

    def _settle(self, side: Side) -> None:
        note = self.of(side).note
        assert note is not None
        old = self.of(side.other)
        left = len(old.writes)
        old.can_replace = old.role is MigrationRole.CLOSED
        self._write_note(side, replace(note, turn=note.turn + 1, writer=side, left=left))

    def _release(self, side: Side) -> None:
        self.held = False
        self.clients_at = side
        self.sent_to = side
