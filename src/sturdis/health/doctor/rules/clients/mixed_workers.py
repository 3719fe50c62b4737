"""Detect outdated or forgotten workers that may be silently consuming a queue's jobs."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from sturdis.health.doctor.facts import ClientConnection, QueueSamples, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.text.units import format_duration, pluralize

# A worker may be left from an old deployment if it is older than `MIN_STALE_AGE_SECONDS`, and
# `STALE_AGE_FACTOR` times as old as the others.
MIN_STALE_AGE_SECONDS = 600
STALE_AGE_FACTOR = 10

MIN_START_GAP_SECONDS = 4
"""Minimum gap between connection times for workers to be considered started separately."""


def report_outdated_workers(queue: QueueSamples, activity: ServerActivity) -> Iterator[Note]:
    """Yield a note about workers from a different version or an earlier deployment."""
    workers = _list_workers_by_age(queue, activity)
    reads = {worker.command for worker in workers if worker.has_fetched}
    if "bzpopmin" in reads and len(reads) > 1:
        yield Note.create(
            "mixed_versions",
            subject=queue.name,
            summary="some workers use BullMQ 5 or later, and others use an older version or Bull",
        )
    elif stale_workers := _find_stale_workers(workers):
        suffix = (
            f" ({len(stale_workers) - 1} more for at least "
            f"{format_duration(stale_workers[-1].age or 0)})"
            if stale_workers[1:]
            else ""
        )
        yield Note.create(
            "stale_worker",
            subject=queue.name,
            summary=f"the worker at {stale_workers[0].address} has been connected for "
            f"{format_duration(stale_workers[0].age or 0)}{suffix}, and the others for "
            f"at most {format_duration(workers[len(stale_workers)].age or 0)}",
            impact="If it is left over from an earlier deployment, it still takes a share of "
            "the jobs.",
        )


def report_duplicate_workers(
    queues: Sequence[QueueSamples], activity: ServerActivity
) -> Iterator[Note]:
    """Yield a note about queues with two workers on one host, often a forgotten process."""
    pairs = {
        queue.name: workers
        for queue in queues
        if _is_separately_started_pair(workers := _list_workers_by_age(queue, activity))
        and not _find_stale_workers(workers)
    }
    if pairs:
        name = min(pairs)
        old, new = pairs[name]
        suffix = f", as in {pluralize(len(pairs) - 1, 'other queue')}" if len(pairs) > 1 else ""
        yield Note.create(
            "duplicate_workers",
            subject=name,
            summary=f"two workers on one host share the jobs{suffix}",
            evidence=[
                (
                    f"one has been connected for {format_duration(old.age or 0)} ({old.address}), "
                    f"and the other for {format_duration(new.age or 0)}"
                )
            ],
            steps="if jobs complete without reaching your code, stop the worker that should not "
            "be running",
        )


def _is_separately_started_pair(workers: Sequence[ClientConnection]) -> bool:
    match workers:
        case [old, new]:
            return old.host == new.host and (old.age or 0) - (new.age or 0) >= MIN_START_GAP_SECONDS
    return False


def _list_workers_by_age(queue: QueueSamples, activity: ServerActivity) -> list[ClientConnection]:
    """Return one connection per worker, oldest first.

    Bull 3 names three connections per worker, and also names producer connections.
    """
    named_workers = activity.get_workers(queue.queue)
    fetching_workers = [worker for worker in named_workers if worker.has_fetched]
    return sorted(fetching_workers or named_workers, key=lambda worker: -(worker.age or 0))


def _find_stale_workers(workers: Sequence[ClientConnection]) -> Sequence[ClientConnection]:
    """Return workers much older than the rest. `workers` must be sorted oldest first."""
    for count, (older, newer) in enumerate(pairwise(workers), 1):
        if (older.age or 0) >= max(MIN_STALE_AGE_SECONDS, STALE_AGE_FACTOR * (newer.age or 0)):
            # If most workers are old, the few new ones were simply added or restarted.
            return workers[:count] if 2 * count <= len(workers) else ()
    return ()
