"""Track jobs lost in a restart or deletion, and whether they were later restored.

The result depends only on the snapshots and the stream, regardless of which Sturdis version wrote
them. `layout.LOST_JOBS_FILENAME` is only a cache. See docs/decisions/archive.md#lost-jobs.

A chain is a snapshot and the unbroken replication stream after it; a gap lies between two chains. A
loss is open until its jobs are restored, or the user accepts it as intended.
"""

from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.process import lease
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.records.losses import (
    SINGLE_QUEUE_CAUSES,
    StreamLoss,
)
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.key_count import is_large_drop
from sturdis.data.archive.stream.loss.chain_review import ChainReviewer
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.loss.review_state import LossReview, count_missing_jobs, log_loss
from sturdis.errors import suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.closed_losses import MAX_CLOSED_LOSSES, ClosedLoss, LossOutcome
from sturdis.text.logs import Logger

logger = Logger(__name__)

DELETIONS_FORMAT_VERSION = 2
"""Format version used when any loss has a cause in `SINGLE_QUEUE_CAUSES`.

Otherwise, a Sturdis version that only supports format 1 would treat the review as damaged, forget
the loss, and prune its jobs."""


class DeletionFreeRange(Struct, frozen=True):
    """A range of a chain that contains no writes that could lose jobs."""

    chain: str = ""
    start: int = 0
    end: int = 0
    bases: frozenset[bytes] = frozenset()
    """Custom-prefix queues found in this range. See `LossReview.bases`."""


