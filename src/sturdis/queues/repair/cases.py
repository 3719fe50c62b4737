"""Reads what each fix is about to change, which the export needs to undo it."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from msgspec import Struct, field

from sturdis.bullmq import invariants, layout, schedulers
from sturdis.bullmq.layout import RedisType
from sturdis.bullmq.problems import Kind
from sturdis.bullmq.queues import Queue
from sturdis.jobs import reader
from sturdis.jobs.export_format import SCORED, SavedKey, to_bytes, to_text
from sturdis.local import clock
from sturdis.queues.check.index import Finding
from sturdis.redis import flows
from sturdis.redis.client import Link, ask, ask_each
from sturdis.replies import Reply, strings, text

CHILDREN_AT_ONCE = 50

_REMNANT_FIELDS = frozenset(map(to_text, invariants.REMNANT_FIELDS))


class Case(Struct):
    """The input of one fix, and what its undo puts back."""

    name: bytes
    stamp: bytes
    details: Sequence[bytes | int | str] = ()
    keys: list[SavedKey] = field(default_factory=list)
    entries: list[tuple[str, str]] = field(default_factory=list)
    """The keys of states, each with the score; empty in a list."""
    undo_details: Sequence[bytes] = ()


def leftovers(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return ids without a job, with their remnants and parts."""
    cases = with_keys(link, queue, found)
    return [case for case in cases if _REMNANT_FIELDS.issuperset(_field_names(case))]


