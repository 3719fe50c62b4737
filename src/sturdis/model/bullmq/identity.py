"""Defines what identifies a job. See docs/decisions/queues.md#identity.

An ID does not: counters restart, and applications reuse custom IDs, which can have any shape. So
the kind of a job's ID and its scheduler are read from its hash. queue.lua has the same rules.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from sturdis.model.bullmq import layout
from sturdis.model.bullmq.keys import MAX_COUNTER_DIGITS
from sturdis.model.bullmq.layout import SCHEDULED_JOB_PREFIX
from sturdis.model.bullmq.text import to_bytes, to_text

IDENTITY_FIELDS = (b"timestamp", b"name")
"""The fields that distinguish jobs with the same ID."""

FINGERPRINT_LENGTH = 12


class ScheduledRun(NamedTuple):
    """The run of a scheduler or repeatable job that a job stands for."""

    scheduler: str
    """The member of the queue's `repeat` set, or empty if the library does not record it."""
    due_ms: int
    """The score that the scheduler has while this is its next job."""


def parse_options(options: str | bytes | None) -> dict[str, Any]:
    """Parse a job's `opts` field. The result is empty if it is missing or damaged."""
    try:
        parsed = json.loads(options or "{}")
    except (ValueError, RecursionError):
        return {}
    return parsed if isinstance(parsed, dict) else {}


def may_be_generated(job_id: str | bytes) -> bool:
    """Return whether a counter can produce an ID. Only use this if the job's hash is unknown."""
    is_number = job_id.isascii() and job_id.isdigit() and len(job_id) <= MAX_COUNTER_DIGITS
    return is_number and job_id[:1] not in ("0", b"0")


def is_generated(job_id: str | bytes, options: str | bytes | None) -> bool:
    """Return whether an ID came from the queue's counter, and not from the `jobId` option.

    A later job with the same custom ID does the same work. One with the same generated ID does not.
    """
    if not may_be_generated(job_id):
        return False
    # Most jobs have no such option, and searching is much faster than parsing.
    may_have_option = (
        b"jobId" in options if isinstance(options, bytes) else "jobId" in (options or "")
    )
    return not may_have_option or parse_options(options).get("jobId") in (None, "")


def split_run_id(job_id: str) -> tuple[str, int] | None:
    """Return the ID prefix that a scheduler's jobs share, with its colon, and the run's time."""
    due = job_id.rpartition(":")[2]
    if not (job_id.startswith("repeat:") and due.isascii() and due.isdigit()):
        return None
    return job_id.removesuffix(due), int(due[:18])


def find_scheduled_run(job_id: str, fields: Mapping[str, str]) -> ScheduledRun | None:
    """Return the run that a job was created for, or None if no scheduler has created it."""
    if (parts := split_run_id(job_id)) is None:
        return None
    repeat = parse_options(fields.get("opts")).get("repeat")
    scheduler = fields.get("rjk")
    if not scheduler and isinstance(repeat, dict):
        scheduler = str(repeat.get("key") or "")
    return None if scheduler is None else ScheduledRun(scheduler, parts[1])


def decode_scheduler_fields(fields: Mapping[bytes, bytes]) -> dict[str, str]:
    """Return the fields of a raw job hash that `find_scheduled_run` reads."""
    return {name.decode(): to_text(fields[name]) for name in (b"rjk", b"opts") if name in fields}


def may_hash_job_ids(scheduler: bytes) -> bool:
    """Return whether BullMQ 5 may build a scheduler's job IDs from their name and `data.id`."""
    return scheduler.count(b":") > 1


class NextJobIndex:
    """Gives the possible IDs of a scheduler's jobs, including those that cannot be derived.

    It learns those from any job of the scheduler, since the IDs differ only in their time.
    """

    def __init__(self) -> None:
        self._prefixes: dict[bytes, set[bytes]] = {}

    def add(self, job_id: str, fields: Mapping[str, str]) -> None:
        """Learn from a job, which may be of any kind."""
        run = find_scheduled_run(job_id, fields) if "rjk" in fields else None
        if run and may_hash_job_ids(scheduler := to_bytes(run.scheduler)):
            self._prefixes.setdefault(scheduler, set()).add(to_bytes(job_id.rpartition(":")[0]))

    def get_prefixes(self, scheduler: bytes) -> list[bytes]:
        """Return the learned IDs of a scheduler's jobs, without their time."""
        return sorted(self._prefixes.get(scheduler, ()))

    def get_ids(self, scheduler: bytes, due_ms: int) -> list[bytes]:
        """Return the IDs that a scheduler's job for this time can have."""
        learned = (b"%b:%d" % (prefix, due_ms) for prefix in self.get_prefixes(scheduler))
        return [*dict.fromkeys((*layout.next_job_ids(scheduler, due_ms), *learned))]


def compute_fingerprint(fields: Mapping[bytes, bytes], names: Iterable[bytes]) -> bytes:
    """Return a digest of some of a job's fields, for a script to check that they are unchanged."""
    content = b"|".join([fields.get(name, b"") for name in names])
    return hashlib.sha1(content, usedforsecurity=False).hexdigest()[:FINGERPRINT_LENGTH].encode()


def is_stub(timestamp: object, run_time: object) -> bool:
    """Return whether a hash was created by running the ID of a deleted job, given two fields.

    `run_time` is its `processedOn` or `finishedOn`. A field that is missing is None.
    """
    return timestamp is None and run_time is not None


def has_inherited(fields: Mapping[str, str], name: str) -> bool:
    """Return whether a time field is older than its job, as after overwriting another job.

    Clients with different clocks can cause this too, so it is only a reason to look closer.
    """
    time, created = fields.get(name, ""), fields.get("timestamp", "")
    return time.isdecimal() and created.isdecimal() and int(time) < int(created)


def list_job_ids(job: bytes, timestamp: bytes | int) -> tuple[bytes, bytes]:
    """Return a job's original ID, and the `ID-TIMESTAMP` that a restore may rename it to."""
    suffix = b"-%d" % timestamp if isinstance(timestamp, int) else b"-" + timestamp
    original_id = job.removesuffix(suffix)
    return original_id, original_id + suffix


def get_original_id(job: bytes, timestamp: bytes | int) -> bytes:
    """Return the ID that a job had before any restore renamed it."""
    return list_job_ids(job, timestamp)[0]


def get_scheduler_prefix(job: bytes, fields: Mapping[str, str] | None = None) -> bytes:
    """Return the `repeat:NAME` prefix of a scheduled job's ID, or b"" for other jobs.

    Without the job's `fields`, a custom ID that starts with `repeat:` also has a prefix.
    """
    if not job.startswith(SCHEDULED_JOB_PREFIX):
        return b""
    is_ordinary = fields and not find_scheduled_run(to_text(job), fields)
    return b"" if is_ordinary else job.rpartition(b":")[0]
