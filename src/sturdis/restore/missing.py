"""`archive missing`: jobs that an archive has, and that its server came back without.

After a power cut a server has what its disk had, and the archive what was written until then. Both
are in the archive: the end of one chain, and the snapshot that the next begins with.
"""

from collections.abc import Generator, Iterator, Sequence
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from sturdis.archive import segments
from sturdis.archive.store import open_store
from sturdis.bullmq.queues import Queue
from sturdis.jobs import lists, reader, releases
from sturdis.jobs.reader import Job
from sturdis.queues.export import Export
from sturdis.redis import queues
from sturdis.redis.client import Link, ask
from sturdis.replies import Reply
from sturdis.restore.fetching import Tell
from sturdis.restore.plan import AtOffset
from sturdis.restore.run import RestoreRequest, Restoring, as_it_was

AT_ONCE = 1000

RAN = {"completed": "yes", "failed": "yes", "active": "perhaps"}
"""Whether a job has run, by its last state in the archive; else: no."""

SCHEDULED = b"repeat:"
"""Begins the ids of jobs that a scheduler adds again by itself."""


class Gap(Struct, frozen=True):
    """An interval after which the server had other data than before."""

    since_ms: int
    """The last restore point before it."""
    until_ms: int
    """When the server was back, or was followed again."""


class Missing(Struct, frozen=True):
    """Jobs of one state of a queue that are missing after a gap."""

    gap: Gap
    queue: Queue
    state: str
    """Their last state."""
    ran: str
    """yes; no; perhaps: a worker had them; unknown: the server may have gone on in the gap."""
    jobs: Sequence[Job]
    release: int
    """The major release of the queue's BullMQ; 0: not known."""

    def save(self, export: Export) -> int:
        """Save the jobs for `queues restore`, and return how many: none that may be finished.

        One that a worker had is to be run, as after any crash.

        Raises:
            OutputError: `output.file`.
        """
        if self.ran == "unknown":
            return 0
        if self.state == "active":
            some = [replace(job, place=b"") for job in self.jobs]
            export.save(self.queue, "waiting", some, self.release)
        else:
            export.save(self.queue, self.state, self.jobs, self.release)
        return len(self.jobs)


class MissingRequest(Struct, frozen=True):
    """Where and how far back to search."""

    store: str
    """The address of the archive's store."""
    since_ms: int
    """Gaps that ended earlier are left out."""
    server: str | None = None
    """The program that loads the archive; None: an installed one that reads the snapshots."""


def find(request: MissingRequest, live: Link | None, tell: Tell) -> Generator[Missing, None, None]:
    """Yield the jobs that a server came back without, the oldest loss first, some at a time.

    Args:
        request: Where to look.
        live: The server as it is now: jobs that are back there are left out, and one whose id was
            given to another job meanwhile gets a new one. None: it is not asked.
        tell: Called with the progress of each restore.

    Raises:
        UsageError: `usage.store`.
        SturdisError: As for `restore`.
    """
    store = open_store(request.store)
    whole = [one for one in segments.chains(store) if one.snapshots]

    def restoring(point: AtOffset) -> Restoring:
        return Restoring(RestoreRequest(request.store, point, request.server), tell)

    for before, after in pairwise(whole):
        begin = after.snapshots[0]
        end = segments.end_of(store, before)
        if begin.time_ms < request.since_ms or end is None:
            continue
        last, link = end
        record = segments.read_record(store, after, begin)
        with (
            as_it_was(restoring(AtOffset(link.offset, last.history))) as (ended, old),
            as_it_was(restoring(AtOffset(begin.offset, record.history))) as (begun, new),
        ):
            gap = Gap(ended.time_ms, begun.time_ms)
            for one in _compare(old.link, new.link, gap):
                some = one.jobs if live is None else _still_missing(live, one.queue, one.jobs)
                if some:
                    yield replace(one, jobs=some)


