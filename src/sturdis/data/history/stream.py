"""Searches a backup in replication mode.

Parsing is a hundred times slower than searching for bytes. So each span, from one snapshot to the
next, is first scouted for the keys that write the query's clue. Only their commands are applied.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise, takewhile
from typing import NamedTuple

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX, short_id
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store, list_backup_objects
from sturdis.data.archive.stream.loss import review
from sturdis.data.archive.stream.loss.deletions import PAUSE_GAP_MS, DeletionDetector
from sturdis.data.archive.stream.loss.job_inventory import extract_hash_fields
from sturdis.data.archive.stream.loss.snapshot_keys import HASH_TYPES, iter_keys
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand, WriteUnit
from sturdis.data.history import commands
from sturdis.data.history.jobs import Coverage, Gap, PastJob, Step
from sturdis.data.history.query import Clue, HistoryQuery
from sturdis.data.history.tracker import JobTracker, Slot, is_sighting
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.aof.resp import RESTORE_FLUSH_MARKER
from sturdis.model.bullmq.layout import FINISHED_CHILD_SUFFIXES
from sturdis.model.rdb.records import RecordError

_CHILD_PARTS = {b"dependencies", *(name.encode() for name in FINISHED_CHILD_SUFFIXES)}
_EXPLICIT_REMOVALS = ("clean", "remove")


class _Span(NamedTuple):
    chain: Chain
    snapshot: StreamPosition
    end: float
    """The number of the next snapshot's first segment."""
    end_ms: int
    objects: Sequence[SegmentObject]


class _Leads(Struct):
    """The result of scouting a span."""

    keys: set[bytes] | None
    objects: list[SegmentObject] = []
    """The objects in which the keys were found."""
    has_older_job: bool = False
    """Whether a job was added before it wrote the clue."""


class _RecordedLoss(NamedTuple):
    time_ms: int
    cause: str
    id: str


