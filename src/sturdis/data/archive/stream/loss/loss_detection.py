"""Finds data that exists only in the backup, such as lost jobs or a wiped server's keys.

The backup is still intact and up to date, so no other check reveals that its latest point is the
wrong one to restore. See docs/decisions/archive.md#lost-jobs.

A chain is a snapshot and the unbroken replication stream after it. The review is the cached result
of the search for lost jobs; see review.py.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.notices import DataLossDetected
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.records.losses import LossCause, StreamLoss
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.data.archive.stream.key_count import is_large_drop, read_last_key_count
from sturdis.data.archive.stream.loss import review
from sturdis.data.archive.stream.loss.review_state import LossReview
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text import units

MAX_CHAINS_COMPARED = 50
"""Maximum number of recent chains to compare by key count. Each costs a few requests."""

RECOVERED_MARKER_CONTENT = b"the key count has recovered"
"""Content of `layout.ACCEPTED_MARKER` once the key count has recovered. Lost jobs are still
reported."""

_CAUSE_LABELS: Mapping[str, str] = {
    "": "a gap in the backup",
    "restart": "a restart",
    "flushall": "a FLUSHALL",
    "flushdb": "a FLUSHDB",
    "obliterate": "an obliterate",
    "drain": "a drain",
    "del": "a DEL or an eviction",
}


class MissingJobCount(Struct, frozen=True):
    """The number of lost jobs in a queue that have not been restored."""

    prefix: str
    queue: str
    db: int
    jobs: int

    @property
    def name(self) -> Queue:
        """The queue that lost the jobs."""
        return Queue(self.prefix, self.queue, self.db or None)


class DetectedLoss(Struct, frozen=True):
    """A point at which the server lost jobs or most of its keys."""

    chain: str
    """The chain that continues after the loss."""
    keys_before: int
    keys_after: int
    """The key counts before and after the loss. Both are 0 (not counted) for a deletion."""
    position: str
    """The last position before the loss, in `restore --to` format."""
    time_ms: int
    """The timestamp of `position`."""
    cause: LossCause = "restart"
    held_chain: str = ""
    """The chain containing the lost jobs, or empty if only the key count dropped."""
    queues: tuple[MissingJobCount, ...] = ()
    unknown: str = ""
    """The reason the loss is uncertain. Its data is then retained, but no alert is sent."""
    is_partly_accepted: bool = False
    came_back: losses.RestartDataState = ""
    kind: str = "restart"
    """See `StreamLoss.kind`."""

    def __str__(self) -> str:
        when = layout.format_time_ms(self.time_ms)
        if not self.held_chain:
            return (
                f"the server came back with {units.pluralize(self.keys_after, 'key')}, but the "
                f"backup has {self.keys_before:,} at {when}"
            )
        event = f"{_CAUSE_LABELS[self.kind]} {'after' if self.cause == 'restart' else 'at'} {when}"
        if not self.queues:
            return f"the server may have lost jobs in {event}: {self.unknown}"
        count = sum(missing.jobs for missing in self.queues)
        names = units.format_list([missing.name.short_name for missing in self.queues], 5)
        jobs = f"{units.pluralize(count, 'job')} in {names}"
        if self.unknown:
            return f"the server may have lost {jobs} in {event}: {self.unknown}"
        return f"the server has lost {jobs} in {event}"

    def format_advice(self, store: str, target: str = "TARGET", options: Sequence[str] = ()) -> str:
        """Format the commands that restore the missing data or acknowledge the loss."""
        accept = losses.accept_command(store, self.position, target, options)
        if self.held_chain and not self.unknown:
            lost = [missing.name for missing in self.queues]
            target = losses.build_target_address(target, lost)
            return losses.format_advice(store, self.position, target, options)
        if self.held_chain:
            return f"the backup keeps --to {self.position} until you acknowledge the loss: {accept}"
        restore = DEFAULT_COMMANDS.sturdis("restore", store, "--to", self.position, "--dry-run")
        return losses.format_alternatives(restore, accept)

    def to_notice(self, store: str, target: str, options: Sequence[str] = ()) -> DataLossDetected:
        """Convert this loss to a `DataLossDetected` notice."""
        why = "the latest restore point does not have this data. The earlier points are not pruned"
        return DataLossDetected(str(self), why, self.format_advice(store, target, options))


def find_last_restart_loss(store: Store, chains: Sequence[Chain]) -> DetectedLoss | None:
    """Return the latest restart in `chains` with confirmed data loss, or None.

    Raises:
        ArchiveError: `archive.store`.
    """
    later_names = [chain.name for chain in chains if chain.snapshots][1:]
    if not later_names:
        return None
    data_losses = list_open_losses(store, chains, load_updated_review(store))
    confirmed = [loss for loss in data_losses if loss.cause == "restart" and not loss.unknown]
    return next((loss for loss in reversed(confirmed) if loss.chain in later_names), None)


def find_chains_before_loss(store: Store, chains: Sequence[Chain]) -> list[Chain]:
    """Return each chain that is followed by a restart with data loss.

    That means that most keys were gone, or that jobs were lost and are still missing.

    Raises:
        ArchiveError: `archive.store`.
    """
    restorable = [chain for chain in chains if chain.snapshots]
    lost = load_updated_review(store).losses if restorable[1:] else []
    names = {loss.chain for loss in lost if loss.cause == "restart" and not loss.unknown}
    before_loss = []
    for before, after in pairwise(restorable):
        # Only check the start of the chain, since producers soon bring the key count back up.
        start = Chain(after.name, after.snapshots[:1], ())
        if before.name in names or any(find_key_count_drops(store, [before, start], ())):
            before_loss.append(before)
    return before_loss


def load_updated_review(store: Store, sizes: Mapping[str, int] | None = None) -> LossReview:
    """Load the review and update it in memory. `sizes` is the store's listing, if known.

    Raises:
        ArchiveError: `archive.store`.
    """
    sizes = dict(stores.list_backup_objects(store)) if sizes is None else sizes
    current = review.load(store, sizes)
    review.update(store, current, sizes)
    return current


def list_open_losses(store: Store, chains: Sequence[Chain], seen: LossReview) -> list[DetectedLoss]:
    """Return the losses that have not been acknowledged or restored, oldest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    data_losses = [
        *find_key_count_drops(store, chains, seen.explained),
        *map(summarize_job_loss, seen.losses),
    ]
    return sorted(data_losses, key=lambda loss: loss.time_ms)


