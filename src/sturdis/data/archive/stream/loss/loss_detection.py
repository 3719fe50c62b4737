"""Finds data that only the archive still holds: lost jobs, or the keys of an emptied server.

The archive is still intact and current, so no other check shows that its latest point is the wrong
one to restore: docs/decisions/archive.md#lost-jobs.

A chain is a snapshot and the unbroken replication stream after it. The review is the cached result
of the search for lost jobs; see review.py.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

from msgspec import Struct

from sturdis.data.archive import layout, losses, segments
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.losses import OF_ONE_QUEUE, Cause, Loss
from sturdis.data.archive.notices import Shrunk
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.key_periods import UNREADABLE
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.data.archive.stream.key_count import is_far_less, keys_at_end
from sturdis.data.archive.stream.loss import review
from sturdis.data.archive.stream.loss.review import Review
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import PLAIN
from sturdis.text import units

MOST_CHAINS = 50
"""How many of the newest chains are compared by their key counts; each takes a few requests."""

MADE_UP = b"the key count has recovered"
"""Content of `layout.ACCEPTED` once the key count has recovered. Lost jobs are still reported."""

_EVENTS: Mapping[Cause, str] = {
    "restart": "a restart",
    "flushall": "a FLUSHALL",
    "flushdb": "a FLUSHDB",
    "obliterate": "an obliterate",
    "drain": "a drain",
    "del": "a DEL or an eviction",
}


class MissingJobs(Struct, frozen=True):
    """The number of lost jobs in a queue that have not been restored."""

    prefix: str
    queue: str
    db: int
    jobs: int

    @property
    def name(self) -> Queue:
        """The queue that lost the jobs."""
        return Queue(self.prefix, self.queue, self.db or None)


class Shrinkage(Struct, frozen=True):
    """A point at which the server lost jobs or most of its keys."""

    chain: str
    """The chain that continues after the loss."""
    keys_before: int
    keys_after: int
    """The key counts before and after; both 0 for a deletion, where keys are not counted."""
    position: str
    """The last position before the loss, as `restore --to` takes it."""
    time_ms: int
    """The time of that position."""
    cause: Cause = "restart"
    held_chain: str = ""
    """The chain that has the lost jobs; empty if only the key count fell."""
    queues: tuple[MissingJobs, ...] = ()
    unknown: str = ""
    """The reason the loss is uncertain. Its data is then retained, but no alert is sent."""
    is_partly_accepted: bool = False
    came_back: losses.CameBack = ""

    def __str__(self) -> str:
        when = layout.shown_time(self.time_ms)
        if not self.held_chain:
            return (
                f"the server came back with {units.counted(self.keys_after, 'key')}, but the "
                f"backup has {self.keys_before:,} at {when}"
            )
        event = f"{_EVENTS[self.cause]} {'after' if self.cause == 'restart' else 'at'} {when}"
        if not self.queues:
            return f"the server may have lost jobs in {event}: {self.unknown}"
        count = sum(missing.jobs for missing in self.queues)
        names = units.listed([missing.name.short_name for missing in self.queues], 5)
        jobs = f"{units.counted(count, 'job')} of {names}"
        if self.unknown:
            return f"the server may have lost {jobs} in {event}: {self.unknown}"
        return f"the server has lost {jobs} in {event}"

    def format_advice(self, store: str, target: str = "TARGET", options: Sequence[str] = ()) -> str:
        """Return the commands that restore what is missing, or accept its loss."""
        accept = losses.accept_command(store, self.position, (), target)
        if self.held_chain and not self.unknown:
            is_narrow = self.is_partly_accepted or self.cause in OF_ONE_QUEUE
            lost = [missing.name for missing in self.queues]
            target = losses.target_for(target, lost)
            return losses.advice(
                store,
                point=self.position,
                target=target,
                only=lost if is_narrow else [],
                options=options,
            )
        if self.held_chain:
            return f"the backup keeps --to {self.position} until you acknowledge the loss: {accept}"
        restore = PLAIN.sturdis("restore", store, "--to", self.position, "--dry-run")
        return losses.alternatives(restore, accept)

    def to_notice(self, store: str, target: str, options: Sequence[str] = ()) -> Shrunk:
        """Return the notice with which an archiver reports this loss."""
        why = "the latest restore point does not have this data. The earlier points are not pruned"
        return Shrunk(str(self), why, self.format_advice(store, target, options))


def find(store: Store, chains: Sequence[Chain]) -> Shrinkage | None:
    """Return the latest restart within `chains` that certainly lost data, or None.

    Raises:
        ArchiveError: `archive.store`.
    """
    later_names = [chain.name for chain in chains if chain.snapshots][1:]
    if not later_names:
        return None
    data_losses = listed(store, chains, reviewed(store))
    confirmed = [loss for loss in data_losses if loss.cause == "restart" and not loss.unknown]
    return next((loss for loss in reversed(confirmed) if loss.chain in later_names), None)


def restarts_with_less(store: Store, chains: Sequence[Chain]) -> list[Chain]:
    """Return each chain that is followed by a restart with data loss.

    That means that most keys were gone, or that jobs were lost and are still missing.

    Raises:
        ArchiveError: `archive.store`.
    """
    restorable = [chain for chain in chains if chain.snapshots]
    lost = reviewed(store).losses if restorable[1:] else []
    names = {loss.chain for loss in lost if loss.cause == "restart" and not loss.unknown}
    before_loss = []
    for before, after in pairwise(restorable):
        # Only check the start of the chain, since producers soon bring the key count back up.
        start = Chain(after.name, after.snapshots[:1], ())
        if before.name in names or any(of_keys(store, [before, start], ())):
            before_loss.append(before)
    return before_loss


def reviewed(store: Store, sizes: Mapping[str, int] | None = None) -> Review:
    """Load the review and update it in memory. `sizes` is the store's listing, if known.

    Raises:
        ArchiveError: `archive.store`.
    """
    sizes = dict(store.objects()) if sizes is None else sizes
    current = review.load(store, sizes)
    review.update(store, current, sizes)
    return current


def listed(store: Store, chains: Sequence[Chain], seen: Review) -> list[Shrinkage]:
    """Return the losses that are neither accepted nor restored, oldest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    data_losses = [*of_keys(store, chains, seen.explained), *map(of_jobs, seen.losses)]
    return sorted(data_losses, key=lambda loss: loss.time_ms)


