"""Takes two snapshots of every BullMQ queue and samples jobs from the busiest queues."""

import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice

from msgspec.structs import asdict, replace

from sturdis.access.bullmq import events, queues
from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.bullmq.queues import FoundQueues
from sturdis.access.bullmq.search import QueueSearch, search_queues
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import Link, RefusedError, ask, ask_each
from sturdis.errors import OutputError
from sturdis.health.doctor.facts import (
    OVERDUE_SECONDS,
    Failures,
    KeyCheck,
    QueueSample,
    QueueSamples,
    Standstill,
)
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.history import NO_KEY as NO_KEY  # noqa: PLC0414  released here
from sturdis.health.doctor.observe.history import seconds_left
from sturdis.health.doctor.observe.outcomes import Listener, with_outcomes
from sturdis.health.doctor.observe.routine import Routine
from sturdis.health.doctor.rules.advice import sentences
from sturdis.model import providers
from sturdis.model.bullmq import keys
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.failures import error_line
from sturdis.model.bullmq.keys import STATES, Numbers, is_marker
from sturdis.model.bullmq.queues import FINISHED, MemoryShare, Queue, QueueSnapshot, unfinished
from sturdis.model.facts import Unseen
from sturdis.model.replies import Command, Reply, count, text, texts
from sturdis.queues.check.run import Budget, can_measure, check
from sturdis.text.units import listed

SEARCH_SECONDS = 5.0
"""Time limit of the SCAN for queues in all databases; about ten million keys at low latency."""

LOOK_SECONDS = 8.0
"""Approximate time limit for the first snapshot of all queues. An idle machine reads 5,000 queues
in 3 s."""

SAMPLED = 2_000
"""Number of random keys sampled per database, to find job ids and keys outside queues."""

LATER_SAMPLES, LATER_SECONDS = 5, 20.0
"""Maximum number of extra samples of a queue that has only just stopped or grown, and the time
after which no further sample starts."""

QUEUES = 100
"""Number of queues whose jobs are sampled in one pipeline."""

SAMPLE_SECONDS = 2.0
"""Time limit for sampling jobs in one database."""

FAILED = 10
"""Minimum number of failed jobs for which a failure rate is computed."""

FAILING = 100
"""Maximum number of queues whose failure rate is taken from their events."""

LAST_EVENTS = 200
"""Number of events from which a failure rate is computed; about 50 jobs."""

ACTIVE = 200
"""Number of active jobs to sample per queue."""

ENDS = 200
"""Number of jobs to sample from each end of the wait list."""

TOP = 10
"""Number of recent job IDs to read from each of the completed and failed sets."""

COMPARISONS = 2_000_000
"""Unused. Kept for backward compatibility, as are `LISTS` and `SORTED`."""

CHECKED = Budget(seconds=3, keys=20_000)
"""Time and key limits for running `queues check` as part of `doctor`."""

CHECKED_IF_SMALL = replace(CHECKED, seconds=20)
"""Small servers get more time, so that idle queues are checked even over a slow connection."""

CHECKED_AGAIN = Budget(seconds=3, keys=500, first_pages=True)
"""The reduced budget used when `watch` runs `queues check` periodically."""

SMALL_SERVER = 5_000
"""On a server with at most this many keys, all keys are checked instead of a sample."""

CHECKED_FULLY = Budget(seconds=15)

CHECKED_IF_BILLED = Budget(seconds=3, keys=200, first_pages=True)

LATE_MS = OVERDUE_SECONDS * 1000

LISTS = ("wait", "paused", "active")
"""States that are kept as lists, in the order in which a job passes through them."""

SORTED = tuple(state.part for state in STATES if state.count == "ZCARD")

REPEATED = re.compile(r"[^:]*:[^:]*:\d*:[^:]*:(?:.* .*|\d+)", re.ASCII)
"""The key of a repeatable job before BullMQ 6: name, id, end, time zone, pattern or interval."""


def search(
    link: Link, seconds: float = SEARCH_SECONDS, known: KnownQueues | None = None
) -> QueueSearch:
    """Search the databases of one server for queues.

    Raises:
        RefusedError: A command was denied. Other functions in this module also raise this.
    """
    sample = providers.sample_size(link.address, budget.page(link, SAMPLED))
    return search_queues(
        link, sample=sample, seconds=seconds, look_seconds=LOOK_SECONDS, late_ms=LATE_MS,
        one_node=True, known=known,
    )  # fmt: skip


