"""Parses job schedulers and legacy repeatable jobs, and detects when they have stopped.

The sorted set `repeat` scores each scheduler by the time of its next job. The worker that fetches
that job adds the following one, so a scheduler whose next job is lost never fires again. A
scheduler that has reached its limit or end date also stays in `repeat`.
"""

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import DecodeError, json

from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.text import parse_number
from sturdis.text.units import format_duration, make_printable

OVERDUE_MS = 60_000
"""Grace period for a scheduler's next job to start before it is considered overdue."""

MIN_TEMPLATE_VERSION = (5, 34)
"""The oldest version known to store job data in the scheduler hash."""

MIN_STORED_LIMIT_VERSION = (5, 56)
"""The oldest version known to store `limit` in the scheduler, not just in its last job."""

_LEGACY_ID_PATTERN = re.compile(
    rb"(?P<name>[^:]*):(?P<id>.*?):(?P<end>[^:]*):(?:(?P<every>\d+)|(?P<tz>[^:]*):(?P<cron>\S+ .*))"
)
_LEGACY_INTERVAL_PATTERN = re.compile(
    rb"(?P<name>[^:]*):(?P<id>.*?):(?P<end>[^:]*)::(?P<every>\d+)"
)

_TIMESTAMP_PATTERN = re.compile(rb"(?<![0-9a-f])1[5-9]\d{11}(?![0-9a-f])|\d{4}-\d\d-\d\dT[\d:.-]+")
"""Matches `Date.now()` or `toISOString()` output, which changes an ID on every startup."""

_UUID_PATTERN = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches a UUID, which may be a stable tenant ID or generated on every startup."""


class Scheduler(NamedTuple):
    """A job scheduler or legacy repeatable job from the queue's `repeat` sorted set."""

    id: bytes
    due_ms: int
    name: bytes = b""
    pattern: bytes = b""
    every: int = 0
    tz: bytes = b""
    end_ms: int = 0
    limit: int = 0
    runs: int = 0
    """The number of jobs that the scheduler has added, or 0 if not recorded."""
    data: bytes = b""
    has_template: bool = False
    """Whether the hash has a full job template, as written by `upsertJobScheduler`."""
    stores_limit: bool = True
    """Whether this BullMQ version stores the run limit in the scheduler hash."""
    has_run: bool | None = None
    """Whether the events show that a worker fetched the current job, or None if unknown."""

    @classmethod
    def from_hash(
        cls, member: bytes, due_ms: int, stored: Mapping[bytes, bytes], release: str = ""
    ) -> "Scheduler":
        """Return a scheduler from its hash, or from its legacy name `name:id:end:tz:pattern`."""
        if not stored and (
            legacy := _LEGACY_INTERVAL_PATTERN.fullmatch(member)
            or _LEGACY_ID_PATTERN.fullmatch(member)
        ):
            groups = legacy.groupdict(b"")
            stored = {
                b"name": groups["name"],
                b"endDate": groups["end"],
                b"every": groups["every"],
                b"tz": groups.get("tz", b""),
                b"pattern": groups.get("cron", b""),
            }
        numbers = (stored.get(name, b"") for name in (b"every", b"endDate", b"limit", b"ic"))
        every, end_ms, limit, count = (int(raw[:18]) if raw.isdigit() else 0 for raw in numbers)
        name, pattern, tz, data = (
            stored.get(name, b"") for name in (b"name", b"pattern", b"tz", b"data")
        )
        # Newer versions also set a count on legacy repeatable jobs, but never increment it.
        is_scheduler = bool(count > 1 or data or b"opts" in stored)
        has_template = is_scheduler or (
            bool(stored) and b":" not in member and not re.fullmatch(rb"[0-9a-f]{32,}", member)
        )
        is_old = not count or () < _parse_major_minor(release) < MIN_STORED_LIMIT_VERSION
        stores_limit = bool(limit) or (is_scheduler and not is_old)
        schedule = pattern, every, tz, end_ms, limit
        return cls(member, due_ms, name, *schedule, count, data, has_template, stores_limit)

    def __str__(self) -> str:
        """Return the scheduler's name and schedule."""
        names = dict.fromkeys((self.id, self.name) if self.has_template else (self.name,))
        name = make_printable((b": ".join(filter(None, names)) or self.id).decode(errors="replace"))
        if self.every:
            seconds = self.every / 1000
            return (
                f"{name} (every {format_duration(seconds) if seconds >= 1 else f'{self.every} ms'})"
            )
        schedule = b" ".join(filter(None, (self.pattern, self.tz))).decode(errors="replace")
        return f"{name} ({make_printable(schedule)})" if schedule else name