class StreamSearch:
    """A single search. `on_progress` gets the stored bytes read so far, and their total."""

    def __init__(
        self,
        store: Store,
        query: HistoryQuery,
        coverage: Coverage,
        on_progress: Callable[[int, int], None],
    ) -> None:
        self._store = store
        self._query = query
        self._coverage = coverage
        self._tracker = JobTracker(query, coverage)
        self._clue = None if query.search.ids else query.find_clue()
        self._on_progress = on_progress
        self._unread_sizes: dict[str, int] = {}
        self._read_size = self._total_size = 0
        self._is_continuous = False
        """Whether the tracker has missed no write since the last snapshot that it needed."""
        self._staged: dict[Slot, Mapping[bytes, bytes]] = {}
        """The jobs that RESTORE has written. `restore --replace` does so in a spare database."""
        self._losses: list[_RecordedLoss] = []

    def run(self) -> Iterator[PastJob]:
        """Yield the matches, roughly in the order in which they ended.

        Raises:
            ArchiveError: `archive.none`, `archive.key` or `archive.store`.
        """
        objects = list_backup_objects(self._store)
        chains = [chain for chain in segments.load_chains(self._store, objects) if chain.snapshots]
        self._losses = _list_losses(self._store, dict(objects))
        spans = self._select_spans(chains)
        for span in spans:
            self._unread_sizes |= {span.chain.segment_name(o): o.size for o in span.objects}
        self._total_size = sum(self._unread_sizes.values())
        for span in spans:
            self._is_continuous &= span.snapshot != span.chain.snapshots[0]
            is_over = self._query.is_over(span.snapshot.time_ms)
            if is_over and self._tracker.is_idle:
                break
            yield from self._search_span(span, is_over=is_over)
        yield from self._tracker.finish()

    def _select_spans(self, chains: Sequence[Chain]) -> list[_Span]:
        coverage, spans = self._coverage, list[_Span]()
        starts = [chain.snapshots[0].time_ms for chain in chains]
        coverage.since_ms = min(starts, default=0)
        for chain, (start_ms, next_ms) in zip(chains, pairwise([*starts, 0]), strict=True):
            if 0 < next_ms <= self._query.since_ms:
                continue
            end_ms = chain.last.time_ms
            with suppress_codes("archive.damaged", "archive.key"):
                end_ms = segments.read_end_position(self._store, chain).time_ms
            coverage.until_ms = end_ms
            if next_ms:
                coverage.gaps.add(Gap(end_ms, next_ms, "interrupted"))
            if encryption.find_locked_period(self._store, chain.name):
                coverage.gaps.add(Gap(start_ms, end_ms, "encrypted"))
            else:
                spans += _split_chain(chain, end_ms, self._query.since_ms)
        return spans

    def _search_span(self, span: _Span, *, is_over: bool) -> Iterator[PastJob]:
        tracker, query = self._tracker, self._query
        needs_snapshot, self._is_continuous = not self._is_continuous, True
        objects = span.objects
        if self._clue and not is_over:
            leads = self._scout(span, self._clue, with_snapshot=needs_snapshot)
            if not leads.has_older_job and tracker.is_idle:
                objects = objects[objects.index(leads.objects[0]) :] if leads.objects else ()
            needs_snapshot = leads.has_older_job or (needs_snapshot and not tracker.is_idle)
        else:
            keys = query.list_keys()
            leads = _Leads(keys if keys or is_over else None)
            leads.objects = [o for o in objects if not query.is_over(o.position.time_ms)]
        tracker.follow(leads.keys)
        if needs_snapshot:
            self._apply_snapshot(span)

        last_lead = leads.objects[-1].next_number if leads.objects else 0
        has_hit = commands.KeySearch(query.prefix, tracker.keys)
        for _stored, time_ms, body in self._read(
            span, objects, has_hit, lambda stored: stored.number < last_lead or not tracker.is_idle
        ):
            for unit in commands.iter_units(body, has_hit.narrow(body)):
                self._apply_unit(unit, time_ms)
            yield from tracker.pop_matches()

    def _scout(self, span: _Span, clue: Clue, *, with_snapshot: bool) -> _Leads:
        prefix = self._query.prefix
        keys: set[bytes] = set()
        leads = _Leads(keys)

        needles = (*clue.needles, b"RESTORE\r\n")  # its payload is compressed

        def has_needle(data: bytes) -> bool:
            return any(map(data.__contains__, needles))

        def check(key: bytes, fields: Mapping[bytes, bytes]) -> bool:
            if is_lead := key.startswith(prefix) and clue.field in fields and clue.accepts(fields):
                keys.add(key)
            return is_lead

        for slot, fields in self._read_snapshot(span, lambda _key: True) if with_snapshot else ():
            leads.has_older_job |= check(slot[1], fields)
        for stored, time_ms, body in self._read(
            span, span.objects, has_needle, lambda o: not self._query.is_over(o.position.time_ms)
        ):
            for unit in commands.iter_units(body, has_needle):
                for key, fields in _iter_written_fields(unit, time_ms):
                    if check(key, fields):
                        leads.has_older_job |= not is_sighting(fields)
                        leads.objects += [stored] * (stored not in leads.objects[-1:])
        return leads

    def _read(
        self,
        span: _Span,
        objects: Sequence[SegmentObject],
        has_hit: Callable[[bytes], bool],
        is_needed: Callable[[SegmentObject], bool],
    ) -> Iterator[tuple[SegmentObject, int, bytes]]:
        """Yield the time and the body of each segment with a hit, while objects are needed."""
        coverage, prefix = self._coverage, self._query.prefix
        downloads = segments.download_objects(self._store, span.chain, objects)
        for stored, content in takewhile(lambda download: is_needed(download[0]), downloads):
            name = span.chain.segment_name(stored)
            is_verified = False
            try:
                for _line, head, body in layout.split_stream(
                    name, segments.decompress(name, content)
                ):
                    coverage.has_queue = coverage.has_queue or prefix in body
                    if span.snapshot.number <= head.number < span.end and has_hit(body):
                        if not is_verified:  # the checksum comes last
                            deque(segments.decompress(name, content), maxlen=0)
                            is_verified = True
                        yield stored, head.time_ms, body
            except ArchiveError as error:
                if error.code != "archive.damaged":
                    raise
                later = (o.position.time_ms for o in span.objects if o.number > stored.number)
                self._record_damage(stored.position.time_ms, next(later, span.end_ms))
            self._read_size += self._unread_sizes.pop(name, 0)
            self._on_progress(self._read_size, self._total_size)
        for before, after in pairwise((None, *span.objects)):
            if after and after.number > (before.next_number if before else span.snapshot.number):
                start = before.position if before else span.snapshot
                self._record_damage(start.time_ms, after.position.time_ms)

    def _record_damage(self, since_ms: int, until_ms: int) -> None:
        self._coverage.gaps.add(Gap(since_ms, until_ms, "damaged"))
        self._is_continuous = False

    def _read_snapshot(
        self, span: _Span, is_wanted: Callable[[bytes], bool]
    ) -> Iterator[tuple[Slot, Mapping[bytes, bytes]]]:
        """Yield the hashes with a wanted key, and no fields for the queue's other keys."""
        prefix = self._query.prefix
        try:
            record = segments.read_record(self._store, span.chain, span.snapshot)
            chunks = segments.read_snapshot(self._store, span.chain, span.snapshot, record)
            for db, key in iter_keys(chunks):
                if key.name.startswith(prefix):
                    self._coverage.has_queue = True
                    is_read = key.kind in HASH_TYPES and is_wanted(key.name)
                    yield (db, key.name), key.fields() if is_read else {}
        except (ArchiveError, RecordError, ValueError, IndexError) as error:
            if isinstance(error, ArchiveError) and error.code != "archive.damaged":
                raise
            self._record_damage(span.snapshot.time_ms, span.snapshot.time_ms)

    def _apply_snapshot(self, span: _Span) -> None:
        tracker, time_ms = self._tracker, span.snapshot.time_ms
        absence = Step(time_ms, "missing", loss=self._find_loss(span.chain.started_ms, "restart"))
        parents = set()
        with tracker.reading_snapshot(absence):
            for (db, key), fields in self._read_snapshot(span, tracker.is_followed):
                owner, _colon, part = key.rpartition(b":")
                if is_sighting(fields):
                    tracker.sight((db, key), fields, time_ms)
                elif part in _CHILD_PARTS and tracker.is_followed(owner):
                    parents.add((db, owner))
        for parent in filter(None, map(tracker.get, parents)):
            parent.is_parent = True

    def _apply_unit(self, unit: Sequence[WriteCommand], time_ms: int) -> None:
        tracker = self._tracker
        # With `removeOnComplete`, the job is deleted before its result is announced.
        deleted: dict[Slot, bytes] = {}
        for db, name, words in unit:
            if name in DELETE_COMMANDS:
                jobs = filter(None, (tracker.get((db, key)) for key in words[1:]))
                deleted |= {(db, job.key): job.base for job in jobs}
            elif emitted := commands.parse_event(name, words, time_ms):
                tracker.apply_event(db, *emitted)
            elif name.startswith((b"FLUSH", b"SWAPDB")):
                self._apply_flush((db, name, words), time_ms)
            elif name == b"RESTORE" and tracker.is_followed(words[1]):
                if is_sighting(fields := _extract_fields(name, words)):
                    self._staged[db, words[1]] = fields
            elif name.startswith(b"H") and tracker.is_followed(words[1]):
                if deleted.pop((db, words[1]), None):
                    tracker.delete((db, words[1]), Step(time_ms, "removed"))
                self._apply_hash_write(unit, (db, name, words), time_ms)
        departures = {
            base: self._explain_deletion(unit, base, time_ms) for base in {*deleted.values()}
        }
        for slot, base in deleted.items():
            tracker.delete(slot, departures[base])

    def _apply_hash_write(
        self, unit: Sequence[WriteCommand], write: WriteCommand, time_ms: int
    ) -> None:
        db, name, words = write
        tracker, slot = self._tracker, (db, words[1])
        if staged := self._staged.pop(slot, None):
            tracker.sight(slot, staged, time_ms)
        fields = _extract_fields(name, words)
        if is_sighting(fields):
            keys = (key for _db, _name, other in unit for key in other[1:2])
            is_restore = any(key.endswith(RESTORE_MARKERS_SUFFIX) for key in keys)
            tracker.sight(slot, fields, time_ms, "restored" if is_restore else "returned")
            return
        tracker.revive(slot, time_ms, ["missing"])
        if name == b"HDEL":
            fields = dict.fromkeys(words[2:], b"")
        elif name == b"HINCRBY" and (job := tracker.get(slot)):
            fields = {words[2]: b"%d" % (int(job.fields.get(words[2]) or 0) + int(words[3]))}
        tracker.update(slot, fields, time_ms)

    def _apply_flush(self, write: WriteCommand, time_ms: int) -> None:
        db, name, words = write
        if name == b"SWAPDB":
            first, second = map(int, words[1:])
            swapped = {first: second, second: first}
            for number in swapped:
                self._tracker.delete_all(number, b"", Step(time_ms, "deleted", b"replace"))
            for spare, key in [slot for slot in self._staged if slot[0] in swapped]:
                fields = self._staged.pop((spare, key))
                self._tracker.sight((swapped[spare], key), fields, time_ms, "restored")
        elif RESTORE_FLUSH_MARKER not in words:
            step = self._build_deletion(time_ms, name.decode().lower())
            self._tracker.delete_all(None if name == b"FLUSHALL" else db, b"", step)

    def _explain_deletion(self, unit: Sequence[WriteCommand], base: bytes, time_ms: int) -> Step:
        writes = [write for write in unit if write[1] != b"PUBLISH" and write[2][1:]]
        deletions = DeletionDetector([base]).find_deletions(WriteUnit("", 0, time_ms, writes))
        if not deletions or deletions[0].kind in _EXPLICIT_REMOVALS:
            return Step(time_ms, "removed")
        return self._build_deletion(time_ms, deletions[0].kind)

    def _build_deletion(self, time_ms: int, cause: str) -> Step:
        loss = self._find_loss(time_ms, cause)
        return Step(time_ms, "lost" if loss else "deleted", cause.encode(), loss=loss)

    def _find_loss(self, time_ms: int, cause: str) -> str:
        recent = (loss for loss in self._losses if 0 <= time_ms - loss.time_ms <= PAUSE_GAP_MS)
        return max((loss for loss in recent if loss.cause == cause), default=(0, "", ""))[2]


