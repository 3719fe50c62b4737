"""Takes two snapshots of every BullMQ queue and samples jobs from the busiest queues."""

import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice

from msgspec.structs import asdict, replace

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.bullmq.queues import FoundQueues
from sturdis.access.bullmq.search import KEYS_PER_SCAN, QueueSearchResult, search_queues
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
)
from sturdis.access.redis.interleaving import map_interleaved, read_batches, read_both
from sturdis.access.redis.work_clock import get_work_time
from sturdis.health.doctor.facts import (
    OVERDUE_SECONDS,
    QueueSample,
    QueueSamples,
    StuckQueueTimes,
)
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.history import parse_pttl
from sturdis.health.doctor.observe.outcomes import BullEventListener, add_outcomes
from sturdis.health.doctor.rules.advice import join_sentences
from sturdis.model import providers
from sturdis.model.bullmq import identity, keys
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.keys import HighestJobIds, is_marker
from sturdis.model.bullmq.queues import (
    FINISHED_STATES,
    Queue,
    QueueSnapshot,
    count_unfinished,
)
from sturdis.model.replies import Command, Reply, as_int, decode_strings
from sturdis.text.units import format_list

SEARCH_SECONDS = 5.0
"""Timeout for scanning all databases for queues. Allows for about ten million keys at low latency.
"""

SNAPSHOT_TIMEOUT_SECONDS = 8.0
"""Approximate time limit for the first snapshot of all queues. An idle machine reads 5,000 queues
in 3 s."""

KEY_SAMPLE_SIZE = 2_000
"""Number of random keys sampled per database to find job IDs and non-queue keys."""

# Maximum number of extra samples of a queue that has only just stopped or grown, and the time after
# which no further sample starts.
MAX_EXTRA_SAMPLES = 5
RESAMPLE_TIMEOUT_SECONDS = 20.0

QUEUE_BATCH_SIZE = 100
"""Number of queues whose jobs are sampled in one pipeline."""

SAMPLE_SECONDS = 2.0
"""Time limit for sampling jobs in one database."""

ACTIVE_SAMPLE_SIZE = 200
"""Number of active jobs to sample per queue."""

WAITING_SAMPLE_SIZE = 200
"""Number of jobs to sample from each end of the wait list."""

FINISHED_SAMPLE_SIZE = 10
"""Number of recent job IDs to read from each of the completed and failed sets."""


OVERDUE_MS = OVERDUE_SECONDS * 1000


LEGACY_REPEAT_KEY_PATTERN = re.compile(r"[^:]*:[^:]*:\d*:[^:]*:(?:.* .*|\d+)", re.ASCII)
"""Matches a pre-BullMQ 6 repeatable job key: name, ID, end date, time zone, and pattern or
interval."""


def search(
    conn: RedisConnection, seconds: float = SEARCH_SECONDS, known: KnownQueues | None = None
) -> QueueSearchResult:
    """Search the databases of one server for queues.

    Raises:
        RefusedError: A command was denied. Other functions in this module also raise this.
    """
    sample = providers.sample_size(conn.address, budget.clamp_page_size(conn, KEY_SAMPLE_SIZE))
    return search_queues(
        conn,
        sample=sample,
        seconds=seconds,
        look_seconds=SNAPSHOT_TIMEOUT_SECONDS,
        late_ms=OVERDUE_MS,
        one_node=True,
        known=known,
        least_step=budget.clamp_page_size(conn, KEYS_PER_SCAN),
    )


