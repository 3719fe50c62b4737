"""Reads recent queue history: the newest events and a sample of jobs in each state."""

import math
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice
from typing import TypeVar

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from sturdis.access.bullmq import lists
from sturdis.access.bullmq.events import extent, newest
from sturdis.access.local import clock
from sturdis.access.redis.client import Link, NoRoomError, ask_each
from sturdis.health.doctor.history import Event, History, Job, Limits, is_scheduled
from sturdis.model.bullmq import events as bullmq_events
from sturdis.model.bullmq.failures import error_line
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import DELAY_UNIT, Queue, QueueSnapshot
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.replies import Command, Reply, array, count, strings, text, texts
from sturdis.text.units import shortened

SECONDS = 4.0
"""Time limit for reading the histories of one database's queues."""

AT_ONCE = 50
"""Number of queues read in one pipeline."""

MOST_EVENTS, FEWEST_EVENTS = 1_000, 40
"""Bounds on the number of events read per queue. A job produces about four."""

STREAM_EVENTS = 10_000
"""Events that BullMQ keeps by default."""

ALL_EVENTS = 20_000
"""Budget of events to read, divided among the queues of a database."""

JOBS = 20
"""Maximum number of jobs read per queue and state."""

ALL_JOBS, FEWEST_JOBS = 5_000, 4
"""Budget of jobs per state, divided among a database's queues, and the minimum per queue."""

OPTIONS = 40
"""Maximum number of option names kept per job."""

FIELDS = (
    "name", "timestamp", "processedOn", "finishedOn", "failedReason", "opts",
    "atm", "attemptsMade", "stc", "stalledCounter", "pb", "ats",
)  # fmt: skip
"""Fields of a job. BullMQ 5 shortened the names of the two counters."""

ERROR_RESULT = re.compile(
    rb'\{"(?:(?:success|ok)":false|status":"(?:error|failed)"|error":(?:\{|"[^"]))'
)
"""The beginning of a return value that reports a failure."""

BUILT_IN_BACKOFFS = ("fixed", "exponential")

NO_KEY = -2
"""The reply of PTTL for a key that does not exist."""


_Value = TypeVar("_Value", str, frozenset[str])


class _Options(Struct, rename="camel"):
    """The subset of job options used for diagnosis."""

    delay: float | None = None
    attempts: object = None
    backoff: object = None
    job_id: object = None
    remove_on_complete: object = None
    remove_on_fail: object = None


