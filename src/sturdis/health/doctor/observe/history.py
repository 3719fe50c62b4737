"""Reads recent queue history: the newest events and a sample of jobs in each state."""

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain, islice
from typing import TypeVar

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from sturdis.access.bullmq import lists
from sturdis.access.bullmq.events import read_extent, read_latest_events
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, ReplyTooLargeError, execute_batches
from sturdis.access.redis.interleaving import map_interleaved, read_batches, read_both
from sturdis.access.redis.work_clock import get_work_time
from sturdis.health.doctor.attempts import find_requeued_jobs
from sturdis.health.doctor.history import (
    HistoryEvent,
    QueueLimits,
    RecentQueueHistory,
    SampledJob,
    is_scheduled,
)
from sturdis.model.bullmq import events as bullmq_events
from sturdis.model.bullmq.applications import MAX_RESULT_BYTES
from sturdis.model.bullmq.failures import format_error_line
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue, QueueSnapshot
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.bullmq.text import parse_number
from sturdis.model.providers import is_billed_per_command
from sturdis.model.replies import (
    Command,
    Reply,
    as_array,
    as_byte_strings,
    as_int,
    as_text,
    decode_strings,
)
from sturdis.text.units import truncate

READ_TIMEOUT_SECONDS = 4.0
"""Timeout for reading all queue histories in a database."""

QUEUE_BATCH_SIZE = 50
"""Number of queues read in one pipeline."""

BATCHES_IN_PROGRESS = 4

# Bounds on the number of events read per queue. A job produces about four.
MAX_EVENTS = 1_000
MIN_EVENTS = 40

DEFAULT_STREAM_LENGTH = 10_000
"""Number of events that BullMQ retains by default."""

EVENT_BUDGET = 20_000
"""Total number of events to read across all queues in a database."""

MAX_JOBS = 20
"""Maximum number of jobs read per queue and state."""

# Total number of jobs to read per state in a database, and the minimum per queue.
JOB_BUDGET = 5_000
MIN_JOBS = 4

MAX_OPTION_NAMES = 40
"""Maximum number of option names kept per job."""

JOB_FIELDS = (
    "name", "timestamp", "processedOn", "finishedOn", "failedReason", "opts",
    "atm", "attemptsMade", "stc", "stalledCounter", "pb", "ats",
)  # fmt: skip
"""Job hash fields to read. BullMQ 5 shortened the names of the two counters."""

BUILT_IN_BACKOFFS = ("fixed", "exponential")

PTTL_KEY_MISSING = -2
"""PTTL reply for a missing key."""


_Value = TypeVar("_Value", str, frozenset[str])


class _JobOptions(Struct, rename="camel"):
    """The subset of job options used for diagnosis."""

    delay: object = None
    attempts: object = None
    backoff: object = None
    job_id: object = None
    remove_on_complete: object = None
    remove_on_fail: object = None
    repeat: object = None


