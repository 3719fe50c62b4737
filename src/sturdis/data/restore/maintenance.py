"""Runs a maintenance cycle: a restore test, a new snapshot, and pruning.

data/archive/stream/writer/maintenance.py runs this module as a child process.
"""

import os
import pickle
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path

import msgspec

from sturdis.access import debug_log
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import schedule, segments
from sturdis.data.archive.notices import (
    MaintenanceFailed,
    ObjectsPruned,
    RestoreTestFinished,
    SnapshotRenewed,
)
from sturdis.data.archive.prune import remove_expired
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.data.archive.stream.writer import merging
from sturdis.data.archive.stream.writer.maintenance import MaintenanceRequest, MaintenanceResult
from sturdis.data.restore import restore_testing, snapshot
from sturdis.errors import ServerError, SturdisError
from sturdis.model import replies
from sturdis.model.facts import Unavailable
from sturdis.text import invocation, units

MEMORY_MARGIN = 1.25
"""Free memory needed for a temporary server, as a multiple of the live server's usage."""

MAX_LISTING_AGE_SECONDS = merging.DELETE_DELAY_SECONDS / 6
"""How long the restore test's listing can be reused. Merged segments outlive this period."""

CANNOT_SNAPSHOT_CODES = ("server.missing", "data.newer_server", "target.not_allowed")
"""Error codes meaning that this machine or user can never verify and store a snapshot."""


def run_maintenance(request: MaintenanceRequest) -> MaintenanceResult:
    """Run a restore test and, if it passes, take a snapshot and prune old data."""
    outcome = MaintenanceResult()
    store = open_store(request.store)
    try:
        with RedisConnection(request.server) as conn:
            _require_memory(conn)
            now_ms = restore_testing.get_conservative_now_ms(conn)
            # Lost jobs need not block snapshots: they are reported elsewhere and never pruned.
            measurement = restore_testing.measure(conn, request.store, with_losses=False)
        binary, listed_at = request.policy.server, time.monotonic()
        test_result, tested_snapshot = restore_testing.restore_and_compare(
            measurement, request.store, binary
        )
        outcome.proven = RestoreTestFinished(test_result)
        if test_result.differences or request.is_proof_only:
            return outcome
        try:
            is_recent = time.monotonic() - listed_at < MAX_LISTING_AGE_SECONDS
            new_snapshot = snapshot.create_snapshot(
                request.store, binary, chains=measurement.chains if is_recent else ()
            )
            outcome.snapshot_offset = new_snapshot.offset
            outcome.renewed = (
                SnapshotRenewed(new_snapshot.time_ms, new_snapshot.size)
                if new_snapshot.size
                else None
            )
        finally:
            if request.policy.keep is not None:  # always keep the tested snapshot
                cutoff_ms = min(now_ms - round(1000 * request.policy.keep), tested_snapshot.time_ms)
                outcome.removed = _prune(store, cutoff_ms)
    except SturdisError as error:
        outcome.failed = MaintenanceFailed(error.what, error.why, error.do)
        if error.code in restore_testing.DAMAGE_ERROR_CODES:
            if outcome.proven:  # otherwise the restore test has already recorded it
                damage.recheck_after_error(store, error)
            outcome.is_damaged = outcome.needs_full_resync = True
        elif outcome.proven is None:
            outcome.obstacle = schedule.describe_failure(error)
        if error.code in CANNOT_SNAPSHOT_CODES:
            with suppress(SturdisError):
                outcome.needs_full_resync = _has_writes_since_snapshot(store)
    return outcome


def _prune(store: Store, since_ms: int) -> ObjectsPruned | None:
    expired = remove_expired(store, since_ms, lambda _plan: None)
    return (
        ObjectsPruned(len(expired.objects), expired.size, expired.since_ms)
        if expired.objects
        else None
    )


def _has_writes_since_snapshot(store: Store) -> bool:
    chain = segments.load_chains(store)[-1]
    return bool(chain.snapshots) and segments.read_end_position(store, chain) > chain.snapshots[-1]


def _require_memory(live: RedisConnection) -> None:
    """Check that a temporary server can start without getting the live one OOM-killed.

    Raises:
        ServerError: `server.missing`.
    """
    info = client.info(live, "memory")
    available = _available_memory()
    used = 0 if isinstance(info, Unavailable) else replies.get_int_field(info, "used_memory")
    if available is not None and MEMORY_MARGIN * used > available:
        raise ServerError(
            "server.missing",
            "there is not enough memory for a restore test",
            why=f"the data needs {units.human_bytes(used)}, but only "
            f"{units.human_bytes(available)} is available. Old restore points are not pruned "
            "until a test passes",
            do="add memory, or pass --no-snapshots and run `archive prove` and `archive prune` "
            "on another machine",
        )


def _available_memory() -> int | None:
    """Return available memory in bytes, respecting container limits, or None if unknown."""
    limits = []
    with suppress(OSError, KeyError, ValueError):
        fields = replies.parse(Path("/proc/meminfo").read_text().replace("\n", "\r\n"))
        limits.append(int(fields["MemAvailable"].split()[0]) << 10)
    with suppress(OSError, KeyError, ValueError):  # `max` means no limit
        group = Path("/sys/fs/cgroup")
        usage = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        limits.append(max(0, int((group / "memory.max").read_text()) - int(usage["anon"])))
    return min(limits, default=None)


def main() -> None:
    """Read a `MaintenanceRequest` from standard input, and print its `MaintenanceResult`."""
    # A parent process started before an upgrade pickles classes under their old import paths.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        request = pickle.load(sys.stdin.buffer)  # noqa: S301  from the parent process
    if debug_log.is_requested():
        debug_log.enable()
    invocation.set_invocation(request.command)
    os.nice(10)
    with suppress(OSError):  # make the OOM killer prefer this process to the live server
        Path("/proc/self/oom_score_adj").write_text("1000")
    with suppress(KeyboardInterrupt, BrokenPipeError):
        sys.stdout.buffer.write(msgspec.json.encode(run_maintenance(request)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
