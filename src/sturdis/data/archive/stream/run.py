"""`archive run`: continuous backup of a server. Also the entry point to the other commands."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from threading import Event

from msgspec import structs

from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import at_address
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.notices import (
    AtomicCreateUnsupported,
    EncryptionEnabled,
    Notice,
    PruningScheduled,
    WaitingForLease,
)
from sturdis.data.archive.process import lease
from sturdis.data.archive.process.heartbeat import HeartbeatSender, send_heartbeats
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.stores import listing_cache, listings
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store, is_unused
from sturdis.data.archive.stream import stale_snapshot
from sturdis.data.archive.stream.dataset_sampling import find_restore_obstacle
from sturdis.data.archive.stream.limits import add_limit_notices
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.status import (
    suggest_cluster_backup,
)
from sturdis.data.archive.stream.writer.archiver import Archiver
from sturdis.data.archive.stream.writer.archiver_state import SEGMENT_INTERVAL_SECONDS
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceScheduler
from sturdis.data.archive.stream.writer.max_loss import (
    add_settings_recheck,
    require_max_loss_settings,
)
from sturdis.data.archive.stream.writer.replicas import SourceSelector
from sturdis.errors import ArchiveError
from sturdis.model.address import Address
from sturdis.model.target import TargetRequest

_STARTUP_NOTICES = (EncryptionEnabled, PruningScheduled, AtomicCreateUnsupported)

CLAIM_INTERVAL_SECONDS = 10.0
"""How often a waiting process retries the lease, since a killed holder never releases it."""


@listings.reusing_listings(listing_cache.MAX_AGE_SECONDS)
def run(
    target: TargetRequest | str | None,
    address: str,
    notify: Callable[[Notice], None],
    stop: Event,
    *,
    every: float = SEGMENT_INTERVAL_SECONDS,
    adopt: bool = False,
    max_loss: float | None = None,
    maintenance: MaintenancePolicy | None = None,
    expect: Sequence[str] = (),
    beat: HeartbeatSender | None = None,
    patience: float = 0.0,
    refuse_stale_snapshot: bool = False,
    auto_restore: bool = False,
    has_buffered_writes: Event | None = None,
    refuse_unrestorable: bool = False,
) -> None:
    """Back up every write to a server until `stop` is set.

    Args:
        target: The server, or None for the local server.
        address: The backup location.
        notify: Called with each notice, from two threads if `maintenance` is set.
        stop: An event set by another thread or a signal handler.
        every: The segment interval in seconds while there are writes.
        adopt: Whether this server replaces the backup's previous source.
        max_loss: The maximum backup lag in seconds before the server rejects writes.
        maintenance: The schedule for restore tests, snapshots and pruning, or None
            to disable all three.
        expect: Per-queue rules, as `QUEUE:KEY=VALUE`.
        beat: Called periodically while the backup is up to date.
        patience: Seconds to wait for another backup process to release the location.
        refuse_stale_snapshot: For a new backup, raise `archive.stale_snapshot`
            instead of warning if replication would leave a stale snapshot on the
            server.
        auto_restore: Whether this process restores lost jobs, to be recorded in the lease.
        has_buffered_writes: Kept set while writes have been received but not stored.
        refuse_unrestorable: For a new backup with `maintenance`, raise
            `archive.not_restorable` if this machine could not restore its jobs.

    Raises:
        UsageError: An address is invalid, or the server would not enforce `max_loss`.
        TargetError: The server is unreachable at startup.
        AccessError: The server rejects the credentials.
        ArchiveError: The storage or server rejects a request, or another backup
            process is using the location.
    """
    store = open_store(address)
    server = at_address(target, reads_only=True)
    server.require_one_server("archive run", suggest_cluster_backup())
    if refuse_stale_snapshot:
        stale_snapshot.reject_unsafe_new_backup(server.address, store)
    if refuse_unrestorable and maintenance:
        _reject_unrestorable_new_backup(server.address, store, maintenance.server)
    find_master = _make_master_finder(server)
    can_move = server.follows_sentinels
    source = None if max_loss else SourceSelector(find_master, has_sentinels=can_move)
    notify = add_limit_notices(notify)
    if max_loss is not None:
        require_max_loss_settings(server.address, max_loss)
        notify = add_settings_recheck(notify, lambda: archiver.address, max_loss)
    for attempt, may_wait in enumerate(_iter_claim_attempts(store, stop, patience, notify)):
        archiver: Archiver = Archiver(
            server.address,
            store,
            _mute_startup_notices(notify) if attempt else notify,
            every=every,
            claimed=_find_last_chain(store) if adopt else "",
            max_loss=max_loss,
            find_server=(source or find_master) if can_move else None,
            source=source,
            recorded_as="" if can_move else str(server.address.without_login()),
            advice=BackupCommandBuilder.from_server(str(store), server),
            expect=expect,
            auto_restore=auto_restore,
        )
        archiver.has_buffered_writes = has_buffered_writes or archiver.has_buffered_writes
        if _try_run_archiver(archiver, stop, maintenance, beat, may_wait=may_wait):
            return


def _reject_unrestorable_new_backup(address: Address, store: Store, binary: str | None) -> None:
    if is_unused(store) and (error := find_restore_obstacle(address, binary)):
        raise error


def _iter_claim_attempts(
    store: Store, stop: Event, timeout: float, notify: Callable[[Notice], None]
) -> Iterator[bool]:
    """Yield before each attempt to claim the store. The value is True if time remains."""
    deadline = time.monotonic() + timeout
    is_first = True
    while not stop.is_set():
        yield time.monotonic() < deadline
        if is_first:
            notify(WaitingForLease(timeout))
            is_first = False
        lease.wait_for_release(
            store, stop, min(CLAIM_INTERVAL_SECONDS, deadline - time.monotonic())
        )


def _mute_startup_notices(notify: Callable[[Notice], None]) -> Callable[[Notice], None]:
    """Wrap `notify` to drop the notices that every archiver sends at startup."""
    return lambda notice: None if isinstance(notice, _STARTUP_NOTICES) else notify(notice)


def _try_run_archiver(
    archiver: Archiver,
    stop: Event,
    policy: MaintenancePolicy | None,
    beat: HeartbeatSender | None,
    *,
    may_wait: bool,
) -> bool:
    """Run an archiver. If `may_wait` is set, return False when another one holds the lease."""
    try:
        with (
            MaintenanceScheduler(archiver, policy).running() if policy else nullcontext(),
            send_heartbeats(beat, lambda: archiver.is_healthy, archiver.notify),
        ):
            archiver.run(stop)
    except ArchiveError:
        if may_wait and archiver.lease.is_lost and not archiver.known:
            return False
        raise
    return True


def _find_last_chain(store: Store) -> str:
    chains = segments.open_for_writing(store)
    return next((chain.name for chain in reversed(chains) if chain.snapshots), "")


def _make_master_finder(server: ConnectedServer) -> Callable[[], Address]:
    def find_master() -> Address:  # falls back to the last known master if no sentinel responds
        nonlocal server
        server = replace(server, address=failover.current_address(server))
        return server.address

    return find_master


@listings.reusing_listings()
def accept_losses(
    address: str, queues: Sequence[str] = (), point: str | None = None
) -> list[DetectedLoss]:
    """Acknowledge losses, optionally only in `queues` or at `point`, and return them.

    Raises:
        UsageError: `usage.store`, or `usage` if a given queue has no lost jobs.
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
    """
    store = open_store(address)
    accepted = []
    open_losses = loss_detection.list_open_losses(
        store, segments.load_chains(store), loss_detection.load_updated_review(store)
    )
    losses.require_point(point, [loss.position for loss in open_losses])
    open_losses = [loss for loss in open_losses if point in (None, loss.position)]
    selected_queues = losses.select_queues(
        (queue.name for loss in open_losses for queue in loss.queues), queues
    )
    for loss in open_losses:
        selected = tuple(queue for queue in loss.queues if queue.name in selected_queues)
        if selected or not queues:
            loss_detection.accept(store, loss, [queue.name for queue in selected])
            accepted.append(structs.replace(loss, queues=selected or loss.queues))
    return accepted


def age_seconds(time_ms: int) -> float:
    """Return the number of seconds since a Unix timestamp in milliseconds."""
    return max(0.0, time.time() - time_ms / 1000)