def read_histories(
    conn: RedisConnection, found: Sequence[QueueSnapshot], *, repeats: bool = False
) -> dict[Queue, RecentQueueHistory]:
    """Read queue histories in order, within the time and reply size limits.

    Raises:
        RefusedError: The user lacks permission to run a required command.
    """
    histories: dict[Queue, RecentQueueHistory] = {}
    max_events = min(MAX_EVENTS, max(MIN_EVENTS, EVENT_BUDGET // max(1, len(found))))
    max_jobs = min(MAX_JOBS, max(MIN_JOBS, JOB_BUDGET // max(1, len(found))))
    deadline = get_work_time(conn) + READ_TIMEOUT_SECONDS

    def read_batch(batch: Sequence[QueueSnapshot]) -> Sequence[QueueSnapshot]:
        """Read the histories, or return the batch if a reply would be too large."""
        try:
            if get_work_time(conn) < deadline:
                histories.update(_read_batch(conn, batch, max_events, max_jobs, repeats=repeats))
        except ReplyTooLargeError:
            return batch
        return ()

    starts = range(0, len(found), QUEUE_BATCH_SIZE)
    batches = (found[start : start + QUEUE_BATCH_SIZE] for start in starts)
    oversized = map_interleaved(conn, read_batch, batches, BATCHES_IN_PROGRESS)
    # One large job must not hide the other queues.
    map_interleaved(conn, read_batch, ([snapshot] for snapshot in chain(*oversized)))
    return histories


def read_long_history(
    conn: RedisConnection, snapshot: QueueSnapshot, max_jobs: int
) -> RecentQueueHistory | None:
    """Read all of a queue's events, and up to `max_jobs` from each state."""
    histories = _read_batch(conn, [snapshot], DEFAULT_STREAM_LENGTH, max_jobs, repeats=False)
    return dict(histories).get(snapshot.queue)


def read_all_events(
    conn: RedisConnection, snapshot: QueueSnapshot, now_ms: int
) -> list[HistoryEvent]:
    """Return a queue's newest events in chronological order."""
    (latest,) = read_latest_events(conn, [snapshot.queue], DEFAULT_STREAM_LENGTH)
    return [_parse_event(entry, now_ms) for entry in reversed(latest or ())]


def get_server_time_ms(conn: RedisConnection) -> int:
    """Return the server's Unix time in ms, or the local time if TIME is denied."""
    match conn.call("TIME"):
        case (seconds, microseconds) if as_int(seconds):
            return as_int(seconds) * 1000 + as_int(microseconds) // 1000
    return clock.now_ms()


def read_with_server_time(
    conn: RedisConnection, batches: Sequence[Sequence[Command]]
) -> tuple[list[list[Reply]], int]:
    """Return the replies to the batches and the server's time in ms, read in one round trip."""
    return read_both(conn, lambda: execute_batches(conn, batches), lambda: get_server_time_ms(conn))


def parse_pttl(reply: Reply) -> float | None:
    """Convert a PTTL reply to seconds (infinity if no TTL, None if the key is missing)."""
    if not isinstance(reply, int) or reply == PTTL_KEY_MISSING:
        return None
    return math.inf if reply < 0 else reply / 1000


def _read_batch(
    conn: RedisConnection,
    snapshots: Sequence[QueueSnapshot],
    max_events: int,
    max_jobs: int,
    *,
    repeats: bool,
) -> Iterator[tuple[Queue, RecentQueueHistory]]:
    names = [snapshot.queue for snapshot in snapshots]
    latest_events = dict(zip(names, read_latest_events(conn, names, max_events), strict=True))
    snapshots = [snapshot for snapshot in snapshots if latest_events[snapshot.queue] is not None]
    command_maps = [_build_queue_commands(snapshot.queue, max_jobs) for snapshot in snapshots]
    raw_replies, now_ms = read_with_server_time(
        conn, [tuple(commands.values()) for commands in command_maps]
    )
    replies = [
        dict(zip(*pair, strict=True)) for pair in zip(command_maps, raw_replies, strict=True)
    ]

    def build_history(entry: tuple[QueueSnapshot, Mapping[str, Reply]]) -> RecentQueueHistory:
        snapshot, reply = entry
        history = _build_base_history(reply, latest_events.pop(snapshot.queue) or (), now_ms)
        if repeats and snapshot.waiting and snapshot.events > len(history.events):
            return replace(history, events_added=read_extent(conn, snapshot.queue).added)
        return history

    base_histories = map_interleaved(conn, build_history, zip(snapshots, replies, strict=True))
    max_requeued = max_jobs if repeats or is_billed_per_command(conn.address) else MAX_EVENTS
    max_requeued = min(max_requeued, max_events)
    ids = [
        _collect_job_ids(reply, history, max_requeued)
        for reply, history in zip(replies, base_histories, strict=True)
    ]
    unique_ids = [tuple(dict.fromkeys(chain(*states.values()))) for states in ids]
    hashes = read_batches(
        conn,
        (
            _build_job_commands(snapshot.queue, job)
            for snapshot, jobs in zip(snapshots, unique_ids, strict=True)
            for job in jobs
        ),
    )
    remaining = iter(hashes)
    for snapshot, reply, history, states, jobs in zip(
        snapshots, replies, base_histories, ids, unique_ids, strict=True
    ):
        due_times = _parse_due_times(reply, now_ms)
        records = {
            job: _parse_job(job, next(remaining), now_ms, due_times.get(job)) for job in jobs
        }
        for job, score in lists.parse_scores(reply["failed"]).items():
            if (failed := records.get(as_text(job))) and failed.finished is None:
                age = _parse_age(lists.format_finished_on(score), now_ms)
                records[failed.id] = replace(failed, finished=age)
        jobs_by_state = {
            state: tuple(record for job in members if (record := records[job]))
            for state, members in states.items()
        }
        yield snapshot.queue, replace(history, **jobs_by_state)


def _build_queue_commands(queue: Queue, jobs: int) -> dict[str, Command]:
    key, ends = queue.key, jobs // 2 if jobs > MAX_JOBS else 1
    return {
        "active": ("LRANGE", key("active"), -jobs, -1),
        "waiting": ("LRANGE", key("wait"), -jobs, -1),
        "highest": ("ZRANGE", key("prioritized"), 0, ends - 1),
        "lowest": ("ZRANGE", key("prioritized"), -ends, -1),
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


def _build_base_history(
    reply: Mapping[str, Reply], latest: Sequence[bullmq_events.Event], now_ms: int
) -> RecentQueueHistory:
    concurrency, max_jobs, duration = (*map(as_int, as_array(reply["meta"])), 0, 0, 0)[:3]
    return RecentQueueHistory(
        events=tuple(_parse_event(entry, now_ms) for entry in reversed(latest)),
        limits=QueueLimits(
            concurrency,
            (max_jobs, duration / 1000) if max_jobs and duration else None,
            used=as_int(reply["limiter"]),
            deferred=as_int(reply["deferred"]),
            maxed_groups=as_int(reply["maxed"]),
        ),
        checked=_parse_age(reply["checked"], now_ms),
        has_marker=reply["marker"] == 1,
        needs_scheduler=as_int(reply["delay"]) > 0,
        read_ms=now_ms,
    )


def _parse_event(entry: bullmq_events.Event, now_ms: int) -> HistoryEvent:
    fields = entry.fields
    is_failure = entry.kind == "failed"
    other = fields.get(b"deduplicationId") or fields.get(b"prev", b"")
    detail = as_text(fields.get(b"failedReason", b"") if is_failure else other)
    return HistoryEvent(
        (now_ms - entry.time_ms) / 1000 if entry.time_ms else 0.0,
        _intern(entry.kind),
        as_text(entry.job or b""),
        _intern(format_error_line(detail) if is_failure else truncate(detail)),
        result=fields.get(b"returnvalue", b"")[:MAX_RESULT_BYTES],
        name=_intern(as_text(fields.get(b"name", b""))),
        signature=_intern(signature_id(detail)) if is_failure else "",
    )


def _collect_job_ids(
    reply: Mapping[str, Reply], history: RecentQueueHistory, max_requeued: int
) -> dict[str, Sequence[str]]:
    """Return the IDs of the jobs to read, keyed by `RecentQueueHistory` field name."""
    duplicated = dict.fromkeys(event.job for event in reversed(history.filter_events("duplicated")))
    states: dict[str, Sequence[str]] = {
        "active": decode_strings(reply["active"])[::-1],
        "waiting": decode_strings(reply["waiting"])[::-1],
        "prioritized": (*decode_strings(reply["highest"]), *decode_strings(reply["lowest"])),
        "delayed": (*decode_strings(reply["earliest"])[::2], *decode_strings(reply["latest"])[::2]),
        "completed": decode_strings(reply["completed"]),
        "failed": decode_strings(reply["failed"])[::2],
        "duplicated": tuple(duplicated)[:MAX_JOBS],
        "requeued": find_requeued_jobs(history)[:max_requeued],
    }
    return {
        state: [job for job in dict.fromkeys(ids) if not is_marker(job)]
        for state, ids in states.items()
    }


def _parse_due_times(reply: Mapping[str, Reply], now_ms: int) -> dict[str, float]:
    """Return the seconds until each sampled delayed job is due."""
    flat = (*as_byte_strings(reply["earliest"]), *as_byte_strings(reply["latest"]))
    due = {}
    for job, score in zip(flat[::2], flat[1::2], strict=False):
        try:
            due[as_text(job)] = (float(score) / DELAY_SCORE_MULTIPLIER - now_ms) / 1000
        except ValueError:
            continue
    return due


def _build_job_commands(queue: Queue, job: str) -> tuple[Command, ...]:
    key = queue.key(job)
    return ("HMGET", key, *JOB_FIELDS), ("PTTL", key), ("PTTL", f"{key}:lock")


def _parse_job(
    job: str, replies: Sequence[Reply], now_ms: int, due: float | None
) -> SampledJob | None:
    """Parse the `_build_job_commands` replies, or return None if the job has no data."""
    values, expiry, lock = replies
    fields = {name: value or b"" for name, value in zip(JOB_FIELDS, as_array(values), strict=False)}
    if len(fields) < len(JOB_FIELDS) or not fields["timestamp"]:
        return None
    options = _parse_options(fields["opts"])
    ttl = parse_pttl(expiry)
    error = as_text(fields["failedReason"])
    return SampledJob(
        job,
        _intern(as_text(fields["name"])),
        added=_parse_age(fields["timestamp"], now_ms),
        started=_parse_age(fields["processedOn"], now_ms),
        finished=_parse_age(fields["finishedOn"], now_ms),
        due=due,
        delay=parse_number(options.delay) / 1000,
        attempts=as_int(fields["atm"]) or as_int(fields["attemptsMade"]),
        stalls=as_int(fields["stc"]) or as_int(fields["stalledCounter"]),
        error=_intern(format_error_line(error)),
        lock=parse_pttl(lock),
        expiry=None if ttl == math.inf else ttl,
        has_custom_id=options.job_id is not None and not is_scheduled(job),
        is_kept=options.remove_on_complete is not True,
        may_retry=options.attempts not in (None, 0, 1),
        options=_intern(_parse_option_names(fields["opts"])),
        worker=truncate(as_text(fields["pb"])),
        signature=_intern(signature_id(error)) if error else "",
        starts=as_int(fields["ats"]),
        drops_failure=_is_removed_immediately(options.remove_on_fail),
        custom_backoff=_get_custom_backoff(options.backoff),
        repeat_ms=_get_repeat_interval(options.repeat),
    )


@lru_cache(maxsize=256)
def _intern(value: _Value) -> _Value:
    """Intern a value to save memory, since thousands of jobs share a few names and errors."""
    return value


def _parse_options(field: Reply) -> _JobOptions:
    try:
        return json.decode(as_text(field), type=_JobOptions)
    except (DecodeError, RecursionError):
        return _JobOptions()


def _is_removed_immediately(option: object) -> bool:
    """Return whether a `removeOnFail` value removes jobs immediately (true or count 0)."""
    keep_count = option.get("count") if isinstance(option, dict) else option
    return keep_count is True or (keep_count == 0 and keep_count is not False)


def _get_repeat_interval(repeat: object) -> int | None:
    return as_int(str(repeat.get("every")).encode()) if isinstance(repeat, dict) else None


def _get_custom_backoff(option: object) -> str:
    name = option.get("type") if isinstance(option, dict) else None
    return truncate(name) if isinstance(name, str) and name not in BUILT_IN_BACKOFFS else ""


def _parse_option_names(field: Reply) -> frozenset[str]:
    try:
        options = json.decode(as_text(field), type=dict[str, object])
    except (DecodeError, RecursionError):
        return frozenset()
    return frozenset(name for name, value in islice(options.items(), MAX_OPTION_NAMES) if value)


def _parse_age(at_ms: Reply, now_ms: int) -> float | None:
    """Return the seconds since a Unix time in ms, or None if it is missing or invalid."""
    is_time = isinstance(at_ms, bytes) and at_ms.isdigit() and len(at_ms) < len(str(2**63))
    return (now_ms - as_int(at_ms)) / 1000 if is_time and as_int(at_ms) else None
