"""Schedule the restore tests, snapshots and pruning for a running backup.

Each run happens in a child process (data/restore/maintenance.py) that loads the backup into a
temporary server, so that its memory use and failures cannot affect the backup process.
"""

import math
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

import msgspec
from msgspec import Struct, field

from sturdis.access.local import clock
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.notices import (
    MaintenanceFailed,
    Notice,
    ObjectsPruned,
    PruningScheduled,
    RestoreTestFinished,
    ResumePosition,
    SnapshotRenewed,
)
from sturdis.data.archive.process import restore_memory, resyncs, schedule
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.writer.archiver import Archiver
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model.address import Address
from sturdis.model.running_command import suggest_archive
from sturdis.text.invocation import sturdis
from sturdis.text.logs import Logger

logger = Logger(__name__)

DAY_SECONDS = 86_400.0

MIN_INTERVAL_SECONDS = 5.0
"""The lower bound for an interval derived from the retention period."""

SETTLE_SECONDS = 60.0
"""The minimum pause after startup and between runs, capped at the interval."""

RETRY_SECONDS = 3600.0
"""The pause after a failed or partial maintenance run, capped at the interval."""

REPLAY_THRESHOLD_BYTES = 256 << 20
"""Maintenance runs early once the stream exceeds both this and twice the snapshot size."""

RESYNCS_PER_RETENTION = 4
"""How often Redis forks for pruning if only the queues are tested. Pruning lags accordingly."""

POLL_SECONDS = 0.2

CHILD_COMMAND = (sys.executable, "-P", "-m", "sturdis.data.restore.maintenance")

_NO_SNAPSHOT_NOTICE = MaintenanceFailed(
    "no new snapshot was created, so pruning cannot advance",
    "this machine can load only the queues, and with --max-loss, a snapshot from the server would "
    "make it refuse writes",
    "run `archive snapshot` on a machine that can load all keys",
)


class MaintenancePolicy(Struct, frozen=True):
    """The user's settings for test restores, snapshots and pruning."""

    keep: float | None = None
    """Retention period in seconds, or None to disable pruning."""
    every: float | None = None
    """Seconds between runs. Defaults to one day, or the retention period if shorter."""
    server: str | None = None
    """The binary for the temporary server, or None to pick an installed one."""

    @property
    def interval(self) -> float:
        """Seconds between maintenance runs."""
        by_retention = DAY_SECONDS if self.keep is None else max(self.keep, MIN_INTERVAL_SECONDS)
        return self.every or min(DAY_SECONDS, by_retention)

    def is_resync_due(self, snapshot_age: float) -> bool:
        """Return whether a snapshot of this age in seconds holds back pruning for too long."""
        return self.keep is not None and snapshot_age >= self.keep / RESYNCS_PER_RETENTION


class MaintenanceRequest(Struct, frozen=True):
    """Input for the child process, sent through a pipe because it contains the password."""

    store: str
    server: Address
    policy: MaintenancePolicy
    is_proof_only: bool = False
    command: str = field(default_factory=sturdis)
    """The command used to invoke Sturdis, for hints printed by the child process."""


class MaintenanceResult(Struct):
    """The result returned by the maintenance child process."""

    proven: RestoreTestFinished | None = None
    renewed: SnapshotRenewed | None = None
    removed: ObjectsPruned | None = None
    failed: MaintenanceFailed | None = None
    needs_full_resync: bool = False
    """Whether the snapshot cannot be created locally, so a full resync is needed."""
    is_damaged: bool = False
    """Whether the restore test hit a damaged object. The new chain is then tested soon."""
    obstacle: str = ""
    """Why the restore test could not run, with advice. Empty if it ran or a retry may work."""
    snapshot_offset: int = 0
    """The offset of the snapshot in `renewed`."""

    @property
    def notices(self) -> list[Notice]:
        """The notices to report, in order."""
        candidates = (self.proven, self.renewed, self.removed, self.failed)
        return [notice for notice in candidates if notice is not None]

    @property
    def is_partial(self) -> bool:
        """Whether only the queues were tested."""
        return self.proven is not None and bool(self.proven.proof.left_out)

    @property
    def should_retry(self) -> bool:
        """Whether maintenance should be retried before its next scheduled run."""
        differs = self.proven is not None and bool(self.proven.proof.differences)
        is_unfinished = self.proven is None or not self.needs_full_resync
        return differs or self.is_damaged or (self.failed is not None and is_unfinished)


