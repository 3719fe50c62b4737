"""Says how thoroughly each queue was checked, so that a gap never looks like a healthy queue."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import CheckDepth
from sturdis.health.doctor.facts import KeyCheck, ServerActivity
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unavailable
from sturdis.text.units import format_list


def get_check_depths(activity: ServerActivity) -> dict[Queue, CheckDepth]:
    """Return how thoroughly each queue was checked."""
    check = activity.check
    if not isinstance(check, KeyCheck):
        return {queue.queue: "incomplete" for queue in activity.visible_queues}
    depths: dict[Queue, CheckDepth] = dict.fromkeys(check.sampled, "sampled")
    depths.update((queue, "incomplete") for queue in (*check.skipped, *check.displaced))
    for queue in activity.visible_queues:
        is_used = queue.after.events or any(queue.after.counts.values())
        is_unread = queue.history is None or queue.after.active is None
        if queue.has_unread_outcomes or (activity.skipped and is_used and is_unread):
            depths[queue.queue] = "incomplete"
        depths.setdefault(queue.queue, "full")
    return depths


def report_skipped_queues(activity: ServerActivity) -> Iterator[Unavailable]:
    """Yield a gap for the queues whose checks were cut short. `watch` reaches them later."""
    skipped = [*activity.check.skipped] if isinstance(activity.check, KeyCheck) else []
    skipped += (queue.queue for queue in activity.visible_queues if queue.has_unread_outcomes)
    if skipped and not activity.repeats:
        names = format_list([*map(str, dict.fromkeys(skipped))], 3)
        yield Unavailable(
            f"time ran out before the jobs, flows and schedulers of {names} were checked. "
            "To check one queue, pass --queue NAME",
            ("queues.all",),
        )
    if isinstance(activity.check, KeyCheck) and activity.check.displaced and not activity.repeats:
        names = format_list([*map(str, activity.check.displaced)], 3)
        yield Unavailable(
            f"the flows and schedulers of {names} were not checked, because some jobs are stored "
            "under another prefix",
            ("queues.all",),
        )
