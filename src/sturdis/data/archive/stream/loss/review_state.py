"""The result of the search for lost jobs, which review.py stores and updates."""

from msgspec import Struct

from sturdis.data.archive.records.losses import (
    LostQueue,
    QuietLoss,
    StoppedScheduler,
    StreamLoss,
)
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.loss.overwrites import JobsAboveCounter, StrandedJob
from sturdis.model import formats
from sturdis.model.closed_losses import ClosedLoss
from sturdis.text.logs import Logger

logger = Logger(__name__)


class LossReview(Struct):
    """Unresolved losses and scan progress, as stored in `layout.LOST_JOBS_FILENAME`."""

    format: int = formats.FIRST_VERSION
    chain: str = ""
    offset: int = 0
    """Replication offset that the scan has reached."""
    losses: list[StreamLoss] = []
    """Losses that have not been restored or acknowledged, oldest first."""
    explained: list[str] = []
    """Chains whose drop in key count is explained: most keys were jobs, or have expired."""
    bases: set[bytes] = set()
    """Queues with a prefix other than `bull` found in `chain` so far."""
    of_failed_jobs: list[QuietLoss] = []
    """Recent flushes and gaps that removed failed jobs but no unfinished ones."""
    above_counter: list[JobsAboveCounter] = []
    """While any jobs can be overwritten, no part of the stream is skipped."""
    overwrites: dict[str, list[DeletionEvent]] = {}
    """For each chain, where overwrites began. A search for deletions cannot find them."""
    closed: list[ClosedLoss] = []
    """The latest losses that have ended. See `StreamLoss.kind` for their `kind`."""
    stranded: list[StrandedJob] = []
    """A restore needs this list, since their deletion looks like normal processing."""
    lost_at_end: dict[str, list[LostQueue]] = {}
    """For the latest chains, the jobs that were missing at their end. A snapshot can have them."""
    stopped_schedulers: list[StoppedScheduler] = []
    """The latest schedulers that have stopped in a gap. Only the server shows if they still are."""


def count_missing_jobs(loss: StreamLoss) -> int:
    """Return the number of a loss's jobs that have not been restored."""
    return sum(lost.jobs for lost in loss.queues)


def log_loss(loss: StreamLoss, decision: str) -> None:
    """Write a decision about a loss to the debug log."""
    if not logger.is_enabled:
        return
    missing = {str(lost.queue): lost.jobs for lost in loss.queues}
    logger.debug("%s at offset %d, missing jobs %s: %s", loss.cause, loss.offset, missing, decision)