class MaintenanceBaseline(Struct, frozen=True):
    """A chain's latest snapshot and the time of the last maintenance run."""

    chain: str
    offset: int
    size: int
    maintained: float
    """The time of the last maintenance, as a Unix timestamp in seconds."""
    proof: RestoreTestResult | None
    snapshot_ms: int = 0

    def needs_new_snapshot(self, offset: int) -> bool:
        """Return whether stream replay would dominate the time to restore to `offset`."""
        return offset - self.offset >= max(REPLAY_THRESHOLD_BYTES, 2 * self.size)

    def apply_result(self, outcome: MaintenanceResult) -> "MaintenanceBaseline | None":
        """Return the baseline after a run, or None if it must be re-read from the store."""
        if outcome.proven is None or outcome.renewed is None:
            return None
        snapshot = outcome.renewed
        test_result = outcome.proven.proof
        return MaintenanceBaseline(
            chain=self.chain,
            offset=outcome.snapshot_offset,
            size=snapshot.size,
            maintained=snapshot.time_ms / 1000,
            proof=test_result,
            snapshot_ms=snapshot.time_ms,
        )


def read_baseline(store: Store) -> MaintenanceBaseline | None:
    """Return the latest chain's baseline, or None if it cannot be read."""
    with suppress(ArchiveError):
        chains = segments.load_chains(store)
        if chains and chains[-1].snapshots:
            record = segments.read_record(store, chains[-1], chains[-1].snapshots[-1])
            test_result = None
            with suppress(ArchiveError):  # the next run replaces a damaged test result
                test_result = segments.last_restore_test(store)
            tested_ms = (
                test_result.time_ms
                if test_result and not test_result.differences
                else chains[0].started_ms
            )
            maintained = min(tested_ms, record.time_ms) / 1000
            return MaintenanceBaseline(
                chain=chains[-1].name,
                offset=record.offset,
                size=record.size,
                maintained=maintained,
                proof=test_result,
                snapshot_ms=record.time_ms,
            )
    return None


def _check_child_memory() -> MaintenanceResult | None:
    """Return a failure if not even the child process fits. The child checks the data's size."""
    try:
        restore_memory.require_memory(0, restore_memory.CHILD_PROCESS_BYTES)
    except SturdisError as error:
        return MaintenanceResult(
            failed=MaintenanceFailed(error.what, error.why, error.do),
            obstacle=schedule.describe_failure(error),
            needs_full_resync=True,
        )
    return None


