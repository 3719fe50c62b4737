"""`restore --queue`, first step: writes what accidents deleted from queues into an export file.

It needs the archive and a scratch server, but not the live one: docs/backup.md#undo-one-queue.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct
from msgspec.structs import replace

from sturdis.archive import layout, log, segments
from sturdis.archive.deletions import ACCIDENTS, Detector, Event
from sturdis.archive.layout import Chain, Segment
from sturdis.archive.store import Store, open_store
from sturdis.archive.stream_commands import Unit, units
from sturdis.bullmq.queues import Queue, at_base
from sturdis.errors import OutputError
from sturdis.jobs import export_format, releases, restore_file
from sturdis.jobs.export_format import End, Header, JobLine, QueuePart, Source, encode, to_text
from sturdis.jobs.restore.conflicts import Conflict, JobKey, Renames
from sturdis.queues import export_run
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.restore import plan, points, run
from sturdis.restore.fetching import Tell
from sturdis.restore.history import History
from sturdis.restore.lost_jobs import LostJobs, Policy
from sturdis.restore.plan import AtOffset, AtTime, Gap

Scratch = Callable[[AtOffset], AbstractContextManager[Link]]
"""Runs a server with exactly the data of a position. It is only read."""

_REPLACING = (b"RESTORE", b"SWAPDB")
"""Commands whose effect on a queue cannot be read from the stream."""


@dataclass(frozen=True)
class UndoRequest:
    """The queues to recover, and the point after which deletions are undone."""

    store: str
    since: AtTime | AtOffset
    queues: Sequence[Queue]
    """A `db` of None means every database that has a queue of that name."""
    policy: Policy = field(default_factory=Policy)
    server: str | None = None
    """The program for the scratch server; None: an installed one that reads the snapshot."""


class Recovered(Struct, frozen=True):
    """What the archive says about the deleted jobs."""

    events: Sequence[Event]
    """The accidents and removals after the point. If there is none, no file was written."""
    start_ms: int
    end_ms: int
    """When the archive ends; what happened later is unknown."""
    gaps: Sequence[Gap]
    """The intervals after the point in which nothing was archived."""
    queues: Sequence[Queue] = ()
    """The queues in the file; none: there is nothing in it."""
    back: int = 0
    """Deleted jobs that have been restored since, and are there or have run."""
    removed: Mapping[Queue, Sequence[str]] = {}
    """Left out: jobs that the application removed one by one."""
    removed_schedulers: Mapping[Queue, Sequence[str]] = {}
    reused: Mapping[Queue, Sequence[str]] = {}
    """Left out: jobs whose ids or deduplication ids have been used again."""
    interrupted: Mapping[Queue, Sequence[str]] = {}
    """Jobs that return as failed, since a worker was running them."""
    unlinked: frozenset[JobKey] = frozenset()
    """Jobs in the file whose hash is still on the server, but in no state."""


class _Span(Struct, frozen=True):
    """The part of a chain from an offset and after a time."""

    chain: Chain
    offset: int = 0
    time_ms: int = 0

    def read(self, store: Store, tell: Tell, doing: str) -> Iterator[Segment]:
        """Yield its segments, each checked against the one before."""
        stored = self.chain.segments
        passed = sum(
            one.place.offset <= self.offset or one.place.time_ms <= self.time_ms for one in stored
        )
        objects = stored[max(0, passed - 1) :]
        found = segments.read_segments(store, self.chain, objects)
        previous = None
        for one in points.with_progress(found, sum(each.count for each in objects), tell, doing):
            if previous:
                link = layout.Link(previous.head.end, previous.sha256)
                layout.require_successor(self.chain.name, one.head, previous.head.number + 1, link)
            if one.head.end > self.offset and one.head.time_ms > self.time_ms:
                yield one
            previous = one


def recover(
    request: UndoRequest,
    path: Path,
    tell: Tell = lambda _step: None,
    scratch: Scratch | None = None,
) -> Recovered:
    """Write each job that was deleted after a point, as it was then, into a new export file.

    Args:
        request: The queues and the point.
        path: The file. Its folder also takes temporary files.
        tell: Called with the progress.
        scratch: Runs the scratch server; None: it runs on this machine.

    Raises:
        SturdisError: As for `run.restore`; `output.file`.
    """
    store = open_store(request.store)
    chains = segments.chains(store)
    spans = _spans(store, chains, request.since)
    start_ms = min(chain.snapshots[0].time_ms for chain in chains if chain.snapshots)
    gaps = points.gaps_between(store, [span.chain for span in spans])
    end_ms = segments.end_place(store, spans[-1].chain).time_ms
    found = [(span, _events(store, span, request.queues, tell)) for span in spans]
    events = [event for _span, some in found for event in some]
    if not events:
        return Recovered((), start_ms, end_ms, gaps)
    while not found[0][1]:
        del found[0]
    first, some = found[0]
    found[0] = _Span(first.chain, min(event.offset for event in some)), some
    with ExitStack() as files:
        replay = _Replay(request, scratch or _local_scratch(request, tell), path, files)
        for span, some in found:
            segments_read = span.read(store, tell, "following the jobs")
            replay.follow(segments_read, span.offset, max((one.end for one in some), default=0))
        lost = [LostJobs(*pair, request.policy) for pair in replay.histories.items()]
        _write(path, _file_name(events), lost, replay)
    return _summary(Recovered(events, start_ms, end_ms, gaps), lost, replay.histories)


def _spans(store: Store, chains: Sequence[Chain], since: AtTime | AtOffset) -> list[_Span]:
    whole = [chain for chain in chains if chain.snapshots]
    if isinstance(since, AtOffset):
        first = _Span(points.choose(store, chains, since).chain, offset=since.offset)
    elif whole:
        begun = [chain for chain in whole if chain.snapshots[0].time_ms <= since.time_ms]
        first = _Span(begun[-1] if begun else whole[0], time_ms=since.time_ms)
    else:
        raise plan.no_snapshot()
    return [first, *(_Span(chain) for chain in whole if chain.name > first.chain.name)]


def _events(store: Store, span: _Span, names: Sequence[Queue], tell: Tell) -> list[Event]:
    read, bases = span.read(store, tell, "searching the archive"), [q.base.encode() for q in names]
    found = log.find_events(read, (*ACCIDENTS, "remove"), bases, span.offset)
    return [event for event in found if points.hits(event, names)]


def _local_scratch(request: UndoRequest, tell: Tell) -> Scratch:
    @contextmanager
    def scratch(position: AtOffset) -> Iterator[Link]:
        restoring = run.Restoring(run.RestoreRequest(request.store, position, request.server), tell)
        with run.as_it_was(restoring) as (_fetched, server):
            yield server.link

    return scratch


class _Replay:
    """Feeds the stream to the history of each queue, starting from exports of a scratch server."""

    def __init__(
        self, request: UndoRequest, scratch: Scratch, path: Path, files: ExitStack
    ) -> None:
        self._request, self._scratch, self._path, self._stack = request, scratch, path, files
        self._bases = [queue.base.encode() for queue in request.queues]
        self._detector = Detector(self._bases)
        self._exports: list[BinaryIO] = []
        self.histories: dict[Queue, History] = {}

    def follow(self, found: Iterator[Segment], start: int, last_deletion: int) -> None:
        """Apply one chain from an offset on."""
        needs_export = True
        for unit in (unit for segment in found for unit in units(segment) if unit.offset >= start):
            writes = self._detector.by_queue(unit)
            deletions = {(one.db, one.base): one for one in self._detector.deletions(unit)}
            if any(name in _REPLACING for _db, name, _words in unit.writes):
                known = {queue.db or 0 for queue in self.histories}  # not a staging database
                needs_export |= any(db in known for db, _base in writes)
                needs_export |= any(name == b"SWAPDB" for _db, name, _words in unit.writes)
                continue
            if needs_export and (writes or deletions):
                self._export(unit)
                needs_export = False
            for (db, base), own in writes.items():
                if history := self._history(db, base):
                    history.keeps_content = unit.offset <= last_deletion
                    if deletion := deletions.get((db, base)):
                        history.delete(deletion.kind, own, unit.time_ms)
                    else:
                        history.write(own)
            for flush in (one for one in deletions.values() if not one.base):
                for queue, history in self.histories.items():
                    if flush.db in (None, queue.db or 0):
                        history.delete(flush.kind, (), unit.time_ms)

    def _history(self, db: int, base: bytes) -> History | None:
        queue = at_base(base, db or None)
        names = self._request.queues
        if queue is None or not any(q.base == queue.base and q.db in (None, db) for q in names):
            return None
        if queue not in self.histories:
            self.histories[queue] = History(undo_removals=self._request.policy.removed)
        return self.histories[queue]

    def _export(self, before: Unit) -> None:
        """Start every history anew from the data just before a unit."""
        for known in self.histories.values():
            known.begin(())
        with self._scratch(AtOffset(before.offset, before.history)) as link:
            for db, base in [(db or 0, b) for db in queues.databases(link) for b in self._bases]:
                queue = at_base(base, db)
                with queues.selected(link, db):
                    if not (queue and queues.look(link, [queue])):
                        continue
                    release = releases.release_of(link, queue)
                if history := self._history(db, base):
                    history.begin(self._exported(link, queue))
                    history.major = release or history.major

    def _exported(self, link: Link, queue: Queue) -> Iterator[tuple[int, QueuePart]]:
        number = len(self._exports)
        path = self._path.with_name(f"{self._path.name}.{number}")
        export_run.export(link, path, [queue])
        self._stack.callback(path.unlink)
        self._exports.append(self._stack.enter_context(path.open("rb")))
        return ((number << 48 | offset, line) for offset, line in restore_file.lines(path))

    def load(self, reference: int) -> QueuePart:
        """Return an exported line."""
        number, offset = divmod(reference, 1 << 48)
        file = self._exports[number]
        file.seek(offset)
        line = export_format.decode(file.readline(), file.name)
        assert isinstance(line, QueuePart)  # noqa: S101  `restore_file.lines` has yielded it
        return line


def _file_name(events: Sequence[Event]) -> str:
    """Return a name that every run for the same accident shares, so the server knows its jobs."""
    last = ([event for event in events if event.kind != "remove"] or events)[-1]
    return hashlib.sha256(layout.position(last.history, last.end).encode()).hexdigest()[:12]


def _write(path: Path, name: str, lost: Sequence[LostJobs], replay: _Replay) -> None:
    earlier = (
        Conflict(queue, to_text(loss.job.id), to_text(loss.new_id), loss.job.state)
        for queue, history in replay.histories.items()
        for loss in history.losses
        if loss.new_id and loss.fate == "back"
    )
    renames = Renames({one.key: one for one in earlier})
    count = 0
    try:
        with path.open("xb") as file:
            file.write(encode(Header(file=name, source=Source(), started="")))
            for line in (line for one in lost for line in one.lines(replay.load, name)):
                file.write(encode(_relinked(line, renames)))
                count += 1
            file.write(encode(End(file=name, lines=count)))
    except OSError as error:
        raise OutputError(
            "output.file",
            f"{path} cannot be written, so nothing was restored",
            why=error.strerror or str(error),
            do="set TMPDIR to a folder with free space, and run this again",
        ) from error


def _relinked(line: QueuePart, renames: Renames) -> QueuePart:
    """Return a line with the new ids of parents and children that an earlier run has renamed."""
    if isinstance(line, JobLine) and renames.conflicts:
        return replace(renames.apply(line), id=line.id, place=line.place)
    return line


def _summary(
    found: Recovered, lost: Sequence[LostJobs], histories: Mapping[Queue, History]
) -> Recovered:
    def by_queue(ids: Callable[[LostJobs, History], list[bytes]]) -> dict[Queue, list[str]]:
        pairs = ((one.queue, ids(one, histories[one.queue])) for one in lost)
        return {queue: [*map(to_text, some)] for queue, some in pairs if some}

    return replace(
        found,
        queues=[one.queue for one in lost],
        back=sum(loss.fate == "back" for one in histories.values() for loss in one.losses),
        removed=by_queue(lambda _, h: [x.job.id for x in h.losses if x.fate == "removed"]),
        removed_schedulers=by_queue(lambda _, history: sorted(history.removed_schedulers)),
        reused=by_queue(lambda one, _: [loss.job.id for loss in one.reused]),
        interrupted=by_queue(
            lambda one, _: [x.job.id for x in one.restored if one.is_interrupted(x)]
        ),
        unlinked=frozenset(
            (one.queue.db, one.queue.key(to_text(loss.job.id)))
            for one in lost
            for loss in one.restored
            if loss.has_hash
        ),
    )
