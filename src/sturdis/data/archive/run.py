"""`archive run`: continuous backup of a server. Also the entry point to the other commands."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from threading import Event

from msgspec import structs

from sturdis.access.connect import failover
from sturdis.access.connect.server import Reached, at_address
from sturdis.data.archive import lease, losses, segments
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.heartbeat import Beat, beating
from sturdis.data.archive.log import Logged, log
from sturdis.data.archive.notices import Encrypted, Notice, Scheduled, Unguarded, Waiting
from sturdis.data.archive.prune import DAY_MS, Expired, prune, remove_expired
from sturdis.data.archive.status import (
    FOR_A_CLUSTER,
    LOOK_SECONDS,
    STORED_WITHIN,
    Status,
    status,
    stored_offset,
)
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import stale_snapshot
from sturdis.data.archive.stream.inventory import ArchivedChain, Verified, list_chains, verify
from sturdis.data.archive.stream.limits import with_limits
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.loss_detection import Shrinkage
from sturdis.data.archive.stream.writer.archiver import EVERY, Archiver
from sturdis.data.archive.stream.writer.maintenance import Maintenance, Policy
from sturdis.data.archive.stream.writer.max_loss import require_bound, with_recheck
from sturdis.data.archive.stream.writer.replicas import ReplicaChoice
from sturdis.errors import ArchiveError
from sturdis.model.address import Address
from sturdis.model.target import TargetRequest

__all__ = [
    "DAY_MS", "FOR_A_CLUSTER", "LOOK_SECONDS", "STORED_WITHIN", "ArchivedChain", "Expired",
    "Logged", "Status", "Verified", "accept", "accept_losses", "age_seconds", "list_chains", "log",
    "prune", "remove_expired", "require_bound", "run", "status", "stored_offset", "verify",
]  # fmt: skip

_GREETINGS = (Encrypted, Scheduled, Unguarded)

CLAIM_SECONDS = 10.0
"""How often a waiting process retries the lease, since a killed holder never releases it."""


def run(
    target: TargetRequest | str | None,
    address: str,
    notify: Callable[[Notice], None],
    stop: Event,
    *,
    every: float = EVERY,
    adopt: bool = False,
    max_loss: float | None = None,
    maintenance: Policy | None = None,
    expect: Sequence[str] = (),
    beat: Beat | None = None,
    patience: float = 0.0,
    refuse_stale_snapshot: bool = False,
) -> None:
    """Archive every write of a server until `stop` is set.

    Args:
        target: The server; None finds the running `up`.
        address: The store's address.
        notify: Called with each notice; with `maintenance`, from two threads.
        stop: Set from another thread, or by a signal.
        every: Seconds between two segments while there are writes.
        adopt: Whether the server has replaced the one that was archived there.
        max_loss: Seconds that the archive may lag before the server refuses writes.
        maintenance: When to prove, snapshot and prune the archive; None disables all three.
        expect: The team's expectations, as `QUEUE:KEY=VALUE`.
        beat: Called regularly while the archive is current.
        patience: Seconds to wait for the end of another archiver that has the store.
        refuse_stale_snapshot: Whether a new backup raises `archive.stale_snapshot`, instead of
            warning, if replication would leave a stale snapshot on the server.

    Raises:
        UsageError: An address is not valid, or the server would not refuse writes.
        TargetError: The server cannot be reached at the start.
        AccessError: It refuses the login.
        ArchiveError: The store or the server refuses, or another archiver writes there.
    """
    store, server = open_store(address), at_address(target, reads_only=True)
    server.require_one_server("archive run", FOR_A_CLUSTER)
    if refuse_stale_snapshot:
        stale_snapshot.refuse_new_backup(server.address, store)
    find, notify = _server_finder(server, max_loss), with_limits(notify)
    if max_loss is not None:
        require_bound(server.address, max_loss)
        notify = with_recheck(notify, lambda: archiver.address, max_loss)
    for attempt, may_wait in enumerate(_turns(store, stop, patience, notify)):
        archiver: Archiver = Archiver(
            server.address, store, _without_greetings(notify) if attempt else notify, every=every,
            claimed=_last_chain(store) if adopt else "", max_loss=max_loss, find_server=find,
            advice=Advice.from_server(str(store), server), expect=expect,
        )  # fmt: skip
        if _has_run(archiver, stop, maintenance, beat, may_wait=may_wait):
            return


def _turns(
    store: Store, stop: Event, timeout: float, notify: Callable[[Notice], None]
) -> Iterator[bool]:
    """Yield before each attempt to claim the store. The value is True if time remains."""
    deadline, is_first = time.monotonic() + timeout, True
    while not stop.is_set():
        yield time.monotonic() < deadline
        if is_first:
            notify(Waiting(timeout))
            is_first = False
        lease.await_release(store, stop, min(CLAIM_SECONDS, deadline - time.monotonic()))


def _without_greetings(notify: Callable[[Notice], None]) -> Callable[[Notice], None]:
    """Wrap `notify` to drop the notices that every archiver sends at startup."""
    return lambda notice: None if isinstance(notice, _GREETINGS) else notify(notice)


def _has_run(
    archiver: Archiver, stop: Event, policy: Policy | None, beat: Beat | None, *, may_wait: bool
) -> bool:
    """Run an archiver. If `may_wait` is set, return False when another one holds the lease."""
    try:
        with (
            Maintenance(archiver, policy).running() if policy else nullcontext(),
            beating(beat, lambda: archiver.is_healthy, archiver.tell),
        ):
            archiver.run(stop)
    except ArchiveError:
        if may_wait and archiver.lease.is_lost and not archiver.known:
            return False
        raise
    return True


def _last_chain(store: Store) -> str:
    chains = segments.begin_archive(store)
    return next((chain.name for chain in reversed(chains) if chain.snapshots), "")


def _server_finder(server: Reached, max_loss: float | None) -> Callable[[], Address] | None:
    """Return a function that finds the server to follow, if a failover can change it."""
    if server.kind != "sentinel":
        return None

    def find_master() -> Address:  # falls back to the last known master if no sentinel responds
        nonlocal server
        server = replace(server, address=failover.current_address(server))
        return server.address

    return find_master if max_loss else ReplicaChoice(find_master, only_if_counted=True)


def accept(address: str) -> Shrinkage | None:
    """Accept all losses like `accept_losses`, and return the latest one, if any."""
    return next(reversed(accept_losses(address)), None)


def accept_losses(
    address: str, queues: Sequence[str] = (), point: str | None = None
) -> list[Shrinkage]:
    """Acknowledge losses, optionally only in `queues` or at `point`, and return them.

    Raises:
        UsageError: `usage.store`; `usage`: a queue has lost no jobs.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    store, accepted = open_store(address), []
    open_losses = loss_detection.listed(
        store, segments.chains(store), loss_detection.reviewed(store)
    )
    losses.require_point(point, [loss.position for loss in open_losses])
    open_losses = [loss for loss in open_losses if point in (None, loss.position)]
    selected_queues = losses.chosen(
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
