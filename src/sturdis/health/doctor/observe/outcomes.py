"""Reads the failed set, older events and Bull's channels, and finds jobs that were added twice.

The cost grows with the number of jobs, so `watch` skips these reads.
"""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import chain, islice, takewhile
from string import digits

from msgspec.structs import replace

from sturdis.access.bullmq import failed, reader, schedulers
from sturdis.access.bullmq.follow import Subscription, can_subscribe
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    MAX_CONNECTION_SECONDS,
    RedisConnection,
    RefusedError,
    execute_pipeline,
)
from sturdis.access.redis.interleaving import map_interleaved, read_both
from sturdis.access.redis.work_clock import get_work_time
from sturdis.errors import AccessError, TargetError
from sturdis.health.doctor import duplicate_jobs
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import HOUR, MIN_PATTERN_JOBS, PubSubOutcomes, RecentQueueHistory
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.backlog import add_backlog_contents
from sturdis.health.doctor.observe.details import add_details, add_results
from sturdis.health.doctor.rules.queues.outcomes import PUBLISHED_STALL_ERROR, STALLED_ERROR
from sturdis.model import providers
from sturdis.model.bullmq.applications import MAX_RESULT_BYTES
from sturdis.model.bullmq.failures import FailedJob, build_failed_job, group_failures
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.replies import as_byte_strings, as_int, as_text

FAILURE_SCAN_SECONDS = 5.0
"""Time limit for reading the failed and duplicate jobs of all queues."""

# Total number of failed jobs to read across all queues, and the minimum per queue.
FAILED_JOB_BUDGET = 20_000
MIN_FAILED_JOBS = 200

# Total number of jobs per state to check for duplicates, and the per-queue limits.
COMPARED_JOB_BUDGET = 2_000
MIN_COMPARED_JOBS = 20
MAX_COMPARED_JOBS = 250

MAX_SUBSCRIPTIONS = MAX_SCHEDULERS = 20

UNBOUNDED_JOB_FIELDS = ("data", "returnvalue", "stacktrace", "progress")


class BullEventListener(AbstractContextManager["BullEventListener"]):
    """Subscribes to Bull's completed and failed channels.

    These are the only record of jobs that are removed as soon as they finish.
    """

    def __init__(self, conn: RedisConnection, snapshots: Sequence[QueueSnapshot]) -> None:
        self._subscription: Subscription | None = None
        self._queues: list[Queue] = []
        # Pub/sub channels are shared across databases, so skip queue names that are not unique.
        name_counts = Counter(snapshot.queue.base for snapshot in snapshots)
        bull_queues = [
            snapshot
            for snapshot in snapshots
            if snapshot.is_bull and snapshot.counter and name_counts[snapshot.queue.base] == 1
        ]
        bull_queues.sort(
            key=lambda snapshot: (snapshot.counts.get("failed", 0) > 0, -snapshot.counter)
        )
        if bull_queues and can_subscribe(conn):
            with suppress(AccessError, RefusedError, TargetError):
                self._subscription = Subscription(
                    RedisConnection(conn.address, life_seconds=MAX_CONNECTION_SECONDS),
                    executions={},
                )
                for snapshot in bull_queues[:MAX_SUBSCRIPTIONS]:
                    self._subscription.add(snapshot.queue)
                    self._queues.append(snapshot.queue)
        self._started_at = time.monotonic()

    def __exit__(self, *_error: object) -> None:
        if self._subscription:
            self._subscription.conn.close()

    def collect_outcomes(self) -> dict[Queue, PubSubOutcomes]:
        """Return the completions and failures received so far, for each subscribed queue."""
        if not (self._subscription and self._queues):
            return {}
        results: dict[Queue, list[bytes]] = {queue: [] for queue in self._queues}
        failures: dict[Queue, dict[str, FailedJob]] = {queue: {} for queue in self._queues}
        try:
            for queue, event in self._subscription.receive():
                job = as_text(event.job or b"")
                # After `job.retry()`, only the job's last outcome counts.
                if event.kind == "completed":
                    results[queue].append(event.detail[:MAX_RESULT_BYTES])
                    failures[queue].pop(job, None)
                elif event.kind == "failed":
                    error = (
                        STALLED_ERROR
                        if as_text(event.detail) == PUBLISHED_STALL_ERROR
                        else as_text(event.detail)
                    )
                    failures[queue][job] = build_failed_job(job, 0, error)
        except TargetError:
            return {}
        seconds = time.monotonic() - self._started_at
        return {
            queue: PubSubOutcomes(seconds, results[queue], [*jobs.values()])
            for queue, jobs in failures.items()
        }


