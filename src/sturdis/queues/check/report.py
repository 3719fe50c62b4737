"""Convert a database's findings and key statistics into problems and a memory breakdown."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.bullmq.queues import WorkerConnection
from sturdis.access.local import clock
from sturdis.access.redis.client import MAX_PIPELINE_COMMANDS, execute_batches
from sturdis.access.redis.fallbacks import key_sizes
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.model.bullmq import invariants
from sturdis.model.bullmq.keys import QUEUE_KEYS, STATES
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import (
    DELAY_SCORE_MULTIPLIER,
    FINISHED_STATES,
    MemoryShare,
    Queue,
    queue_from_base,
)
from sturdis.model.bullmq.text import escape_unprintable, to_text
from sturdis.model.replies import Reply, as_text
from sturdis.queues.check import activity
from sturdis.queues.check.database import LAST_ROUND, DatabaseCheck
from sturdis.queues.check.index import QueueFinding
from sturdis.queues.check.keys import (
    MAX_EXAMPLES,
    MEMORY_USAGE_SAMPLES,
    OTHER_CATEGORY,
    KeySizeStats,
)
from sturdis.queues.memory import Z_SCORE_95
from sturdis.text.units import format_duration, make_printable

ABANDONED_AFTER_MS = 7 * 86_400_000

UNKNOWN_STATE_CATEGORY = "moving"
"""The memory category for jobs that moved during the check, or are in a partly read list."""

_CATEGORY_LABELS = {
    OTHER_CATEGORY: "locks, schedulers and other keys",
    UNKNOWN_STATE_CATEGORY: "jobs whose state could not be determined",
    ProblemKind.JOB_LOST.value: "orphaned unfinished jobs",
    ProblemKind.FAILED_ORPHAN.value: "orphaned failed jobs",
    ProblemKind.FINISHED_ORPHAN.value: "leaked finished jobs",
    ProblemKind.REMNANT.value: "leaked data of removed jobs",
    ProblemKind.JOB_PARTS.value: "leaked logs and flow keys",
    ProblemKind.QUEUE_REMAINS.value: "leftover keys",
    ProblemKind.JOB_GROUPED.value: "jobs in BullMQ Pro groups",
    ProblemKind.UNPROVEN.value: "keys that belong to no known job",
    ProblemKind.UNKNOWN_KEYS.value: "unknown keys",
}
_STATE_BY_SUFFIX = {state.part.encode(): state.name for state in STATES}


def iter_problems(
    check: DatabaseCheck, connected: Sequence[WorkerConnection] | None
) -> Iterator[QueueProblem]:
    """Yield the problems found in a database.

    `connected` lists the connected workers, or is None if they cannot be listed.
    """
    for queue in check.chosen:
        by_kind: dict[ProblemKind, QueueProblem] = {}
        for kind, cases, size, _squares in check.index.iter_totals(LAST_ROUND, queue):
            first = [*islice(check.index.findings(LAST_ROUND, queue, kind), MAX_EXAMPLES)]
            by_kind[kind] = to_problem(queue, first, cases, size)
        if unknown := check.census.shares.get((queue, ProblemKind.UNKNOWN_KEYS.value)):
            hashes = by_kind.get(
                ProblemKind.UNKNOWN_KEYS, QueueProblem(ProblemKind.UNKNOWN_KEYS, queue, 0)
            )
            by_kind[ProblemKind.UNKNOWN_KEYS] = replace(
                hashes,
                count=hashes.count + unknown.count,
                size=hashes.size + unknown.size,
                examples=(*_format_suffixes(unknown.examples), *hashes.examples)[:MAX_EXAMPLES],
            )
        yield from by_kind.values()
    for queue, stats in _find_leftover_keys(check) if check.is_whole else ():
        examples = _format_suffixes(stats.examples)
        yield QueueProblem(
            _classify_leftover_keys(check, queue), queue, stats.count, examples, size=stats.size
        )
    if connected is not None:
        yield from _find_abandoned_queues(check, connected)


def to_problem(
    queue: Queue, first: Sequence[QueueFinding], cases: int, size: int = 0
) -> QueueProblem:
    """Build a `QueueProblem` using the given findings as examples."""
    first_finding = first[0]
    examples = tuple(
        finding.label or escape_unprintable(as_text(finding.name)) for finding in first
    )
    children = (
        finding.child
        for finding in first
        if finding.child and finding.related == first_finding.related
    )
    related = queue_from_base(first_finding.related, queue.db)
    ids = tuple(map(to_text, children))
    name = to_text(first_finding.name)
    return QueueProblem(
        kind=first_finding.kind,
        queue=queue,
        count=cases,
        examples=examples,
        evidence=first_finding.evidence,
        size=size,
        related=related,
        children=ids,
        first=name,
    )


def _format_suffixes(suffixes: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(make_printable(as_text(suffix)) for suffix in suffixes)


def _find_leftover_keys(check: DatabaseCheck) -> list[tuple[Queue, KeySizeStats]]:
    """Return statistics for the keys left behind by deleted queues.

    Skip names that turn out to be existing queues or are caused by ioredis's `keyPrefix`.
    """
    if not check.census.remains:
        return []
    hosted = {other for queue in check.queues for other in invariants.iter_unprefixed_queues(queue)}
    leftover = {
        queue: stats for queue, stats in check.census.remains.items() if queue not in hosted
    }
    parts = ("meta", "stalled-check", *(state.part for state in STATES))
    exists = execute_batches(
        check.conn, ([("EXISTS", queue.key(part)) for part in parts] for queue in leftover)
    )
    return [
        entry for entry, replies in zip(leftover.items(), exists, strict=True) if not any(replies)
    ]


def _classify_leftover_keys(check: DatabaseCheck, queue: Queue) -> ProblemKind:
    return ProblemKind.QUEUE_REMAINS if queue in check.census.former else ProblemKind.UNPROVEN


def _find_abandoned_queues(
    check: DatabaseCheck, connected: Sequence[WorkerConnection]
) -> Iterator[QueueProblem]:
    db = check.conn.db if check.db is None else check.db
    names = {worker.name for worker in connected if worker.db == db}
    unshared = (queue for queue, checked in check.chosen.items() if not checked.is_shared)
    idle = [queue for queue in unshared if names.isdisjoint(queue.worker_names)]
    batches = (
        [
            ("EXISTS", queue.key("stalled-check")),
            *(
                ("ZRANGE", queue.key(part), -1, -1, "WITHSCORES")
                for part in ("delayed", *FINISHED_STATES)
            ),
        ]
        for queue in idle
    )
    now_ms = clock.now_ms()
    for queue, latest, (has_worker, delayed, *finished_replies) in zip(
        idle,
        events.read_latest_events(check.conn, idle, 1),
        execute_batches(check.conn, batches),
        strict=True,
    ):
        event_ms = latest[0].time_ms if latest else 0
        last_ms = max(
            event_ms,
            _parse_score(delayed) // DELAY_SCORE_MULTIPLIER,
            *map(_parse_score, finished_replies),
        )
        if has_worker or latest is None or now_ms - last_ms < ABANDONED_AFTER_MS:
            continue
        fingerprint = activity.read_fingerprint(check.conn, queue)
        job_ms = activity.find_newest_job_ms(check.conn, queue, now_ms - ABANDONED_AFTER_MS)
        if job_ms is None:
            continue
        last_ms = max(last_ms, job_ms)
        if last_ms and now_ms - last_ms >= ABANDONED_AFTER_MS:
            span = format_duration((now_ms - last_ms) / 1000)
            evidence = f"no worker is connected, and the last activity was {span} ago"
            yield QueueProblem(
                ProblemKind.QUEUE_ABANDONED, queue, 1, evidence=evidence, activity=fingerprint
            )


def _parse_score(reply: Reply) -> int:
    match reply:
        case (_member, bytes() as score) if not score.endswith(b"inf"):
            return int(float(score))
    return 0


def iter_memory_shares(check: DatabaseCheck) -> Iterator[MemoryShare]:
    """Yield a database's memory breakdown, extrapolating if the key scan was partial."""
    if not check.measure:
        return
    fraction = check.scanned / check.total if check.scanned else 1.0
    yield from _measure_fixed_keys(check)
    for (queue, name), stats in check.census.shares.items():
        share = _build_memory_share(queue, name, stats, fraction)
        yield (
            share if name in _CATEGORY_LABELS else replace(share, count=0)
        )  # `_measure_fixed_keys` has the count
    for queue in check.chosen:
        rest = KeySizeStats(*check.index.get_suspect_totals(queue))
        for kind, cases, size, squares in check.index.iter_totals(LAST_ROUND, queue):
            if size and kind.value in _CATEGORY_LABELS:
                yield _build_memory_share(
                    queue, kind.value, KeySizeStats(cases, size, squares), fraction
                )
                rest.count, rest.size = rest.count - cases, rest.size - size
        if rest.size > 0:
            yield _build_memory_share(queue, UNKNOWN_STATE_CATEGORY, rest, fraction)
    leftover = dict(_find_leftover_keys(check))
    for queue, stats in check.census.remains.items():
        name = (
            _classify_leftover_keys(check, queue).value
            if queue in leftover
            else UNKNOWN_STATE_CATEGORY
        )
        yield _build_memory_share(queue, name, stats, fraction)
    for prefix, stats in check.census.outside.items():
        label = {b"": "without a colon", b"*": "with less common prefixes"}.get(prefix)
        what = f"other keys {label or make_printable(as_text(prefix)) + '*'}"
        yield replace(_build_memory_share(None, "keys", stats, fraction), what=what)


