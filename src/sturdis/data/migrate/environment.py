"""Defines the migration environment, with hooks for changes outside the two servers."""

from collections.abc import Iterable

from sturdis.data.migrate.handover import ClientSwitch
from sturdis.data.migrate.plan import MigrationGoal
from sturdis.data.migrate.server import MigrationServer
from sturdis.model.commands import DEFAULT_COMMANDS, Commands


class MigrationEnvironment:
    """A migration between two plain addresses. `ClusterEnvironment` adds the changes in Kubernetes.

    Args:
        old: The server to migrate from.
        new: The server to migrate to.
    """

    commands: Commands = DEFAULT_COMMANDS
    """Builds suggested commands with the options that select this environment."""
    clients: ClientSwitch | None = None
    """Switches clients between the servers, or None if they are reconfigured manually."""
    warnings: tuple[str, ...] = ()
    pod: str = ""
    """The old server's pod, or empty outside Kubernetes. Its Service may point elsewhere."""

    origins: tuple[str, str] = ("", "")
    """Where the old and new server addresses were configured, for display."""
    to: tuple[str, ...] = ()
    """CLI options that identify the new server after a failover, if its address is not enough."""

    def __init__(self, old: MigrationServer, new: MigrationServer) -> None:
        self.old = old
        self.new = new
        self.job_address = new.address
        """The address that the test job uses to connect to the new server."""

    def is_settled(self, _goal: MigrationGoal) -> bool:
        """Return whether the environment is already in the desired state."""
        return True

    def changes(self, _goal: MigrationGoal) -> Iterable[tuple[str, str]]:
        """Return each planned change outside the servers, as an action and a description."""
        return ()

    def refuse_unallowed(self, goal: MigrationGoal) -> None:
        """Check that the user has permission to make the planned changes."""

    def begin(self, goal: MigrationGoal) -> None:
        """Make the changes that are needed before the handover."""

    def end(self, goal: MigrationGoal) -> None:
        """Remove temporary resources once the goal is reached."""
