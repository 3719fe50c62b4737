"""Known bugs in BullMQ versions that strand, lose or duplicate jobs."""

import re
from collections.abc import Sequence
from enum import Enum
from functools import lru_cache

from msgspec import Struct

Version = tuple[int, int, int]

_VERSION_PATTERN = re.compile(r"(\d{1,5})\.(\d{1,5})\.(\d{1,5})", re.ASCII)


class Symptom(Enum):
    """The observable effect of a bug on the server."""

    STOPPED = "workers stop for good after they have lost the server"
    NOT_RESUMED = "workers are connected, and neither read nor check for stalled jobs"
    IDLE_IN_CLUSTER = "workers run, and fetch nothing from a Redis Cluster"
    OVERDUE = "delayed jobs are overdue beside idle workers"
    BEHIND_LONG_JOB = "jobs wait while a long one is active"
    EXTRA_RUN = "a scheduler has a delayed job too many"
    DEAD_SCHEDULER = "a scheduler has no next job"
    UNLISTED_NEXT_JOB = "a scheduler's unfinished job is in no state"
    PARENT_NOT_FAILED = "a parent waits for a failed child with failParentOnFailure"
    PARENT_NOT_RELEASED = "a parent waits for a stalled child with removeDependencyOnFailure"
    UNLISTED = "finished jobs are in no state"
    DEDUPLICATED = "a deduplication key has outlived its lost job"
    STAYS_ACTIVE = "a job stays active, and its lock is renewed"


class BullmqBug(Struct, frozen=True):
    """A known bug in a range of BullMQ versions for Node."""

    first: Version
    """The first version known to be affected."""
    fixed: Version
    """The first version with the fix."""
    better: str
    """The recommended version, which has no known bug with this symptom."""
    what: str
    reference: str
    """The project and issue or pull request number, or the version containing the fix."""
    by_sentinels: bool = False
    """Whether the bug affects only clients that connect through Sentinel."""
    symptom: Symptom = Symptom.STOPPED


_CONNECTION_RESET_MESSAGE = "after a connection reset, workers may stop fetching jobs permanently"
_SENTINEL_OUTAGE_MESSAGE = (
    "after a brief Sentinel outage, workers may stop fetching jobs permanently"
)

WORKER_HANG_BUGS: Sequence[BullmqBug] = (
    BullmqBug(
        first=(6, 0, 7),
        fixed=(6, 3, 3),
        better="6.3.3",
        what="after a Redis outage of more than 6s, workers stop fetching jobs permanently",
        reference="bullmq#4585",
    ),
    BullmqBug((6, 0, 0), (6, 0, 7), "6.3.3", _CONNECTION_RESET_MESSAGE, "bullmq#4479"),
    BullmqBug((5, 81, 3), (5, 81, 5), "5.81.5", _CONNECTION_RESET_MESSAGE, "bullmq#4479"),
    BullmqBug(
        (5, 7, 14), (5, 81, 3), "5.81.5", _SENTINEL_OUTAGE_MESSAGE, "bullmq#4378", by_sentinels=True
    ),
)
"""Bugs that make workers hang. `verify` warns about them because any outage can trigger them. See
docs/decisions/checks.md#bullmq-releases."""

_Row = tuple[Symptom, Version, Version, str, str]


def _build_bug_table(*rows: _Row) -> tuple[BullmqBug, ...]:
    newest = {row[0]: row[2] for row in sorted(rows, key=lambda row: row[2])}
    return tuple(
        BullmqBug(
            first=first,
            fixed=fixed,
            better=".".join(map(str, newest[symptom])),
            what=what,
            reference=reference,
            symptom=symptom,
        )
        for symptom, first, fixed, reference, what in rows
    )


MIN_SCHEDULERS_VERSION = (5, 16, 0)
"""The BullMQ version that introduced job schedulers."""

# The versions that introduced these options.
MIN_DEDUPLICATION_VERSION = (5, 17, 0)
STARTED_ATTEMPTS_VERSION = (5, 59, 0)

DEDUPLICATION_FIX_VERSION = (6, 3, 7)
"""The first version in which adding a job replaces an orphaned deduplication key."""

