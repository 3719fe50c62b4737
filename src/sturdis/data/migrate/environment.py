"""Defines the migration environment, with hooks for changes outside the two servers."""

from collections.abc import Iterable

from sturdis.data.migrate.handover import Clients
from sturdis.data.migrate.plan import Goal
from sturdis.data.migrate.server import MovingServer
from sturdis.model.commands import PLAIN, Commands


class Place:
    """A migration between two plain addresses. `ClusterPlace` adds the changes in Kubernetes.

    Args:
        old: The server to migrate from.
        new: The server to migrate to.
    """

    commands: Commands = PLAIN
    """Builds suggested commands with the options that select this environment."""
    clients: Clients | None = None
    """Switches clients between the servers, or None if they are reconfigured manually."""
    warnings: tuple[str, ...] = ()
    pod: str = ""
    """The old server's pod, or empty outside Kubernetes. Its Service may point elsewhere."""

    origins: tuple[str, str] = ("", "")
    """Where the addresses of the old and the new server came from, for display."""
    to: tuple[str, ...] = ()
    """CLI options that identify the new server after a failover, if its address is not enough."""

    def __init__(self, old: MovingServer, new: MovingServer) -> None:
        self.old, self.new = old, new
        self.job_address = new.address
        """The address that the test job uses to connect to the new server."""

    def is_settled(self, _goal: Goal) -> bool:
        """Return whether the environment is already in the desired state."""
        return True

    def changes(self, _goal: Goal) -> Iterable[tuple[str, str]]:
        """Return each planned change outside the servers, as an action and a description."""
        return ()

    def refuse_unallowed(self, goal: Goal) -> None:
        """Check that the user has permission to make the planned changes."""

    def begin(self, goal: Goal) -> None:
        """Make the changes that are needed before the handover."""

    def end(self, goal: Goal) -> None:
        """Remove temporary resources once the goal is reached."""