class ScheduledJob(NamedTuple):
    """The job corresponding to a scheduler's current run time in `repeat`."""

    id: bytes
    is_finished: bool = False
    has_started: bool = False
    runs_at_ms: int = 0
    options: bytes = b""
    data: bytes = b""

    def as_unfinished(self) -> "ScheduledJob":
        """Return the job marked as unfinished, for when it is listed in an unfinished state.

        An upsert reuses the hash of a promoted job that has finished, including its `finishedOn`
        field.
        """
        return self._replace(is_finished=False, has_started=False)


def has_end(scheduler: Scheduler, job: ScheduledJob) -> bool:
    """Return whether a scheduler has a limit or an end date, and so can stop on purpose."""
    limit = scheduler.limit or _int_or_zero(_parse_repeat_options(job.options).get("limit"))
    return bool(limit or scheduler.end_ms)


def diagnose_scheduler(
    scheduler: Scheduler, job: ScheduledJob | None, now_ms: int
) -> ProblemKind | None:
    """Return a scheduler's problem, if any. `job` is its current job, or None if missing."""
    if job and not job.is_finished:
        is_late = now_ms - max(scheduler.due_ms, job.runs_at_ms) > OVERDUE_MS
        return ProblemKind.SCHEDULER_OVERDUE if is_late and not job.has_started else None
    repeat = _parse_repeat_options(job.options if job else b"")
    limit = scheduler.limit or _int_or_zero(repeat.get("limit"))
    if limit and max(scheduler.runs, _int_or_zero(repeat.get("count"))) >= limit:
        return None
    if scheduler.end_ms:
        if scheduler.end_ms <= max(now_ms, scheduler.due_ms + scheduler.every):
            return None
        if not scheduler.every and scheduler.due_ms <= now_ms:
            return ProblemKind.SCHEDULER_ENDING
    if job or scheduler.stores_limit:
        return ProblemKind.SCHEDULER_DEAD
    # A limit ends a scheduler only once its last job has been fetched.
    may_have_run = scheduler.due_ms <= now_ms if scheduler.has_run is None else scheduler.has_run
    return ProblemKind.SCHEDULER_STOPPED if may_have_run else ProblemKind.SCHEDULER_DEAD


def find_duplicates(
    running: Iterable[tuple[Scheduler, ScheduledJob]],
) -> Iterator[tuple[Scheduler, ProblemKind]]:
    """Yield the schedulers that duplicate another scheduler's work.

    Schedulers with different custom IDs are not duplicates, since the ID could identify a tenant.
    """
    by_work: dict[tuple[bytes, int], list[tuple[bytes, Scheduler]]] = defaultdict(list)
    for scheduler, job in running:
        entry = _get_custom_id(scheduler, job), scheduler._replace(data=b"")
        by_work[scheduler.name, hash(job.data)].append(entry)
    for same_work in by_work.values():
        by_schedule: dict[tuple[bytes, int, bytes], dict[bytes, list[Scheduler]]] = {}
        for name, scheduler in same_work:
            schedule = scheduler.pattern, scheduler.every, scheduler.tz
            by_schedule.setdefault(schedule, defaultdict(list))[name].append(scheduler)
        schedule_counts = Counter(name for by_id in by_schedule.values() for name in by_id)
        for by_id in by_schedule.values():
            # A repeatable job with no ID alongside a single scheduler is left over from an upgrade.
            is_leftover = b"" in by_id and len(by_id.keys() - {b""}) == 1
            random_ids = {name for name in by_id if _UUID_PATTERN.search(name)}
            for name, group in by_id.items():
                has_other_schedule = schedule_counts[name] > 1 if name else len(by_schedule) > 1
                if len(group) > 1 or is_leftover:
                    yield from ((duplicate, ProblemKind.SCHEDULER_DUPLICATE) for duplicate in group)
                elif name in random_ids and len(random_ids) > 1:
                    yield group[0], ProblemKind.SCHEDULER_RANDOM_IDS
                elif has_other_schedule and not group[0].has_template:
                    yield group[0], ProblemKind.SCHEDULER_SIMILAR


