"""Determines which failed checks indicate a risk of losing acknowledged jobs."""

from sturdis.model import replies
from sturdis.model.facts import RestartTestResult, ServerFacts

_DATA_LOSS_CHECK_IDS = frozenset(
    {
        "persistence.appendfsync",
        "persistence.appendonly",
        "persistence.folder",
        "persistence.loaded",
        "sentinel.master",
    }
)


def implies_loss(check: str, facts: ServerFacts) -> bool:
    """Return whether a failed check implies data loss rather than just an outage."""
    if check == "persistence.restart":  # it also fails if the restart is refused
        return isinstance(facts.restarted, RestartTestResult)
    if check == "memory.policy":
        # Nothing is evicted without a limit, and volatile-* policies evict locks but not jobs.
        info = facts.info_or_empty
        is_limited = replies.get_int_field(info, "maxmemory") > 0
        return is_limited and info.get("maxmemory_policy", "").startswith("allkeys-")
    return check in _DATA_LOSS_CHECK_IDS
