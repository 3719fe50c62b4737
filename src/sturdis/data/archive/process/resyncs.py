"""Decides when the backup may ask for another full resync, which makes the server fork.

Repeated resyncs back off. A restarted server is resynced at once, unless the last snapshot was
never stored, because then the fork may be what crashed it.
"""

from collections.abc import Mapping

from msgspec import Struct

from sturdis.model import replies

FIRST_DELAY_SECONDS = 5.0
DELAY_FACTOR = 3

MAX_DELAY_STEPS = 5
"""The delay stops growing at 405s, which is about as often as a stock server saves by itself."""

STABLE_MS = 15 * 60_000
"""The backoff starts over after this long without a resync."""


class ResyncHistory(Struct, frozen=True):
    """The latest full resyncs. Stored in the lease, so that a crash loop backs off too."""

    count: int = 0
    requested_ms: int = 0
    replication_id: str = ""
    """The ID of the last snapshot, or empty if it was not stored."""
    rejected_bytes: int = 0
    """The compressed size at which the backup location rejected the last snapshot."""
    used_memory: int = 0
    """The server's memory use at the time of the last request."""


def needs_full_resync(info: Mapping[str, str], history: str, offset: int) -> bool:
    """Return whether INFO shows that the server would answer this PSYNC with a snapshot."""
    is_ready = info.get("loading", "0") == "0" and info.get("master_link_status", "up") == "up"
    if not is_ready or "repl_backlog_active" not in info:
        return False
    is_inherited = history == info.get("master_replid2") and offset < replies.get_int_field(
        info, "second_repl_offset"
    )
    is_in_backlog = info["repl_backlog_active"] == "1" and offset + 1 >= replies.get_int_field(
        info, "repl_backlog_first_byte_offset"
    )
    return not (is_in_backlog and (is_inherited or history == info.get("master_replid")))


def count_repeats(last: ResyncHistory, info: Mapping[str, str], now_ms: int) -> int:
    """Return how many earlier resyncs count against the next one."""
    has_restarted = last.replication_id not in ("", info.get("master_replid", last.replication_id))
    is_recent = abs(now_ms - last.requested_ms) < STABLE_MS
    return last.count if is_recent and not has_restarted else 0


def compute_delay(
    last: ResyncHistory, info: Mapping[str, str], now_ms: int, first_delay: float
) -> float:
    """Return the seconds until the next full resync is allowed."""
    if not (repeats := count_repeats(last, info, now_ms)):
        return 0.0
    delay: float = first_delay * DELAY_FACTOR ** (min(repeats, MAX_DELAY_STEPS) - 1)
    # Another machine's clock may be ahead.
    return max(0.0, delay - abs(now_ms - last.requested_ms) / 1000)


def add_request(last: ResyncHistory, info: Mapping[str, str], now_ms: int) -> ResyncHistory:
    """Return the history after another request for a snapshot."""
    return ResyncHistory(
        count=count_repeats(last, info, now_ms) + 1,
        requested_ms=now_ms,
        used_memory=replies.get_int_field(info, "used_memory"),
    )


def estimate_required_bytes(last: ResyncHistory, info: Mapping[str, str]) -> int:
    """Return a size that the location must accept before another snapshot is worth a fork."""
    used_memory = replies.get_int_field(info, "used_memory")
    has_shrunk = used_memory < 0.9 * last.used_memory
    return 0 if has_shrunk else last.rejected_bytes
