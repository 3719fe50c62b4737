"""The events that an archiver reports."""

from msgspec import Struct

from sturdis.data.archive.layout import RestoreTestResult


class ResumePosition(Struct, frozen=True):
    """The end of the stored stream, where the next segment continues."""

    chain: str
    history: str
    number: int
    """The number of the next segment."""
    offset: int
    db: int
    time_ms: int
    previous: str


class SnapshotStarted(Struct, frozen=True):
    """A full resync has started; the archive lags until its snapshot is stored."""

    server: str
    keys: int


class AtomicCreateUnsupported(Struct, frozen=True):
    """The store has no atomic create, so two archivers could overwrite each other."""

    store: str


class RestoreLimited(Struct, frozen=True):
    """Restoring this backup has requirements this machine does not meet, or would be inexact."""

    what: str
    why: str
    do: str


class InSync(Struct, frozen=True):
    """The archiver is in sync: every write from now on is archived."""

    server: str
    anew: bool
    """Whether it took a full resync."""
    time_ms: int
    chain: str
    """The chain that new writes are appended to."""
    process: str = ""
    """The server's run ID; empty if it reports none."""


class BackupInterrupted(Struct, frozen=True):
    """The archive lags because of an error that is being retried."""

    what: str
    why: str


class BackupRecovered(Struct, frozen=True):
    """The archive has caught up after an interruption."""

    seconds: float
    """The length of the interruption."""


class SegmentStored(Struct, frozen=True):
    """A segment is stored."""

    position: ResumePosition


class ArchiverFailed(Struct, frozen=True):
    """The archiver has stopped because of an error that a retry does not fix."""

    what: str
    why: str
    do: str


class ServerRestored(Struct, frozen=True):
    """A server that had lost its data was restored."""

    keys: int
    """The number of keys in database 0."""
    time_ms: int
    """The restore point."""
    paused: bool
    """Whether its queues are paused: later writes were lost with its volume."""


class RestoreTestFinished(Struct, frozen=True):
    """The archive was restored and compared with the live server."""

    proof: RestoreTestResult


class SnapshotRenewed(Struct, frozen=True):
    """A new snapshot is stored; restores start from it."""

    time_ms: int
    """The point in time captured by the snapshot."""
    size: int


class ObjectsPruned(Struct, frozen=True):
    """Objects older than the retention were pruned."""

    objects: int
    size: int
    since_ms: int
    """All restore points from this time onward are kept."""


class RenewalFailed(Struct, frozen=True):
    """Taking a snapshot or pruning failed after a restore test."""

    what: str
    why: str


class RestoreFailed(Struct, frozen=True):
    """A server that replicates the archive did not get all of it, and will retry."""

    what: str
    why: str


class DataLossDetected(Struct, frozen=True):
    """The server lacks jobs that the archive holds, or came back with far fewer keys."""

    what: str
    why: str
    do: str


class MaxLossNotEnforced(Struct, frozen=True):
    """The server has lost the settings that enforce `--max-loss`."""

    what: str
    why: str
    do: str


class StaleSnapshot(Struct, frozen=True):
    """Replication leaves a snapshot on the server that a restart would load."""

    what: str
    why: str
    do: str


class PruningScheduled(Struct, frozen=True):
    """Maintenance will prune the archive."""

    every_seconds: float
    keep_seconds: float


class MaintenanceFailed(Struct, frozen=True):
    """A scheduled restore test, snapshot or prune failed. The backup continues."""

    what: str
    why: str
    do: str


class WaitingForLease(Struct, frozen=True):
    """This backup process is waiting for another one to release the store."""

    seconds: float


class HeartbeatFailed(Struct, frozen=True):
    """The heartbeat could not be sent to the external monitor."""

    why: str


class EncryptionEnabled(Struct, frozen=True):
    """The archiver encrypts what it stores."""

    recipients: tuple[str, ...]
    """Public keys."""
    dropped: tuple[str, ...]
    """The previous archiver's recipients, which cannot decrypt anything stored from now on."""


Notice = (
    AtomicCreateUnsupported
    | EncryptionEnabled
    | RestoreLimited
    | SnapshotStarted
    | InSync
    | BackupInterrupted
    | BackupRecovered
    | SegmentStored
    | ArchiverFailed
    | ServerRestored
    | RestoreTestFinished
    | SnapshotRenewed
    | ObjectsPruned
    | RenewalFailed
    | RestoreFailed
    | DataLossDetected
    | MaxLossNotEnforced
    | StaleSnapshot
    | PruningScheduled
    | MaintenanceFailed
    | WaitingForLease
    | HeartbeatFailed
)
