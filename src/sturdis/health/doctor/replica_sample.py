"""What a master's replica shows about the clients that are connected to it."""

from msgspec import Struct


class ReplicaSample(Struct, frozen=True):
    """A replica's refused writes and its queue clients."""

    address: str
    refused: int = 0
    """READONLY errors since the statistics were reset. Redis 6.0 does not count errors."""
    newly_refused: int = 0
    """READONLY errors during the sample."""
    hosts: tuple[str, ...] | None = None
    """The hosts of clients that act like producers or workers, or None if they are unknown."""
    error: str = ""
    """Why the replica could not be read."""
