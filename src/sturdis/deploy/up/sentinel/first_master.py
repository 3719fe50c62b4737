"""How earlier releases chose the first master; `model/aof/election.py` replaces it."""

from collections.abc import Sequence

from msgspec import Struct


class Evidence(Struct, frozen=True):
    """The state of a stopped server's data files."""

    written: float = 0.0
    """When its files were written last, in seconds since 1970."""
    is_empty: bool = True
    """Whether the files contain no keys."""


def choose(found: Sequence[Evidence], known: int | None) -> int:
    """Return the index of the server that should become master.

    An empty server is never chosen if another one has data. The times of files only decide where
    nothing better is known: a replica may rewrite old data.

    Args:
        found: What each server has.
        known: The last master, by the sentinels' records; None: they have none.
    """
    full = [position for position, evidence in enumerate(found) if not evidence.is_empty]
    if known in full or not full:
        return known or 0
    return max(full, key=lambda position: found[position].written)