def find_queues(link: Link) -> list[FoundQueues]:
    """Return the queues found in each database, without coverage information."""
    return list(search(link).databases)


def check_sample(
    link: Link,
    found: QueueSearch,
    names: Collection[Queue] | None = None,
    routine: Routine | None = None,
) -> tuple[KeyCheck | Unseen, Sequence[MemoryShare] | Unseen]:
    """Run `queues check` on a sample of keys and measure memory usage.

    If `names` is given, only those queues are checked and the last memory measurement is reused.
    """
    cache = routine.known.get_node_cache(link) if routine and routine.known else None
    shares = cache.shares if cache else ()
    if names is not None and not names:
        return KeyCheck(gaps=["no keys were checked"]), shares
    is_measured = names is None and can_measure(link)
    is_small = found.coverage.keys <= SMALL_SERVER
    budget = CHECKED_IF_SMALL if is_small else CHECKED
    if routine and routine.repeats:
        budget = replace(CHECKED_AGAIN, keys=CHECKED.keys) if is_small else CHECKED_AGAIN
    if routine and routine.checks_all_keys:
        budget = CHECKED_FULLY
    if providers.bills_commands(link.address):
        budget = CHECKED_IF_BILLED
    try:
        report = check(
            link, budget, [*(names or ())], found=found, one_node=True, measure=is_measured
        )
    except (RefusedError, OutputError) as error:
        unavailable = Unseen(error.what if isinstance(error, OutputError) else str(error))
        return unavailable, unavailable
    gaps = [gap for gap in report.gaps if gap not in found.coverage.gaps]
    if names is None:
        shares = report.shares if is_measured else Unseen("MEMORY USAGE is refused")
    if cache:
        cache.shares = shares
    return KeyCheck(report.problems, gaps, report.examined), shares


def left_out(
    databases: Sequence[FoundQueues],
    samples: Sequence[QueueSamples],
    coverage: Coverage | None = None,
) -> str:
    """Describe what was skipped for lack of time or permission; empty if nothing was."""
    coverage = coverage or Coverage(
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
            f"the recent events and jobs of {listed(unread, 3)} were not read, because time ran "
            "out, a permission is missing, or the server has too little free memory"
        )
    return sentences(*parts)


def watch_some(
    link: Link,
    found: QueueSearch,
    names: Collection[Queue] | None,
    wait: Callable[[], None],
    *,
    repeats: bool = False,
) -> tuple[QueueSamples, ...]:
    """Sample the given queues, or all if `names` is None.

    Other queues keep their initial snapshot.
    """
    if names is None:
        return watch_queues(link, found.databases, wait, repeats=repeats)
    filtered_databases = (
        replace(
            database, queues=tuple(sample for sample in database.queues if sample.queue in names)
        )
        for database in found.databases
    )
    databases = [database for database in filtered_databases if database.queues]
    examined = watch_queues(link, databases, wait, repeats=repeats) if databases else ()
    others = (QueueSample(**asdict(sample)) for sample in found.queues if sample.queue not in names)
    return *examined, *(QueueSamples(sample, sample, is_examined=False) for sample in others)


def watch_queues(
    link: Link, databases: Sequence[FoundQueues], wait: Callable[[], None], *, repeats: bool = False
) -> tuple[QueueSamples, ...]:
    """Sample the queues before and after `wait`; `repeats` is as for `Routine`.

    A queue that has only just stopped or begun to grow is sampled a few more times, to rule out a
    worker's restart or a burst: docs/decisions/checks.md#restarts-and-bursts.
    """
    deadline = time.monotonic() + LATER_SECONDS
    samplers = [(database.db, _watch(link, database, repeats=repeats)) for database in databases]

    def sample() -> Iterator[QueueSamples]:
        for db, sampler in samplers:
            with keyspace.selected(link, db):
                yield from next(sampler)

    def sample_until_stable() -> tuple[QueueSamples, ...]:
        tuple(sample())
        wait()
        samples = tuple(sample())
        for _attempt in range(LATER_SAMPLES):
            if time.monotonic() > deadline or not any(
                pair.needs_another_sample for pair in samples
            ):
                break
            wait()
            samples = tuple(sample())
        return samples

    if repeats:
        return sample_until_stable()
    with Listener(
        link, [snapshot for database in databases for snapshot in database.queues]
    ) as listener:
        samples, published = sample_until_stable(), listener.collect_outcomes()
    return with_outcomes(
        link, [replace(pair, published=published.get(pair.queue)) for pair in samples]
    )