def with_keys(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return ids with their hashes and parts, and with the details that `deletion` gives."""
    cases = [Case(one.name, one.stamp) for one in found]
    _add_keys(link, queue, "hash", [(case, case.name) for case in cases])
    for part, kind in layout.JOB_PARTS.items():
        _add_keys(
            link, queue, kind, [(case, b"%s:%s" % (case.name, part.encode())) for case in cases]
        )
    for case in cases:
        own = to_text(case.name)
        case.keys = [key for key in case.keys if key.suffix == own or _is_part(key)]
        parts = [key.suffix.rpartition(":")[2] for key in case.keys if key.suffix != own]
        case.details = deletion(len(_field_names(case)), parts)
    return cases


def deletion(fields: int, parts: Iterable[str]) -> list[bytes | int | str]:
    """Return the details that tell fix.lua what was exported of an id, so may be deleted."""
    return [fields, "".join(f":{part}" for part in parts)]


def _field_names(case: Case) -> Sequence[str]:
    own = to_text(case.name)
    return next((key.values[::2] for key in case.keys if key.suffix == own), ())


def _is_part(key: SavedKey) -> bool:
    """Return whether a key named like a part of a job has the content of one."""
    members = key.values if key.type == "set" else key.values[::2]
    return key.type == "list" or all(layout.may_be_job_key(to_bytes(one)) for one in members)


def expiring(link: Link, queue: Queue, found: Sequence[Finding]) -> set[bytes]:
    """Return the ids of which a key has an expiry."""
    ends = [b"", *(b":" + part.encode() for part in layout.JOB_PARTS)]
    batches = ([("PTTL", queue.key(one.name + end)) for end in ends] for one in found)
    pairs = zip(found, ask_each(link, batches), strict=True)
    return {one.name for one, lefts in pairs if any(map(_expiry, lefts))}


def whole_jobs(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return jobs key by key, which unlike the line of a job keeps their expiries."""
    cases = with_keys(link, queue, found)
    _add_deduplication(link, queue, cases)
    return cases


def _expiry(left_ms: Reply) -> int | None:
    """Return the Unix time in ms for a reply to PTTL; None: the key does not expire."""
    return clock.now_ms() + left_ms if isinstance(left_ms, int) and left_ms >= 0 else None


def _add_keys(
    link: Link, queue: Queue, kind: RedisType, wanted: Sequence[tuple[Case, bytes]]
) -> None:
    types = ask(link, [("TYPE", queue.key(suffix)) for _case, suffix in wanted])
    present = [one for one, found in zip(wanted, types, strict=True) if found == kind.encode()]
    keys = [queue.key(suffix) for _case, suffix in present]
    expiries = [*map(_expiry, ask(link, [("PTTL", key) for key in keys]))]
    contents = reader.read_keys(link, kind, keys)
    for (case, suffix), values, expires in zip(present, contents, expiries, strict=True):
        if values:
            case.keys.append(SavedKey(to_text(suffix), kind, values, expires))


def add_entries(link: Link, queue: Queue, cases: Sequence[Case], parts: Sequence[str]) -> None:
    """Add the entries that the cases have in some sorted sets."""
    names = [case.name for case in cases]
    replies = ask(link, [("ZMSCORE", queue.key(part), *names) for part in parts if names])
    for part, scores in zip(parts, replies, strict=False):
        for case, score in zip(cases, scores if isinstance(scores, tuple) else (), strict=False):
            if score is not None:
                case.entries.append((part, text(score)))


def listed_twice(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return jobs with all their entries."""
    cases = [Case(one.name, one.stamp) for one in found]
    add_entries(link, queue, cases, SCORED)
    for part in ("wait", "paused"):
        places = ask(link, [("LPOS", queue.key(part), case.name, "COUNT", 0) for case in cases])
        for case, at in zip(cases, places, strict=True):
            case.entries += [(part, "")] * (len(at) if isinstance(at, tuple) else 0)
    return cases


def parents(link: Link, queue: Queue, found: Sequence[Finding], *, fails: bool) -> Iterator[Case]:
    """Yield stuck parents, each with children of the finding's kind; one with many, repeatedly."""
    children: dict[bytes, list[bytes]] = {one.name: [] for one in found}
    for one in flows.dead_ends(link, queue, [*children]):
        if one.child and one.kind is found[0].kind:
            children[one.parent].append(one.child)
    cases = [Case(one.name, one.stamp) for one in found]
    add_entries(link, queue, cases, ["waiting-children"])
    if fails:
        _add_deduplication(link, queue, cases)
    for case in cases:
        some = children[case.name][: 1 if fails else None]
        if case.entries and (some or found[0].kind is Kind.NO_CHILDREN):
            for start in range(0, len(some) or 1, CHILDREN_AT_ONCE):
                batch = some[start : start + CHILDREN_AT_ONCE]
                yield Case(case.name, case.stamp, batch, case.keys, case.entries, batch)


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
    """Return stale deduplication keys; the stamp of each is its value."""
    return [
        Case(one.name, one.stamp, (), [_deduplication_key(one.name, one.stamp)]) for one in found
    ]


def dead_schedulers(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return schedulers with their hashes, and the ids that their next jobs could have."""
    cases = [
        Case(one.name, one.stamp, [*layout.next_job_ids(one.name, int(one.stamp))]) for one in found
    ]
    _add_keys(link, queue, "hash", [(case, layout.SCHEDULED + case.name) for case in cases])
    add_entries(link, queue, cases, ["repeat"])
    return cases


def restarts(link: Link, queue: Queue, found: Sequence[Finding], now_ms: int) -> Iterator[Case]:
    """Yield next jobs for dead schedulers: like their last jobs, or else from their templates."""
    (version,) = ask(link, [("HGET", queue.key("meta"), "version")])
    for one in found:
        ids = [*layout.next_job_ids(one.name, int(one.stamp))]
        keys = (queue.key(suffix) for suffix in (layout.SCHEDULED + one.name, *ids))
        stored, *jobs = map(_mapping, ask(link, [("HGETALL", key) for key in keys]))
        scheduler = schedulers.Scheduler.of(one.name, int(one.stamp), stored)
        template = schedulers.template_job(scheduler, stored, text(version).partition("bullmq:")[2])
        existing = ((job, fields) for job, fields in zip(ids, jobs, strict=True) if fields)
        last_id, like = next(existing, (ids[0], template))
        stem = last_id.rpartition(b":")[0]
        new_ids = [b"%s:%d" % (stem, at) for at in islice(schedulers.restart_times(scheduler), 100)]
        taken = ask(link, [("EXISTS", queue.key(job)) for job in new_ids])
        new_id = next((job for job, exists in zip(new_ids, taken, strict=True) if not exists), b"")
        if new_id and (fields := schedulers.next_job(like, new_id, now_ms)):
            details = [new_id, last_id, *chain(*fields.items())]
            yield Case(one.name, one.stamp, details, undo_details=[new_id])


def _mapping(reply: Reply) -> dict[bytes, bytes]:
    values = strings(reply)
    return dict(zip(values[::2], values[1::2], strict=True))


def displaced(link: Link, queue: Queue, found: Sequence[Finding]) -> list[Case]:
    """Return jobs under another name, with the remnants that their hashes will replace."""
    bases = {one.name: one.related + b":" for one in found}
    cases = leftovers(link, queue, found)
    for case in cases:
        case.stamp, _space, timestamp = case.stamp.rpartition(b" ")
        case.details = case.undo_details = [bases[case.name], timestamp]
        case.keys = [key for key in case.keys if to_bytes(key.suffix) == case.name]
    return cases
