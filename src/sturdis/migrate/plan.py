"""The steps of a move, from what both servers say of themselves.

A move has no state of its own that could be lost: it is the roles of the two servers, and a note
among the data of both. So whoever dies, the next run continues from there or takes it back.

At any time at most one server accepts writes. The one that clients write to is closed before the
other is promoted, and clients are sent to that one only when its note says so.

    source     target
    primary    empty        not begun
    primary    follower     the target receives all that is written
    closed     follower     for a moment nobody accepts writes
    closed     primary      moved; the way back is open
    follower   primary      on the way back, and so on with the sides changed
    primary    closed       taken back

If the target cannot load what the source sends, keys are copied instead, once the source is closed.
"""

from collections.abc import Mapping
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from sturdis import formats
from sturdis.commands import PLAIN
from sturdis.errors import MigrateError
from sturdis.invocation import sturdis

AT_OLD, AT_NEW = "typed at the old server itself", "typed at the new server itself"
"""Where commands of an error belong. In a cluster it names the pods: the address of the old server
may lead to the new one, which has the only copy of what was written since."""


class Goal(Enum):
    """What the user wants."""

    MOVE = "move"
    ABORT = "abort"
    """The source is to accept writes again, with all that was written since."""
    CONFIRM = "confirm"
    """The move is final: there is no way back any more."""


class Side(Enum):
    """One of the two servers."""

    SOURCE = "source"
    TARGET = "target"

    @property
    def other(self) -> "Side":
        """The other server."""
        return Side.TARGET if self is Side.SOURCE else Side.SOURCE


class Role(Enum):
    """What a server does with writes."""

    PRIMARY = "accepts writes"
    FOLLOWER = "replicates the other server"
    CLOSED = "refuses writes"
    FOREIGN = "replicates a third server"


class Note(Struct, frozen=True):
    """The note of a move: a key that replication brings from one server to the other."""

    move: str
    """An id, the same on both servers."""
    source: str
    target: str
    """The addresses, without logins."""
    begun: int
    """Unix time in seconds."""
    turn: int = 0
    """How often clients were sent to the other server. A server that they left keeps the turn in
    which it was closed."""
    writer: Side = Side.SOURCE
    """The server that clients were sent to in this turn."""
    left: int = 0
    """How many jobs had ever been added to the other server when clients left it."""
    closed_at: str = ""
    """History and offset at which the other server was closed; empty: it was not."""
    copying: bool = False
    """Whether keys are still being copied to the server that has this note."""
    is_left: bool = False
    """Whether clients have left this server, if it cannot refuse writes."""
    spare_port: int = 0
    """Where the old server listens while its address is forwarded; 0: it is not."""
    settings: Mapping[str, str] = {}
    """Settings of the target before the move."""
    format: int = formats.FIRST
    failed_writes: int | None = None
    """The other server's count of failed commands from a master, when it had missed none."""
    unknown_writes: Mapping[str, int] = {}
    """Calls of write commands that the old server lacks, when clients came to the new one."""

    def command(self, option: str) -> str:
        """Return the command that takes this move back or ends it: `--abort`, `--confirm`."""
        return PLAIN.sturdis("migrate", "--from", self.source, "--to", self.target, option)


class Standing(Struct, frozen=True):
    """What one server is to the move."""

    role: Role
    note: Note | None = None
    is_empty: bool = False
    """Whether it has nothing but perhaps a note."""
    can_load: bool = True
    """Whether it can replicate the other server."""
    is_synced: bool = False
    """As a follower: whether it has received all data, and gets what is written from now on."""
    can_resume: bool = False
    """Whether it has exactly the beginning of the other's data, and the other still has the rest of
    the stream, so that following it deletes nothing."""
    can_replace: bool = False
    """Whether it has had no write since clients left it, so that all it has is an old copy, and can
    keep that until it has loaded everything that the other server has."""
    is_open: bool = False
    """Whether it still accepts writes though clients have left it, since it cannot refuse them."""
    added: int = 0
    """How many jobs were ever added to its queues."""
    may_overwrite: bool = False
    """Whether the user has asked for a copy, which may take the place of an old copy."""