def describe_skipped(
    databases: Sequence[FoundQueues],
    samples: Sequence[QueueSamples],
    coverage: SearchCoverage | None = None,
) -> str:
    """Describe anything skipped due to timeouts or permissions, or return an empty string."""
    coverage = coverage or SearchCoverage(
        keys=sum(database.total for database in databases),
        keys_searched=sum(database.searched for database in databases),
        unread=sum(len(database.left_out) for database in databases),
    )
    parts = [] if coverage.is_complete else [f"there may be more queues: {coverage}"]
    samples = [sample for sample in samples if sample.is_examined]
    if unsampled := sum(sample.before.active is None for sample in samples):
        sampled_count = len(samples) - unsampled
        parts.append(
            f"jobs were sampled only in the {sampled_count} busiest of {len(samples)} queues"
        )
    elif unread := [
        sample.name for sample in samples if sample.history is None and _is_used(sample.after)
    ]:
        parts.append(
            f"the recent events and jobs of {format_list(unread, 3)} were not read, "
            "because time ran "
            "out, a permission is missing, or the server has too little free memory"
        )
    return join_sentences(*parts)


def sample_selected_queues(
    conn: RedisConnection,
    found: QueueSearchResult,
    names: Collection[Queue] | None,
    wait: Callable[[], None],
    *,
    repeats: bool = False,
) -> tuple[QueueSamples, ...]:
    """Sample the given queues, or all if `names` is None.

    Other queues keep their initial snapshot.
    """
    if names is None:
        return sample_queues(conn, found.databases, wait, repeats=repeats)
    filtered_databases = (
        replace(
            database, queues=tuple(sample for sample in database.queues if sample.queue in names)
        )
        for database in found.databases
    )
    databases = [database for database in filtered_databases if database.queues]
    examined = sample_queues(conn, databases, wait, repeats=repeats) if databases else ()
    others = (QueueSample(**asdict(sample)) for sample in found.queues if sample.queue not in names)
    return *examined, *(QueueSamples(sample, sample, is_examined=False) for sample in others)


def sample_queues(
    conn: RedisConnection,
    databases: Sequence[FoundQueues],
    wait: Callable[[], None],
    *,
    repeats: bool = False,
) -> tuple[QueueSamples, ...]:
    """Sample the queues before and after `wait`. See `DoctorSession` for `repeats`.

    A queue that has just stopped or started growing is sampled a few more times to rule out a
    worker restart or a burst. See docs/decisions/checks.md#restarts-and-bursts.
    """
    deadline = get_work_time(conn) + RESAMPLE_TIMEOUT_SECONDS
    samplers = [
        (database.db, _iter_samples(conn, database, repeats=repeats)) for database in databases
    ]

    def sample() -> Iterator[QueueSamples]:
        for db, sampler in samplers:
            with keyspace.using_database(conn, db):
                yield from next(sampler)

    def sample_until_stable() -> tuple[QueueSamples, ...]:
        tuple(sample())
        wait()
        samples = tuple(sample())
        for _attempt in range(MAX_EXTRA_SAMPLES):
            if get_work_time(conn) > deadline or not any(
                pair.needs_another_sample for pair in samples
            ):
                break
            wait()
            samples = tuple(sample())
        return samples

    if repeats:
        return sample_until_stable()
    with BullEventListener(
        conn, [snapshot for database in databases for snapshot in database.queues]
    ) as listener:
        samples, published = sample_until_stable(), listener.collect_outcomes()
    return add_outcomes(
        conn, [replace(pair, published=published.get(pair.queue)) for pair in samples]
    )


def _iter_samples(
    conn: RedisConnection, database: FoundQueues, *, repeats: bool
) -> Iterator[Sequence[QueueSamples]]:
    """Sample a database on each `next()`. Yield () first, then each queue's last two samples."""
    before = {snapshot.queue: QueueSample(**asdict(snapshot)) for snapshot in database.queues}
    # The search may be seconds old, and rates need the time between the samples.
    timed_queues = [snapshot.queue for snapshot in database.queues if snapshot.waiting][
        :QUEUE_BATCH_SIZE
    ]
    before |= _take_snapshots(conn, timed_queues)
    started_at = time.monotonic()
    jobs = _sample_busiest(conn, database, before)
    yield ()
    stable_samples: list[QueueSamples] = []
    while True:
        now = time.monotonic()
        seconds = dict.fromkeys(timed_queues, now - started_at)
        samples = [
            replace(pair, seconds=seconds.get(pair.queue, 0.0))
            for pair in _resample(conn, before, jobs, repeats=repeats)
        ]
        yield [*stable_samples, *samples]
        stable_samples += [pair for pair in samples if not pair.needs_another_sample]
        before = {pair.queue: pair.after for pair in samples if pair.needs_another_sample}
        timed_queues = list(before)
        started_at = now


