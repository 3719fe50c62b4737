"""Read the data that each fix will change, so that it can be exported and undone.

A case is the input of one fix, built from one finding of `queues check`.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from msgspec import Struct, field

from sturdis.access.bullmq import flows, reader
from sturdis.access.bullmq.export_format import SCORED, SavedKey, to_bytes, to_text
from sturdis.access.redis.client import Link, ask, ask_each
from sturdis.model.bullmq import invariants, layout, schedulers
from sturdis.model.bullmq.layout import RedisType
from sturdis.model.bullmq.problems import Kind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import mapping, text
from sturdis.queues.check.index import Finding

CHILDREN_AT_ONCE = 50

_REMNANT_FIELDS = frozenset(map(to_text, invariants.REMNANT_FIELDS))


class Case(Struct):
    """The input for one fix, and the data needed to undo it."""

    name: bytes
    stamp: bytes
    details: Sequence[bytes | int | str] = ()
    keys: list[SavedKey] = field(default_factory=list)
    entries: list[tuple[str, str]] = field(default_factory=list)
    """The job's state entries as (key suffix, score); the score is empty for a list."""
    undo_details: Sequence[bytes] = ()


def leftovers(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return cases for ids without a complete job, with their partial hashes and other keys."""
    cases = with_keys(link, queue, found)
    return [case for case in cases if _REMNANT_FIELDS.issuperset(_field_names(case))]


def with_keys(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return a case per finding, with the job's hash, logs and flow keys saved in it."""
    cases = [Case(finding.name, finding.stamp) for finding in found]
    _add_keys(link, queue, "hash", [(case, case.name) for case in cases])
    for part, kind in layout.JOB_PARTS.items():
        _add_keys(
            link, queue, kind, [(case, b"%s:%s" % (case.name, part.encode())) for case in cases]
        )
    for case in cases:
        job_id = to_text(case.name)
        case.keys = [key for key in case.keys if key.suffix == job_id or _is_part(key)]
        parts = [key.suffix.rpartition(":")[2] for key in case.keys if key.suffix != job_id]
        case.details = deletion(len(_field_names(case)), parts)
    return cases


def deletion(fields: int, parts: Iterable[str]) -> list[bytes | int | str]:
    """Return the fix.lua arguments that limit a deletion to the exported fields and keys."""
    return [fields, "".join(f":{part}" for part in parts)]


def _field_names(case: Case) -> Sequence[str]:
    job_id = to_text(case.name)
    return next((key.values[::2] for key in case.keys if key.suffix == job_id), ())


def _is_part(key: SavedKey) -> bool:
    """Return whether a key's content is consistent with a job's log or flow key."""
    members = key.values if key.type == "set" else key.values[::2]
    return key.type == "list" or all(layout.may_be_job_key(to_bytes(member)) for member in members)


def expiring(link: Link, queue: Queue, found: Sequence[Finding]) -> set[bytes]:
    """Return the ids that have a key with a TTL."""
    suffixes = [b"", *(b":" + part.encode() for part in layout.JOB_PARTS)]
    batches = (
        [("PTTL", queue.key(finding.name + suffix)) for suffix in suffixes] for finding in found
    )
    pairs = zip(found, ask_each(link, batches), strict=True)
    return {finding.name for finding, ttls in pairs if any(map(reader.expiry, ttls))}


def whole_jobs(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return cases that save jobs key by key. Unlike an ordinary job line, that keeps TTLs."""
    cases = with_keys(link, queue, found)
    _add_deduplication(link, queue, cases)
    return cases


def _add_keys(
    link: Link, queue: Queue, kind: RedisType, requested_keys: Sequence[tuple[Case, bytes]]
) -> None:
    types = ask(link, [("TYPE", queue.key(suffix)) for _case, suffix in requested_keys])
    present = [
        entry
        for entry, actual in zip(requested_keys, types, strict=True)
        if actual == kind.encode()
    ]
    keys = [queue.key(suffix) for _case, suffix in present]
    expiries = [*map(reader.expiry, ask(link, [("PTTL", key) for key in keys]))]
    contents = reader.read_keys(link, kind, keys)
    for (case, suffix), values, expires in zip(present, contents, expiries, strict=True):
        if values:
            case.keys.append(SavedKey(to_text(suffix), kind, values, expires))


def add_entries(link: Link, queue: Queue, cases: Sequence[Case], parts: Sequence[str]) -> None:
    """Record in each case its job's scores in the sorted sets `parts`."""
    names = [case.name for case in cases]
    replies = ask(link, [("ZMSCORE", queue.key(part), *names) for part in parts if names])
    for part, scores in zip(parts, replies, strict=False):
        for case, score in zip(cases, scores if isinstance(scores, tuple) else (), strict=False):
            if score is not None:
                case.entries.append((part, text(score)))


def listed_twice(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return cases for jobs that are listed more than once, with their state entries."""
    cases = [Case(finding.name, finding.stamp) for finding in found]
    add_entries(link, queue, cases, SCORED)
    for part in ("wait", "paused"):
        replies = ask(link, [("LPOS", queue.key(part), case.name, "COUNT", 0) for case in cases])
        for case, positions in zip(cases, replies, strict=True):
            case.entries += [(part, "")] * (len(positions) if isinstance(positions, tuple) else 0)
    return cases


def parents(link: Link, queue: Queue, found: Sequence[Finding], *, fails: bool) -> Iterator[Case]:
    """Yield cases for stuck parents and the children that block them.

    A parent with many such children gets several cases.
    """
    children: dict[bytes, list[bytes]] = {finding.name: [] for finding in found}
    for dead_end in flows.dead_ends(link, queue, [*children]):
        if dead_end.child and dead_end.kind is found[0].kind:
            children[dead_end.parent].append(dead_end.child)
    cases = [Case(finding.name, finding.stamp) for finding in found]
    add_entries(link, queue, cases, ["waiting-children"])
    if fails:
        _add_deduplication(link, queue, cases)
    for case in cases:
        blocking = children[case.name][: 1 if fails else None]
        if case.entries and (blocking or found[0].kind is Kind.NO_CHILDREN):
            for start in range(0, len(blocking) or 1, CHILDREN_AT_ONCE):
                batch = blocking[start : start + CHILDREN_AT_ONCE]
                yield Case(
                    name=case.name,
                    stamp=case.stamp,
                    details=batch,
                    keys=case.keys,
                    entries=case.entries,
                    undo_details=batch,
                )


def _add_deduplication(link: Link, queue: Queue, cases: Sequence[Case]) -> None:
    names = ask(link, [("HGET", queue.key(case.name), "deid") for case in cases])
    for case, name in zip(cases, names, strict=True):
        if isinstance(name, bytes):
            key = queue.key(b"de:" + name)
            if ask(link, [("GET", key), ("PTTL", key)]) == [case.name, -1]:
                case.keys.append(_deduplication_key(name, case.name))


def _deduplication_key(name: bytes, job: bytes) -> SavedKey:
    return SavedKey(to_text(b"de:" + name), "string", [to_text(job)])


def deduplication_keys(found: Sequence[Finding]) -> list[Case]:
    """Return a case for each stale deduplication key. A finding's `stamp` is the key's value."""
    return [
        Case(finding.name, finding.stamp, (), [_deduplication_key(finding.name, finding.stamp)])
        for finding in found
    ]


def dead_schedulers(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return cases for dead schedulers, with their hashes and possible next job IDs."""
    cases = [
        Case(finding.name, finding.stamp, [*layout.next_job_ids(finding.name, int(finding.stamp))])
        for finding in found
    ]
    _add_keys(link, queue, "hash", [(case, layout.SCHEDULED + case.name) for case in cases])
    add_entries(link, queue, cases, ["repeat"])
    return cases


def restarts(link: Link, queue: Queue, found: Sequence[Finding], now_ms: int) -> Iterator[Case]:
    """Yield a new next job per dead scheduler, copied from its last job or else its template."""
    (version,) = ask(link, [("HGET", queue.key("meta"), "version")])
    for finding in found:
        ids = [*layout.next_job_ids(finding.name, int(finding.stamp))]
        keys = (queue.key(suffix) for suffix in (layout.SCHEDULED + finding.name, *ids))
        scheduler_fields, *jobs = map(mapping, ask(link, [("HGETALL", key) for key in keys]))
        scheduler = schedulers.Scheduler.from_hash(
            finding.name, int(finding.stamp), scheduler_fields
        )
        template = schedulers.template_job(
            scheduler, scheduler_fields, text(version).partition("bullmq:")[2]
        )
        existing = ((job, fields) for job, fields in zip(ids, jobs, strict=True) if fields)
        last_id, source_fields = next(existing, (ids[0], template))
        stem = last_id.rpartition(b":")[0]
        new_ids = [b"%s:%d" % (stem, ms) for ms in islice(schedulers.restart_times(scheduler), 100)]
        exists_replies = ask(link, [("EXISTS", queue.key(job)) for job in new_ids])
        new_id = next(
            (job for job, exists in zip(new_ids, exists_replies, strict=True) if not exists), b""
        )
        if new_id and (fields := schedulers.next_job(source_fields, new_id, now_ms)):
            details = [new_id, last_id, *chain(*fields.items())]
            yield Case(finding.name, finding.stamp, details, undo_details=[new_id])


def displaced(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return cases for hashes that `keyPrefix` misplaced, saving any partial hash they replace."""
    bases = {finding.name: finding.related + b":" for finding in found}
    cases = leftovers(link, queue, found)
    for case in cases:
        case.stamp, _space, timestamp = case.stamp.rpartition(b" ")
        case.details = case.undo_details = [bases[case.name], timestamp]
        case.keys = [key for key in case.keys if to_bytes(key.suffix) == case.name]
    return cases
