"""Pauses the queues whose restored jobs may have run, so that somebody can look first."""

from collections.abc import Sequence

from sturdis.bullmq.queues import Pause
from sturdis.jobs import pausing, releases
from sturdis.queues import log
from sturdis.recover.outcomes import Options, Outcome
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters

PAUSE_REASON = f"{pausing.BY_RESTORE}a backup; some jobs may have run already"

PAUSE_WITH_LIST = pausing.KEEPS_WAITING - 1
"""The version to pause as when the real one is unknown: it uses the `paused` list.

BullMQ 6 also resumes jobs from that list, while earlier versions would overwrite jobs in `wait`.
"""


def plan(
    masters: Masters, outcome: Outcome, options: Options, *, has_priorities: bool = False
) -> None:
    """Set `pause_as` if a queue is to be paused.

    Raises:
        UsageError: `usage`: its waiting jobs have priorities, and its release is not known.
    """
    if not (outcome.jobs["unknown"] if options.pause is None else options.pause):
        return
    queue = outcome.queue
    with queues.selected(link := masters.link_of(queue), queue.db):
        snapshots = queues.look(link, [queue])
        live_major = (
            releases.release_for_pausing(link, queue) if snapshots and snapshots[0].major else 0
        )
    major = options.release or live_major or outcome.major
    if not major and has_priorities:
        raise releases.unknown_release(queue, "each keeps the order of priorities elsewhere")
    outcome.pause_as = major or PAUSE_WITH_LIST


def pause(link: Link, outcomes: Sequence[Outcome]) -> None:
    """Pause the queues that need it, even if they are gone; errors as for `pausing.pause`."""
    note = Pause(log.who(), PAUSE_REASON, log.now())
    with Masters(link) as masters:
        for outcome in outcomes:
            if outcome.pause_as:
                master = masters.link_of(outcome.queue)
                with queues.selected(master, outcome.queue.db):
                    pausing.pause(master, outcome.queue, outcome.pause_as, note)