def _resample(
    conn: RedisConnection,
    before: Mapping[Queue, QueueSample],
    jobs: Mapping[Queue, Sequence[str]],
    *,
    repeats: bool,
) -> list[QueueSamples]:
    """Resample the queues, checking jobs only for the queues in `jobs`."""
    if not before:
        return []
    queues_to_refresh = {
        name: None
        for name, snapshot in before.items()
        if name in jobs or count_unfinished(snapshot.counts)
    }
    after = {queue: sample for queue, sample in before.items() if queue not in queues_to_refresh}
    after |= _take_snapshots(conn, tuple(queues_to_refresh))
    used_queues = sorted(
        filter(_is_used, after.values()),
        key=lambda snapshot: -count_unfinished(snapshot.counts) - snapshot.counts.get("failed", 0),
    )
    try:
        histories = observe_history.read_histories(conn, used_queues, repeats=repeats)
    except RefusedError:  # reported by `left_out`; the samples are still usable
        histories = {}
    remaining = iter([(queue, ids) for queue, ids in jobs.items() if queue in after])
    while batch := dict(
        islice(remaining, QUEUE_BATCH_SIZE)
    ):  # job IDs for all queues would not fit in memory
        after |= _sample_jobs(conn, after, batch)
    samples = [
        QueueSamples(before[queue], sample, history=histories.get(queue), is_watched=repeats)
        for queue, sample in after.items()
    ]
    return _add_standstill_details(conn, samples)


def _take_snapshots(conn: RedisConnection, names: Sequence[Queue]) -> dict[Queue, QueueSample]:
    snapshots = queues.snapshot_queues(conn, names, late_ms=OVERDUE_MS, are_likely=True)
    return {snapshot.queue: QueueSample(**asdict(snapshot)) for snapshot in snapshots}


def _is_used(queue: QueueSnapshot) -> bool:
    return bool(queue.events or any(queue.counts.values()))


def _sample_busiest(
    conn: RedisConnection, database: FoundQueues, samples: dict[Queue, QueueSample]
) -> dict[Queue, list[str]]:
    """Add job samples to `samples`, busiest queues first, until time runs out.

    Returns:
        For each sampled queue, the job IDs found in the database's key sample.
    """
    deadline = get_work_time(conn) + SAMPLE_SECONDS
    busiest = sorted(database.queues, key=lambda snapshot: -count_unfinished(snapshot.counts))
    jobs = _extract_job_ids(database.sample, [snapshot.queue for snapshot in busiest])
    sampled: dict[Queue, list[str]] = {}
    remaining = iter(jobs.items())
    while get_work_time(conn) < deadline and (batch := dict(islice(remaining, QUEUE_BATCH_SIZE))):
        samples |= _sample_jobs(conn, samples, batch)
        sampled |= batch
    return sampled


def _add_standstill_details(
    conn: RedisConnection, samples: Sequence[QueueSamples]
) -> list[QueueSamples]:
    """Add `StuckQueueTimes` to queues that are stuck or have unlocked active jobs."""
    stuck = [pair for pair in samples if pair.is_stuck or pair.after.unlocked]
    if not stuck:
        return [*samples]
    replies = read_batches(conn, (_build_standstill_commands(pair.queue) for pair in stuck))
    newest = [
        (pair.queue, decode_strings(reply[2])) for pair, reply in zip(stuck, replies, strict=True)
    ]
    start_replies, now_ms = observe_history.read_with_server_time(
        conn, [[("HGET", queue.key(job), "processedOn") for job in ids] for queue, ids in newest]
    )
    standstills = {
        pair.queue: _parse_standstill(pair, reply, start_times, now_ms)
        for pair, reply, start_times in zip(stuck, replies, start_replies, strict=True)
    }
    return [
        replace(pair, standstill=standstills.get(pair.queue, pair.standstill)) for pair in samples
    ]


