"""Finds the jobs that a deletion leaves stuck: they keep their hashes, but can never run.

An orphan has lost its list or sorted set. A childless parent has lost its set of children.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain

from sturdis.data.archive.records.losses import LostQueue, RestoreMarkers, StoppedScheduler
from sturdis.data.archive.stream.loss.deletions import (
    CHILDREN_SUFFIX,
    UNFINISHED_KEYS,
    list_unqueued_jobs,
)
from sturdis.data.archive.stream.loss.job_inventory import COMPLETED, InventoryJob, JobInventory
from sturdis.data.archive.stream.loss.job_writes import list_deleted_keys
from sturdis.data.archive.stream.loss.repeat_deletions import iter_written_jobs
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import WriteCommand
from sturdis.model.bullmq.identity import get_scheduler_prefix, list_job_ids
from sturdis.model.bullmq.layout import next_job_ids, parse_due_time
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.requeue_marks import parse_requeue_marks
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

_STATE_KEYS = UNFINISHED_KEYS | {b"completed", b"failed"}
_RELEASED_KEYS = UNFINISHED_KEYS - {b"waiting-children"}


def add_stuck_jobs(
    lost: LostQueue, before: JobInventory, states: StateKeys, writes: Sequence[WriteCommand]
) -> None:
    """Add the unfinished jobs that become stuck. The keys in `writes` are relative to the queue."""
    queue = lost.queue
    if (queue.db or 0) in before.staging:
        return
    deleted = set(list_deleted_keys(writes))
    unqueued = filter(None, (before.get_job(queue, job) for job in list_unqueued_jobs(writes)))
    orphans = chain(unqueued, _iter_listed_jobs(before, states, queue, deleted & UNFINISHED_KEYS))
    parent_ids = {
        key.removesuffix(CHILDREN_SUFFIX) for key in deleted if key.endswith(CHILDREN_SUFFIX)
    }
    if parent_ids:
        parent_ids -= _list_known_ids(states, queue, _RELEASED_KEYS)
    parents = filter(None, (before.get_job(queue, job) for job in parent_ids))
    for jobs, stuck_ids in ((orphans, lost.orphans), (parents, lost.childless)):
        for job in jobs:
            if not job.is_finished and job.id not in deleted:
                lost.add_by_id(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
                stuck_ids.add(job.id)


def find_unqueued_jobs(
    queue: Queue,
    before: JobInventory,
    after: JobInventory,
    load_states: Callable[[], StateKeys],
    earlier: Iterable[LostQueue],
) -> LostQueue:
    """Return the jobs that are orphaned again, since a gap has undone their repair or restore."""
    unrepaired, ids = _list_undone_ids(queue, before, after)
    ids = ids.difference(*(other.stuck_ids for other in earlier if other.queue == queue))
    jobs = [*_iter_unfinished_survivors(queue, ids, before, after)]
    if jobs:
        states = load_states()
        listed = _list_known_ids(states, queue, UNFINISHED_KEYS)
        jobs = [job for job in jobs if job.id not in listed]
        # A marker can also expire, which says nothing about its job.
        if not _is_tracked(states, queue, UNFINISHED_KEYS):
            jobs = [job for job in jobs if job.id in unrepaired]
    lost = LostQueue(queue, has_older_marks=before.has_marks(queue), has_only_orphans=True)
    for job in jobs:
        lost.add_by_id(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
        lost.orphans.add(job.id)
    return lost


def find_new_orphans(
    queue: Queue,
    before: JobInventory,
    after: JobInventory,
    load_states: Callable[[], StateKeys],
    load_earlier_states: Callable[[], StateKeys],
) -> tuple[LostQueue, int]:
    """Return the jobs that have lost their place in a gap, as after Bull's `empty`.

    Failed jobs are not lost, and are only counted.
    """
    lost = LostQueue(queue, has_older_marks=before.has_marks(queue))
    jobs = (job for job in after.jobs(queue) if job.is_finished != COMPLETED)
    if (first := next(jobs, None)) is None:
        return lost, 0
    if not _is_tracked(states := load_states(), queue, UNFINISHED_KEYS):
        return lost, 0
    listed = _list_known_ids(states, queue, _STATE_KEYS)
    _unrepaired, undone = _list_undone_ids(queue, before, after)  # these prove no new deletion
    ids = (job.id for job in chain([first], jobs))
    if not (unlisted := [job for job in ids if not (job in listed or job in undone)]):
        return lost, 0
    earlier_states = load_earlier_states()
    was_listed = _list_known_ids(earlier_states, queue, UNFINISHED_KEYS)
    for job in _iter_unfinished_survivors(queue, was_listed.intersection(unlisted), before, after):
        lost.add_by_id(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
        lost.orphans.add(job.id)
    had_failed = _list_known_ids(earlier_states, queue, [b"failed"]).intersection(unlisted)
    return lost, len(had_failed) if _is_tracked(states, queue, [b"failed"]) else 0


def iter_stopped_schedulers(
    queue: Queue, before: JobInventory, after: JobInventory, load_states: Callable[[], StateKeys]
) -> Iterator[StoppedScheduler]:
    """Yield the schedulers that had a next job before a gap, and have none that can run after it.

    If that job was added and deleted within the gap, no restore can bring it back.
    """
    prefixes = {*map(get_scheduler_prefix, before.list_scheduled_ids(queue))}
    if not (prefixes and _is_tracked(states := load_states(), queue, UNFINISHED_KEYS)):
        return
    listed = _list_known_ids(states, queue, UNFINISHED_KEYS)
    runnable = listed.intersection(after.list_scheduled_ids(queue))
    for name, score in states.get_scores(queue.db or 0, queue.key(b"repeat")).items():
        due_ms = parse_due_time(b"%f" % score)
        ids = [*next_job_ids(name, due_ms)]
        own_prefixes = prefixes.intersection(map(get_scheduler_prefix, ids))
        if own_prefixes and runnable.isdisjoint(ids):
            keys = ((queue.db or 0, queue.key(prefix)) for prefix in own_prefixes)
            has_limit = not before.limited_schedulers.isdisjoint(keys)
            yield StoppedScheduler(queue, name, due_ms, has_limit)


def has_dangling_ids(
    queue: Queue, before: JobInventory, after: JobInventory, load_states: Callable[[], StateKeys]
) -> bool:
    """Return whether an unfinished job has lost its hash in a gap, while a state still lists it."""
    unfinished = (job.id for job in before.jobs(queue) if not job.is_finished)
    gone = {job for job in unfinished if not after.get_job(queue, job)}
    return bool(gone) and not gone.isdisjoint(_list_known_ids(load_states(), queue, _STATE_KEYS))


def _list_undone_ids(
    queue: Queue, before: JobInventory, after: JobInventory
) -> tuple[set[bytes], set[bytes]]:
    """Return the jobs whose repair was undone, and those together with the undone restores."""
    repair_times = after.map_repair_times(queue)
    repairs = before.map_repair_times(queue).items()
    unrepaired = {job for job, time_ms in repairs if repair_times.get(job, 0) < time_ms}
    unrestored = _list_restored_ids(before, queue) - _list_restored_ids(after, queue)
    return unrepaired, unrepaired | unrestored


def _list_restored_ids(inventory: JobInventory, queue: Queue) -> set[bytes]:
    return {job for job, _timestamp in RestoreMarkers().read(inventory.iter_marks(queue))}


def _iter_unfinished_survivors(
    queue: Queue, ids: Iterable[bytes], before: JobInventory, after: JobInventory
) -> Iterator[InventoryJob]:
    for job in filter(None, (before.get_job(queue, job_id) for job_id in ids)):
        current = after.get_job(queue, job.id)
        is_unfinished = current and not (job.is_finished or current.is_finished)
        if current and is_unfinished and current.timestamp == job.timestamp:
            yield job


def exclude_listed_jobs(
    lost: LostQueue, before: JobInventory, earlier: Iterable[LostQueue]
) -> LostQueue:
    """Remove the jobs that have only now lost their hash, and that an earlier loss has as stuck."""
    for other in (other for other in earlier if other.queue == lost.queue):
        # An eviction deletes one job at a time, so its cost must not depend on the earlier loss.
        candidates = other.stuck_ids if lost.by_timestamp else filter(other.is_stuck, lost.by_id)
        for job_id in [job for job in candidates if not lost.is_stuck(job)]:
            job = before.get_job(lost.queue, job_id)
            if job and job.timestamp == other.by_id.get(job_id):
                lost.mark_present(job.id, job.timestamp)
    return lost


def subtract_removed_jobs(lost: LostQueue, writes: Sequence[WriteCommand]) -> None:
    """Drop the stuck jobs that the application removes, alone or with their scheduler."""
    removed = {*filter(lost.is_stuck, list_deleted_keys(writes))}
    schedulers = [args[2] for _db, _name, args in writes if args[:2] == [b"ZREM", b"repeat"]]
    for job in filter(get_scheduler_prefix, lost.stuck_ids) if schedulers else ():
        due_ms = as_int(job.rpartition(b":")[2])
        if any(job in next_job_ids(name, due_ms) for name in schedulers):
            removed.add(job)
    for job in removed:
        lost.mark_present(job, lost.by_id.get(job, 0))


def subtract_present_jobs(
    lost: LostQueue, lost_ms: int, after: JobInventory, load_states: Callable[[], StateKeys]
) -> None:
    """Remove the jobs that are back after a gap. A restored job needs its hash and its place."""
    queue = lost.queue
    if lost.stuck_ids:
        _subtract_requeued_jobs(lost, lost_ms, after, load_states())

    restored = [job for job in iter_written_jobs(after.iter_marks(queue)) if lost.is_missing(*job)]
    after.subtract_present_jobs(lost)
    closed = [job for job in restored if not lost.is_missing(*job)]
    if not closed:
        return
    listed = _list_known_ids(states := load_states(), queue, _STATE_KEYS)
    is_tracked = _is_tracked(states, queue, UNFINISHED_KEYS)
    for original, timestamp in closed:
        jobs = {name: after.get_job(queue, name) for name in list_job_ids(original, timestamp)}
        job = next((job for job in jobs.values() if job and job.timestamp == timestamp), None)
        if job is None:
            is_dangling = any(name in listed for name in jobs if jobs[name] is None)
            if is_dangling and not get_scheduler_prefix(original):
                lost.add_by_id(original, timestamp)
                lost.has_older_marks = True
        elif is_tracked and not (job.is_finished or job.is_scheduled or job.id in listed):
            lost.add_by_id(job.id, job.timestamp, is_ordinary=True)
            lost.orphans.add(job.id)


def _subtract_requeued_jobs(
    lost: LostQueue, lost_ms: int, after: JobInventory, states: StateKeys
) -> None:
    fields = ((to_text(name), to_text(value)) for name, value in after.iter_marks(lost.queue))
    for (name, text), mark in parse_requeue_marks(fields).items():
        job_id = to_bytes(name)
        timestamp = as_int(to_bytes(text))
        if job_id in lost.orphans and mark.time_ms >= lost_ms:
            job = after.get_job(lost.queue, job_id)
            if job is None or job.timestamp != timestamp:  # it has run, and was removed
                lost.mark_present(job_id, timestamp)
    lost.orphans -= _list_known_ids(states, lost.queue, UNFINISHED_KEYS)
    lost.childless -= _list_known_ids(states, lost.queue, _RELEASED_KEYS)


def _iter_listed_jobs(
    before: JobInventory, states: StateKeys, queue: Queue, parts: Collection[bytes]
) -> Iterator[InventoryJob]:
    if _is_tracked(states, queue, parts):
        ids = _list_known_ids(states, queue, parts)
        return filter(None, (before.get_job(queue, job) for job in ids))
    # The key was too large to track, so its jobs are the ones that no other state has.
    other_ids = _list_known_ids(states, queue, UNFINISHED_KEYS.difference(parts))
    before.queues()  # finds nested queues, whose jobs are then left out
    return (job for job in before.jobs(queue) if job.id not in other_ids)


def _is_tracked(states: StateKeys, queue: Queue, parts: Iterable[bytes]) -> bool:
    return all(states.get_ids(queue.db or 0, queue.key(part)) is not None for part in parts)


def _list_known_ids(states: StateKeys, queue: Queue, parts: Iterable[bytes]) -> set[bytes]:
    return {job for part in parts for job in states.get_ids(queue.db or 0, queue.key(part)) or ()}