def _watch(link: Link, database: FoundQueues, *, repeats: bool) -> Iterator[Sequence[QueueSamples]]:
    """Sample a database on each `next()`. Yield () first, then each queue's last two samples."""
    before = {snapshot.queue: QueueSample(**asdict(snapshot)) for snapshot in database.queues}
    # The search may be seconds old, and rates need the time between the samples.
    timed_queues = [snapshot.queue for snapshot in database.queues if snapshot.waiting][:QUEUES]
    before |= _look(link, timed_queues)
    started_at = time.monotonic()
    jobs = _sample_busiest(link, database, before)
    failures = _failures(link, database.queues)
    yield ()
    stable_samples: list[QueueSamples] = []
    while True:
        now = time.monotonic()
        seconds = dict.fromkeys(timed_queues, now - started_at)
        samples = [
            replace(
                pair,
                failures=failures.get(pair.queue),
                seconds=seconds.get(pair.queue, 0.0),
            )
            for pair in _sample_again(link, before, jobs, repeats=repeats)
        ]
        yield [*stable_samples, *samples]
        stable_samples += [pair for pair in samples if not pair.needs_another_sample]
        before = {pair.queue: pair.after for pair in samples if pair.needs_another_sample}
        timed_queues, started_at = list(before), now


def _sample_again(
    link: Link,
    before: Mapping[Queue, QueueSample],
    jobs: Mapping[Queue, Sequence[str]],
    *,
    repeats: bool,
) -> list[QueueSamples]:
    """Sample the queues again. Jobs are checked only for the queues that are keys of `jobs`."""
    if not before:
        return []
    queues_to_refresh = {
        name: None
        for name, snapshot in before.items()
        if name in jobs or unfinished(snapshot.counts)
    }
    after = {queue: sample for queue, sample in before.items() if queue not in queues_to_refresh}
    after |= _look(link, tuple(queues_to_refresh))
    used_queues = sorted(
        filter(_is_used, after.values()), key=lambda snapshot: -unfinished(snapshot.counts)
    )
    try:
        histories = observe_history.read(link, used_queues, repeats=repeats)
    except RefusedError:  # reported by `left_out`; the samples are still usable
        histories = {}
    remaining = iter([(queue, ids) for queue, ids in jobs.items() if queue in after])
    while batch := dict(islice(remaining, QUEUES)):  # the ids of all queues would not fit in memory
        after |= _sample_jobs(link, after, batch)
    samples = [
        QueueSamples(before[queue], sample, history=histories.get(queue), is_watched=repeats)
        for queue, sample in after.items()
    ]
    return _explained(link, samples)


def _look(link: Link, names: Sequence[Queue]) -> dict[Queue, QueueSample]:
    snapshots = queues.look(link, names, late_ms=LATE_MS)
    return {snapshot.queue: QueueSample(**asdict(snapshot)) for snapshot in snapshots}


def _is_used(queue: QueueSnapshot) -> bool:
    return bool(queue.events or any(queue.counts.values()))


def _sample_busiest(
    link: Link, database: FoundQueues, samples: dict[Queue, QueueSample]
) -> dict[Queue, list[str]]:
    """Add job samples to `samples`, busiest queues first, until time runs out.

    Returns:
        For each sampled queue, the job IDs found in the database's key sample.
    """
    deadline = time.monotonic() + SAMPLE_SECONDS
    busiest = sorted(database.queues, key=lambda snapshot: -unfinished(snapshot.counts))
    jobs = _jobs_among(database.sample, [snapshot.queue for snapshot in busiest])
    sampled: dict[Queue, list[str]] = {}
    remaining = iter(jobs.items())
    while time.monotonic() < deadline and (batch := dict(islice(remaining, QUEUES))):
        samples |= _sample_jobs(link, samples, batch)
        sampled |= batch
    return sampled