def _build_standstill_commands(queue: Queue) -> tuple[Command, ...]:
    return (
        ("PTTL", queue.key("stalled-check")),
        ("PTTL", queue.key("limiter")),
        ("LRANGE", queue.key("active"), 0, 0),  # the job that was fetched last
        *(("ZREVRANGE", queue.key(part), 0, 0, "WITHSCORES") for part in FINISHED_STATES),
    )


def _parse_standstill(
    queue: QueueSamples, replies: Sequence[Reply], start_times: Sequence[Reply], now_ms: int
) -> StuckQueueTimes:
    stalled_check_ttl, limiter_ttl, _newest, *finished_entries = replies
    finished_ms = [
        as_int(entry[1]) for entry in finished_entries if isinstance(entry, tuple) and entry
    ]
    started_ms = [as_int(timestamp) for timestamp in start_times if as_int(timestamp)]
    added_ms = queue.after.added_ms
    return StuckQueueTimes(
        waited=_seconds_since(added_ms, now_ms) if added_ms else 0.0,
        busy=_seconds_since(started_ms[0], now_ms) if started_ms else None,
        finished=_seconds_since(max(finished_ms), now_ms) if finished_ms else None,
        checked=parse_pttl(stalled_check_ttl),
        limited=parse_pttl(limiter_ttl),
    )


def _seconds_since(at_ms: int, now_ms: int) -> float:
    """Return the seconds since `at_ms`, clamped to zero to allow for clock skew."""
    return max(0, now_ms - at_ms) / 1000


def _extract_job_ids(sample: Sequence[bytes], names: Sequence[Queue]) -> dict[Queue, list[str]]:
    """Extract possible job IDs from the sampled keys, grouped by queue."""
    jobs: dict[str, list[str]] = {queue.base: [] for queue in names}
    for key in sample:
        base, _colon, part = key.decode(errors="replace").rpartition(":")
        if part and base in jobs and part not in keys.QUEUE_KEY_SUFFIXES:
            jobs[base].append(part)
    return {queue: jobs[queue.base] for queue in names}


def _build_job_commands(queue: Queue, ends: int) -> tuple[Command, ...]:
    key = queue.key
    return (
        ("LRANGE", key("active"), 0, ACTIVE_SAMPLE_SIZE - 1),
        ("LRANGE", key("wait"), 0, ends - 1),
        ("LRANGE", key("wait"), -ends, -1),
        ("ZREVRANGE", key("completed"), 0, FINISHED_SAMPLE_SIZE - 1),
        ("ZREVRANGE", key("failed"), 0, FINISHED_SAMPLE_SIZE - 1),
        ("ZRANGE", key("repeat"), 0, WAITING_SAMPLE_SIZE - 1),
        ("EXISTS", key("stalled-check")),
        ("GET", key("id")),  # read last, so the counter covers every ID above
    )


def _find_custom_ids(
    conn: RedisConnection,
    queue: Queue,
    listed_ids: Collection[str],
    other_ids: Collection[str],
    counter: int,
) -> set[str]:
    """Return the custom numeric job IDs that exceed the queue's ID counter.

    Bull and BullMQ 1 to 4 allow custom numeric IDs. A key that is not in any list and has no
    options belongs to the application.
    """
    high_ids = [
        job
        for job in {*listed_ids, *other_ids}
        if HighestJobIds.from_ids((job.encode(),)).given > counter
    ]
    options = (
        execute_pipeline(conn, [("HGET", queue.key(job), "opts") for job in high_ids])
        if high_ids
        else ()
    )
    return {
        job
        for job, stored_options in zip(high_ids, options, strict=True)
        if (
            not identity.is_generated(job, stored_options)
            if isinstance(stored_options, bytes)
            else job not in listed_ids
        )
    }


