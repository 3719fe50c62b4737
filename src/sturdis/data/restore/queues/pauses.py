"""Pauses restored queues that were paused before, or whose jobs may have already run."""

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import events, history, pausing, queues, restore_file, version_detection
from sturdis.access.bullmq.export_format import JobLine, QueueLine
from sturdis.access.local import clock
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.ledger import rollbacks
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.queues import PauseRecord, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.queues import log

PAUSE_REASON = f"{pausing.RESTORE_REASON_PREFIX}a backup; some jobs may have run already"

FOREIGN_PAUSE_REASON = (
    f"{pausing.RESTORE_REASON_PREFIX}a backup; the jobs may belong to another deployment"
)

OBLITERATE_PAUSE_REASON = (
    f"{pausing.RESTORE_REASON_PREFIX}a backup; it was paused when it was obliterated"
)

MAX_NOTICE_DELAY_MS = 15 * 60_000

DEFAULT_PAUSE_VERSION = pausing.IN_PLACE_PAUSE_VERSION - 1
"""BullMQ major version (5) to assume when pausing a queue of unknown version.

It moves waiting jobs to the `paused` list, from which BullMQ 6 can resume too. Leaving them in
`wait`, as BullMQ 6 does, is unsafe: an earlier release could overwrite that list when it resumes.
"""


def plan_pause(
    masters: Masters,
    outcome: QueueRestoreOutcome,
    options: QueueRestoreOptions,
    *,
    has_priorities: bool = False,
) -> None:
    """Decide whether and how to pause a restored queue, without changing the server.

    If `options.pause` is None, the queue is paused only if a job may have already run. Sets
    `outcome.pause_as` to the BullMQ major version whose pause format to use.

    Raises:
        UsageError: `usage` if waiting jobs have priorities and the BullMQ version is
            unknown.
    """
    if not outcome.needs_pause(options):
        return
    queue = outcome.queue
    with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
        snapshots = queues.snapshot_queues(conn, [queue])
        live_major = (
            version_detection.detect_pause_version(conn, queue)
            if snapshots and snapshots[0].major
            else 0
        )
    major = options.release or live_major or outcome.major
    if not major and has_priorities:
        raise version_detection.unknown_version_error(
            queue, "each version stores the order of prioritized jobs differently"
        )
    outcome.pause_as = major or DEFAULT_PAUSE_VERSION
    outcome.pause_reason = PAUSE_REASON
    if outcome.may_be_foreign(options):
        outcome.pause_reason = FOREIGN_PAUSE_REASON
    elif outcome.has_obliterate_pause and not outcome.jobs["unknown"]:
        outcome.pause_reason = OBLITERATE_PAUSE_REASON


def exempt_n8n(
    outcomes: Sequence[QueueRestoreOutcome], options: QueueRestoreOptions, path: Path
) -> None:
    """Find n8n's queues by their jobs in a file, and cancel a pause that nobody asked for."""
    undecided = {
        outcome.queue.base: outcome
        for outcome in outcomes
        if outcome.pause_as and n8n.is_queue_name(outcome.queue.name)
    }
    for _offset, line in restore_file.iter_queue_lines(path) if undecided else ():
        outcome = undecided.get(restore_file.get_line_queue(line).base)
        if outcome and isinstance(line, JobLine):
            outcome.is_n8n = n8n.is_job(to_bytes(line.fields.get("data", "")))
            if outcome.is_n8n and options.pause is None:
                outcome.pause_as = 0
            del undecided[outcome.queue.base]
        if not undecided:
            return


def pause_queues(conn: RedisConnection, outcomes: Sequence[QueueRestoreOutcome]) -> None:
    """Pause the queues marked for pausing, even if they no longer exist.

    Raises the same errors as `pausing.pause`.
    """
    with Masters(conn) as masters:
        for outcome in outcomes:
            if outcome.pause_as:
                note = PauseRecord(
                    log.get_username(),
                    outcome.pause_reason,
                    log.format_current_time(),
                    by_restore=True,
                )
                master = masters.get_connection(outcome.queue)
                with keyspace.using_database(master, outcome.queue.db):
                    pausing.pause(master, outcome.queue, outcome.pause_as, note)


def find_resumed_bull_queues(
    masters: Masters, outcomes: Sequence[QueueRestoreOutcome]
) -> list[Queue]:
    """Return the Bull queues that have lost a restore's pause, which `empty()` deletes."""
    reads = {
        outcome.queue: [("EXISTS", outcome.queue.key("meta-paused"))]
        for outcome in outcomes
        if outcome.pause_as == version_detection.LEGACY_BULL_VERSION
    }
    return [queue for queue, replies in masters.execute_per_queue(reads).items() if replies == [0]]


def take_over_pause(outcome: QueueRestoreOutcome, line: QueueLine) -> QueueLine:
    """Replace a pause that an obliterate may have caused with one that is the restore's own."""
    outcome.has_obliterate_pause = True
    settings = {name: value for name, value in line.settings.items() if name != "paused"}
    return replace(line, settings=settings, is_paused=False)


def enforce_lost_pause(
    conn: RedisConnection, queue: Queue, line: QueueLine, lost_ms: int
) -> QueueLine:
    """Mark a queue to be paused again on restore if its paused state was lost.

    Restoring a plain export assumes that a running queue was deliberately resumed, unless its ID
    counter is behind. After a loss, the counter may have caught up or may never have been reset.
    """
    if not line.is_paused:
        return line
    with keyspace.using_database(conn, queue.db):
        # An earlier restore already paused the queue, so it was resumed deliberately.
        if history.is_file_restored(conn, queue, line.file):
            return line
        # A restart is only noticed later, and the queue can be resumed before that.
        info = client.info(conn, "server")
        started_ms = rollbacks.find_start_ms(info, clock.now_ms()) if isinstance(info, dict) else 0
        if started_ms and lost_ms - started_ms < MAX_NOTICE_DELAY_MS:
            lost_ms = min(lost_ms, started_ms - rollbacks.UPTIME_ERROR_MS)
        later_events = events.read(conn, queue, f"{lost_ms}-0", events.read_last_id(conn, queue))
        kinds = [event.kind for event in later_events if event.kind in ("paused", "resumed")]
    was_resumed = kinds[-1:] == ["resumed"]
    return replace(line, is_paused=not was_resumed, must_pause=not was_resumed)
