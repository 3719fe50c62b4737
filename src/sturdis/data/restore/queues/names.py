"""Matches user-supplied queue names against the queues in a backup."""

from collections.abc import Collection, Iterable, Sequence

from sturdis.data.restore import times
from sturdis.errors import ArchiveError, UsageError
from sturdis.model.bullmq import suggest
from sturdis.model.bullmq.queues import Queue, parse_queue_name
from sturdis.text import units

MAX_QUEUES_SHOWN = 8
"""Maximum number of queues listed in an error message."""


def resolve_queue_names(
    typed: Sequence[str], stored: Iterable[Collection[Queue]], start_ms: int
) -> list[Queue]:
    """Resolve queue names. A name without a prefix matches any prefix, preferring `bull`.

    Args:
        typed: The names entered by the user.
        stored: Batches of backed-up queues. Reading stops once every name is found.
        start_ms: Time of the oldest restore point, for the error message.

    Raises:
        ArchiveError: `archive.moment` if a queue is not in the backup.
        UsageError: `usage` if a name is empty or matches several prefixes.
    """
    known_queues: set[Queue] = set()
    for batch in stored:
        known_queues.update(Queue(queue.prefix, queue.name) for queue in batch)
        if all(_find_matches(name, known_queues) for name in typed):
            break
    return [*dict.fromkeys(_require_single_match(name, known_queues, start_ms) for name in typed)]


def _find_matches(name: str, seen: Collection[Queue]) -> list[Queue]:
    if (exact := parse_queue_name(name)) in seen:
        return [exact]
    return sorted((queue for queue in seen if queue.name == name), key=str)


def _require_single_match(name: str, seen: Collection[Queue], start_ms: int) -> Queue:
    matches = _find_matches(name, seen)
    display_name = units.make_printable(name)
    if len(matches) > 1:
        raise UsageError(
            "usage",
            f"the backup has several queues named {display_name}, so nothing was restored",
            why=f"it contains {units.format_list([*map(str, matches)], MAX_QUEUES_SHOWN)}",
            do=f"include the prefix, as in --queue {matches[0]}",
        )
    if not matches:
        nearest = suggest.find_closest_queue(parse_queue_name(name), seen)
        queue_list = units.format_list(sorted(queue.short_name for queue in seen), MAX_QUEUES_SHOWN)
        raise ArchiveError(
            "archive.moment",
            (
                f"the backup has no queue {display_name} at any time since its "
                "oldest restore point "
                f"({times.format_utc_and_local(start_ms)}), so nothing was restored"
            ),
            why=f"it contains {queue_list or 'no queues'}",
            do=suggest.format_suggestion(nearest)
            if nearest
            else "pass one of those queues, or --all-queues",
        )
    return matches[0]