def load(store: Store, sizes: Mapping[str, int]) -> LossReview:
    """Load the saved review, or return an empty one if it is missing or damaged.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    if layout.LOST_JOBS_FILENAME not in sizes:
        return LossReview()
    with suppress(ValueError), suppress_codes(*UNREADABLE_ERROR_CODES):
        content = b"".join(
            segments.decompress(layout.LOST_JOBS_FILENAME, store.read(layout.LOST_JOBS_FILENAME))
        )
        formats.require_readable(layout.LOST_JOBS_FILENAME, content, DELETIONS_FORMAT_VERSION)
        return formats.decode(content, LossReview)
    return LossReview()


def save(store: Store, review: LossReview) -> None:
    """Save a review.

    If an older review overwrites it, the missing range is simply scanned again.

    Raises:
        ArchiveError: `archive.store`.
    """
    has_deletions = any(loss.cause in SINGLE_QUEUE_CAUSES for loss in review.losses)
    review.format = DELETIONS_FORMAT_VERSION if has_deletions else formats.FIRST_VERSION
    store.upload(layout.LOST_JOBS_FILENAME, segments.SnapshotUpload((formats.encode(review),)))


def build_acceptance_name(chain: str, position: str, queue: Queue | None = None) -> str:
    """Return the name of the marker that acknowledges a loss, optionally for one queue."""
    queue_key = (queue.base, queue.db) if queue else ()
    return f"{chain}/{layout.ACCEPTED_MARKER}-{losses.digest(position, *queue_key)}"


class AcknowledgedDeletions:
    """The deletions in a chain that were acknowledged, or that a per-queue rule allows."""

    def __init__(self, store: Store, chain: str) -> None:
        self._chain = chain
        self._markers = {name for name, _size in store.objects(f"{chain}/{layout.ACCEPTED_MARKER}")}
        self._expected = lease.read_queue_rules(store)

    def contains(self, event: DeletionEvent) -> bool:
        """Return whether a single-queue deletion was acknowledged or is allowed by a rule."""
        queue = queue_from_base(event.base, event.db or None)
        markers = {
            build_acceptance_name(self._chain, event.position, part) for part in (queue, None)
        }
        is_expected = queue is not None and self._expected.allows_deletion(event.kind, queue)
        return is_expected or not markers.isdisjoint(self._markers)


def update(
    store: Store,
    review: LossReview,
    sizes: Mapping[str, int],
    quiet: DeletionFreeRange | None = None,
    checkpoint: Callable[[], None] = lambda: None,
) -> None:
    """Advance a review to the end of the backup.

    Args:
        store: The backup location.
        review: The review to update in place. Safe to reuse after an error.
        sizes: Mapping of object names to sizes.
        quiet: A range without deletions, which is skipped if no jobs are missing.
        checkpoint: Called between steps. Can raise an exception to cancel.

    Raises:
        ArchiveError: `archive.store`.
    """
    chains = [chain for chain in layout.group_chains(sizes.items()) if chain.snapshots]
    expected = lease.read_queue_rules(store) if layout.LEASE_FILENAME in sizes else Expectations()
    for before, chain in zip([None, *chains], chains, strict=False):
        if chain.name < review.chain:
            continue
        with closing(
            ChainReviewer(
                store=store, chain=chain, review=review, expected=expected, checkpoint=checkpoint
            )
        ) as reader:
            if chain.name > review.chain:
                if before is not None:
                    reader.read_gap(before)
                elif quiet:  # only the backup process does this, since it reads the whole snapshot
                    reader.read_start()
                review.chain = chain.name
                review.offset = chain.snapshots[0].offset
                review.bases = set()
            if quiet and quiet.chain == chain.name and not (review.losses or review.above_counter):
                review.bases |= quiet.bases
                listed_offset = chain.segments[-1].position.offset if chain.segments else 0
                if quiet.start <= review.offset:
                    review.offset = max(review.offset, min(quiet.end, listed_offset))
            with suppress_codes("archive.key"):  # `status` reports missing encryption keys
                reader.read_stream()
    starts = {chain.name: chain.snapshots[0].offset for chain in chains}
    review.explained = [name for name in review.explained if name in starts]
    review.lost_at_end = {name: lost for name, lost in review.lost_at_end.items() if name in starts}
    review.above_counter = [jobs for jobs in review.above_counter if jobs.is_at_risk]
    review.overwrites = {
        name: [event for event in events if event.offset >= starts[name]]
        for name, events in review.overwrites.items()
        if name in starts
    }
    review.stranded = [
        job for job in review.stranded if job.chain in starts and job.offset >= starts[job.chain]
    ]
    open_losses = []
    for loss in review.losses:
        if loss.chain not in starts or starts[loss.chain] > loss.offset:
            log_loss(loss, "closed, because its restore point was pruned")
        elif _is_open(loss, sizes, expected):
            log_loss(loss, "open")
            open_losses.append(loss)
        elif any(closed.point == loss.position for closed in review.closed):
            continue  # it was found again, since the chain after it is gone
        elif not loss.unknown and (loss.total_jobs or count_missing_jobs(loss)):
            review.closed = [*review.closed, close_loss(loss)][-MAX_CLOSED_LOSSES:]
    review.losses = open_losses
    logger.debug("searched up to offset %d: open_losses=%d", review.offset, len(open_losses))


def close_loss(loss: StreamLoss) -> ClosedLoss:
    """Return how a loss is recorded once it has ended."""
    missing = count_missing_jobs(loss)
    outcome: LossOutcome = "mixed"
    if not missing and not loss.is_partly_accepted:
        outcome = "restored"
    elif missing == loss.total_jobs:
        outcome = "acknowledged"
    is_restart = loss.cause == "restart"
    return ClosedLoss(
        point=loss.position,
        time_ms=Chain(loss.next_chain, (), ()).started_ms if is_restart else loss.time_ms,
        kind=loss.kind,
        jobs=loss.total_jobs,
        outcome=outcome,
        since_ms=loss.time_ms if is_restart else 0,
    )


def _is_open(loss: StreamLoss, sizes: Mapping[str, int], expected: Expectations) -> bool:
    """Drop acknowledged and exempt queues from a loss, and return whether it is still open."""
    if build_acceptance_name(loss.chain, loss.position) in sizes:
        log_loss(loss, "closed, because it was acknowledged")
        return False
    # Earlier versions wrote this marker when the user acknowledged the loss, but also automatically
    # once the key count recovered. So it only counts as an acknowledgement if the count has not
    # recovered.
    has_marker = (
        loss.cause == "restart" and sizes.get(f"{loss.next_chain}/{layout.ACCEPTED_MARKER}") == 0
    )
    if has_marker and is_large_drop(loss.most_keys, loss.keys_before):
        log_loss(loss, "closed, because it was acknowledged with an earlier release")
        return False
    missing = [lost for lost in loss.queues if lost.jobs]
    if loss.queues and not missing:
        log_loss(loss, "closed, because no unfinished job is missing")
    unaccepted = []
    for lost in missing:
        if build_acceptance_name(loss.chain, loss.position, lost.queue) in sizes:
            log_loss(loss, f"acknowledged for {lost.queue}")
        elif expected.allows_deletion(loss.cause, lost.queue):
            log_loss(loss, f"allowed by a per-queue rule for {lost.queue}")
        else:
            unaccepted.append(lost)
    if loss.queues and not unaccepted:
        return False
    for queue in unaccepted:
        queue.counted = {job for job in queue.counted if job[1] in queue.by_timestamp}
    loss.queues = unaccepted
    loss.is_partly_accepted |= len(unaccepted) < len(missing)
    return True