def _failures(link: Link, snapshots: Sequence[QueueSnapshot]) -> dict[Queue, Failures]:
    """Return failure statistics for queues with at least `FAILED` failed jobs."""
    failing = [snapshot for snapshot in snapshots if snapshot.counts.get("failed", 0) >= FAILED]
    failing.sort(key=lambda snapshot: -snapshot.counts["failed"])
    last_entries = ask(
        link,
        (("ZREVRANGE", candidate.queue.key("failed"), 0, 0, "WITHSCORES") for candidate in failing),
    )
    now_ms = observe_history.server_ms(link)
    last_failures = [
        entry if isinstance(entry, tuple) and entry else (b"", b"0") for entry in last_entries
    ]
    names = [candidate.queue for candidate in failing[:FAILING]]
    reads = [
        ("HGET", queue.key(job), "failedReason")
        for queue, (job, _at) in zip(names, last_failures, strict=False)
    ]
    reasons, latest = iter(budget.call_all(link, reads)), events.newest(link, names, LAST_EVENTS)
    failures = {}
    for candidate, (_job, failed_ms) in zip(failing, last_failures, strict=True):
        reason, kinds = (
            next(reasons, None),
            Counter(event.kind for event in next(latest, None) or ()),
        )
        failed, finished = kinds["failed"], kinds["failed"] + kinds["completed"]
        if finished < FAILED:  # too few events, so fall back to the all-time job counts
            failed = candidate.counts["failed"]
            finished = max(candidate.counter, failed + candidate.counts.get("completed", 0))
        error = error_line(text(reason)) if isinstance(reason, bytes) else ""
        failures[candidate.queue] = Failures(
            failed, finished, _since(count(failed_ms), now_ms), error
        )
    return failures


def _explained(link: Link, samples: Sequence[QueueSamples]) -> list[QueueSamples]:
    """Add `Standstill` details to the queues that do not move or have unlocked active jobs."""
    stuck = [pair for pair in samples if pair.is_stuck or pair.after.unlocked]
    replies = ask_each(link, (_standstill_commands(pair.queue) for pair in stuck))
    newest = [(pair.queue, texts(reply[2])) for pair, reply in zip(stuck, replies, strict=True)]
    start_replies = ask_each(
        link, ([("HGET", queue.key(job), "processedOn") for job in ids] for queue, ids in newest)
    )
    now_ms = observe_history.server_ms(link)
    standstills = {
        pair.queue: _standstill(pair, reply, start_times, now_ms)
        for pair, reply, start_times in zip(stuck, replies, start_replies, strict=True)
    }
    return [
        replace(pair, standstill=standstills.get(pair.queue, pair.standstill)) for pair in samples
    ]


def _standstill_commands(queue: Queue) -> tuple[Command, ...]:
    return (
        ("PTTL", queue.key("stalled-check")),
        ("PTTL", queue.key("limiter")),
        ("LRANGE", queue.key("active"), 0, 0),  # the job that was fetched last
        *(("ZREVRANGE", queue.key(part), 0, 0, "WITHSCORES") for part in FINISHED),
    )


def _standstill(
    queue: QueueSamples, replies: Sequence[Reply], start_times: Sequence[Reply], now_ms: int
) -> Standstill:
    stalled_check_ttl, limiter_ttl, _newest, *finished_entries = replies
    finished_ms = [
        count(entry[1]) for entry in finished_entries if isinstance(entry, tuple) and entry
    ]
    started_ms = [count(timestamp) for timestamp in start_times if count(timestamp)]
    added_ms = queue.after.added_ms
    return Standstill(
        waited=_since(added_ms, now_ms) if added_ms else 0.0,
        busy=_since(started_ms[0], now_ms) if started_ms else None,
        finished=_since(max(finished_ms), now_ms) if finished_ms else None,
        checked=seconds_left(stalled_check_ttl),
        limited=seconds_left(limiter_ttl),
    )


def _since(at_ms: int, now_ms: int) -> float:
    """Return the seconds since `at_ms`, clamped to zero to allow for clock skew."""
    return max(0, now_ms - at_ms) / 1000


def _jobs_among(sample: Sequence[bytes], names: Sequence[Queue]) -> dict[Queue, list[str]]:
    """Extract possible job IDs from the sampled keys, grouped by queue."""
    jobs: dict[str, list[str]] = {queue.base: [] for queue in names}
    for key in sample:
        base, _colon, part = key.decode(errors="replace").rpartition(":")
        if part and base in jobs and part not in keys.QUEUE_PARTS:
            jobs[base].append(part)
    return {queue: jobs[queue.base] for queue in names}


