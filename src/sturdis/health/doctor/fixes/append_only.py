"""Plan how to enable a server's AOF without losing existing files."""

from dataclasses import dataclass

from sturdis.errors import DataError
from sturdis.health.doctor.outline import PlanSummary
from sturdis.model.commands import Commands
from sturdis.model.facts import ColocatedServer, NotVisible, OldSnapshot
from sturdis.text.units import human_bytes


@dataclass(frozen=True)
class ExistingAof:
    """An old AOF that the server did not load, and that enabling the AOF would overwrite."""

    path: str
    size: int


@dataclass(frozen=True)
class EnableAofFacts:
    """The state of a server and its files before the AOF is enabled."""

    target: str
    is_on: bool
    location: str
    """The path at which the server will create its AOF, replacing anything there."""
    data: int
    """Bytes of data in memory."""
    old: ExistingAof | None
    """The existing AOF at `location`, if any."""
    snapshot: OldSnapshot | None
    """An RDB file that may hold data which the server does not have, if any."""
    keys: int
    """Number of keys in the server's first non-empty database."""
    free: int | None
    """Free disk space in bytes, or None if unknown."""
    neighbours: tuple[ColocatedServer, ...] | NotVisible = ()
    is_snapshot_own: bool = False
    """Whether the running server process wrote the RDB file."""

    @property
    def snapshot_may_have_more_keys(self) -> bool:
        """Whether the old RDB file may hold more keys than the server does now."""
        snapshot_keys = 0 if self.snapshot is None else self.snapshot.keys
        return snapshot_keys is None or snapshot_keys > self.keys

    @property
    def should_save_snapshot(self) -> bool:
        """Whether to run BGSAVE. A fuller RDB file that the server never loaded stays in place."""
        return self.is_snapshot_own or not self.snapshot_may_have_more_keys


@dataclass(frozen=True)
class EnableAofPlan:
    """The planned steps for `--append-only`."""

    facts: EnableAofFacts
    agreed: str
    """The command line that runs this plan without confirmation."""

    @property
    def target(self) -> str:
        """The server's display name."""
        return self.facts.target

    @property
    def outline(self) -> PlanSummary:
        """The summary shown before asking for confirmation."""
        steps = []
        notes = []
        facts = self.facts
        if facts.old:
            steps.append(
                f"Make a copy of {facts.old.path} ({human_bytes(facts.old.size)}). The server did "
                "not load this older append-only file, and will overwrite it."
            )
        if facts.snapshot:
            steps.append(f"Keep a copy of {facts.snapshot.path} as {facts.snapshot.copy}")
        if facts.should_save_snapshot:
            steps.append(
                "Save a snapshot with BGSAVE. The server loads it if it restarts before the "
                "append-only file is complete."
            )
        steps.append(
            f"Run CONFIG SET appendonly yes. The server writes all its data to {facts.location}"
        )
        if isinstance(facts.neighbours, NotVisible):
            notes.append(
                "First make sure that no other server uses this directory. That could not be "
                f"checked: {facts.neighbours.reason}"
            )
        notes.append("Do not restart the server until this is done. Ctrl-C cancels the change.")
        return PlanSummary(
            f"Plan: enable the append-only file on {facts.target}", steps, notes=notes
        )

    def __str__(self) -> str:
        """Return the plan as plain text."""
        return str(self.outline)


def plan_enable_aof(seen: EnableAofFacts, commands: Commands) -> EnableAofPlan | None:
    """Return the plan, or None if the AOF is already enabled.

    Raises:
        DataError: `data.locked` or `data.no_room`.
    """
    retry_command = commands.sturdis("doctor", "--append-only")
    if seen.is_on:
        return None
    neighbours = () if isinstance(seen.neighbours, NotVisible) else seen.neighbours
    if conflicting_servers := [neighbour for neighbour in neighbours if neighbour.files != ()]:
        raise DataError(
            "data.locked",
            f"{conflicting_servers[0].name} uses the same data directory as {seen.target}",
            why="the two servers would overwrite each other's files",
            do="give each server its own directory. For the steps, run:\n"
            f"  {commands.sturdis('verify')}",
        )
    # The factor 2 leaves room for the writes that arrive during the rewrite.
    required_bytes = 2 * seen.data + (seen.old.size if seen.old else 0)
    if seen.free is not None and seen.free < required_bytes:
        raise DataError(
            "data.no_room",
            f"there is not enough disk space in {seen.location} for an append-only file",
            why=f"the file may need {human_bytes(required_bytes)}, "
            f"but only {human_bytes(seen.free)} is "
            "free. Redis refuses writes when its disk is full",
            do=f"free some disk space, and then run:\n  {retry_command}",
        )
    return EnableAofPlan(seen, commands.sturdis("doctor", "--append-only", "--yes"))
