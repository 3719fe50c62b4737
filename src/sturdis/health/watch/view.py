"""The results of the last check, for the dashboard and the metrics."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.history import (
    MemoryReading,
    RoundMetrics,
)
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.dispatch import DeploymentLabels
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.observe.gauges import Gauges
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import QueueSnapshot


class WatchView(Struct, frozen=True):
    """An immutable, thread-safe snapshot of the latest check results."""

    target: str
    every: float
    at: float | None = None
    """End time of the check, or None if no check has finished yet."""
    findings: Sequence[Diagnosis] = ()
    """The open findings, worst first, including unresolved alerts from earlier checks."""
    unconfirmed: frozenset[Diagnosis] = frozenset()
    """Open findings that this check did not detect."""
    unseen: Sequence[str] = ()
    queues: Mapping[str, RoundMetrics] = {}
    """Per-queue metrics. Empty while the server is unreachable."""
    counts: Mapping[str, Mapping[str, int]] = {}
    """Job counts by queue and state."""
    snapshots: Sequence[QueueSnapshot] = ()
    memory: MemoryReading | None = None
    archive: ArchiveView | None = None
    commands: int = 0
    """Number of Redis commands sent during the check."""
    notices: Sequence[Notice] = ()
    """Notices queued for delivery by this check."""
    is_delivered: bool = True
    coverage: SearchCoverage | None = None
    """Coverage of the queue search, or None if no search was run."""
    gauges: Gauges = Gauges()
    activity: Mapping[str, QueueActivity] = {}
    """Per-queue job statistics."""
    deployment: DeploymentLabels = DeploymentLabels()
    silenced_until: float | None = None
    is_heartbeat_lost: bool = False
    """Whether a heartbeat was attempted and failed."""
    unusual: Sequence[Diagnosis] = ()
    """Entries for the next digest."""
    unalerted: Sequence[Diagnosis] = ()
    """Problems that `doctor` would report now, but that have not raised an alert."""
    ended: Mapping[Diagnosis, float] = {}
    """The open findings that a check has ruled out, with the time of that check."""
    evidence_times: Mapping[Diagnosis, float] = {}
    """The time of the check that collected each finding's evidence."""
    expected_commands: int = 0
    """The estimated average number of commands per check, or 0 until the server responds."""