def _job_commands(queue: Queue, ends: int) -> tuple[Command, ...]:
    key = queue.key
    return (
        ("LRANGE", key("active"), 0, ACTIVE - 1),
        ("LRANGE", key("wait"), 0, ends - 1),
        ("LRANGE", key("wait"), -ends, -1),
        ("ZREVRANGE", key("completed"), 0, TOP - 1),
        ("ZREVRANGE", key("failed"), 0, TOP - 1),
        ("ZRANGE", key("repeat"), 0, ENDS - 1),
        ("EXISTS", key("stalled-check")),
        ("GET", key("id")),  # read last, so the counter covers every ID above
    )


def _not_counted(
    link: Link, queue: Queue, listed_ids: Collection[str], other_ids: Collection[str], counter: int
) -> set[str]:
    """Return the numeric ids above the queue's id counter that the counter did not generate.

    Bull and BullMQ 1 to 4 allow custom numeric IDs. A key that is not in any list and has no
    options belongs to the application.
    """
    high_ids = [
        job
        for job in {*listed_ids, *other_ids}
        if Numbers.from_ids((job.encode(),)).given > counter
    ]
    options = ask(link, [("HGET", queue.key(job), "opts") for job in high_ids]) if high_ids else ()
    return {
        job
        for job, stored_options in zip(high_ids, options, strict=True)
        if (
            b'"jobId"' in stored_options
            if isinstance(stored_options, bytes)
            else job not in listed_ids
        )
    }


def _sample_jobs(
    link: Link, snapshots: Mapping[Queue, QueueSample], jobs: Mapping[Queue, Sequence[str]]
) -> dict[Queue, QueueSample]:
    """Sample jobs from several queues. `jobs` contains the IDs found so far."""
    samples, active_jobs, all_jobs = [], [], []
    ends = providers.sample_size(link.address, ENDS)
    replies = ask_each(link, (_job_commands(queue, ends) for queue in jobs))
    for queue, (*lists, stalled_check, counter) in zip(jobs, replies, strict=True):
        active, head, tail, completed, failed, repeat = map(_ids, lists)
        listed_ids = {*head, *tail, *active, *completed, *failed}
        ids = {*listed_ids, *jobs[queue]}
        ids -= _not_counted(link, queue, listed_ids, other_ids=jobs[queue], counter=count(counter))
        sample = replace(
            snapshots[queue],
            counter=count(counter),
            highest=Numbers.from_ids(job.encode() for job in ids).given,
            active=frozenset(active),
            twice=frozenset().union(*map(_repeated, (head, tail, active))),
            legacy=tuple(job for job in repeat if REPEATED.fullmatch(job)),
            is_checked=stalled_check == 1,
        )
        samples.append(sample)
        active_jobs.append(frozenset(active))
        all_jobs.append(frozenset((*active, *head, *tail)))
    locks = _absent(link, samples, active_jobs, ":lock")
    hashes = _absent(link, samples, all_jobs, "")
    return {
        sample.queue: replace(sample, unlocked=unlocked - missing, missing=missing)
        for sample, unlocked, missing in zip(samples, locks, hashes, strict=True)
    }


def _absent(
    link: Link, samples: Sequence[QueueSample], jobs: Sequence[frozenset[str]], part: str
) -> list[frozenset[str]]:
    """Return, for each queue, the job ids for which the key `<id><part>` does not exist."""
    # Usually all keys exist, which one EXISTS per queue proves. Otherwise each key is checked.
    jobs = list(jobs)
    for start in range(0, len(jobs), QUEUES):
        batch = [index for index in range(start, min(start + QUEUES, len(jobs))) if jobs[index]]
        commands = [
            ("EXISTS", *(samples[index].queue.key(job + part) for job in jobs[index]))
            for index in batch
        ]
        for index, existing_keys in zip(batch, link.call_all(commands), strict=True):
            if existing_keys == len(jobs[index]):
                jobs[index] = frozenset()
    existing = ask_each(
        link,
        (
            [("EXISTS", sample.queue.key(job + part)) for job in ids]
            for sample, ids in zip(samples, jobs, strict=True)
        ),
    )
    return [
        frozenset(job for job, exists in zip(ids, replies, strict=True) if exists == 0)
        for ids, replies in zip(jobs, existing, strict=True)
    ]


def _ids(reply: Reply) -> tuple[str, ...]:
    return tuple(job for job in texts(reply) if not is_marker(job))


def _repeated(ids: Sequence[str]) -> frozenset[str]:
    """Return the duplicate IDs within a single reply, since jobs can move between replies."""
    return frozenset(job for job, times in Counter(ids).items() if times > 1)