def of_jobs(loss: Loss) -> Shrinkage:
    """Return the summary of a loss."""
    queues = tuple(
        MissingJobs(lost.queue.prefix, lost.queue.name, lost.queue.db or 0, lost.jobs)
        for lost in loss.queues
    )
    return Shrinkage(
        chain=loss.next_chain, keys_before=loss.keys_before, keys_after=loss.keys_after, position=loss.position, time_ms=loss.time_ms, cause=loss.cause,
        held_chain=loss.chain, queues=queues, unknown=loss.unknown, is_partly_accepted=loss.is_partly_accepted, came_back=loss.came_back,
    )  # fmt: skip


def of_keys(store: Store, chains: Sequence[Chain], skipped: Collection[str]) -> Iterator[Shrinkage]:
    """Yield the chains that began with far fewer keys and have not recovered, the newest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    complete = [chain for chain in chains if chain.snapshots][-MOST_CHAINS:]
    if all(chain.name in skipped for chain in complete[1:]):
        return
    max_later_keys, next_chain = 0, None
    for chain in reversed(complete):
        try:
            keys, is_at_end = keys_at_end(store, chain)
            if (
                next_chain is not None
                and next_chain.name not in skipped
                and is_far_less(max_later_keys, keys)
            ):
                after = segments.read_record(store, next_chain, next_chain.snapshots[0]).keys
                # An outdated count is inconclusive if the server still has some keys.
                is_loss = is_far_less(after, keys) and (is_at_end or not after)
                if is_loss and not stores.exists(store, _acceptance(next_chain.name)):
                    yield Shrinkage(next_chain.name, keys, after, *_end(store, chain))
        except ArchiveError as error:
            if error.code not in UNREADABLE:  # `status` and `verify` report those
                raise
            keys = 0
        max_later_keys, next_chain = max(max_later_keys, keys), chain


def accept(store: Store, found: Shrinkage, queues: Collection[Queue] = ()) -> None:
    """Record that a loss is accepted, as a whole or only in some queues.

    Raises:
        ArchiveError: `archive.store`.
    """
    names = [
        review.acceptance(found.held_chain, found.position, queue) for queue in queues or (None,)
    ]
    for name in names if found.held_chain else (_acceptance(found.chain),):
        with suppress(ExistsError):
            store.create(name, b"")


def note_recovery(store: Store, found: Shrinkage) -> None:
    """Record that the key count has recovered, so that a later, normal drop is ignored.

    Raises:
        ArchiveError: `archive.store`.
    """
    with suppress(ExistsError):
        store.create(_acceptance(found.chain), MADE_UP)


def _acceptance(chain: str) -> str:
    return f"{chain}/{layout.ACCEPTED}"


def _end(store: Store, chain: Chain) -> tuple[str, int]:
    last, end = segments.end_of(store, chain) or (None, None)
    if last is None or end is None:
        raise ValueError(f"{chain.name} has no snapshot")
    return layout.position(last.history, end.offset), last.time_ms
