"""`archive prune`: remove objects that are not needed within the retention period."""

from collections.abc import Callable, Iterable

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.ownership import records as owner_records
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import retention
from sturdis.data.archive.stream.loss import loss_detection, review
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.errors import suppress_codes
from sturdis.model.provisional import CONFIRMATION_HINT, PROVISIONAL_REASON
from sturdis.text import units

DAY_MS = 86_400_000


class RetainedObjects(Struct, frozen=True):
    """Objects that are kept despite being older than the retention period."""

    why: str
    objects: tuple[str, ...]


class ExpiredObjects(Struct, frozen=True):
    """The objects that are not needed to restore any point within the retention period."""

    since_ms: int
    """All restore points from this time onward are kept."""
    objects: tuple[str, ...]
    size: int
    held_by: DetectedLoss | None = None
    """The earliest open loss that keeps older objects from being pruned, if any."""
    kept: tuple[RetainedObjects, ...] = ()
    """Expired objects that are kept because they are unreadable or belong to another server."""


def prune(
    address: str, days: float, confirm: Callable[[ExpiredObjects], None], *, dry_run: bool = False
) -> ExpiredObjects:
    """Remove the objects that are not needed to restore any point of the last `days` days.

    Args:
        address: The backup location.
        days: The retention period in days.
        confirm: Called with the plan. It can raise an exception to cancel.
        dry_run: Return the plan without removing anything.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: Same as `remove_expired`.
    """
    since = clock.now_ms() - round(days * DAY_MS)
    return remove_expired(open_store(address), since, confirm, dry_run=dry_run)


def remove_expired(
    store: Store, since: int, confirm: Callable[[ExpiredObjects], None], *, dry_run: bool = False
) -> ExpiredObjects:
    """Remove objects that are not needed to restore to `since` (Unix ms) or later.

    Chains that are unreadable or belong to a server at another address are kept, as is the last
    point before each data loss. Nothing is removed if the oldest remaining snapshot is damaged.

    Raises:
        ArchiveError: `archive.none`, `archive.foreign`, `archive.damaged` or
            `archive.store`.
    """
    # Use one fresh listing throughout, so that only reviewed objects are removed.
    objects = store.objects()
    chains = segments.load_chains(store, objects)
    sizes = dict(objects)
    reviewed = loss_detection.load_updated_review(store, sizes)
    all_losses = loss_detection.list_open_losses(store, chains, reviewed)
    open_losses = [loss for loss in all_losses if loss.time_ms <= since]
    held_by = next(iter(open_losses), None)
    # Subtract 1 ms, because a snapshot with the same timestamp as a flush was taken after it.
    loss_times_ms = [loss.time_ms - 1 for loss in open_losses]
    retained_since = since
    since = min((since, *(loss.time_ms - 1 for loss in open_losses if not loss.unknown)))
    encryption.require_current_key(store)
    exempt = group_undecryptable(store, retention.find_expired_objects(tuple(sizes), chains, since))
    chains = tuple(
        encryption.filter_decryptable(store, chains)
    )  # the snapshot that remains must be checked
    oldest = retention.oldest_snapshot_to_keep(chains, since)
    if oldest is None:
        return ExpiredObjects(since_ms=since, objects=(), size=0, held_by=held_by, kept=exempt)
    chain, snapshot = oldest
    record = segments.read_record(store, chain, snapshot)
    expired = retention.find_expired_objects(tuple(sizes), chains, since)
    redundant = retention.find_redundant_snapshots(sizes, chains, retained_since, loss_times_ms)
    expired = tuple(dict.fromkeys((*expired, *redundant)))
    for candidate in chains:
        if (
            candidate.snapshots
            and (address := _read_server_address(store, candidate)) != record.address
        ):
            why = f"is of another server, {address}" if address else "cannot be read"
            if foreign := tuple(name for name in expired if name.startswith(f"{candidate.name}/")):
                exempt += (RetainedObjects(f"{candidate.name} {why}", foreign),)
    retained_names = {name for group in exempt for name in group.objects}
    uncertain = tuple(f"{loss.held_chain}/" for loss in open_losses if loss.unknown)
    names = tuple(
        name for name in expired if not (name in retained_names or name.startswith(uncertain))
    )
    plan = ExpiredObjects(
        since_ms=since,
        objects=names,
        size=sum(map(sizes.__getitem__, names)),
        held_by=held_by,
        kept=exempt,
    )
    plan = withhold_if_provisional(store, plan)
    if plan.objects and not dry_run:
        for kept in {oldest, retention.oldest_snapshot_to_keep(chains, retained_since) or oldest}:
            for _chunk in segments.read_snapshot(store, *kept, segments.read_record(store, *kept)):
                pass  # checks its hash
        confirm(plan)
        if reviewed.losses or reviewed.explained or layout.LOST_JOBS_FILENAME in sizes:
            review.save(store, reviewed)  # the chains that it compared may be about to be removed
        for name in names:
            store.remove(name)
    return plan


def withhold_if_provisional(store: Store, plan: ExpiredObjects) -> ExpiredObjects:
    """Keep everything while the backup may belong to an earlier owner."""
    if not (plan.objects and owner_records.read_provisional_ms(store)):
        return plan
    why = f"{PROVISIONAL_REASON}. {units.capitalize(CONFIRMATION_HINT)}"
    return replace(plan, objects=(), size=0, kept=(*plan.kept, RetainedObjects(why, plan.objects)))


def group_undecryptable(store: Store, names: Iterable[str]) -> tuple[RetainedObjects, ...]:
    """Group undecryptable objects by the key they require."""
    by_reason: dict[str, list[str]] = {}
    for name in names:
        if period := encryption.find_locked_period(store, name):
            by_reason.setdefault(key_periods.describe_missing_key(period), []).append(name)
    return tuple(
        RetainedObjects(f"they cannot be read, as {why}", (*group,))
        for why, group in by_reason.items()
    )


def _read_server_address(store: Store, chain: Chain) -> str | None:
    """Return a chain's server address, or None if no snapshot record is readable."""
    for position in chain.snapshots:
        with suppress_codes(*UNREADABLE_ERROR_CODES):
            return segments.read_record(store, chain, position).address
    return None
