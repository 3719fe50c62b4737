"""The state that a backup process shares with its replication sessions."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from threading import Event
from typing import TYPE_CHECKING

from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.notices import (
    BackupInterrupted,
    BackupRecovered,
    Notice,
    ResumePosition,
)
from sturdis.data.archive.process import resyncs
from sturdis.data.archive.process.lease import Lease
from sturdis.data.archive.stores.caching_store import CachingStore
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import stale_snapshot
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.primary import IDLE_CHECK_SECONDS
from sturdis.data.archive.stream.writer.indexer import Indexer
from sturdis.data.archive.stream.writer.integrity import ChainMonitor
from sturdis.data.archive.stream.writer.loss_watch import LossMonitor
from sturdis.data.archive.stream.writer.merging import SegmentMerger
from sturdis.data.archive.stream.writer.replicas import SourceSelector
from sturdis.data.archive.stream.writer.stamps import TimestampGenerator
from sturdis.model import liveness
from sturdis.model.address import Address

if TYPE_CHECKING:
    from sturdis.data.archive.process.downtime import Downtime

SEGMENT_INTERVAL_SECONDS = 1.0
"""Segment upload interval in seconds while the server is receiving writes."""

CHAIN_CHECK_SECONDS = 10.0
"""Seconds between chain integrity checks. One LIST per check costs $1.30 per month."""

SEGMENT_CACHE_BYTES = 1 << 20

FAILURES_BEFORE_ALERT = 2
"""Consecutive failures before an alert is sent. Reconnecting usually succeeds immediately."""

LEASE_HANDOVER_SECONDS = 60.0
"""How long a backup process must be failing before it lets another process take over."""


class ArchiverState:
    """Backup settings, progress and alerts that persist across replication sessions.

    Args:
        address: The server to back up.
        store: The backup location, which must have no other writer.
        notify: Called with each notice, from the backup thread.
        every: Segment upload interval in seconds while there are writes.
        merging: The merger for small segments, or None for the default.
        owner: The server's identity, if the location is reserved for this server.
        known: The last chain known to come from this server.
        claimed: The last chain of the server that this one claims to replace.
        max_loss: Maximum backup lag in seconds, or None for no limit. Acknowledgments
            stop early enough for the server to reject writes beyond the limit.
        watch: Chain integrity check interval in seconds.
        find_server: Returns the server to replicate, if a failover can change it.
        recorded_as: An alternative address to record, such as the group's address.
        quiet: Idle time in seconds before the replication link is checked.
        advice: The server and credentials to use in hints. Defaults to the recorded
            address.
        expect: Per-queue rules, as `QUEUE:KEY=VALUE`.
        auto_restore: Whether this process restores lost jobs, to be recorded in the lease.
        source: Chooses between the master and its replicas before each connection.
        resync_delay: The first delay in seconds between repeated full resyncs.
    """

    def __init__(
        self,
        address: Address,
        store: Store,
        notify: Callable[[Notice], None],
        *,
        every: float = SEGMENT_INTERVAL_SECONDS,
        merging: SegmentMerger | None = None,
        owner: str = "",
        known: str = "",
        claimed: str = "",
        max_loss: float | None = None,
        watch: float = CHAIN_CHECK_SECONDS,
        find_server: Callable[[], Address] | None = None,
        recorded_as: str = "",
        quiet: float = IDLE_CHECK_SECONDS,
        advice: BackupCommandBuilder | None = None,
        expect: Sequence[str] = (),
        auto_restore: bool = False,
        source: SourceSelector | None = None,
        resync_delay: float = resyncs.FIRST_DELAY_SECONDS,
    ) -> None:
        self.source = source
        # With a loss limit, the server refuses writes for as long as we wait.
        self.resync_delay = resync_delay if max_loss is None else 0.0
        self.snapshot_failure = ""
        """Why the last snapshot was not stored, if this process knows."""
        self.address = address
        self.find_server = find_server
        self.recorded_as = recorded_as
        self._advice = advice
        self.store = store
        self.notify = notify
        self.most_behind = (
            math.inf if max_loss is None else liveness.compute_max_upload_lag(max_loss)
        )
        self.every = min(every, self.most_behind / 2)
        self.owner = owner
        self.segment_cache = CachingStore(store, SEGMENT_CACHE_BYTES)
        """While a loss is open, every new segment is searched for the restored jobs."""
        self.merging = merging or SegmentMerger(store, uploads=self.segment_cache)
        self.watch = watch
        self.quiet = quiet
        self.known = known
        self.claimed = claimed
        self.ended: ResumePosition | None = None
        """Position after the end marker that this process wrote to the last chain."""
        self.stored: ResumePosition | None = None
        """The current end of the backup, or None while not replicating."""
        self.downtime: Downtime | None = None
        """The time since the replication link closed, if the backup was keeping up until then."""
        self.has_buffered_writes = Event()
        self.wants_snapshot = Event()
        """Event that requests a full resync to start a new chain."""
        self.chain_watch: ChainMonitor | None = None
        self.losses = LossMonitor(self.segment_cache)
        self.indexer = Indexer(store, self.losses)
        self.lease = Lease(store, self._can_keep_lease, notify, expect, auto_restore=auto_restore)
        self.lease.is_server_stopped = self._is_server_stopped
        self.stamps = TimestampGenerator()
        self.proof_seconds: float | None = None
        """Restore test interval in seconds, or None if no tests are scheduled."""
        self.keep: float | None = None
        """The retention period applied after each restore test, in seconds."""
        self.is_unproven = False
        """Whether scheduled restore tests are overdue or unable to run."""
        self._reported: set[tuple[str, ...]] = set()
        self._has_warned_of_snapshot = False
        self._failures = 0
        self._failing_since: float | None = None

    def _is_server_stopped(self) -> bool:
        downtime = self.downtime
        return downtime is not None and downtime.is_server_stopped(time.monotonic())

    @property
    def is_healthy(self) -> bool:
        """Whether replication is running, with no known problem in the store or chain."""
        watch = self.chain_watch
        is_intact = watch is not None and watch.is_reachable and self.losses.is_healthy
        is_following = self.stored is not None and self._failures < FAILURES_BEFORE_ALERT
        return is_following and is_intact and not self.is_unproven

    def publish_schedule(self, chain: str) -> None:
        """Publish this archiver's chain, schedule and retention for `status` to check."""
        self.lease.publish_schedule(chain, self.every, self.proof_seconds, self.keep)

    def _can_keep_lease(self) -> bool:
        since = self._failing_since
        return since is None or time.monotonic() - since < LEASE_HANDOVER_SECONDS

    def now_ms(self) -> int:
        """Return Unix time in milliseconds, strictly increasing even if the clock goes back."""
        return self.stamps.next().time_ms

    def record_failure(self, what: str, why: str, code: str = "") -> None:
        """Count a failure, and report it after `FAILURES_BEFORE_ALERT` consecutive failures."""
        self._failures += 1
        self._failing_since = self._failing_since or time.monotonic()
        if self._failures == FAILURES_BEFORE_ALERT:
            self.notify(BackupInterrupted(what, why, code))

    def report_delay(self, what: str, why: str, code: str = "") -> None:
        """Report immediately that the backup is lagging, unless already reported."""
        if self._failures < FAILURES_BEFORE_ALERT:
            self._failures = FAILURES_BEFORE_ALERT - 1
            self.record_failure(what, why, code)

    def report_progress(self, notice: Notice) -> None:
        """Report progress, plus a recovery notice if a failure was previously reported."""
        self.notify(notice)
        if self._failures >= FAILURES_BEFORE_ALERT and self._failing_since is not None:
            self.notify(BackupRecovered(time.monotonic() - self._failing_since))
        self._failures = 0
        self._failing_since = None
        self._reported.discard(LOW_MEMORY_REPORT_KEY)

    def create_chain_monitor(self, chain: Chain) -> ChainMonitor:
        """Return a monitor for the chain that this process is about to extend."""
        return ChainMonitor(
            store=self.store,
            chain=chain,
            seconds=self.watch,
            listed=self.use_listing,
            keep_up=self.losses.try_advance,
            follow_up=self.losses.try_follow_up,
        )

    def use_listing(self, sizes: Mapping[str, int]) -> None:
        """Pass a listing of the whole backup to the background tasks that need one."""
        self.losses.start_review(sizes)
        self.merging.resume_deletions(sizes)

    def warn_of_stale_snapshot(self, *, was_written: bool = False) -> None:
        """Warn once if replication leaves a stale snapshot on the server."""
        if self._has_warned_of_snapshot:
            return
        if risk := stale_snapshot.read_risk(self.address, was_written=was_written):
            self._has_warned_of_snapshot = True
            self.notify(risk.to_notice())

    def report_data_loss(self, found: DetectedLoss | None) -> None:
        """Report each loss of jobs or keys once."""
        if (
            found
            and (name := (found.held_chain, found.position, found.unknown)) not in self._reported
        ):
            self._reported.add(name)
            server = self.recorded_as or str(self.address.without_login())
            advice = self._advice or BackupCommandBuilder(str(self.store), server)
            self.notify(found.to_notice(advice.store, advice.target, advice.options))


LOW_MEMORY_REPORT_KEY = ("archive.no_room",)
"""The key used to report insufficient backlog memory only once."""