def _get_custom_id(scheduler: Scheduler, job: ScheduledJob) -> bytes:
    """Return the application's custom ID with timestamps masked, or empty bytes if none."""
    if scheduler.has_template:
        custom_id = scheduler.id
    elif job_id := _parse_repeat_options(job.options).get("jobId"):
        custom_id = str(job_id).encode(errors="replace")
    elif legacy := _LEGACY_INTERVAL_PATTERN.fullmatch(scheduler.id) or _LEGACY_ID_PATTERN.fullmatch(
        scheduler.id
    ):
        custom_id = legacy["id"]
    else:
        custom_id = b""
    return _TIMESTAMP_PATTERN.sub(b"TIME", custom_id)


def extract_due_time(job_id: bytes) -> int:
    """Return the timestamp in a scheduled job's ID, or 0 if it has none."""
    last = job_id.rpartition(b":")[2]
    return int(last[:18]) if last.isdigit() else 0


def _parse_repeat_options(options: bytes) -> Mapping[str, Any]:
    with suppress(DecodeError, UnicodeDecodeError):
        if isinstance(repeat := json.decode(options, type=dict[str, Any]).get("repeat"), dict):
            return repeat
    return {}


def _parse_major_minor(release: str) -> tuple[int, ...]:
    return tuple(int(part) for part in release.split(".")[:2] if part.isdecimal())


def _int_or_zero(value: object) -> int:
    return value if isinstance(value, int) else 0


def iter_restart_times(scheduler: Scheduler) -> Iterator[int]:
    """Yield candidate timestamps for the job ID used to restart a stopped scheduler.

    The first candidates may already be taken by finished jobs.
    """
    return itertools.count(scheduler.due_ms, scheduler.every or 1)


def build_job_from_template(
    scheduler: Scheduler, stored: Mapping[bytes, bytes], release: str
) -> dict[bytes, bytes]:
    """Build a job's name, data and options from a scheduler hash, or {} if incomplete."""
    is_complete = (
        scheduler.runs or b"data" in stored or _parse_major_minor(release) >= MIN_TEMPLATE_VERSION
    )
    if not (scheduler.has_template and is_complete and (scheduler.every or scheduler.pattern)):
        return {}
    try:
        options = json.decode(stored.get(b"opts", b"{}"), type=dict[str, Any])
        repeat = {
            "every": scheduler.every,
            "pattern": scheduler.pattern.decode(),
            "tz": scheduler.tz.decode(),
            "limit": scheduler.limit,
            "endDate": scheduler.end_ms,
            "offset": int(float(stored.get(b"offset", b"0"))),
            "count": scheduler.runs,
        }
    except (DecodeError, ValueError):
        return {}
    options["repeat"] = {name: value for name, value in repeat.items() if value}
    fields = {b"name": scheduler.name, b"data": scheduler.data or b"{}", b"rjk": scheduler.id}
    return fields | {b"opts": json.encode(options)}


def build_next_job(like: Mapping[bytes, bytes], job_id: bytes, now_ms: int) -> dict[bytes, bytes]:
    """Build a scheduler's next job hash based on `like`, or {} if it cannot be parsed."""
    due_ms = extract_due_time(job_id)
    delay = max(0, due_ms - now_ms)
    try:
        options = json.decode(like[b"opts"], type=dict[str, Any])
        options |= {"jobId": job_id.decode(), "delay": delay, "prevMillis": due_ms}
    except (DecodeError, KeyError, UnicodeDecodeError):
        return {}
    numbers = {
        b"timestamp": now_ms,
        b"delay": delay,
        b"priority": parse_number(options.get("priority")),
    }
    fields = {name: like[name] for name in (b"name", b"data", b"rjk") if name in like}
    fields[b"opts"] = json.encode(options | {"timestamp": now_ms})
    return fields | {name: str(number).encode() for name, number in numbers.items()}
