"""Decides which release of BullMQ's scripts works on a queue, from its version and its keys.

Ports of BullMQ run the scripts of a release for Node, but write their own version or none: the .NET
port writes `bullmq:1.1.0` and runs those of BullMQ 6.
"""

from collections.abc import Sequence

from msgspec import Struct

KNOWN = (3, 4, 5, 6)
"""Major releases whose scripts were compared with ours."""

FIRST_TO_TELL = {3: 16, 4: 18, 5: 21}
"""Per major release, the first minor release for Node that records its version. A lower one in
a queue is therefore that of a port."""


class Traces(Struct, frozen=True):
    """Keys and fields that reveal which major release of BullMQ has worked on a queue."""

    has_marker: bool = False
    """The sorted set `marker`, since 5."""
    has_priority: bool = False
    """The sorted set `priority`, until 3."""
    has_priority_counter: bool = False
    """The string `pc`, since 4."""
    has_short_fields: bool = False
    """A most recently finished job has the field `atm`, since 5."""
    has_long_fields: bool = False
    """A most recently finished job has the field `attemptsMade`, until 4."""
    has_paused_list: bool = False
    """Jobs are in `paused`, until 5."""
    waits_while_paused: bool = False
    """Jobs of a paused queue are in `wait`, since 6."""


def major_of(version: str) -> int:
    """Return the major release of a version; 0 if BullMQ for Node cannot have written it."""
    major, minor, *_patch = (*version.split("."), "")
    if not major.isdecimal() or int(major) < KNOWN[0]:
        return 0
    return 0 if minor.isdecimal() and int(minor) < FIRST_TO_TELL.get(int(major), 0) else int(major)


def possible_releases(version: str, traces: Traces) -> tuple[int, ...]:
    """Return the major releases that may be working on a queue, the oldest first.

    Args:
        version: What follows `bullmq:` in the queue's `meta`.
        traces: What its keys show.
    """
    recorded = major_of(version)
    is_overruled = recorded in {3, 4} and traces.has_short_fields and not traces.has_long_fields
    if recorded and not is_overruled:
        return (recorded,)
    signs = (
        (traces.has_long_fields, {3, 4}),
        (traces.has_short_fields or traces.has_marker, {5, 6}),
        (traces.has_paused_list, {3, 4, 5}),
        (traces.waits_while_paused, {6}),
        (traces.has_priority, {3}),
        (traces.has_priority_counter, {4, 5, 6}),
    )
    possible = set(KNOWN).intersection(*(releases for is_seen, releases in signs if is_seen))
    return tuple(sorted(possible)) or KNOWN  # several releases have worked on it


def for_jobs(possible: Sequence[int], *, is_paused: bool) -> int:
    """Return the release whose job layout suits all `possible` releases; 0 if none does."""
    if len(possible) == 1:
        return possible[0]
    return 6 if tuple(possible) == (5, 6) and not is_paused else 0


def for_pausing(possible: Sequence[int]) -> int:
    """Return the release whose way of pausing suits all `possible` releases; 0 if none does."""
    return possible[0] if len(possible) == 1 or KNOWN[-1] not in possible else 0
