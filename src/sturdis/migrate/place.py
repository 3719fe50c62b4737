"""Where a move happens: both servers, and what else it changes."""

from collections.abc import Iterable

from sturdis.commands import PLAIN, Commands
from sturdis.migrate.handover import Clients
from sturdis.migrate.plan import Goal
from sturdis.migrate.server import MovingServer


class Place:
    """Both servers, and nothing else that a move changes.

    Args:
        old: The server that is moved.
        new: The server that it is moved to.
    """

    commands: Commands = PLAIN
    """Commands that name the place."""
    clients: Clients | None = None
    """How clients get from one server to the other; None: their owners see to that."""
    warnings: tuple[str, ...] = ()
    pod: str = ""
    """That of the old server in a cluster, where its address may lead to the new one."""

    origins: tuple[str, str] = ("", "")
    """Where the names of the old and the new server came from."""
    to: tuple[str, ...] = ()
    """Options that name the new server also after a failover; empty: its address does."""

    def __init__(self, old: MovingServer, new: MovingServer) -> None:
        self.old, self.new = old, new
        self.job_address = new.address
        """Where the BullMQ of this program reaches the new server."""

    def is_settled(self, _goal: Goal) -> bool:
        """Return whether nothing is left to change once the servers are moved."""
        return True

    def changes(self, _goal: Goal) -> Iterable[tuple[str, str]]:
        """Return what will be changed: an action, and what it does."""
        return ()

    def refuse_unallowed(self, goal: Goal) -> None:
        """Refuse if the user may not make these changes."""

    def begin(self, goal: Goal) -> None:
        """Make the changes that come first."""

    def end(self, goal: Goal) -> None:
        """Undo what nothing needs any more when the goal is reached."""