def _measure_fixed_keys(check: DatabaseCheck) -> Iterator[MemoryShare]:
    """Measure all state, event and meta keys, since sampling could miss a very large key."""
    keys = [queue.key(suffix) for queue in check.chosen for suffix in QUEUE_KEYS]

    def measure_page(start: int) -> list[int]:
        page = keys[start : start + MAX_PIPELINE_COMMANDS]
        return key_sizes(check.conn, page, MEMORY_USAGE_SAMPLES)

    starts = range(0, len(keys), MAX_PIPELINE_COMMANDS)
    sizes = chain.from_iterable(map_interleaved(check.conn, measure_page, starts))
    for checked in check.chosen.values():
        counts = {**checked.snapshot.counts, "events": checked.snapshot.events}
        for suffix, size in zip(QUEUE_KEYS, sizes, strict=False):  # this queue's sizes
            if size:
                kind = (
                    "events"
                    if suffix == b"events"
                    else _STATE_BY_SUFFIX.get(suffix, OTHER_CATEGORY)
                )
                yield _build_memory_share(
                    checked.queue, kind, KeySizeStats(counts.get(kind, 1), size), 1.0
                )


def _build_memory_share(
    queue: Queue | None, kind: str, stats: KeySizeStats, fraction: float
) -> MemoryShare:
    what = _CATEGORY_LABELS.get(kind) or (kind if kind == "events" else f"{kind} jobs")
    error = Z_SCORE_95 * math.sqrt(stats.squares * (1 - fraction)) / fraction
    number = round(stats.count / fraction)
    size = round(stats.size / fraction)
    return MemoryShare(
        what=f"{what} in {queue}",
        queue=queue,
        kind=kind,
        count=number,
        size=size,
        error=round(error),
        children=stats.children,
    )


def merge_shares(shares: Iterable[MemoryShare]) -> tuple[MemoryShare, ...]:
    """Merge memory shares that have the same label, and sort them largest first."""
    merged: dict[str, MemoryShare] = {}
    for share in shares:
        existing = merged.get(share.what, replace(share, count=0, size=0, error=0, children=0))
        merged[share.what] = replace(
            existing,
            count=existing.count + share.count,
            size=existing.size + share.size,
            error=round(math.hypot(existing.error, share.error)),
            children=existing.children + share.children,
        )
    return tuple(sorted(merged.values(), key=lambda share: -share.size))