class Pair(Struct, frozen=True):
    """Both servers at one moment, and what this run has done with their clients."""

    source: Standing
    target: Standing
    held: bool = False
    """Whether the clients are held back."""
    sent_to: Side | None = None
    """Where clients were sent."""

    def of(self, side: Side) -> Standing:
        """Return the server on a side."""
        return self.source if side is Side.SOURCE else self.target

    @property
    def is_one_move(self) -> bool:
        """Whether both servers have the note of the same move."""
        source, target = self.source.note, self.target.note
        return source is not None and target is not None and source.move == target.move

    @property
    def writer(self) -> Side:
        """The server that has all that clients have written, whatever it does with writes now."""
        target = self.target.note
        emptied = self.source.is_empty and self.source.note is None
        emptied = emptied and self.target.role is Role.PRIMARY
        if target is None or not (self.is_one_move or emptied):
            return Side.SOURCE
        source = self.source.note
        return source.writer if source is not None and source.turn > target.turn else target.writer

    @property
    def has_forgotten(self) -> bool:
        """Whether the source has other data than when clients left it, and no note of the move."""
        target = self.target
        left = target.note is not None and target.note.writer is Side.TARGET
        accepting = target.role is self.source.role is Role.PRIMARY
        return left and accepting and self.source.note is None and not self.source.is_empty

    @property
    def has_turned(self) -> bool:
        """Whether clients were ever sent to the other server."""
        note = self.of(self.writer).note
        return note is not None and note.turn > 0

    @property
    def strays(self) -> int:
        """How many jobs the other server accepted after clients had left it.

        That can happen if it was restarted, and has forgotten that it must not. With the other's
        newest note it has received all data from there.
        """
        note, old = self.of(self.writer).note, self.of(self.writer.other)
        if note is None or old.note is None or old.note.turn >= note.turn or not self.is_one_move:
            return 0
        return max(0, old.added - note.left)


class Act(Enum):
    """What a step does."""

    NOTE = "note the move"
    FOLLOW = "replicate"
    RECEIVE = "note that keys will be copied to it"
    COPY = "copy all keys"
    SYNC = "wait for all data"
    HOLD = "hold writes"
    CLOSE = "refuse writes"
    PROMOTE = "accept writes"
    SETTLE = "raise job ids"
    RELEASE = "let clients go on"
    FORGET = "remove the note"


class Step(Struct, frozen=True):
    """One change of one server."""

    act: Act
    on: Side


def next_step(goal: Goal, seen: Pair) -> Step | None:
    """Return the next step towards a goal; None: it is reached.

    Raises:
        MigrateError: `migrate.unclear`, `migrate.not_empty`, `migrate.not_moved` or
            `migrate.not_suited`.
    """
    for side in Side:
        if seen.of(side).role is Role.FOREIGN:
            raise _unclear(f"the {side.value} replicates a third server")
        if seen.of(side).role is Role.FOLLOWER and seen.of(side.other).note is None:
            raise _replica_of_others(side)
    if seen.has_forgotten:
        raise _forgotten()
    if goal is Goal.CONFIRM:
        return _confirm(seen)
    return _hand_over(seen, Side.TARGET if goal is Goal.MOVE else Side.SOURCE)


def is_reached(goal: Goal, seen: Pair) -> bool:
    """Return whether nothing is left to do, if clients use the server that accepts writes.

    Raises:
        MigrateError: As for `next_step`.
    """
    to = Side.SOURCE if goal is Goal.ABORT else Side.TARGET
    return next_step(goal, replace(seen, sent_to=to)) is None


