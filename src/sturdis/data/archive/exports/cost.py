"""Estimate the Redis commands and storage requests used in export mode."""

from sturdis.access.bullmq.waiting import BLOCK_MS
from sturdis.data.archive.cost import Cost, Estimate, Requests
from sturdis.data.archive.exports.journal.change_poller import COUNT_SECONDS
from sturdis.data.archive.exports.journal.recorder import BILLED, USUAL, Pace
from sturdis.data.archive.exports.journal.segments import HEARTBEAT_SECONDS
from sturdis.data.archive.exports.journal.uploader import SEGMENT_SECONDS
from sturdis.data.archive.exports.records import QueueState, Record

DAY_MS = 86_400_000

OF_EACH_MASTER = 14
"""Commands per master and export: connect, check the server, scan for new queues."""

OF_IDLE_QUEUE, OF_BUSY_QUEUE = 7, 75
"""Commands per export for an unchanged queue, and for a changed one without its jobs."""

OF_CHANGED_JOB = 3

OF_NEW_JOB = 2
"""Commands that the journal sends per new job, unless the job finishes before it is read."""

OF_READ, OF_LOOK, OF_COUNT = 3, 3, 6
"""Commands per read of the event streams, per poll of a busy master, and per queue count."""

OF_READ_QUEUE, OF_LOOKED_QUEUE = 3, 2
"""Commands per read for each busy queue, and per poll for each queue of a busy master."""

PER_EXPORT = Requests(uploads=2, listings=2, reads=5)
"""Storage requests per export, excluding change log segments."""


def estimate(full: Record) -> Estimate:
    """Estimate the commands and requests per day from the record of a full export."""
    exports, pace = DAY_MS / max(1, full.next_ms - full.time_ms), _pace(full)
    idle = DAY_MS / 1000 / max(HEARTBEAT_SECONDS, pace.look_seconds)
    busy = DAY_MS / 1000 / max(SEGMENT_SECONDS, pace.read_seconds) if full.is_journaled else idle
    has_bull = bool(_of_bull(full))  # Bull queues need one extra change log listing

    def count_requests(segments: float, *, is_cached: bool) -> Requests:
        return Requests(
            uploads=PER_EXPORT.uploads * exports + segments,
            listings=(PER_EXPORT.listings + has_bull) * exports,
            reads=PER_EXPORT.reads * exports + (0 if is_cached else segments),
            deletions=segments,
        )

    return Estimate(
        commands=of_a_day(full),
        idle=count_requests(idle, is_cached=True),
        steady=count_requests(busy, is_cached=True),
        busy=count_requests(busy, is_cached=False),  # large segments overflow the uploader's cache
    )


def of_a_day(full: Record) -> Cost:
    """Estimate the commands per day from the record of a full export."""
    exports = DAY_MS / max(1, full.next_ms - full.time_ms)
    full_exports = min(exports, DAY_MS / full.full_every_ms) if full.full_every_ms else exports
    bull_queues = [] if full.is_journaled else _of_bull(full)  # always read
    fixed = OF_EACH_MASTER * full.masters + OF_BUSY_QUEUE * len(bull_queues)
    fixed += OF_CHANGED_JOB * sum(state.jobs for state in bull_queues)

    journal = _of_journal(full)

    def total(per_queue: int, job_commands: float, journal_commands: int) -> float:
        incremental = fixed + per_queue * (len(full.queues) - len(bull_queues)) + job_commands
        per_export = min(full.commands, incremental)
        return (
            full_exports * full.commands + (exports - full_exports) * per_export + journal_commands
        )

    # Keys and IDs are listed in batches of several thousand.
    return Cost.from_estimates(
        total(OF_IDLE_QUEUE, full.jobs / 10_000, journal.idle),
        total(OF_BUSY_QUEUE, full.jobs / 1_000, journal.busy),
    )


def _of_bull(record: Record) -> list[QueueState]:
    return [state for state in record.queues if not state.progress.last_event]


def _pace(record: Record) -> Pace:
    return BILLED if record.journal_ms > USUAL.window_ms else USUAL


def _of_journal(record: Record) -> Cost:
    if not record.is_journaled:
        return Cost(0, 0)
    pace, day = _pace(record), DAY_MS / 1000
    polls = record.masters * day / pace.look_seconds
    counts = len(record.queues) * day / max(COUNT_SECONDS, pace.look_seconds)
    per_read = OF_READ * record.masters + OF_READ_QUEUE * len(record.queues)
    poll_commands = OF_LOOK * polls + OF_LOOKED_QUEUE * len(record.queues) * day / pace.look_seconds
    busy = per_read * day / pace.read_seconds + poll_commands + OF_COUNT * counts
    # With Bull, each poll also checks the subscription and the memory available for its messages.
    idle = polls * (3 if _of_bull(record) else 1) + record.masters * DAY_MS / BLOCK_MS
    return Cost(round(idle), round(busy))
