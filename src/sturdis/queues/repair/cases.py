"""Read the data that each fix will change, so that it can be exported and undone.

A case is the input of one fix, built from one finding of `queues check`.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from msgspec import Struct, field

from sturdis.access.bullmq import flows, reader
from sturdis.access.bullmq.export_format import SORTED_SET_STATES, SavedKey
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.model.bullmq import invariants, layout, schedulers
from sturdis.model.bullmq.keys import PART_TYPES, RedisType
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_mapping, as_text
from sturdis.queues.check.index import QueueFinding

CHILD_BATCH_SIZE = 50

_REMNANT_FIELDS = frozenset(map(to_text, invariants.REMNANT_FIELDS))


class RepairCase(Struct):
    """The input for one fix, and the data needed to undo it."""

    name: bytes
    stamp: bytes
    details: Sequence[bytes | int | str] = ()
    keys: list[SavedKey] = field(default_factory=list)
    entries: list[tuple[str, str]] = field(default_factory=list)
    """The job's state entries as (key suffix, score); the score is empty for a list."""
    undo_details: Sequence[bytes] = ()


def build_leftover_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Build repair cases for incomplete jobs, including partial hashes and related keys."""
    cases = build_cases_with_keys(conn, queue, found)
    return [case for case in cases if _REMNANT_FIELDS.issuperset(_get_field_names(case))]


def build_cases_with_keys(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Build a repair case for each finding, saving the job's hash, logs and flow keys."""
    cases = [RepairCase(finding.name, finding.stamp) for finding in found]
    _add_keys(conn, queue, "hash", [(case, case.name) for case in cases])
    for part, kind in PART_TYPES.items():
        _add_keys(
            conn, queue, kind, [(case, b"%s:%s" % (case.name, part.encode())) for case in cases]
        )
    for case in cases:
        job_id = to_text(case.name)
        case.keys = [key for key in case.keys if key.suffix == job_id or _is_log_or_flow_key(key)]
        parts = [key.suffix.rpartition(":")[2] for key in case.keys if key.suffix != job_id]
        case.details = build_deletion_args(len(_get_field_names(case)), parts)
    return cases


def build_deletion_args(fields: int, parts: Iterable[str]) -> list[bytes | int | str]:
    """Return the fix.lua arguments that limit a deletion to the exported fields and keys."""
    return [fields, "".join(f":{part}" for part in parts)]


def _get_field_names(case: RepairCase) -> Sequence[str]:
    job_id = to_text(case.name)
    return next((key.values[::2] for key in case.keys if key.suffix == job_id), ())


def _is_log_or_flow_key(key: SavedKey) -> bool:
    """Return whether a key's content is consistent with a job's log or flow key."""
    members = key.values if key.type == "set" else key.values[::2]
    return key.type == "list" or all(layout.may_be_job_key(to_bytes(member)) for member in members)