def _sample_jobs(
    conn: RedisConnection,
    snapshots: Mapping[Queue, QueueSample],
    jobs: Mapping[Queue, Sequence[str]],
) -> dict[Queue, QueueSample]:
    """Sample jobs from several queues. `jobs` contains the IDs found so far."""
    ends = providers.sample_size(conn.address, WAITING_SAMPLE_SIZE)
    replies = execute_batches(conn, (_build_job_commands(queue, ends) for queue in jobs))
    queued_jobs: dict[Queue, frozenset[str]] = {}

    def build_sample(entry: tuple[Queue, Sequence[Reply]]) -> QueueSample:
        queue, (*lists, stalled_check, counter) = entry
        active, head, tail, completed, failed, repeat = map(_parse_job_ids, lists)
        queued_jobs[queue] = frozenset((*active, *head, *tail))
        listed_ids = {*head, *tail, *active, *completed, *failed}
        ids = {*listed_ids, *jobs[queue]}
        ids -= _find_custom_ids(
            conn, queue, listed_ids, other_ids=jobs[queue], counter=as_int(counter)
        )
        return replace(
            snapshots[queue],
            counter=as_int(counter),
            highest=HighestJobIds.from_ids(job.encode() for job in ids).given,
            active=frozenset(active),
            twice=frozenset().union(*map(_find_duplicates, (head, tail, active))),
            legacy=tuple(job for job in repeat if LEGACY_REPEAT_KEY_PATTERN.fullmatch(job)),
            is_checked=stalled_check == 1,
        )

    samples = map_interleaved(conn, build_sample, zip(jobs, replies, strict=True))
    active_jobs = [sample.active or frozenset() for sample in samples]
    locks, hashes = read_both(
        conn,
        lambda: _find_missing_keys(conn, samples, active_jobs, ":lock"),
        lambda: _find_missing_keys(conn, samples, [queued_jobs[queue] for queue in jobs], ""),
    )
    return {
        sample.queue: replace(sample, unlocked=unlocked - missing, missing=missing)
        for sample, unlocked, missing in zip(samples, locks, hashes, strict=True)
    }


def _find_missing_keys(
    conn: RedisConnection, samples: Sequence[QueueSample], jobs: Sequence[frozenset[str]], part: str
) -> list[frozenset[str]]:
    """Return each queue's job IDs whose `<id><part>` key is missing."""
    # A single EXISTS per queue usually confirms that all keys exist. If not, check each key.
    jobs = list(jobs)
    for start in range(0, len(jobs), QUEUE_BATCH_SIZE):
        batch = [
            index for index in range(start, min(start + QUEUE_BATCH_SIZE, len(jobs))) if jobs[index]
        ]
        commands = [
            ("EXISTS", *(samples[index].queue.key(job + part) for job in jobs[index]))
            for index in batch
        ]
        for index, existing_keys in zip(batch, conn.call_all(commands), strict=True):
            if existing_keys == len(jobs[index]):
                jobs[index] = frozenset()
    existing = read_batches(
        conn,
        (
            [("EXISTS", sample.queue.key(job + part)) for job in ids]
            for sample, ids in zip(samples, jobs, strict=True)
        ),
    )
    return [
        frozenset(job for job, exists in zip(ids, replies, strict=True) if exists == 0)
        for ids, replies in zip(jobs, existing, strict=True)
    ]


def _parse_job_ids(reply: Reply) -> tuple[str, ...]:
    return tuple(job for job in decode_strings(reply) if not is_marker(job))


def _find_duplicates(ids: Sequence[str]) -> frozenset[str]:
    """Return the duplicate IDs within a single reply, since jobs can move between replies."""
    return frozenset(job for job, times in Counter(ids).items() if times > 1)