def _split_chain(chain: Chain, end_ms: int, since_ms: int) -> Iterator[_Span]:
    """Yield the spans from the last snapshot before `since_ms`, which has the older jobs."""
    for start, after in zip(chain.snapshots, (*chain.snapshots[1:], None), strict=True):
        if after is None or after.time_ms > since_ms:
            end = after.number if after else math.inf
            objects = [o for o in chain.segments if o.next_number > start.number and o.number < end]
            yield _Span(chain, start, end, after.time_ms if after else end_ms, objects)


def _list_losses(store: Store, sizes: dict[str, int]) -> list[_RecordedLoss]:
    recorded = review.load(store, sizes)
    losses = [*recorded.closed, *(review.close_loss(o) for o in recorded.losses if not o.unknown)]
    # Only a gap's loss can have no kind, and a gap is looked up as a restart.
    return [
        _RecordedLoss(loss.time_ms, loss.kind or "restart", short_id(loss.point)) for loss in losses
    ]


def _extract_fields(name: bytes, words: Sequence[bytes]) -> Mapping[bytes, bytes]:
    with suppress(ValueError, IndexError, RecordError):  # a payload from a newer server
        return extract_hash_fields(name, words)
    return {}


def _iter_written_fields(
    unit: Sequence[WriteCommand], time_ms: int
) -> Iterator[tuple[bytes, Mapping[bytes, bytes]]]:
    """Yield the keys and fields of jobs, including the outcomes that only an event has."""
    for _db, name, words in unit:
        if fields := _extract_fields(name, words):
            yield words[1], fields
        elif (emitted := commands.parse_event(name, words, time_ms)) and emitted[1].detail:
            base, event = emitted
            yield b"%b:%b" % (base, event.job or b""), dict(event.fields)
