"""Decides how to turn a server's append-only file on without the loss of what that replaces."""

from dataclasses import dataclass

from sturdis.commands import Commands
from sturdis.errors import DataError
from sturdis.facts import Neighbour, NotVisible, OldSnapshot
from sturdis.units import human_bytes


@dataclass(frozen=True)
class OldFile:
    """An append-only file from another time, where a server without one begins its own."""

    path: str
    size: int


@dataclass(frozen=True)
class SwitchOnFacts:
    """What is known before a server's append-only file is turned on."""

    target: str
    is_on: bool
    place: str
    """Where the server begins its file, and what was there is lost."""
    data: int
    """Bytes of data in memory."""
    old: OldFile | None
    """What is at that place; None: nothing."""
    snapshot: OldSnapshot | None
    """One that the present process did not write."""
    keys: int
    """Keys in its first database."""
    free: int | None
    """Free space on the disk; None: not known."""
    neighbours: tuple[Neighbour, ...] | NotVisible = ()

    @property
    def has_more(self) -> bool:
        """Whether a restart would load less from a new snapshot than from the one that is there."""
        known = 0 if self.snapshot is None else self.snapshot.keys
        return known is None or known > self.keys


@dataclass(frozen=True)
class SwitchOnPlan:
    """What `--append-only` does."""

    facts: SwitchOnFacts
    agreed: str
    """The command that does it without asking."""

    @property
    def target(self) -> str:
        """The server."""
        return self.facts.target

    def __str__(self) -> str:
        """Return the plan as it is shown before it is confirmed."""
        steps, seen = [], self.facts
        if seen.old:
            size = human_bytes(seen.old.size)
            steps.append(
                f"copy {seen.old.path} ({size}), which the server did not load, and replaces"
            )
        if seen.snapshot:
            steps.append(f"keep {seen.snapshot.path} as {seen.snapshot.copy}")
        if not seen.has_more:
            steps.append("BGSAVE: a restart before the end loads this snapshot")
        steps.append(f"CONFIG SET appendonly yes: the server writes all its data to {seen.place}")
        lines = [f"doctor --append-only does this for {seen.target}:"]
        lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
        if isinstance(seen.neighbours, NotVisible):
            lines.append(
                f"See first that no other server uses this folder: {seen.neighbours.reason}."
            )
        return "\n".join((*lines, "Do not restart the server meanwhile; Ctrl-C takes it back."))


def switch_on_plan(seen: SwitchOnFacts, commands: Commands) -> SwitchOnPlan | None:
    """Return the plan; None: the file is on.

    Raises:
        DataError: `data.locked` or `data.no_room`.
    """
    again = commands.sturdis("doctor", "--append-only")
    if seen.is_on:
        return None
    neighbours = () if isinstance(seen.neighbours, NotVisible) else seen.neighbours
    if others := [one for one in neighbours if one.files != ()]:
        raise DataError(
            "data.locked",
            f"{others[0].name} runs in the folder of {seen.target}",
            why="each would replace the other's files",
            do=f"{commands.sturdis('verify')}    says how to part them",
        )
    # a rewrite may need as much again for what is written meanwhile
    need = 2 * seen.data + (seen.old.size if seen.old else 0)
    if seen.free is not None and seen.free < need:
        raise DataError(
            "data.no_room",
            f"the disk with {seen.place} has no room for an append-only file",
            why=f"{human_bytes(need)} may be needed, {human_bytes(seen.free)} are free; a server "
            "refuses writes when its disk is full",
            do=f"make room, then {again}",
        )
    return SwitchOnPlan(seen, f"{again} --yes")