def _hand_over(seen: Pair, to: Side) -> Step | None:
    """Return the next step until the server on a side is the one that accepts writes."""
    match seen.of(to).role, seen.of(to.other).role:
        case Role.PRIMARY, Role.CLOSED:
            return _finish(seen, to)
        case Role.PRIMARY, Role.PRIMARY:
            return _choose(seen, to)
        case Role.PRIMARY, Role.FOLLOWER if to is seen.writer:
            return Step(Act.CLOSE, to.other)
        case Role.FOLLOWER, Role.PRIMARY:
            return _take_over(seen, to)
        case (Role.FOLLOWER, Role.CLOSED) | (Role.CLOSED, Role.FOLLOWER):
            return Step(Act.PROMOTE, to)
        case Role.CLOSED, Role.PRIMARY:
            return _follow(seen, to)
    raise _unclear("neither server accepts writes")


def _choose(seen: Pair, to: Side) -> Step | None:
    """Return the next step when both servers accept writes: there is no move, or one forgot it."""
    note = seen.of(to).note
    receives = note is not None and note.copying
    if seen.is_one_move and (to is seen.writer or (seen.has_turned and not receives)):
        return Step(Act.CLOSE, seen.writer.other)
    return _finish(seen, to) if to is seen.writer else _follow(seen, to)


def _take_over(seen: Pair, to: Side) -> Step:
    """Return the next step of a follower that is to accept writes."""
    if not seen.of(to).is_synced:
        return Step(Act.SYNC, to)
    return Step(Act.CLOSE if seen.held else Act.HOLD, to.other)


def _finish(seen: Pair, to: Side) -> Step | None:
    """Return what is left to do when only the server on a side accepts writes."""
    note = seen.of(to).note
    if note is None and to is Side.TARGET:
        raise _emptied() if seen.target.is_empty else _confirmed(seen)
    if note is not None and note.copying:
        if seen.of(to.other).is_open and not seen.of(to).is_empty:
            raise _copied_in_part(note)
        return Step(Act.COPY, to)
    if note is not None and note.writer is not to:
        return Step(Act.SETTLE, to)
    if seen.held or seen.sent_to is not to:
        return Step(Act.RELEASE, to)
    return Step(Act.FORGET, to) if note is not None and to is Side.SOURCE else None


def _follow(seen: Pair, to: Side) -> Step:
    """Return how the server on a side begins to follow, which may delete nothing of value."""
    follower = seen.of(to)
    if to is Side.SOURCE and seen.target.note is None:
        raise _emptied() if seen.target.is_empty else _confirmed(seen)
    if seen.writer is to and not follower.can_resume:
        return Step(Act.PROMOTE, to)  # clients have never left it
    reloads = follower.can_load or (follower.may_overwrite and to is Side.SOURCE)
    replaces = follower.can_replace and reloads and to is not seen.writer
    if not (follower.is_empty or follower.can_resume or replaces):
        raise _not_empty(seen, to)
    if seen.writer is Side.SOURCE and seen.source.note is None:
        return Step(Act.NOTE, Side.SOURCE)
    if follower.can_load or follower.can_resume:
        return Step(Act.FOLLOW, to)
    if not (seen.is_one_move and follower.note is not None and follower.note.copying):
        return Step(Act.RECEIVE, to)
    return Step(Act.CLOSE if seen.held else Act.HOLD, to.other)


def _confirm(seen: Pair) -> Step | None:
    source, target = seen.source, seen.target
    if (source.role, target.role, target.note) == (Role.CLOSED, Role.PRIMARY, None):
        return None
    if not (seen.is_one_move and seen.writer is Side.TARGET and target.role is Role.PRIMARY):
        raise MigrateError(
            "migrate.not_moved",
            "there is no finished move to confirm",
            why="clients were not sent to the target yet, or were sent back",
            do=f"{sturdis()} migrate --from ADDRESS --to ADDRESS    begins a move, or continues it",
        )
    if source.role is not Role.CLOSED:
        return Step(Act.CLOSE, Side.SOURCE)
    return Step(Act.FORGET, Side.TARGET)


