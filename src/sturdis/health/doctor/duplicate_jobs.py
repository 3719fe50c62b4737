"""Detects duplicate jobs: same name and data, added at about the same time."""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import pairwise
from typing import NamedTuple

from msgspec import DecodeError, Struct, json

from sturdis.model.bullmq.layout import SCHEDULED_JOB_PREFIX
from sturdis.model.replies import as_int, as_text

COMPARED_FIELDS = (b"name", b"data", b"opts", b"timestamp", b"parentKey")

MAX_GAP_SECONDS = 10
"""Jobs added further apart than this are not considered duplicates."""

MAX_COPIES = 5
"""Maximum duplicate group size. Larger groups are assumed to be intentional batches."""

MIN_GAP_RATIO = 10
"""Instances of a recurring job only count as duplicates if the gap between them is this many times
shorter than the job's longest gap."""

EMPTY_PAYLOADS = (b"", b"{}", b"null", b"[]", b'""')


class JobFingerprint(NamedTuple):
    """The job attributes used to detect duplicates."""

    seconds: float
    """When the job was added, as Unix time from the producer's clock."""
    job: str
    name: str
    content: bytes
    """A digest of the job's data, delay and parent."""
    has_data: bool = True


class DuplicateJobs(Struct, frozen=True):
    """Duplicates found among a queue's newest jobs, and the number of jobs compared."""

    compared: int = 0
    sets: Sequence[Sequence[JobFingerprint]] = ()
    """Groups of identical jobs, newest first."""


class BacklogContents(Struct, frozen=True):
    """How many of a sample of waiting jobs repeat another job in the sample."""

    compared: int
    copies: int = 0
    example: tuple[str, ...] = ()
    """The IDs of two identical jobs."""


class _JobOptions(Struct):
    delay: float | None = None
    repeat: object = None


def fingerprint_job(job: bytes, fields: Mapping[bytes, bytes]) -> JobFingerprint | None:
    """Fingerprint a job from its hash. Return None for malformed or scheduled jobs."""
    try:
        options = json.decode(fields.get(b"opts", b"{}"), type=_JobOptions)
    except (DecodeError, RecursionError, UnicodeDecodeError):
        return None
    added_ms = as_int(fields.get(b"timestamp"))
    data = fields.get(b"data", b"")
    if job.startswith(SCHEDULED_JOB_PREFIX) or options.repeat or not added_ms:
        return None
    # Round to seconds, because a delay computed from a date differs slightly between calls.
    delay = f"{(options.delay or 0) / 1000:.0f}".encode()
    content = sha256(b"\0".join((delay, fields.get(b"parentKey", b""), data))).digest()
    name = as_text(fields.get(b"name", b""))
    return JobFingerprint(
        added_ms / 1000, as_text(job), name, content, has_data=data not in EMPTY_PAYLOADS
    )


def count_copies(jobs: Sequence[JobFingerprint | None]) -> BacklogContents:
    """Count identical jobs, whenever they were added. Jobs without data are never copies."""
    ids_by_content: dict[tuple[str, bytes], list[str]] = {}
    for job in jobs:
        if job and job.has_data:
            ids_by_content.setdefault((job.name, job.content), []).append(job.job)
    groups = [ids for ids in ids_by_content.values() if len(ids) > 1]
    example = max(groups, key=len, default=[])[:2]
    return BacklogContents(len(jobs), sum(len(ids) - 1 for ids in groups), tuple(example))


def find_duplicates(adds: Iterable[JobFingerprint]) -> DuplicateJobs:
    """Group jobs with the same name and data that were added at about the same time."""
    jobs_by_content: dict[tuple[str, bytes], list[JobFingerprint]] = {}
    for job in sorted(adds):
        jobs_by_content.setdefault((job.name, job.content), []).append(job)
    groups = [
        copies
        for jobs in jobs_by_content.values()
        if len(jobs) > 1
        for copies in _group_duplicates(jobs)
    ]
    groups.sort(key=lambda copies: -copies[0].seconds)
    return DuplicateJobs(sum(map(len, jobs_by_content.values())), groups)


def _group_duplicates(jobs: Sequence[JobFingerprint]) -> list[Sequence[JobFingerprint]]:
    """Return the groups of duplicates among identical jobs, which must be sorted by time."""
    if len(jobs) <= MAX_COPIES and jobs[-1].seconds - jobs[0].seconds <= MAX_GAP_SECONDS:
        return [jobs] if jobs[0].has_data else []
    # This is a recurring job. A single timer adds it at regular intervals, while duplicate timers
    # add it in bursts.
    max_gap = max(next_job.seconds - job.seconds for job, next_job in pairwise(jobs))
    bursts = [[jobs[0]]]
    for job, next_job in pairwise(jobs):
        if next_job.seconds - job.seconds > min(MAX_GAP_SECONDS, max_gap / MIN_GAP_RATIO):
            bursts.append([])
        bursts[-1].append(next_job)
    groups: list[Sequence[JobFingerprint]] = [
        burst for burst in bursts if 1 < len(burst) <= MAX_COPIES
    ]
    is_regular = len(groups) > 1 and 2 * sum(map(len, groups)) > len(jobs)
    return groups if is_regular and max_gap >= 1 else []
