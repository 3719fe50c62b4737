"""Runs a maintenance cycle: a restore test, a new snapshot, and pruning.

data/archive/stream/writer/maintenance.py runs this module as a child process.
"""

import os
import pickle
import sys
import time
from contextlib import suppress

import msgspec

from sturdis.access import debug_log
from sturdis.access.local import memory_guard
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import (
    MaintenanceFailed,
    ObjectsPruned,
    RestoreTestFinished,
    SnapshotRenewed,
)
from sturdis.data.archive.process import restore_memory, schedule
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.data.archive.stream.prune import remove_expired
from sturdis.data.archive.stream.writer import merging
from sturdis.data.archive.stream.writer.maintenance import MaintenanceRequest, MaintenanceResult
from sturdis.data.restore import restore_testing, snapshot
from sturdis.errors import ServerError, SturdisError
from sturdis.model.facts import Unavailable
from sturdis.text import invocation

MAX_LISTING_AGE_SECONDS = merging.DELETE_DELAY_SECONDS / 6
"""How long the restore test's listing can be reused. Merged segments outlive this period."""

CANNOT_SNAPSHOT_CODES = (
    "server.missing",
    "server.no_memory",
    "data.newer_server",
    "target.not_allowed",
)
"""Error codes meaning that this machine or user can never verify and store a snapshot."""


def run_maintenance(request: MaintenanceRequest) -> MaintenanceResult:
    """Run a restore test and, if it passes, take a snapshot and prune old data."""
    outcome = MaintenanceResult()
    store = open_store(request.store)
    try:
        with RedisConnection(request.server) as conn:
            shortage = _describe_shortage(conn)
            now_ms = restore_testing.get_conservative_now_ms(conn)
            # Lost jobs need not block snapshots: they are reported elsewhere and never pruned.
            measurement = restore_testing.measure(conn, request.store, with_losses=False)
        binary, listed_at = request.policy.server, time.monotonic()
        test_result, tested_snapshot = restore_testing.restore_and_compare(
            measurement, request.store, binary, shortage=shortage
        )
        outcome.proven = RestoreTestFinished(test_result)
        if test_result.differences or request.is_proof_only:
            return outcome
        try:
            if test_result.left_out:  # a snapshot needs all keys, so only Redis can write it
                outcome.needs_full_resync = _has_writes_since_snapshot(store)
                return outcome
            is_recent = time.monotonic() - listed_at < MAX_LISTING_AGE_SECONDS
            with memory_guard.MemoryGuard(_build_snapshot_memory_error).running() as guard:
                new_snapshot = snapshot.create_snapshot(
                    request.store,
                    binary,
                    lambda _step: guard.raise_if_exhausted(),
                    chains=measurement.chains if is_recent else (),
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
        is_snapshot_rejected = outcome.proven is not None and error.code == "data.not_proven"
        if error.code in CANNOT_SNAPSHOT_CODES or is_snapshot_rejected:
            with suppress(SturdisError):
                outcome.needs_full_resync = _has_writes_since_snapshot(store)
    return outcome


def _build_snapshot_memory_error(why: str) -> ServerError:
    return ServerError(
        "server.no_memory",
        "there is not enough memory for a new snapshot",
        why=why,
        do="add memory, or run `archive snapshot` on a larger machine",
    )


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


def _describe_shortage(live: RedisConnection) -> str:
    """Return why the whole dataset does not fit. Raise if not even an empty server does."""
    restore_memory.require_memory(0)
    info = client.info(live, "memory")
    size = 0 if isinstance(info, Unavailable) else restore_memory.get_data_size(info)
    return restore_memory.describe_shortage(size, memory_guard.make_budget_reader()())


def main() -> None:
    """Read a `MaintenanceRequest` from standard input, and print its `MaintenanceResult`."""
    request = pickle.load(sys.stdin.buffer)  # noqa: S301  from the parent process
    if debug_log.is_requested():
        debug_log.enable()
    invocation.set_invocation(request.command)
    os.nice(10)
    memory_guard.raise_oom_score(os.getpid())
    with suppress(KeyboardInterrupt, BrokenPipeError):
        sys.stdout.buffer.write(msgspec.json.encode(run_maintenance(request)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
