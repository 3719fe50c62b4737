"""Estimate a backup's daily Redis commands and storage requests, which providers bill for."""

from msgspec import Struct

from sturdis.data.archive.ownership import records
from sturdis.data.archive.process import lease
from sturdis.data.archive.stream.writer import (
    archiver_state,
    indexer,
    integrity,
    link_guard,
    loss_watch,
    merging,
    session,
)
from sturdis.data.archive.stream.writer.maintenance import DAY_SECONDS

UPLOAD_PRICE_USD = 5e-6
READ_PRICE_USD = 0.4e-6
"""S3 Standard request prices. Listings cost the same as uploads, and deletions are free."""

TOKEN_READS_PER_DAY = DAY_SECONDS / records.POLL_SECONDS
LEASE_READS_PER_DAY = DAY_SECONDS / lease.POLL_SECONDS + TOKEN_READS_PER_DAY
CHECKS_PER_DAY = DAY_SECONDS / archiver_state.CHAIN_CHECK_SECONDS
"""Number of periodic backup chain checks per day."""

READS_PER_SNAPSHOT_CHECK = 2

STEADY_BYTES_PER_SECOND = 10_000
"""Approximate replication throughput at three or four jobs per second."""


class DailyCount(Struct, frozen=True):
    """An estimated daily count under idle and busy load."""

    idle: int
    """The count when no jobs change."""
    busy: int
    """The count when all queues are constantly busy, excluding per-job commands."""

    @classmethod
    def from_estimates(cls, idle: float, busy: float) -> "DailyCount":
        """Return an estimate with two significant digits."""
        return cls(round_count(idle), round_count(busy))


def round_count(count: float) -> int:
    """Round to two significant digits."""
    return int(float(f"{count:.2g}"))


class StorageRequestCounts(Struct, frozen=True, kw_only=True):
    """Daily storage request counts by type."""

    uploads: float = 0.0
    listings: float = 0.0
    reads: float = 0.0
    deletions: float = 0.0

    @property
    def total(self) -> float:
        """The total number of requests."""
        return self.uploads + self.listings + self.reads + self.deletions

    @property
    def monthly_dollars(self) -> float:
        """The estimated S3 cost in dollars for 30 days."""
        return 30 * (
            UPLOAD_PRICE_USD * (self.uploads + self.listings) + READ_PRICE_USD * self.reads
        )


class BackupLoadEstimate(Struct, frozen=True):
    """Estimated daily Redis commands and storage requests for a backup."""

    commands: DailyCount
    idle: StorageRequestCounts
    steady: StorageRequestCounts
    """Requests at a few jobs per second, enough to trigger an upload in every interval."""
    busy: StorageRequestCounts


def estimate_replication_load(every: float) -> BackupLoadEstimate:
    """Estimate the daily load of replication mode, given its upload interval in seconds."""
    busy_interval = every / 2  # large segments are cut after half the time
    is_steady_large = STEADY_BYTES_PER_SECOND * busy_interval >= session.BUSY_THRESHOLD_BYTES
    idle_commands = (
        DAY_SECONDS / session.ACK_SECONDS + DAY_SECONDS / link_guard.ROUTINE_POLL_SECONDS
    )
    segment_commands = 2 * DAY_SECONDS / busy_interval  # an acknowledgement and an INFO
    return BackupLoadEstimate(
        commands=DailyCount.from_estimates(idle_commands, idle_commands + segment_commands),
        # With few objects, every check lists the whole backup and also reads the lease.
        idle=StorageRequestCounts(
            listings=CHECKS_PER_DAY, reads=LEASE_READS_PER_DAY + CHECKS_PER_DAY
        ),
        steady=_estimate_requests(busy_interval if is_steady_large else every),
        busy=_estimate_requests(busy_interval),
    )


def _estimate_requests(interval: float) -> StorageRequestCounts:
    """Estimate storage requests in replication mode, given the segment interval in seconds."""
    segments = DAY_SECONDS / interval
    objects = segments * (1 + 1 / merging.BATCH_SIZE)
    bookkeeping = (
        DAY_SECONDS / loss_watch.SAVE_INTERVAL_SECONDS + segments / indexer.SAVE_INTERVAL_SEGMENTS
    )
    objects_per_page = min(integrity.PAGE_SIZE, merging.DELETE_DELAY_SECONDS / interval)
    skipped_share = min(
        1, integrity.RECENT_CHECK_FRACTION * archiver_state.CHAIN_CHECK_SECONDS / interval
    )
    snapshot_checks = segments + CHECKS_PER_DAY * (1 - skipped_share)
    return StorageRequestCounts(
        uploads=objects + bookkeeping,
        listings=DAY_SECONDS / (integrity.LIST_SECONDS_PER_OBJECT * objects_per_page),
        reads=LEASE_READS_PER_DAY + CHECKS_PER_DAY + READS_PER_SNAPSHOT_CHECK * snapshot_checks,
        deletions=objects,
    )
