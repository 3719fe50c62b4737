"""Pauses restored queues that were paused before, or whose jobs may have already run."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.access.bullmq import events, history, pausing, queues, version_detection
from sturdis.access.bullmq.export_format import QueueLine
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link
from sturdis.access.redis.masters import Masters
from sturdis.data.restore.queues.outcomes import Options, Outcome
from sturdis.model.bullmq.queues import Pause, Queue
from sturdis.queues import log

PAUSE_REASON = f"{pausing.BY_RESTORE}a backup; some jobs may have run already"

PAUSE_WITH_LIST = pausing.KEEPS_WAITING - 1
"""The BullMQ major version (5) whose pause format is used if a queue's version is unknown.

It moves waiting jobs to the `paused` list, from which BullMQ 6 can resume too. Leaving them in
`wait`, as BullMQ 6 does, is unsafe: an earlier release could overwrite that list when it resumes.
"""


def plan(
    masters: Masters, outcome: Outcome, options: Options, *, has_priorities: bool = False
) -> None:
    """Decide whether and how to pause a restored queue, without changing the server.

    If `options.pause` is None, the queue is paused only if a job may have already run. Sets
    `outcome.pause_as` to the BullMQ major version whose pause format to use.

    Raises:
        UsageError: `usage`: its waiting jobs have priorities, and its release is not known.
    """
    if not (outcome.jobs["unknown"] if options.pause is None else options.pause):
        return
    queue = outcome.queue
    with keyspace.selected(link := masters.get_connection(queue), queue.db):
        snapshots = queues.look(link, [queue])
        live_major = (
            version_detection.release_for_pausing(link, queue)
            if snapshots and snapshots[0].major
            else 0
        )
    major = options.release or live_major or outcome.major
    if not major and has_priorities:
        raise version_detection.unknown_release(
            queue, "each version stores the order of prioritized jobs differently"
        )
    outcome.pause_as = major or PAUSE_WITH_LIST


def pause(link: Link, outcomes: Sequence[Outcome]) -> None:
    """Pause the queues marked for pausing, even if they no longer exist.

    Raises the same errors as `pausing.pause`.
    """
    note = Pause(log.who(), PAUSE_REASON, log.now())
    with Masters(link) as masters:
        for outcome in outcomes:
            if outcome.pause_as:
                master = masters.get_connection(outcome.queue)
                with keyspace.selected(master, outcome.queue.db):
                    pausing.pause(master, outcome.queue, outcome.pause_as, note)


def enforce_lost_pause(link: Link, queue: Queue, line: QueueLine, lost_ms: int) -> QueueLine:
    """Mark a queue to be paused again on restore if its paused state was lost.

    A restore of a plain export assumes that a running queue was resumed, unless its ID counter is
    behind. After a loss, the counter may have caught up, or never have fallen.
    """
    if not line.is_paused:
        return line
    with keyspace.selected(link, queue.db):
        # An earlier restore already paused the queue, so it was resumed deliberately.
        if history.has_file(link, queue, line.file):
            return line
        later_events = events.read(link, queue, f"{lost_ms}-0", events.last_id(link, queue))
        was_resumed = any(event.kind == "resumed" for event in later_events)
    return line if was_resumed else replace(line, must_pause=True)