def summarize_job_loss(loss: StreamLoss) -> DetectedLoss:
    """Summarize a `StreamLoss` as a `DetectedLoss`."""
    queues = tuple(
        MissingJobCount(lost.queue.prefix, lost.queue.name, lost.queue.db or 0, lost.jobs)
        for lost in loss.queues
    )
    return DetectedLoss(
        chain=loss.next_chain,
        keys_before=loss.keys_before,
        keys_after=loss.keys_after,
        position=loss.position,
        time_ms=loss.time_ms,
        cause=loss.cause,
        held_chain=loss.chain,
        queues=queues,
        unknown=loss.unknown,
        is_partly_accepted=loss.is_partly_accepted,
        came_back=loss.came_back,
        kind=loss.kind,
    )


def find_key_count_drops(
    store: Store, chains: Sequence[Chain], skipped: Collection[str]
) -> Iterator[DetectedLoss]:
    """Yield large, unrecovered drops in key count between chains, newest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    complete = [chain for chain in chains if chain.snapshots][-MAX_CHAINS_COMPARED:]
    if all(chain.name in skipped for chain in complete[1:]):
        return
    # Chains before the first unexplained restart cannot affect the result.
    while complete[1].name in skipped:
        del complete[0]
    max_later_keys = 0
    next_chain = None
    for chain in reversed(complete):
        try:
            end = ("key count", chain.name, chain.snapshots[-1], chain.segments[-1:])
            keys, is_at_end = listings.read_once(
                store, end, partial(read_last_key_count, store, chain)
            )
            if (
                next_chain is not None
                and next_chain.name not in skipped
                and is_large_drop(max_later_keys, keys)
            ):
                after = segments.read_record(store, next_chain, next_chain.snapshots[0]).keys
                # An outdated count is inconclusive if the server still has some keys.
                is_loss = is_large_drop(after, keys) and (is_at_end or not after)
                if is_loss and not stores.exists(store, _build_acceptance_name(next_chain.name)):
                    yield DetectedLoss(
                        next_chain.name, keys, after, *_read_end_position(store, chain)
                    )
        except ArchiveError as error:
            if error.code not in UNREADABLE_ERROR_CODES:  # `status` and `verify` report those
                raise
            keys = 0
        max_later_keys = max(max_later_keys, keys)
        next_chain = chain


def accept(store: Store, found: DetectedLoss, queues: Collection[Queue] = ()) -> None:
    """Mark a loss as acknowledged, either entirely or only for `queues`.

    Raises:
        ArchiveError: `archive.store`.
    """
    names = [
        review.build_acceptance_name(found.held_chain, found.position, queue)
        for queue in queues or (None,)
    ]
    for name in names if found.held_chain else (_build_acceptance_name(found.chain),):
        with suppress(ExistsError):
            store.create(name, b"")


def record_recovery(store: Store, found: DetectedLoss) -> None:
    """Record that the key count has recovered, so that a later, normal drop is ignored.

    Raises:
        ArchiveError: `archive.store`.
    """
    with suppress(ExistsError):
        store.create(_build_acceptance_name(found.chain), RECOVERED_MARKER_CONTENT)


def list_acceptance_prefixes(open_losses: Sequence[DetectedLoss]) -> frozenset[str]:
    """Return the name prefixes of the markers that can acknowledge these losses."""
    chains = (chain for loss in open_losses for chain in (loss.held_chain, loss.chain))
    return frozenset(_build_acceptance_name(chain) for chain in chains if chain)


def _build_acceptance_name(chain: str) -> str:
    return f"{chain}/{layout.ACCEPTED_MARKER}"


def _read_end_position(store: Store, chain: Chain) -> tuple[str, int]:
    last, end = segments.read_chain_end(store, chain) or (None, None)
    if last is None or end is None:
        raise ValueError(f"{chain.name} has no snapshot")
    return layout.format_position(last.history, end.offset), last.time_ms
