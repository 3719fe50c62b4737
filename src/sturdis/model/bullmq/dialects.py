"""Infers which BullMQ version's scripts a queue uses, from its recorded version and keys.

BullMQ ports use the Node.js scripts but record their own version, if any. For example, the .NET
port records `bullmq:1.1.0` but uses the BullMQ 6 scripts.
"""

from collections.abc import Sequence

from msgspec import Struct

KNOWN_MAJOR_VERSIONS = (3, 4, 5, 6)
"""Major versions whose Lua scripts have been compared with ours."""

FIRST_VERSIONED_MINOR = {3: 16, 4: 18, 5: 21}
"""For each major version, the first Node minor version that records itself in the queue.

A lower recorded version must therefore come from a port."""

FIRST_RELEASES = {
    # Prioritized jobs are in their own sorted set, and not in the wait list.
    "prioritized_set": (4, 0, 0),
    # Idle workers block on the `marker` key.
    "marker_key": (5, 0, 0),
    # `failParentOnFailure` enqueues the parent with a `defa` field, and a worker then fails it.
    "deferred_failure": (5, 49, 2),
    # Retrying a child makes its parent wait for it again.
    "retry_relinks_child": (5, 58, 2),
    # That includes a child whose failure the parent has ignored.
    "retry_relinks_ignored_child": (5, 79, 2),
    # A paused queue keeps its jobs in `wait`.
    "pause_in_place": (6, 0, 0),
    # A retried job keeps its priority.
    "retry_keeps_priority": (6, 3, 15),
}
"""The differences between BullMQ versions that our scripts follow. Bull has none of these."""


class VersionHints(Struct, frozen=True):
    """Keys and fields that indicate which major BullMQ version has used a queue."""

    has_marker: bool = False
    """Whether the `marker` sorted set exists (BullMQ 5 and later)."""
    has_priority: bool = False
    """Whether the `priority` sorted set exists (BullMQ 3 and earlier)."""
    has_priority_counter: bool = False
    """Whether the `pc` counter exists (BullMQ 4 and later)."""
    has_short_fields: bool = False
    """Whether a recently finished job has the `atm` field (BullMQ 5 and later)."""
    has_long_fields: bool = False
    """Whether a recently finished job has the `attemptsMade` field (BullMQ 4 and earlier)."""
    has_paused_list: bool = False
    """Whether the `paused` list has jobs (BullMQ 5 and earlier)."""
    waits_while_paused: bool = False
    """Whether a paused queue keeps its jobs in `wait` (BullMQ 6 and later)."""


def has_behavior(major: int, behavior: str) -> bool:
    """Return whether every release of a major version has a behavior. 0 stands for the newest."""
    return not major or (major, 0, 0) >= FIRST_RELEASES[behavior]


def parse_major_version(version: str) -> int:
    """Return the major version, or 0 if it cannot have come from BullMQ for Node.js."""
    major, minor, *_patch = (*version.split("."), "")
    if not major.isdecimal() or int(major) < KNOWN_MAJOR_VERSIONS[0]:
        return 0
    return (
        0
        if minor.isdecimal() and int(minor) < FIRST_VERSIONED_MINOR.get(int(major), 0)
        else int(major)
    )


def infer_major_versions(version: str, traces: VersionHints) -> tuple[int, ...]:
    """Return the major versions that may be using a queue, oldest first.

    Args:
        version: The version in the queue's `meta` hash, without the `bullmq:` prefix.
        traces: Version hints from the queue's keys.
    """
    recorded = parse_major_version(version)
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
    possible = set(KNOWN_MAJOR_VERSIONS).intersection(
        *(releases for is_seen, releases in signs if is_seen)
    )
    return tuple(sorted(possible)) or KNOWN_MAJOR_VERSIONS  # used by multiple versions


def select_job_layout_version(possible: Sequence[int], *, is_paused: bool) -> int:
    """Return a version whose job layout works for all `possible` versions, or 0."""
    if len(possible) == 1:
        return possible[0]
    return 6 if tuple(possible) == (5, 6) and not is_paused else 0


def select_pause_version(possible: Sequence[int]) -> int:
    """Return a version whose pause mechanism works for all `possible` versions, or 0."""
    return possible[0] if len(possible) == 1 or KNOWN_MAJOR_VERSIONS[-1] not in possible else 0
