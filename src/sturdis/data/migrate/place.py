"""The environment of a migration: both servers, and hooks for changes outside of them."""

from collections.abc import Iterable

from sturdis.data.migrate.handover import Clients
from sturdis.data.migrate.plan import Goal
from sturdis.data.migrate.server import MovingServer
from sturdis.model.commands import PLAIN, Commands


class Place:
    """A migration between two plain addresses. `ClusterPlace` adds the changes in Kubernetes.

    Args:
        old: The server that is moved.
        new: The server that it is moved to.
    """

    commands: Commands = PLAIN
    """Builds suggested commands with the options that select this environment."""
    clients: Clients | None = None
    """Switches clients between the servers; None if their owners reconfigure them."""
    warnings: tuple[str, ...] = ()
    pod: str = ""
    """The old server's pod, as its Service may point at the new one; empty outside a cluster."""

    origins: tuple[str, str] = ("", "")
    """Where the addresses of the old and the new server came from, for display."""
    to: tuple[str, ...] = ()
    """Options that identify the new server even after a failover; empty if its address does."""

    def __init__(self, old: MovingServer, new: MovingServer) -> None:
        self.old, self.new = old, new
        self.job_address = new.address
        """The address at which the trial job reaches the new server."""

    def is_settled(self, _goal: Goal) -> bool:
        """Return whether nothing is left to change once the servers are moved."""
        return True

    def changes(self, _goal: Goal) -> Iterable[tuple[str, str]]:
        """Return each planned change outside the servers, as an action and a description."""
        return ()

    def refuse_unallowed(self, goal: Goal) -> None:
        """Refuse if the user may not make these changes."""

    def begin(self, goal: Goal) -> None:
        """Make the changes that are needed before the handover."""

    def end(self, goal: Goal) -> None:
        """Remove temporary resources once the goal is reached."""