def add_outcomes(
    conn: RedisConnection, samples: Sequence[QueueSamples]
) -> tuple[QueueSamples, ...]:
    """Add failures and duplicate jobs to the queue samples, within the time limits."""
    examined = {}
    queues_with_failures = sum(sample.failed_jobs > 0 for sample in samples)
    max_failed = max(MIN_FAILED_JOBS, FAILED_JOB_BUDGET // max(1, queues_with_failures))
    max_failed = providers.sample_size(conn.address, min(failed.MAX_JOBS, max_failed))
    max_compared = max(
        MIN_COMPARED_JOBS, COMPARED_JOB_BUDGET // max(1, sum(map(_has_several_jobs, samples)))
    )
    max_compared = providers.sample_size(conn.address, min(MAX_COMPARED_JOBS, max_compared))
    deadline = get_work_time(conn) + FAILURE_SCAN_SECONDS

    def examine(sample: QueueSamples) -> None:
        if get_work_time(conn) >= deadline:
            examined[sample.queue] = replace(sample, has_unread_outcomes=True)
            return
        detailed, duplicates = read_both(
            conn,
            lambda: _add_queue_outcomes(conn, sample, max_failed, deadline),
            lambda: _find_duplicates(conn, sample, max_compared, deadline),
        )
        examined[sample.queue] = replace(detailed, twins=duplicates)

    used_samples = [
        sample for sample in samples if sample.history or any(sample.after.counts.values())
    ]
    used_samples.sort(key=lambda sample: -sample.failed_jobs)
    for db in dict.fromkeys(sample.queue.db for sample in used_samples):
        with suppress(RefusedError), keyspace.using_database(conn, db):
            map_interleaved(
                conn, examine, [sample for sample in used_samples if sample.queue.db == db]
            )
    detailed = add_details(conn, [examined.get(sample.queue, sample) for sample in samples])
    return add_backlog_contents(conn, detailed)


def _has_several_jobs(sample: QueueSamples) -> bool:
    return sum(sample.after.counts.values()) > 1


def _add_queue_outcomes(
    conn: RedisConnection, sample: QueueSamples, max_failed: int, deadline: float
) -> QueueSamples:
    with suppress(RefusedError):
        sample = _add_failures(conn, sample, max_failed, deadline)
    with suppress(RefusedError):
        sample = add_sizes_and_schedulers(conn, sample)
        sample = _add_stall_evidence(conn, sample)
        if sample.history:
            sample = replace(sample, history=add_results(conn, sample.queue, sample.history))
    return sample


def _find_duplicates(
    conn: RedisConnection, sample: QueueSamples, limit: int, deadline: float
) -> duplicate_jobs.DuplicateJobs:
    if _has_several_jobs(sample):
        with suppress(RefusedError):
            return duplicate_jobs.find_duplicates(
                _iter_recent_jobs(conn, sample.queue, limit, deadline)
            )
    return sample.twins


def add_sizes_and_schedulers(conn: RedisConnection, sample: QueueSamples) -> QueueSamples:
    """Add upcoming schedulers and job size information to a queue sample.

    Records the largest field of the first job in each state.
    """
    history = sample.history
    queue = sample.queue
    if history is None:
        return sample
    states = (history.active, history.waiting, history.delayed, history.completed, history.failed)
    fields = [
        (field, job.id) for state in states for job in state[:1] for field in UNBOUNDED_JOB_FIELDS
    ]
    sizes = execute_pipeline(conn, [("HSTRLEN", queue.key(job), field) for field, job in fields])
    field_sizes = ((as_int(size), *field) for size, field in zip(sizes, fields, strict=True))
    sample = replace(sample, largest=max(field_sizes, default=None))
    if not any(job.is_scheduled for job in history.pending):
        return sample
    (members,) = execute_pipeline(conn, [("ZRANGE", queue.key("repeat"), 0, MAX_SCHEDULERS - 1)])
    pairs = schedulers.read_schedulers(conn, queue, as_byte_strings(members))
    prefixes = [(scheduler, as_text(job.id).rstrip(digits)) for scheduler, job in pairs if job]
    return replace(sample, schedulers=prefixes)


def _add_stall_evidence(conn: RedisConnection, sample: QueueSamples) -> QueueSamples:
    """Add the lock holders of active jobs, and all events if jobs stalled recently."""
    history = sample.history
    queue = sample.queue
    if history is None:
        return sample
    if len(history.active) >= MIN_PATTERN_JOBS:
        tokens = execute_pipeline(
            conn, [("GET", queue.key(f"{job.id}:lock")) for job in history.active]
        )
        active = [
            replace(
                job,
                holder=_parse_lock_holder(as_text(token or b""), is_of_bull=sample.after.is_bull),
            )
            for job, token in zip(history.active, tokens, strict=True)
        ]
        history = replace(history, active=active)
    has_stalled = min(history.stalls.values(), default=HOUR) < HOUR
    is_partial = sample.after.events > len(history.events)
    if has_stalled and is_partial and not providers.is_billed_per_command(conn.address):
        events = observe_history.read_all_events(conn, sample.after, history.read_ms)
        history = replace(history, all_events=events)
    return replace(sample, history=history)


def _parse_lock_holder(token: str, *, is_of_bull: bool) -> str:
    """Extract the worker ID from a lock token.

    Bull uses the ID as the token. BullMQ 3 and later use `WORKER:COUNT`.
    """
    worker, _colon, count = token.rpartition(":")
    if count.isdecimal():
        return worker
    return token if is_of_bull else ""


def _has_unread_failures(sample: QueueSamples) -> bool:
    """Return whether older, unread events may be the only record of a queue's failed jobs."""
    history = sample.history
    if history is None or sample.after.events <= len(history.events):
        return False
    jobs = (*history.pending, *history.completed)
    return any(job.drops_failure for job in jobs) or not (jobs or sample.failed_jobs)


def _add_failures(
    conn: RedisConnection, sample: QueueSamples, limit: int, deadline: float
) -> QueueSamples:
    if not (sample.failed_jobs or _has_unread_failures(sample)):
        return sample
    now_ms = observe_history.get_server_time_ms(conn)
    if sample.failed_jobs:
        jobs = failed.read_recent_failures(
            conn, sample.queue, min(limit, sample.failed_jobs + MIN_FAILED_JOBS), now_ms
        )
        remaining_jobs = takewhile(lambda _job: get_work_time(conn) < deadline, jobs)
        sample = replace(
            sample,
            failed_groups=group_failures(chain(islice(jobs, failed.PAGE_SIZE), remaining_jobs)),
        )
    if _has_unread_failures(sample):
        events = observe_history.read_all_events(conn, sample.after, now_ms)
        sample = replace(sample, failed_in_events=RecentQueueHistory(events).failures)
    return sample


def _iter_recent_jobs(
    conn: RedisConnection, queue: Queue, limit: int, deadline: float
) -> Iterator[duplicate_jobs.JobFingerprint]:
    """Yield the newest jobs in each state until the deadline passes."""
    list_commands = [
        ("LRANGE", queue.key(part), 0, limit - 1) for part in ("wait", "paused", "active")
    ]
    parts = ("completed", "delayed", "prioritized", "failed")
    zset_commands = [("ZREVRANGE", queue.key(part), 0, limit - 1) for part in parts]
    ids = dict.fromkeys(
        job
        for reply in execute_pipeline(conn, [*list_commands, *zset_commands])
        for job in as_byte_strings(reply)
    )
    for jobs in reader.read_fields(conn, queue, list(ids), duplicate_jobs.COMPARED_FIELDS):
        yield from filter(
            None, (duplicate_jobs.fingerprint_job(job.id, job.fields) for job in jobs)
        )
        if get_work_time(conn) >= deadline:
            return
