"""Legacy selection of the initial master, superseded by `model/aof/election.py`."""

from collections.abc import Sequence

from msgspec import Struct


class Evidence(Struct, frozen=True):
    """The state of a stopped server's data files."""

    written: float = 0.0
    """The last modification time of the files, as a Unix timestamp."""
    is_empty: bool = True
    """Whether the files contain no keys."""


def choose(found: Sequence[Evidence], known: int | None) -> int:
    """Return the index of the server that should become master.

    An empty server is never chosen if another has data. Modification times are only a last resort,
    because a replica may rewrite old data.

    Args:
        found: What each server has.
        known: The last master, by the sentinels' records; None: they have none.
    """
    non_empty = [index for index, evidence in enumerate(found) if not evidence.is_empty]
    if known in non_empty or not non_empty:
        return known or 0
    return max(non_empty, key=lambda index: found[index].written)