def _confirmed(seen: Pair) -> MigrateError:
    to = "another server" if seen.source.note is None else seen.source.note.target
    return MigrateError(
        "migrate.unclear",
        "the source refuses writes, and there is no move to continue",
        why=f"it was moved to {to}, and that was confirmed",
        do=f"{sturdis()} migrate --from NEW --to EMPTY    moves the jobs from where they are now",
    )


def _emptied() -> MigrateError:
    return MigrateError(
        "migrate.unclear",
        "the old server refuses writes, and the new one is empty",
        why="the new server has lost its data; the old one has what it had when clients left it",
        do="bring the new server's data back; or, if jobs since then may be lost, let the old one "
        f"accept writes: replicaof no one, {AT_OLD}",
    )


def _forgotten() -> MigrateError:
    return MigrateError(
        "migrate.unclear",
        "both servers accept writes, and it is not clear which one has the newest jobs",
        why="the old server was emptied, or written to, since clients were sent to the new one",
        do=f"{sturdis()} queues ADDRESS    shows the jobs of each; empty neither before you know",
    )


def _replica_of_others(side: Side) -> MigrateError:
    return MigrateError(
        "migrate.not_suited",
        f"the {side.value} already replicates the {side.other.value}, and not for a move",
        why="a move, or its end, would part them",
        do="name another server with --to, an empty one; nothing was changed",
    )


def _copied_in_part(note: Note) -> MigrateError:
    return MigrateError(
        "migrate.not_empty",
        "the target has a part of the keys, from a copy that was interrupted",
        why="the source cannot refuse writes: some of them may have changed or ended there since",
        do=f"{note.command('--abort')}    ends this attempt; then empty the "
        f"target (replicaof no one, flushall, function flush, {AT_NEW}), and begin again",
    )


def _not_empty(seen: Pair, side: Side) -> MigrateError:
    if side is Side.SOURCE:
        return _not_replaced(seen)
    left = seen.target.note
    if left is not None and seen.source.is_empty:
        return _forgotten()
    return MigrateError(
        "migrate.not_empty",
        "the target is not empty",
        why="a move would delete what it has" if left is None
        else f"it has what a move from {left.source} to {left.target} left there",
        do="name an empty server; or, if nothing on the target is needed, empty it yourself: "
        f"replicaof no one, flushall, function flush, {AT_NEW}",
    )  # fmt: skip


def _not_replaced(seen: Pair) -> MigrateError:
    """Return the error that the old server has data that must not be deleted unasked."""
    note = seen.target.note
    confirm = note.command("--confirm") if note else PLAIN.sturdis("migrate", "--confirm")
    move = PLAIN.sturdis(
        "migrate", "--from", "NEW" if note is None else note.target, "--to", "EMPTY"
    )
    if note is not None and seen.source.can_replace:
        return MigrateError(
            "migrate.not_empty",
            "the way back needs the old server to be empty",
            why="it cannot replicate the new server, so keys must be copied; it has only what it "
            "had when clients left it",
            do=f"{note.command('--abort')} --copy    deletes that old copy, and copies all keys "
            f"once clients are stopped; or {confirm}, then {move}, which deletes nothing",
        )
    return MigrateError(
        "migrate.not_empty",
        "the way back needs the old server to be empty",
        why="whether it was written to since clients left it is not known, or it lacks the memory "
        "to load everything beside what it has",
        do=f"{confirm}, then {move}    moves the jobs to an empty server of the old release, and "
        "deletes nothing; or, if nothing on the old server is needed, empty it yourself (replicaof "
        f"no one, flushall, function flush, {AT_OLD}), and run the same command again",
    )


def _unclear(why: str) -> MigrateError:
    return MigrateError(
        "migrate.unclear",
        "the two servers are in no state of a move",
        why=why,
        do="info replication    on both shows whom they follow; undo what others changed there",
    )
