"""Estimate the Redis commands and storage requests used in export mode."""

from sturdis.access.bullmq.waiting import BLOCK_MS
from sturdis.data.archive.exports.journal.change_poller import COUNT_INTERVAL_SECONDS
from sturdis.data.archive.exports.journal.recorder import (
    DEFAULT_INTERVALS,
    METERED_INTERVALS,
    PollIntervals,
)
from sturdis.data.archive.exports.journal.segments import HEARTBEAT_SECONDS
from sturdis.data.archive.exports.journal.uploader import SEGMENT_SECONDS
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord
from sturdis.data.archive.stream.cost import (
    TOKEN_READS_PER_DAY,
    BackupLoadEstimate,
    DailyCount,
    StorageRequestCounts,
)

DAY_MS = 86_400_000

COMMANDS_PER_MASTER = 14
"""Commands sent to each master per export to connect, check it and scan for new queues."""

# Commands per export for an unchanged queue and for a changed queue (excluding its jobs).
COMMANDS_PER_IDLE_QUEUE = 7
COMMANDS_PER_BUSY_QUEUE = 75

COMMANDS_PER_CHANGED_JOB = 3

COMMANDS_PER_NEW_JOB = 2
"""Commands that the journal sends per new job, unless the job finishes before it is read."""

# Commands per read of the event streams, per poll of a busy master, and per queue count.
COMMANDS_PER_READ = 3
COMMANDS_PER_POLL = 3
COMMANDS_PER_COUNT = 6

# Commands per read for each busy queue, and per poll for each queue of a busy, untracked master.
COMMANDS_PER_QUEUE_READ = 3
COMMANDS_PER_QUEUE_POLL = 3

REQUESTS_PER_EXPORT = StorageRequestCounts(uploads=3, listings=3, reads=5)
"""Storage requests per export, excluding change log segments."""


def estimate(full: ExportRecord) -> BackupLoadEstimate:
    """Estimate daily commands and storage requests from a full export's metadata."""
    exports = DAY_MS / max(1, full.next_ms - full.time_ms)
    pace = _get_polling_pace(full)
    idle = DAY_MS / 1000 / max(HEARTBEAT_SECONDS, pace.look_seconds)
    busy = DAY_MS / 1000 / max(SEGMENT_SECONDS, pace.read_seconds) if full.is_journaled else idle
    has_bull = bool(list_bull_queues(full))  # Bull queues need one extra change log listing

    def count_requests(segments: float, *, is_cached: bool) -> StorageRequestCounts:
        return StorageRequestCounts(
            uploads=REQUESTS_PER_EXPORT.uploads * exports + segments,
            listings=(REQUESTS_PER_EXPORT.listings + has_bull) * exports,
            reads=TOKEN_READS_PER_DAY
            + REQUESTS_PER_EXPORT.reads * exports
            + (0 if is_cached else 2 * segments),
            deletions=segments,
        )

    return BackupLoadEstimate(
        commands=estimate_daily_commands(full),
        idle=count_requests(idle, is_cached=True),
        steady=count_requests(busy, is_cached=True),
        busy=count_requests(busy, is_cached=False),  # large segments overflow the uploader's cache
    )


def estimate_daily_commands(full: ExportRecord) -> DailyCount:
    """Estimate the daily command count from a full export's metadata."""
    exports = DAY_MS / max(1, full.next_ms - full.time_ms)
    full_exports = min(exports, DAY_MS / full.full_every_ms) if full.full_every_ms else exports
    bull_queues = [] if full.is_journaled else list_bull_queues(full)  # always read
    fixed = COMMANDS_PER_MASTER * full.masters + COMMANDS_PER_BUSY_QUEUE * len(bull_queues)
    fixed += COMMANDS_PER_CHANGED_JOB * sum(state.jobs for state in bull_queues)

    journal = _estimate_journal_commands(full)

    def total(per_queue: int, job_commands: float, journal_commands: int) -> float:
        incremental = fixed + per_queue * (len(full.queues) - len(bull_queues)) + job_commands
        per_export = min(full.commands, incremental)
        return (
            full_exports * full.commands + (exports - full_exports) * per_export + journal_commands
        )

    # Keys and IDs are listed in batches of several thousand.
    return DailyCount.from_estimates(
        total(COMMANDS_PER_IDLE_QUEUE, full.jobs / 10_000, journal.idle),
        total(COMMANDS_PER_BUSY_QUEUE, full.jobs / 1_000, journal.busy),
    )


def list_bull_queues(record: ExportRecord) -> list[ExportQueueState]:
    """Return the queues without an event stream."""
    return [state for state in record.queues if not state.progress.last_event]


def _get_polling_pace(record: ExportRecord) -> PollIntervals:
    return (
        METERED_INTERVALS if record.journal_ms > DEFAULT_INTERVALS.window_ms else DEFAULT_INTERVALS
    )


def _estimate_journal_commands(record: ExportRecord) -> DailyCount:
    if not record.is_journaled:
        return DailyCount(0, 0)
    pace = _get_polling_pace(record)
    day = DAY_MS / 1000
    polls = record.masters * day / pace.look_seconds
    counts = len(record.queues) * day / max(COUNT_INTERVAL_SECONDS, pace.look_seconds)
    per_read = COMMANDS_PER_READ * record.masters + COMMANDS_PER_QUEUE_READ * len(record.queues)
    poll_commands = COMMANDS_PER_POLL * polls
    if not record.tracking:
        poll_commands += COMMANDS_PER_QUEUE_POLL * len(record.queues) * day / pace.look_seconds
    busy = per_read * day / pace.read_seconds + poll_commands + COMMANDS_PER_COUNT * counts
    # With Bull and without tracking, each poll also checks the subscription.
    has_untracked_bull = list_bull_queues(record) and not record.tracking
    idle = polls * (2 if has_untracked_bull else 1) + record.masters * DAY_MS / BLOCK_MS
    return DailyCount(round(idle), round(busy))
