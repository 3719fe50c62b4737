"""Suggests an existing queue for a mistyped queue name."""

from collections.abc import Iterable
from difflib import SequenceMatcher

from sturdis.model.bullmq.queues import Queue
from sturdis.text.units import make_printable

MIN_SIMILARITY = 0.7
"""The minimum `SequenceMatcher` ratio for a suggestion; it allows one wrong letter in four."""


def find_closest_queue(wanted: Queue, existing: Iterable[Queue]) -> Queue | None:
    """Return the queue with the most similar name, under any prefix and in any database."""

    def rank(queue: Queue) -> tuple[float, bool, float]:
        similarity = max(
            _compute_similarity(wanted.name, queue.name), float(wanted.name == queue.base)
        )
        return similarity, queue.db == wanted.db, _compute_similarity(wanted.prefix, queue.prefix)

    best = max((queue for queue in existing if queue != wanted), key=rank, default=None)
    return best if best and rank(best)[0] >= MIN_SIMILARITY else None


def _compute_similarity(requested: str, candidate: str) -> float:
    """Return a similarity score from 0 to 1, mostly ignoring case and hash tag braces."""
    first, second = (name.casefold().strip("{}") for name in (requested, candidate))
    return 1.0 if requested == candidate else 0.99 * SequenceMatcher(None, first, second).ratio()


def format_suggestion(queue: Queue) -> str:
    """Format a "did you mean" hint, with address advice if the queue is in another database."""
    name = make_printable(queue.name if queue.prefix == "bull" else queue.base)
    if queue.db is None:
        return f"did you mean {name}?"
    return f"did you mean {name} in database {queue.db} (add /{queue.db} to the URL)?"
