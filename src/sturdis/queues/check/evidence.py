"""Find evidence that orphaned keys belonged to a job.

See docs/decisions/queues.md#evidence.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from sturdis.access.bullmq import events
from sturdis.access.redis import fallbacks
from sturdis.access.redis.client import RefusedError, execute_batches, execute_pipeline
from sturdis.access.redis.interleaving import wait_until
from sturdis.model.bullmq import invariants, layout
from sturdis.model.bullmq.invariants import JobFacts
from sturdis.model.bullmq.keys import PART_TYPES
from sturdis.model.replies import Command, as_byte_strings, as_int
from sturdis.queues.check.states import CheckedQueue

MAX_EVENTS = 20_000
"""Maximum number of events to read. This is twice BullMQ's default limit of 10,000."""

_SAMPLE_MEMBER_COMMANDS: dict[str, Command] = {
    "set": ("SRANDMEMBER", 1),
    "zset": ("ZRANGE", 0, 0),
}


def flag_unsafe_leaks(checked: CheckedQueue, jobs: dict[bytes, JobFacts]) -> None:
    """Flag apparent leaks that are unsafe to delete.

    A leak is unsafe if nothing proves it was a job, or if it has keys that BullMQ did not write.
    """
    ids = [
        job
        for job, facts in jobs.items()
        if invariants.diagnose_job(facts) in invariants.LEAK_KINDS
    ]
    if not ids:
        return
    proven = find_confirmed_job_ids(checked, ids)
    proven.update(_confirm_ids_by_options(checked, [job for job in ids if jobs[job].is_job]))
    proven.update(_confirm_ids_by_error(checked, [job for job in ids if jobs[job].names]))
    foreign = {*_iter_ids_with_foreign_keys(checked, ids)}
    for job in ids:
        jobs[job] = jobs[job]._replace(
            is_unproven=job not in proven, has_foreign_keys=job in foreign
        )


def find_confirmed_job_ids(checked: CheckedQueue, ids: Sequence[bytes]) -> set[bytes]:
    """Return the IDs confirmed as jobs by the queue's events, ID counter or schedulers."""
    counter_before_events = _read_events(checked)
    confirmed_ids = checked.index.find_event_job_ids(checked.queue, ids)
    confirmed_ids.update(
        job for job in ids if invariants.is_counter_assigned_id(job, counter_before_events)
    )
    runs = {job: owner for job in ids if (owner := layout.extract_scheduler_id(job))}
    commands = [("ZSCORE", checked.queue.key("repeat"), owner) for owner in runs.values()]
    for job, due in zip(runs, execute_pipeline(checked.conn, commands), strict=True):
        if isinstance(due, bytes):
            confirmed_ids.add(job)
    return confirmed_ids


def _read_events(checked: CheckedQueue) -> int:
    """Index the event stream once and return the ID counter from before its oldest event.

    Jobs with custom IDs also increment the counter, so a higher number only counts as a job ID if
    it appears in an event.
    """
    wait_until(checked.conn, lambda: not checked.is_reading_events)
    if checked.counter_before_events is None:
        checked.is_reading_events = True
        adds = checked.counter_before_events = 0
        latest = events.read_range(
            checked.conn, checked.queue, verb="XREVRANGE", first="+", last="-"
        )
        with suppress(RefusedError):  # without the events, the counter cannot confirm any ID
            for event in islice(latest, MAX_EVENTS):
                adds += event.kind == "added"
                names = [] if event.job is None else [event.job]
                if name := event.fields.get(b"deduplicationId") or event.fields.get(b"debounceId"):
                    names.append(b"de:" + name)
                checked.index.add_event_job_ids(checked.queue, names)
            (counter,) = execute_pipeline(checked.conn, [("GET", checked.queue.key("id"))])
            checked.counter_before_events = as_int(counter) - adds
        checked.is_reading_events = False
    return checked.counter_before_events


def _confirm_ids_by_options(checked: CheckedQueue, ids: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the job IDs that match the job's options. This excludes copied hashes."""
    replies = execute_pipeline(
        checked.conn, [("HGET", checked.queue.key(job), "opts") for job in ids]
    )
    for job, options in zip(ids, replies, strict=True):
        if isinstance(options, bytes) and invariants.id_matches_options(job, options):
            yield job


def _confirm_ids_by_error(checked: CheckedQueue, ids: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the IDs of partial hashes whose `failedReason` is a worker error for that ID."""
    replies = execute_pipeline(
        checked.conn, [("HGET", checked.queue.key(job), "failedReason") for job in ids]
    )
    for job, reason in zip(ids, replies, strict=True):
        if isinstance(reason, bytes) and invariants.is_missing_job_error(job, reason):
            yield job


def _iter_ids_with_foreign_keys(checked: CheckedQueue, ids: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the IDs that have a non-BullMQ key, identified by a TTL or unexpected members."""
    conn = checked.conn
    key = checked.queue.key
    parts = {b":" + name.encode(): kind for name, kind in PART_TYPES.items()}
    batches = ([("PTTL", key(job + suffix)) for suffix in (b"", *parts)] for job in ids)
    flow_keys: list[tuple[bytes, Command]] = []
    flow_hashes: list[tuple[bytes, bytes]] = []
    for job, (hash_ttl, *part_ttls) in zip(ids, execute_batches(conn, batches), strict=True):
        if any(isinstance(ttl, int) and ttl >= 0 for ttl in (hash_ttl, *part_ttls)):
            yield job
            continue
        for (suffix, kind), ttl in zip(parts.items(), part_ttls, strict=True):
            if ttl == -1 and kind == "hash":
                flow_hashes.append((job, key(job + suffix)))
            elif ttl == -1 and kind in _SAMPLE_MEMBER_COMMANDS:
                command_name, *rest = _SAMPLE_MEMBER_COMMANDS[kind]
                flow_keys.append((job, (command_name, key(job + suffix), *rest)))
    replies = execute_pipeline(conn, [command for _job, command in flow_keys])
    fields = fallbacks.sample_fields(conn, [hash_key for _job, hash_key in flow_hashes], 1)
    jobs = [job for job, _key in (*flow_keys, *flow_hashes)]
    for job, members in zip(jobs, (*map(as_byte_strings, replies), *fields), strict=True):
        if not all(map(layout.may_be_job_key, members)):
            yield job