class MaintenanceScheduler:
    """Schedules maintenance for a running backup."""

    def __init__(self, archiver: Archiver, policy: MaintenancePolicy) -> None:
        self._archiver = archiver
        self._policy = policy
        archiver.proof_seconds = policy.interval
        archiver.keep = policy.keep
        self._stop = Event()
        self._baseline: MaintenanceBaseline | None = None
        self._due: float | None = None
        """The `time.monotonic` value at which the next scheduled run is due."""
        self.last_proof: RestoreTestResult | None = None
        """The most recent restore test result, once it has been read from the store."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run scheduled maintenance in a background thread until the context exits."""
        if self._policy.keep is not None:
            self._archiver.notify(PruningScheduled(self._policy.interval, self._policy.keep))
        thread = Thread(target=self._schedule, name="maintenance")
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            thread.join()

    def _schedule(self) -> None:
        interval = self._policy.interval
        pause = min(SETTLE_SECONDS, interval)
        while not self._stop.wait(pause):
            pause = POLL_SECONDS
            stored = self._archiver.stored
            if stored is None:
                continue
            if self._baseline is None or self._baseline.chain != stored.chain:
                self._baseline = read_baseline(self._archiver.store)
                self.last_proof = self._baseline.proof if self._baseline else self.last_proof
            if self._baseline is None or self._baseline.chain != stored.chain:
                pause = min(SETTLE_SECONDS, interval)
            else:
                pause = self._run_if_due(self._baseline, stored)

    def _run_if_due(self, baseline: MaintenanceBaseline, stored: ResumePosition) -> float:
        """Run maintenance if it is due, and return the seconds until the next check."""
        interval = self._policy.interval
        test_schedule = self._archiver.lease.restore_test_schedule
        problem = (
            test_schedule.describe_problem(baseline.proof, clock.now_ms()) if test_schedule else ""
        )
        self._archiver.is_unproven = bool(problem)
        is_first = self._due is None
        is_stale = self._policy.is_resync_due(time.time() - baseline.snapshot_ms / 1000)
        if self._due is None:
            maintained = baseline.maintained
            # Most partial tests are followed by no snapshot, which must not repeat them at startup.
            if (last := baseline.proof) and last.left_out and not (last.differences or is_stale):
                maintained = last.time_ms / 1000
            age = max(0.0, time.time() - maintained)
            self._due = time.monotonic() + interval - age
        is_outgrown = baseline.needs_new_snapshot(stored.offset)
        is_due = time.monotonic() >= self._due or is_outgrown
        # Surface missing permissions or a missing server binary right away, not a day later.
        if not (is_due or (is_first and (baseline.proof is None or problem))):
            return POLL_SECONDS
        outcome = self._run_maintenance(
            is_proof_only=not is_due, is_outgrown=is_outgrown, is_stale=is_stale
        )
        failed = outcome.should_retry
        # With bounded loss no resync follows, so an outgrown snapshot makes the next run due too.
        is_stuck = outcome.needs_full_resync and self._archiver.most_behind != math.inf
        is_incomplete = failed or outcome.is_partial or is_stuck
        pause = min(RETRY_SECONDS if is_incomplete else SETTLE_SECONDS, interval)
        if failed:
            logger.debug("retrying the restore test and pruning in %.0fs", pause)
        if is_due or failed:
            self._due = time.monotonic() + (pause if failed else interval)
        self._baseline = baseline.apply_result(outcome)
        self.last_proof = self._baseline.proof if self._baseline else self.last_proof
        return pause

    def _run_maintenance(
        self, *, is_proof_only: bool, is_outgrown: bool, is_stale: bool
    ) -> MaintenanceResult:
        archiver = self._archiver
        before = self._archiver.stored
        started_at = time.monotonic()
        request = MaintenanceRequest(
            str(archiver.store), archiver.address, self._policy, is_proof_only
        )
        outcome = _check_child_memory() or self._run_child(request)
        if outcome.proven or outcome.obstacle:
            archiver.is_unproven = bool(outcome.obstacle)
            archiver.lease.record_restore_test(outcome.obstacle, time.monotonic() - started_at)
        after = archiver.stored  # it may already have detected the damage
        is_same_chain = before is not None and after is not None and before.chain == after.chain
        # Nothing is pruned without a restore test, so a fork is only worthwhile if it makes
        # restores much faster. With bounded loss, the server refuses writes until its snapshot is
        # stored.
        is_useful = outcome.proven is not None or is_outgrown
        if outcome.is_partial:
            # The backoff is not waited for, since no writes would be backed up in the meantime.
            delay = resyncs.compute_delay(
                archiver.lease.resyncs, {}, clock.now_ms(), archiver.resync_delay
            )
            is_useful = (is_outgrown or is_stale) and not delay
            if is_stale and outcome.needs_full_resync and archiver.most_behind != math.inf:
                archiver.notify(_NO_SNAPSHOT_NOTICE)
        is_resync_justified = outcome.is_damaged or (is_useful and archiver.most_behind == math.inf)
        should_resync = outcome.needs_full_resync and is_resync_justified and is_same_chain
        # Snapshots must be written by the backed-up server version. If it is not installed, the
        # live server writes them.
        is_remedied = (
            should_resync
            and outcome.proven is not None
            and not (outcome.is_damaged or outcome.is_partial)
        )
        for notice in outcome.notices:
            if not (is_remedied and notice is outcome.failed):
                archiver.notify(notice)
        if should_resync:
            archiver.wants_snapshot.set()
        return outcome

    def _run_child(self, request: MaintenanceRequest) -> MaintenanceResult:
        # Use a new session so that Ctrl-C only reaches the archiver, which then stops the child.
        try:
            with subprocess.Popen(
                CHILD_COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
            ) as child:
                output = self._communicate(child, pickle.dumps(request))
            if self._stop.is_set():
                return MaintenanceResult()
            return msgspec.json.decode(output, type=MaintenanceResult)
        except OSError as error:
            why = f"its process could not be started: {error.strerror}"
        except msgspec.DecodeError:
            why = f"its process ended with status {child.returncode}"
        advice = f"for details, run:\n  {suggest_archive('test', with_server=True)}"
        failed = MaintenanceFailed("the backup maintenance failed", why, advice)
        return MaintenanceResult(failed=failed, obstacle=why)

    def _communicate(self, child: "subprocess.Popen[bytes]", request: bytes) -> bytes:
        # `communicate` never sends its input if it times out first. The request fits in the pipe.
        assert child.stdin is not None  # noqa: S101
        with suppress(BrokenPipeError):
            child.stdin.write(request)
        while not self._stop.is_set():
            with suppress(subprocess.TimeoutExpired):
                return child.communicate(timeout=POLL_SECONDS)[0]
        child.terminate()  # the child stops its temporary server and removes its files
        return child.communicate()[0]
