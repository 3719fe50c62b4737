"""Damages our copy of a program's queues."""

from tests.queues.differential.intended import is_due_time_unknown, is_overdue
from tests.queues.differential.keys import PREFIX, STATES


def _delete(copies, keys):
    for key in keys:
        copies.ours.call("DEL", PREFIX + key)


def _unlist(copies, job):
    queue, _, job_id = job.partition(":")
    for state in STATES[:2]:
        copies.ours.call("LREM", f"{PREFIX}{queue}:{state}", 0, job_id)
    for state in STATES[3:]:
        copies.ours.call("ZREM", f"{PREFIX}{queue}:{state}", job_id)


def flush(copies):
    copies.log.append("flush")
    copies.ours.call("FLUSHDB")


def delete_queue(copies):
    copies.log.append("delete the queue a")
    _delete(copies, (key for key in copies.original if key.startswith("a:")))


def delete_states(copies):
    states = copies.random.sample(STATES, 4)
    copies.log.append(f"delete {states}")
    _delete(copies, (f"{queue}:{state}" for queue in "ab" for state in states))


def evict_hashes(copies):
    jobs = [job for job in copies.original.list_jobs() if copies.random.random() < 0.3]
    copies.log.append(f"delete {jobs}")
    _delete(copies, jobs)
    return jobs


def delete_jobs(copies):
    copies.log.append("unlist and")
    for job in evict_hashes(copies):
        _unlist(copies, job)


LOSSES = (flush, flush, delete_queue, delete_states, evict_hashes)


def orphan_jobs(copies):
    """Remove jobs from their states. A hash has no position, so of waiting jobs only the last."""
    keys = copies.original
    jobs = []
    for queue in "ab":
        for state in ("delayed", "failed", "waiting-children"):
            jobs += [
                f"{queue}:{job}"
                for job in keys.list_ids(queue, state)
                if copies.random.random() < 0.5
            ]
        jobs += [f"{queue}:{job}" for job in keys.list_ids(queue, "prioritized")[-1:]]
        waiting = keys.list_ids(queue, "waiting")
        priorities = keys.get(f"{queue}:priority", {})
        if priorities and [priorities.get(job) for job in waiting[: len(priorities)]] == [
            *priorities.values()
        ]:
            jobs.append(f"{queue}:{waiting[len(priorities) - 1]}")
        elif waiting:
            last = f"{queue}:{waiting[-1]}"
            if (
                not keys.read_json(last, "opts").get("lifo")
                and keys[last].get("priority", "0") == "0"
            ):
                jobs.append(last)
    jobs = [job for job in jobs if not (copies.is_bull and is_due_time_unknown(keys, job))]
    jobs = [job for job in jobs if not is_overdue(keys, job)]
    copies.log.append(f"orphan {jobs}")
    for job in jobs:
        _unlist(copies, job)