KNOWN_BUGS = _build_bug_table(
    (
        Symptom.NOT_RESUMED,
        (5, 40, 1),
        (5, 73, 5),
        "bullmq#3971",
        "worker.resume() has no effect when called soon after worker.pause(true)",
    ),
    (
        Symptom.IDLE_IN_CLUSTER,
        (5, 66, 3),
        (5, 77, 5),
        "bullmq#4151",
        "a worker's blocking connection to a Redis Cluster may hang after a disconnect",
    ),
    (
        Symptom.OVERDUE,
        (5, 4, 1),
        (5, 7, 1),
        "bullmq#2466",
        "on Redis before 7.0.8, a worker that is waiting for a delayed job may block forever",
    ),
    (
        Symptom.STAYS_ACTIVE,
        (5, 17, 1),
        (5, 34, 4),
        "bullmq#2979",
        "a job stays active forever if its sandboxed processor is killed",
    ),
    (
        Symptom.BEHIND_LONG_JOB,
        (4, 14, 0),
        (5, 53, 3),
        "bullmq#3289",
        "a worker that hits its rate limit picks up no jobs until its active jobs have finished",
    ),
    (
        Symptom.EXTRA_RUN,
        MIN_SCHEDULERS_VERSION,
        (5, 34, 1),
        "BullMQ 5.34.1",
        "retrying a scheduler's job schedules the next job twice",
    ),
    (
        Symptom.EXTRA_RUN,
        MIN_SCHEDULERS_VERSION,
        (5, 34, 6),
        "bullmq#2991",
        "several upserts in quick succession each leave a delayed job behind",
    ),
    (
        Symptom.EXTRA_RUN,
        MIN_SCHEDULERS_VERSION,
        (5, 34, 9),
        "bullmq#3001",
        "a replaced schedule keeps creating jobs",
    ),
    (
        Symptom.EXTRA_RUN,
        MIN_SCHEDULERS_VERSION,
        (5, 53, 1),
        "bullmq#3262",
        "an upsert may leave the scheduler's previous job in place",
    ),
    (
        Symptom.DEAD_SCHEDULER,
        (5, 12, 13),
        (5, 13, 2),
        "bullmq#2778",
        "adding a repeatable job again may delete its next run",
    ),
    (
        Symptom.DEAD_SCHEDULER,
        MIN_SCHEDULERS_VERSION,
        (5, 58, 8),
        "bullmq#3446",
        "an upsert schedules nothing if an active or finished job already has the next job's ID",
    ),
    (
        Symptom.UNLISTED_NEXT_JOB,
        MIN_SCHEDULERS_VERSION,
        (5, 53, 1),
        "bullmq#3272",
        (
            "an upsert removes the next job from the queue but keeps its hash, which can stop the "
            "scheduler"
        ),
    ),
    (
        Symptom.PARENT_NOT_FAILED,
        (5, 0, 0),
        (5, 42, 0),
        "bullmq#3098",
        "failParentOnFailure does not fail a parent that is not yet in waiting-children",
    ),
    (
        Symptom.PARENT_NOT_RELEASED,
        (4, 4, 0),
        (5, 12, 6),
        "bullmq#2708",
        "removeDependencyOnFailure is ignored when a child fails by stalling",
    ),
    (
        Symptom.UNLISTED,
        (5, 66, 6),
        (5, 70, 2),
        "bullmq#3853",
        "removing jobs by age deletes their IDs but leaves their data behind",
    ),
    (
        Symptom.DEDUPLICATED,
        (5, 17, 0),
        DEDUPLICATION_FIX_VERSION,
        "BullMQ 6.3.7",
        "a deduplication key is never removed if its job is lost",
    ),
)


def parse_version(release: str) -> Version | None:
    """Parse a version such as `6.3.0`, or return None if it is invalid."""
    if not (match := _VERSION_PATTERN.fullmatch(release)):
        return None
    major, minor, patch = match.groups()
    return int(major), int(minor), int(patch)


def is_at_least(release: str, first: Version) -> bool:
    """Return whether a version is known to be `first` or later.

    Older BullMQ versions do not record a version number.
    """
    return (parse_version(release) or (0, 0, 0)) >= first


@lru_cache
def find_worker_hang_bugs(release: str, *, by_sentinels: bool = True) -> tuple[BullmqBug, ...]:
    """Return the known bugs in a version that stop its workers permanently.

    Args:
        release: The BullMQ version. An unparsable version matches no bugs.
        by_sentinels: Whether clients might connect through Sentinel.
    """
    return tuple(
        bug
        for bug in _filter_by_version(release, WORKER_HANG_BUGS)
        if by_sentinels or not bug.by_sentinels
    )


@lru_cache
def find_bugs_by_symptom(release: str, symptom: Symptom) -> tuple[BullmqBug, ...]:
    """Return the known bugs in a BullMQ version that cause a symptom."""
    return tuple(bug for bug in _filter_by_version(release, KNOWN_BUGS) if bug.symptom is symptom)


def has_deduplication_fix(release: str) -> bool:
    """Return whether adding a job in this version replaces an orphaned deduplication key."""
    return is_at_least(release, DEDUPLICATION_FIX_VERSION)


def _filter_by_version(release: str, bugs: Sequence[BullmqBug]) -> list[BullmqBug]:
    version = parse_version(release)
    return [bug for bug in bugs if version and bug.first <= version < bug.fixed]