def _compare(old: Link, new: Link, gap: Gap) -> Iterator[Missing]:
    """Yield the jobs that only the first server has, some at a time."""
    for _db, names in queues.every_queue(old):
        for one in queues.look(old, names):
            queue, release = one.queue, releases.BULL if one.is_of_bull else one.major
            with queues.selected(new, queue.db):
                is_older = _is_older(old, new, queue)
                if is_older is False:
                    continue
                for state in lists.BY_NAME:
                    ran = "unknown" if is_older is None else RAN.get(state, "no")
                    for places in lists.places(old, queue, state, AT_ONCE):
                        own = [job for job in places if not job.startswith(SCHEDULED)]
                        gone = {job: places[job] for job in _missing_ids(old, new, queue, own)}
                        for some in reader.read(old, queue, gone):
                            yield Missing(gap, queue, state, ran, some, release)


def _is_older(old: Link, new: Link, queue: Queue) -> bool | None:
    """Return whether a queue is in an earlier state on the second server; None: unknown.

    BullMQ keeps the last events of a queue. If the last one is there, too, the queue went on from
    there, and its jobs were finished or removed meanwhile.
    """
    events = queue.key("events")
    (found,) = ask(old, [("XREVRANGE", events, "+", "-", "COUNT", 1)])
    last = _first_id(found)
    if last is None:
        return None
    ends = (last, last), ("-", "+")
    same, begin = ask(new, [("XRANGE", events, *one, "COUNT", 1) for one in ends])
    if _first_id(same) is not None:
        return False
    first = _first_id(begin)
    if first is None or _parse_entry_id(first) <= _parse_entry_id(last):
        return True
    (stream,) = ask(new, [("XINFO", "STREAM", events)])
    fields = stream if isinstance(stream, tuple) else ()
    known = dict(zip(fields[::2], fields[1::2], strict=False))
    return True if known.get(b"length") == known.get(b"entries-added") else None  # some are removed


def _first_id(entries: Reply) -> bytes | None:
    """Return the id of the first entry of a stream; None: there is none."""
    match entries:
        case ((bytes() as found, _fields), *_more):
            return found
    return None


def _parse_entry_id(entry: bytes) -> tuple[int, ...]:
    return tuple(map(int, entry.split(b"-")))


def _missing_ids(old: Link, new: Link, queue: Queue, ids: Sequence[bytes]) -> list[bytes]:
    """Return the jobs that the second server does not have: ids are given out again."""
    asked = [("HGET", queue.key(job), "timestamp") for job in ids]
    return [
        job for job, one, other in zip(ids, ask(old, asked), ask(new, asked), strict=True)
        if one != other
    ]  # fmt: skip


def _still_missing(live: Link, queue: Queue, some: Sequence[Job]) -> list[Job]:
    """Return the jobs that a server lacks now; ids that others have there are replaced.

    An id that no counter gave is the job's name: whoever added it again meant the same job.
    """
    with queues.selected(live, queue.db):
        times = ask(live, [("HGET", queue.key(job.id), "timestamp") for job in some])
        left = [
            job if at is None or _is_of_flow(job) else _with_new_id(job)
            for job, at in zip(some, times, strict=True)
            if at is None or (at != job.fields.get(b"timestamp") and job.id.isdigit())
        ]
        again = ask(live, [("HGET", queue.key(job.id), "timestamp") for job in left])
    pairs = zip(left, again, strict=True)
    return [job for job, at in pairs if at != job.fields.get(b"timestamp")]


def _is_of_flow(job: Job) -> bool:
    """Return whether a job is a parent or a child."""
    return b"parentKey" in job.fields or not {"dependencies", "processed"}.isdisjoint(job.more)


def _with_new_id(job: Job) -> Job:
    """Return a job under the id that it gets each time, so that it is put back once."""
    return replace(job, id=job.id + b"-" + job.fields.get(b"timestamp", b""))