def find_expiring_ids(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> set[bytes]:
    """Return the ids that have a key with a TTL."""
    suffixes = [b"", *(b":" + part.encode() for part in PART_TYPES)]
    batches = (
        [("PTTL", queue.key(finding.name + suffix)) for suffix in suffixes] for finding in found
    )
    pairs = zip(found, execute_batches(conn, batches), strict=True)
    return {finding.name for finding, ttls in pairs if any(map(reader.ttl_to_expiry_ms, ttls))}


def build_full_job_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Build repair cases that save each job key. Unlike job lines, these preserve TTLs."""
    cases = build_cases_with_keys(conn, queue, found)
    _add_deduplication(conn, queue, cases)
    return cases


def _add_keys(
    conn: RedisConnection,
    queue: Queue,
    kind: RedisType,
    requested_keys: Sequence[tuple[RepairCase, bytes]],
) -> None:
    types = execute_pipeline(
        conn, [("TYPE", queue.key(suffix)) for _case, suffix in requested_keys]
    )
    present = [
        entry
        for entry, actual in zip(requested_keys, types, strict=True)
        if actual == kind.encode()
    ]
    keys = [queue.key(suffix) for _case, suffix in present]
    expiries = [
        *map(reader.ttl_to_expiry_ms, execute_pipeline(conn, [("PTTL", key) for key in keys]))
    ]
    contents = reader.read_keys(conn, kind, keys)
    for (case, suffix), values, expires in zip(present, contents, expiries, strict=True):
        if values:
            case.keys.append(SavedKey(to_text(suffix), kind, values, expires))


def add_entries(
    conn: RedisConnection, queue: Queue, cases: Sequence[RepairCase], parts: Sequence[str]
) -> None:
    """Add each job's scores from the sorted sets in `parts` to its repair case."""
    names = [case.name for case in cases]
    replies = execute_pipeline(
        conn, [("ZMSCORE", queue.key(part), *names) for part in parts if names]
    )
    for part, scores in zip(parts, replies, strict=False):
        for case, score in zip(cases, scores if isinstance(scores, tuple) else (), strict=False):
            if score is not None:
                case.entries.append((part, as_text(score)))


def build_requeue_cases(
    conn: RedisConnection,
    queue: Queue,
    found: Sequence[QueueFinding],
    due_times: dict[bytes, str],
    staged_marks: dict[bytes, list[bytes]],
) -> Iterator[RepairCase]:
    """Yield a case for each orphaned job, given the result of `events.read_last_states`."""
    delays = execute_pipeline(conn, [("HGET", queue.key(job.name), "delay") for job in found])
    for job, delay in zip(found, delays, strict=True):
        undo_details = [delay] if isinstance(delay, bytes) else []
        timestamp = job.stamp.partition(b"|")[0]
        marks = staged_marks.get(job.name + b"@" + timestamp, ())
        yield RepairCase(
            job.name, job.stamp, [due_times.get(job.name, ""), *marks], undo_details=undo_details
        )


def build_duplicate_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Return cases for jobs that are listed more than once, with their state entries."""
    cases = [RepairCase(finding.name, finding.stamp) for finding in found]
    add_entries(conn, queue, cases, SORTED_SET_STATES)
    for part in ("wait", "paused"):
        replies = execute_pipeline(
            conn, [("LPOS", queue.key(part), case.name, "COUNT", 0) for case in cases]
        )
        for case, positions in zip(cases, replies, strict=True):
            case.entries += [(part, "")] * (len(positions) if isinstance(positions, tuple) else 0)
    return cases


def build_stuck_parent_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding], *, fails: bool
) -> Iterator[RepairCase]:
    """Yield cases for stuck parents and the children that block them.

    A parent with many such children gets several cases.
    """
    children: dict[bytes, list[bytes]] = {finding.name: [] for finding in found}
    for dead_end in flows.find_stuck_parents(conn, queue, [*children]):
        if dead_end.child and dead_end.kind is found[0].kind:
            children[dead_end.parent].append(dead_end.child)
    cases = [RepairCase(finding.name, finding.stamp) for finding in found]
    add_entries(conn, queue, cases, ["waiting-children"])
    if fails:
        _add_deduplication(conn, queue, cases)
    for case in cases:
        blocking = children[case.name][: 1 if fails else None]
        if case.entries and (blocking or found[0].kind is ProblemKind.NO_CHILDREN):
            for start in range(0, len(blocking) or 1, CHILD_BATCH_SIZE):
                batch = blocking[start : start + CHILD_BATCH_SIZE]
                yield RepairCase(
                    name=case.name,
                    stamp=case.stamp,
                    details=batch,
                    keys=case.keys,
                    entries=case.entries,
                    undo_details=batch,
                )


def _add_deduplication(conn: RedisConnection, queue: Queue, cases: Sequence[RepairCase]) -> None:
    names = execute_pipeline(conn, [("HGET", queue.key(case.name), "deid") for case in cases])
    for case, name in zip(cases, names, strict=True):
        if isinstance(name, bytes):
            key = queue.key(b"de:" + name)
            if execute_pipeline(conn, [("GET", key), ("PTTL", key)]) == [case.name, -1]:
                case.keys.append(_deduplication_key(name, case.name))


def _deduplication_key(name: bytes, job: bytes) -> SavedKey:
    return SavedKey(to_text(b"de:" + name), "string", [to_text(job)])


def build_deduplication_cases(found: Sequence[QueueFinding]) -> list[RepairCase]:
    """Return a case for each stale deduplication key. A finding's `stamp` is the key's value."""
    return [
        RepairCase(
            finding.name, finding.stamp, (), [_deduplication_key(finding.name, finding.stamp)]
        )
        for finding in found
    ]


def _find_next_job_ids(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> dict[bytes, list[bytes]]:
    due_times = {finding.name: int(finding.stamp) for finding in found}
    return NextJobFinder(conn, queue).find_ids(due_times)


def build_dead_scheduler_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Return cases for dead schedulers, with their hashes and possible next job IDs."""
    next_ids = _find_next_job_ids(conn, queue, found)
    cases = [RepairCase(finding.name, finding.stamp, next_ids[finding.name]) for finding in found]
    _add_keys(
        conn, queue, "hash", [(case, layout.SCHEDULED_JOB_PREFIX + case.name) for case in cases]
    )
    add_entries(conn, queue, cases, ["repeat"])
    return cases


def build_restart_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding], now_ms: int
) -> Iterator[RepairCase]:
    """Yield a replacement job for each dead scheduler, based on its last job or template."""
    (version,) = execute_pipeline(conn, [("HGET", queue.key("meta"), "version")])
    next_ids = _find_next_job_ids(conn, queue, found)
    for finding in found:
        ids = next_ids[finding.name]
        keys = (queue.key(suffix) for suffix in (layout.SCHEDULED_JOB_PREFIX + finding.name, *ids))
        scheduler_fields, *jobs = map(
            as_mapping, execute_pipeline(conn, [("HGETALL", key) for key in keys])
        )
        scheduler = schedulers.Scheduler.from_hash(
            finding.name, int(finding.stamp), scheduler_fields
        )
        template = schedulers.build_job_from_template(
            scheduler, scheduler_fields, as_text(version).partition("bullmq:")[2]
        )
        existing = ((job, fields) for job, fields in zip(ids, jobs, strict=True) if fields)
        last_id, source_fields = next(existing, (ids[0], template))
        stem = last_id.rpartition(b":")[0]
        new_ids = [
            b"%s:%d" % (stem, ms) for ms in islice(schedulers.iter_restart_times(scheduler), 100)
        ]
        exists_replies = execute_pipeline(conn, [("EXISTS", queue.key(job)) for job in new_ids])
        new_id = next(
            (job for job, exists in zip(new_ids, exists_replies, strict=True) if not exists), b""
        )
        if new_id and (fields := schedulers.build_next_job(source_fields, new_id, now_ms)):
            details = [new_id, last_id, *chain(*fields.items())]
            yield RepairCase(finding.name, finding.stamp, details, undo_details=[new_id])


def build_displaced_job_cases(
    conn: RedisConnection, queue: Queue, found: Sequence[QueueFinding]
) -> list[RepairCase]:
    """Return cases for hashes that `keyPrefix` misplaced, saving any partial hash they replace."""
    bases = {finding.name: finding.related + b":" for finding in found}
    cases = build_leftover_cases(conn, queue, found)
    for case in cases:
        case.stamp, _space, timestamp = case.stamp.rpartition(b" ")
        case.details = case.undo_details = [bases[case.name], timestamp]
        case.keys = [key for key in case.keys if to_bytes(key.suffix) == case.name]
    return cases
