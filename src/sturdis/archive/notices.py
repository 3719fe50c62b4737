"""What an archiver tells of itself."""

from msgspec import Struct

from sturdis.archive.layout import Proof


class Position(Struct, frozen=True):
    """Up to where all is stored."""

    chain: str
    history: str
    number: int
    """That of the next segment."""
    offset: int
    db: int
    time_ms: int
    previous: str


class SnapshotBegun(Struct, frozen=True):
    """The server sends all that it has; until that is stored, the archive falls behind."""

    server: str
    keys: int


class Unguarded(Struct, frozen=True):
    """The store cannot keep two archivers from overwriting what the other wrote."""

    store: str


class RestoreLimited(Struct, frozen=True):
    """A restore of this archive needs more than this machine has, or is not exact."""

    what: str
    why: str
    do: str


class Followed(Struct, frozen=True):
    """The server is followed; all that it writes from now on gets into the archive."""

    server: str
    anew: bool
    """Whether a snapshot was needed, rather than what came since."""
    time_ms: int
    chain: str
    """Where its writes go."""


class Interrupted(Struct, frozen=True):
    """The archive falls behind until this is over; it is tried again."""

    what: str
    why: str


class Recovered(Struct, frozen=True):
    """All is stored again up to now."""

    seconds: float
    """How long it was not."""


class Stored(Struct, frozen=True):
    """A segment is stored."""

    position: Position


class Failed(Struct, frozen=True):
    """The archive is not continued: this does not pass by itself."""

    what: str
    why: str
    do: str


class ServerRestored(Struct, frozen=True):
    """A server that had lost its data has them again."""

    keys: int
    """In database 0."""
    time_ms: int
    """When the last of them was written."""
    paused: bool
    """Whether its queues are paused: it wrote more, which is lost with its volume."""


class Proven(Struct, frozen=True):
    """What the archive holds was restored and compared with the live server."""

    proof: Proof


class Renewed(Struct, frozen=True):
    """A new snapshot is stored; restores begin there."""

    time_ms: int
    """The moment that it is the state of."""
    size: int


class Removed(Struct, frozen=True):
    """What is older than the archive is to keep is removed."""

    objects: int
    size: int
    since_ms: int
    """Every moment from here on stays."""


class NotRenewed(Struct, frozen=True):
    """No new snapshot could be stored, or nothing old removed."""

    what: str
    why: str


class RestoreFailed(Struct, frozen=True):
    """What replicates the archive did not get all; it asks again."""

    what: str
    why: str


class Shrunk(Struct, frozen=True):
    """The server came back with far fewer keys than the archive holds of it."""

    what: str
    why: str
    do: str


class Unbounded(Struct, frozen=True):
    """The server has lost the settings that enforce `--max-loss`."""

    what: str
    why: str
    do: str


class Scheduled(Struct, frozen=True):
    """Maintenance will prune the archive."""

    every_seconds: float
    keep_seconds: float


class MaintenanceFailed(Struct, frozen=True):
    """A scheduled proof, snapshot or prune did not happen; archiving goes on."""

    what: str
    why: str
    do: str


Notice = (
    Unguarded
    | RestoreLimited
    | SnapshotBegun
    | Followed
    | Interrupted
    | Recovered
    | Stored
    | Failed
    | ServerRestored
    | Proven
    | Renewed
    | Removed
    | NotRenewed
    | RestoreFailed
    | Shrunk
    | Unbounded
    | Scheduled
    | MaintenanceFailed
)