def read(
    link: Link, found: Sequence[QueueSnapshot], *, repeats: bool = False
) -> dict[Queue, History]:
    """Read queue histories in order, within the time and reply size limits.

    Raises:
        RefusedError: The user may not run a command.
    """
    histories: dict[Queue, History] = {}
    max_events = min(MOST_EVENTS, max(FEWEST_EVENTS, ALL_EVENTS // max(1, len(found))))
    max_jobs = min(JOBS, max(FEWEST_JOBS, ALL_JOBS // max(1, len(found))))
    deadline = time.monotonic() + SECONDS
    for start in range(0, len(found), AT_ONCE):
        if time.monotonic() >= deadline:
            break
        batch = found[start : start + AT_ONCE]
        try:
            histories.update(_read_some(link, batch, max_events, max_jobs, repeats=repeats))
        except NoRoomError:  # one large job must not hide the other queues
            for snapshot in batch:
                with suppress(NoRoomError):
                    histories.update(
                        _read_some(link, [snapshot], max_events, max_jobs, repeats=repeats)
                    )
    return histories


def all_events(link: Link, snapshot: QueueSnapshot, now_ms: int) -> list[Event]:
    """Return a queue's newest events in chronological order."""
    (latest,) = newest(link, [snapshot.queue], STREAM_EVENTS)
    return [_event(entry, now_ms) for entry in reversed(latest or ())]


def server_ms(link: Link) -> int:
    """Return the server's Unix time in ms, or the local time if TIME is denied."""
    match link.call("TIME"):
        case (seconds, microseconds) if count(seconds):
            return count(seconds) * 1000 + count(microseconds) // 1000
    return clock.now_ms()


def seconds_left(reply: Reply) -> float | None:
    """Convert a PTTL reply to seconds: infinite without an expiry, None for a missing key."""
    if not isinstance(reply, int) or reply == NO_KEY:
        return None
    return math.inf if reply < 0 else reply / 1000


def _read_some(
    link: Link, snapshots: Sequence[QueueSnapshot], max_events: int, max_jobs: int, *, repeats: bool
) -> Iterator[tuple[Queue, History]]:
    names = [snapshot.queue for snapshot in snapshots]
    latest_events = dict(zip(names, newest(link, names, max_events), strict=True))
    snapshots = [snapshot for snapshot in snapshots if latest_events[snapshot.queue] is not None]
    command_maps = [_commands(snapshot.queue, max_jobs) for snapshot in snapshots]
    raw_replies = ask_each(link, (tuple(commands.values()) for commands in command_maps))
    replies = [
        dict(zip(*pair, strict=True)) for pair in zip(command_maps, raw_replies, strict=True)
    ]
    now_ms = server_ms(link)
    base_histories = []
    for snapshot, reply in zip(snapshots, replies, strict=True):
        history = _without_jobs(reply, latest_events.pop(snapshot.queue) or (), now_ms)
        if repeats and snapshot.waiting and snapshot.events > len(history.events):
            history = replace(history, events_added=extent(link, snapshot.queue).added)
        base_histories.append(history)
    ids = [
        _job_ids(reply, snapshot) for reply, snapshot in zip(replies, base_histories, strict=True)
    ]
    unique_ids = [tuple(dict.fromkeys(chain(*states.values()))) for states in ids]
    hashes = ask_each(
        link,
        (
            _job_commands(snapshot.queue, job)
            for snapshot, jobs in zip(snapshots, unique_ids, strict=True)
            for job in jobs
        ),
    )
    remaining = iter(hashes)
    for snapshot, reply, history, states, jobs in zip(
        snapshots, replies, base_histories, ids, unique_ids, strict=True
    ):
        due_times = _due(reply, now_ms)
        records = {job: _job(job, next(remaining), now_ms, due_times.get(job)) for job in jobs}
        for job, score in lists.scores(reply["failed"]).items():
            if (failed := records.get(text(job))) and failed.finished is None:
                age = _age(lists.finished_on(score), now_ms)
                records[failed.id] = replace(failed, finished=age)
        jobs_by_state = {
            state: tuple(record for job in members if (record := records[job]))
            for state, members in states.items()
        }
        yield snapshot.queue, replace(history, **jobs_by_state)


def _commands(queue: Queue, jobs: int) -> dict[str, Command]:
    key = queue.key
    return {
        "active": ("LRANGE", key("active"), -jobs, -1),
        "waiting": ("LRANGE", key("wait"), -jobs, -1),
        "highest": ("ZRANGE", key("prioritized"), 0, 0),
        "lowest": ("ZRANGE", key("prioritized"), -1, -1),
        "earliest": ("ZRANGE", key("delayed"), 0, jobs // 2 - 1, "WITHSCORES"),
        "latest": ("ZRANGE", key("delayed"), -(jobs // 2), -1, "WITHSCORES"),
        "completed": ("ZREVRANGE", key("completed"), 0, jobs - 1),
        "failed": ("ZREVRANGE", key("failed"), 0, jobs - 1, "WITHSCORES"),
        "meta": ("HMGET", key("meta"), "concurrency", "max", "duration"),
        "limiter": ("GET", key("limiter")),
        "deferred": ("SCARD", key("limiter:limited")),
        "maxed": ("ZCARD", key("groups:max")),
        "checked": ("GET", key("stalled-check")),
        "marker": ("EXISTS", key("marker")),
        "delay": ("XLEN", key("delay")),
    }


def _without_jobs(
    reply: Mapping[str, Reply], latest: Sequence[bullmq_events.Event], now_ms: int
) -> History:
    concurrency, max_jobs, duration = (*map(count, array(reply["meta"])), 0, 0, 0)[:3]
    return History(
        events=tuple(_event(entry, now_ms) for entry in reversed(latest)),
        limits=Limits(
            concurrency,
            (max_jobs, duration / 1000) if max_jobs and duration else None,
            used=count(reply["limiter"]),
            deferred=count(reply["deferred"]),
            maxed_groups=count(reply["maxed"]),
        ),
        checked=_age(reply["checked"], now_ms),
        has_marker=reply["marker"] == 1,
        needs_scheduler=count(reply["delay"]) > 0,
        read_ms=now_ms,
    )


def _event(entry: bullmq_events.Event, now_ms: int) -> Event:
    fields = entry.fields
    is_failure = entry.kind == "failed"
    other = fields.get(b"deduplicationId") or fields.get(b"prev", b"")
    detail = text(fields.get(b"failedReason", b"") if is_failure else other)
    return Event(
        (now_ms - entry.time_ms) / 1000 if entry.time_ms else 0.0,
        _shared(entry.kind),
        text(entry.job or b""),
        _shared(error_line(detail) if is_failure else shortened(detail)),
        returns_error=ERROR_RESULT.match(fields.get(b"returnvalue", b"")) is not None,
        name=_shared(text(fields.get(b"name", b""))),
        signature=_shared(signature_id(detail)) if is_failure else "",
    )


def _job_ids(reply: Mapping[str, Reply], history: History) -> dict[str, Sequence[str]]:
    """Return the IDs of the jobs to read, keyed by `History` field name."""
    duplicated = dict.fromkeys(event.job for event in reversed(history.filter_events("duplicated")))
    states: dict[str, Sequence[str]] = {
        "active": texts(reply["active"])[::-1],
        "waiting": texts(reply["waiting"])[::-1],
        "prioritized": (*texts(reply["highest"]), *texts(reply["lowest"])),
        "delayed": (*texts(reply["earliest"])[::2], *texts(reply["latest"])[::2]),
        "completed": texts(reply["completed"]),
        "failed": texts(reply["failed"])[::2],
        "duplicated": tuple(duplicated)[:JOBS],
    }
    return {
        state: [job for job in dict.fromkeys(ids) if not is_marker(job)]
        for state, ids in states.items()
    }


def _due(reply: Mapping[str, Reply], now_ms: int) -> dict[str, float]:
    """Return the seconds until each sampled delayed job is due."""
    flat = (*strings(reply["earliest"]), *strings(reply["latest"]))
    due = {}
    for job, score in zip(flat[::2], flat[1::2], strict=False):
        try:
            due[text(job)] = (float(score) / DELAY_UNIT - now_ms) / 1000
        except ValueError:
            continue
    return due


def _job_commands(queue: Queue, job: str) -> tuple[Command, ...]:
    key = queue.key(job)
    return ("HMGET", key, *FIELDS), ("PTTL", key), ("PTTL", f"{key}:lock")


def _job(job: str, replies: Sequence[Reply], now_ms: int, due: float | None) -> Job | None:
    """Return a job from the replies to `_job_commands`; None if it has no data."""
    values, expiry, lock = replies
    fields = {name: value or b"" for name, value in zip(FIELDS, array(values), strict=False)}
    if len(fields) < len(FIELDS) or not fields["timestamp"]:
        return None
    options, ttl = _options(fields["opts"]), seconds_left(expiry)
    error = text(fields["failedReason"])
    return Job(
        job,
        _shared(text(fields["name"])),
        added=_age(fields["timestamp"], now_ms),
        started=_age(fields["processedOn"], now_ms),
        finished=_age(fields["finishedOn"], now_ms),
        due=due,
        delay=(options.delay or 0) / 1000,
        attempts=count(fields["atm"]) or count(fields["attemptsMade"]),
        stalls=count(fields["stc"]) or count(fields["stalledCounter"]),
        error=_shared(error_line(error)),
        lock=seconds_left(lock),
        expiry=None if ttl == math.inf else ttl,
        has_custom_id=options.job_id is not None and not is_scheduled(job),
        is_kept=options.remove_on_complete is not True,
        may_retry=options.attempts not in (None, 0, 1),
        options=_shared(_option_names(fields["opts"])),
        worker=shortened(text(fields["pb"])),
        signature=_shared(signature_id(error)) if error else "",
        starts=count(fields["ats"]),
        drops_failure=_removes_at_once(options.remove_on_fail),
        custom_backoff=_custom_backoff(options.backoff),
    )


@lru_cache(maxsize=256)
def _shared(value: _Value) -> _Value:
    """Intern a value to save memory, since thousands of jobs share a few names and errors."""
    return value


def _options(field: Reply) -> _Options:
    try:
        return json.decode(text(field), type=_Options)
    except (DecodeError, RecursionError):
        return _Options()


def _removes_at_once(option: object) -> bool:
    """Return whether a value of `removeOnFail` keeps no job: true, or a count of 0."""
    keep_count = option.get("count") if isinstance(option, dict) else option
    return keep_count is True or (keep_count == 0 and keep_count is not False)


def _custom_backoff(option: object) -> str:
    name = option.get("type") if isinstance(option, dict) else None
    return shortened(name) if isinstance(name, str) and name not in BUILT_IN_BACKOFFS else ""


def _option_names(field: Reply) -> frozenset[str]:
    try:
        options = json.decode(text(field), type=dict[str, object])
    except (DecodeError, RecursionError):
        return frozenset()
    return frozenset(name for name, value in islice(options.items(), OPTIONS) if value)


def _age(at_ms: Reply, now_ms: int) -> float | None:
    """Return the seconds since a Unix time in ms, or None if it is missing or invalid."""
    is_time = isinstance(at_ms, bytes) and at_ms.isdigit() and len(at_ms) < len(str(2**63))
    return (now_ms - count(at_ms)) / 1000 if is_time and count(at_ms) else None
