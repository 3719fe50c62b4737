"""Unused `doctor` names, kept for backward compatibility."""

from collections.abc import Iterable

from sturdis.model.explanation import Explanation, list_possible_causes

LONGER_LOCKS = (
    "move CPU-bound work to a sandboxed processor, or raise lockDuration above the longest time "
    "without a renewal"
)
CLOSE_WORKERS = "await worker.close() on SIGTERM"


QUEUES_SHOWN = 5
NOTES_SHOWN = 8

REMOVE_MISSING = (
    "if redis.call('exists', KEYS[3]) == 1 then return 0 end "
    "return redis.call('lrem', KEYS[1], 0, ARGV[1]) + redis.call('lrem', KEYS[2], 0, ARGV[1])"
)
REMOVE_SECOND = (
    "local waiting = #redis.call('lpos', KEYS[1], ARGV[1], 'count', 0) "
    "local active = #redis.call('lpos', KEYS[2], ARGV[1], 'count', 0) "
    "local more = math.min(waiting, waiting + active - 1) "
    "return more > 0 and redis.call('lrem', KEYS[1], more, ARGV[1]) or 0"
)
"""Scripts recommended by earlier versions, superseded by `queues repair`."""


def possible(causes: Iterable[str]) -> str:
    """Format a list of equally plausible causes."""
    return Explanation(causes=list_possible_causes(causes)).why
