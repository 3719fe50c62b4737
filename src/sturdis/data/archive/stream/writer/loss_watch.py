"""Scan a running backup for lost jobs in a background thread.

A chain is a snapshot and the replication stream after it. Each search is called a review, and
continues where the last one ended; see data/archive/stream/loss/review.py.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.stores.listing_cache import ListingCache
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import loss_detection, review
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.loss.review import DeletionFreeRange
from sturdis.data.archive.stream.loss.review_state import LossReview
from sturdis.errors import SturdisError

SAVE_INTERVAL_SECONDS = 60.0
"""How often to save the review when only its offset has changed."""

# After a review that took over `SLOW_REVIEW_SECONDS` of CPU, pause `BACKOFF_FACTOR` times as long.
# Each deletion of jobs costs a replay, and some applications delete all day.
SLOW_REVIEW_SECONDS = 2.0
BACKOFF_FACTOR = 3


def compute_backoff_seconds(cpu_seconds: float) -> float:
    """Return how long to pause after a review."""
    return BACKOFF_FACTOR * cpu_seconds if cpu_seconds > SLOW_REVIEW_SECONDS else 0.0


class _StoppedError(Exception):
    """Raised to cancel a review."""


class LossMonitor:
    """Detects data loss in a background thread, because reading snapshots is slow."""

    def __init__(
        self, store: Store, compute_backoff: Callable[[float], float] = compute_backoff_seconds
    ) -> None:
        self._store = store
        self._compute_backoff = compute_backoff
        self._review: LossReview | None = None
        self._quiet = DeletionFreeRange()
        self._reviewed_bases: dict[str, frozenset[bytes]] = {}
        self._paused_until = 0.0
        self._thread: ThreadPoolExecutor | None = None
        self._request: Future[None] | None = None
        self._has_skipped_review = False
        """Whether the last `start_review` call was skipped due to a running review or its backoff.
        """
        self._stop = Event()
        self._saved: tuple[str, list[DetectedLoss]] = ("", [])
        self._saved_offset = 0
        self._saved_at = time.monotonic()
        self._compared_chain = ""
        self._key_losses: list[DetectedLoss] = []
        self.found: list[DetectedLoss] = []
        """Losses not yet acknowledged or restored, as of the last review."""
        self.has_failed = False
        """Whether the last review failed."""

    @property
    def is_healthy(self) -> bool:
        """True if there is no known data loss and the last review did not fail."""
        return not self.has_failed and all(loss.unknown for loss in self.found)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the background thread for `start_review` during the block."""
        self._stop.clear()
        with ThreadPoolExecutor(1, "review") as self._thread:
            try:
                yield
            finally:
                self._stop.set()

    def get_bases(self, chain: str) -> frozenset[bytes] | None:
        """Return a chain's custom-prefix queues, or None until a review has found them."""
        return self._reviewed_bases.get(chain)

    def note(self, stored: DeletionFreeRange, *, may_lose_jobs: bool) -> None:
        """Record a stored segment, so that a review skips it unless it may have lost jobs."""
        if may_lose_jobs:
            stored = replace(stored, start=stored.end)
        elif (self._quiet.chain, self._quiet.end) == (stored.chain, stored.start):
            stored = replace(stored, start=self._quiet.start)
        self._quiet = stored

    def start_review(self, sizes: Mapping[str, int]) -> None:
        """Start reviewing the given objects, unless a review is already running."""
        if self._thread is None or self._stop.is_set():
            return
        is_busy = self._request is not None and not self._request.done()
        self._has_skipped_review = is_busy or self._is_paused(sizes)
        if not self._has_skipped_review:
            self.has_failed |= self._request is not None and self._request.exception() is not None
            self._request = self._thread.submit(self._run_review, sizes)

    def _is_paused(self, sizes: Mapping[str, int]) -> bool:
        """Return whether the backoff applies. It never delays the search for a restart's loss."""
        if self._review is None or time.monotonic() >= self._paused_until:
            return False
        chains = (chain for chain in layout.group_chains(sizes.items()) if chain.snapshots)
        return all(chain.name <= self._review.chain for chain in chains)

    def try_advance(self) -> bool:
        """Advance past segments without deletions, or return False if a review is needed."""
        if self._thread is None or self._stop.is_set():
            return True
        if self._request is not None and not self._request.done():
            return True
        quiet = self._quiet
        current = self._get_review_before(quiet)
        # A loss is resolved when it is restored or acknowledged. Detecting that requires a listing.
        if current is None or not self.is_healthy:
            return False
        if (current.losses or current.above_counter) and quiet.end > current.offset:
            return False
        if not current.losses:
            self._request = self._thread.submit(self._advance_review, current, quiet)
        return True

    def try_follow_up(self, cache: ListingCache) -> bool:
        """Review known losses with a cached listing, or return False if there may be a new loss.

        Raises:
            ArchiveError: `archive.store`.
        """
        if self._get_review_before(self._quiet) is None:
            return False
        cache.followed_prefixes = loss_detection.list_acceptance_prefixes(self.found)
        self.start_review(dict(cache.refresh(self._store).objects))
        return True

    def _get_review_before(self, quiet: DeletionFreeRange) -> LossReview | None:
        """Return the last review if it succeeded, and no jobs were deleted since."""
        current = self._review
        has_crashed = self._request is not None and self._request.exception() is not None
        if current is None or has_crashed or self.has_failed or self._has_skipped_review:
            return None
        is_continued = quiet.chain == current.chain and quiet.start <= current.offset
        return current if is_continued or not quiet.chain else None

    def _advance_review(self, current: LossReview, quiet: DeletionFreeRange) -> None:
        current.offset = max(current.offset, quiet.end)
        current.bases |= quiet.bases
        with suppress(SturdisError):
            self._save(current, [])

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise _StoppedError

    def _run_review(self, sizes: Mapping[str, int]) -> None:
        started_at = time.thread_time()
        try:
            current = self._review = self._review or review.load(self._store, sizes)
            review.update(
                self._store,
                review=current,
                sizes=sizes,
                quiet=self._quiet,
                checkpoint=self._checkpoint,
            )
            self._reviewed_bases = {current.chain: frozenset(current.bases)}
            job_losses = [loss_detection.summarize_job_loss(loss) for loss in current.losses]
            self._compare_keys(current, sizes)
        except _StoppedError:
            return
        except SturdisError:
            self.has_failed = True
            return
        with suppress(SturdisError):  # the saved review is only a cache, and saving is retried
            self._save(current, job_losses)
        cpu_seconds = time.thread_time() - started_at
        self._paused_until = time.monotonic() + self._compute_backoff(cpu_seconds)
        self.found = [*self._key_losses, *job_losses]
        self.has_failed = False

    def _compare_keys(self, current: LossReview, sizes: Mapping[str, int]) -> None:
        """Check each new chain for a drop in key count, and recheck while any drop persists."""
        if self._key_losses or self._compared_chain != current.chain:
            chains = layout.group_chains(sizes.items())
            key_losses = list(
                loss_detection.find_key_count_drops(self._store, chains, current.explained)
            )
            for recovered in (loss for loss in self._key_losses if loss not in key_losses):
                if any(chain.name == recovered.chain for chain in chains):
                    loss_detection.record_recovery(self._store, recovered)
            self._key_losses, self._compared_chain = key_losses, current.chain

    def _save(self, current: LossReview, job_losses: list[DetectedLoss]) -> None:
        if not self._saved[0] and not (
            job_losses or current.explained or current.above_counter
        ):  # nothing worth caching yet
            self._saved = (current.chain, [])
            self._saved_offset = 0
        is_due = time.monotonic() - self._saved_at >= SAVE_INTERVAL_SECONDS
        if (current.chain, job_losses) != self._saved or (
            is_due and current.offset != self._saved_offset
        ):
            review.save(self._store, current)
            self._saved, self._saved_offset = (current.chain, job_losses), current.offset
            self._saved_at = time.monotonic()
