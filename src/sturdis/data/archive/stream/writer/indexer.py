"""Update the bulk deletion index of a running backup in a background thread.

The index is stored in parts, and holds traces: summaries of the writes that delete jobs, or that
pause or resume a queue. See data/archive/stream/loss/deletion_index.py.
"""

import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from threading import Event, Thread

from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import deletion_index, overwrites
from sturdis.data.archive.stream.loss.deletion_index import ANY_PREFIX, DeletedJobCounter, IndexPart
from sturdis.data.archive.stream.loss.deletions import DeletionDetector, DeletionTrace
from sturdis.data.archive.stream.loss.review import DeletionFreeRange
from sturdis.data.archive.stream.writer.integrity import LIST_SECONDS_PER_OBJECT
from sturdis.data.archive.stream.writer.loss_watch import LossMonitor
from sturdis.errors import SturdisError
from sturdis.text.logs import Logger

logger = Logger(__name__)

# Save the index after this many bytes or segments. Searches scan the unindexed remainder.
SAVE_INTERVAL_BYTES = 1 << 20
SAVE_INTERVAL_SEGMENTS = 300

MIN_SAVE_BYTES = 64 << 10
"""On shutdown, the index is only saved if it covers at least this many new stream bytes."""

MAX_TRACES_PER_PART = 1000
"""The maximum number of traces per part, which keeps the rewritten object small."""

MAX_PREFIXES = 100

MAX_QUEUED_BYTES = 4 << 20
"""The maximum compressed bytes queued for indexing. Further segments are downloaded later."""

POLL_SECONDS = 0.5
RETRY_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 3.0

COUNT_BACKOFF_FACTOR = 10
"""Delay after counting jobs, as a multiple of the time spent counting."""


class _StoppedError(Exception):
    """Raised to cancel a download or replay."""


class Indexer:
    """Indexes segments as they are uploaded. The backup does not depend on the index.

    Also notifies `losses` of segments that it can skip.
    """

    def __init__(self, store: Store, losses: LossMonitor) -> None:
        self._store = store
        self._losses = losses
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._overflow: deque[tuple[str, bytes]] = deque(maxlen=1)
        """The newest segment that did not fit into the queue. It triggers a catch-up."""
        self._stop = Event()
        self._chain = ""
        self._part = IndexPart(start=0, end=0)
        self._detector = DeletionDetector()
        self._saved_end = self._unsaved_segments = 0
        self._removing: set[tuple[int | None, bytes]] = set()
        """Queues whose most recent trace is a single-job removal."""
        self._counted_to = 0
        self._count_at = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the indexer in a background thread, and save the index on exit."""
        self._stop.clear()
        thread = Thread(target=self._run, name="index", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            thread.join(STOP_TIMEOUT_SECONDS)  # the backup location may be unreachable

    def add(self, chain: str, content: bytes) -> None:
        """Queue a stored segment for indexing. Thread-safe."""
        if sum(len(queued) for _chain, queued in self._waiting.copy()) < MAX_QUEUED_BYTES:
            self._overflow.clear()
            self._waiting.append((chain, content))
        else:
            self._overflow.append((chain, content))

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise _StoppedError

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._stop.wait(POLL_SECONDS)
            try:
                with suppress(_StoppedError):
                    while self._waiting:
                        self._process_segment(*self._waiting.popleft())
                    self._process_overflow()
                    self._count_deleted_jobs()
                self._save_if_due(MIN_SAVE_BYTES if self._stop.is_set() else SAVE_INTERVAL_BYTES)
            except SturdisError:  # the archiver reports storage errors
                logger.debug("retrying the index of deletions in %.0fs", RETRY_SECONDS)
                is_last = self._stop.wait(RETRY_SECONDS)

    def _process_overflow(self) -> None:
        try:
            newest = self._overflow.pop()
        except IndexError:
            return
        self._process_segment(*newest)

    def _process_segment(self, chain: str, content: bytes) -> None:
        for _line, head, body in layout.split_stream(chain, segments.decompress(chain, (content,))):
            if chain != self._chain:
                self._save_if_due(MIN_SAVE_BYTES)
                self._open(chain, head.start if head.number == 1 else 0)
            if self._part.end < head.start:
                self._catch_up()
            self._index(StreamSegment(head, body, ""))

    def _open(self, chain: str, start: int) -> None:
        """Reopen the last part of a chain's index, or create a new part at `start`."""
        names = deletion_index.list_index_objects(self._store).get(chain, ())
        last = next(
            filter(None, (deletion_index.load(self._store, name) for name in names[::-1])), None
        )
        self._chain, self._part = chain, last or IndexPart(start=start, end=start)
        self._saved_end = self._part.end
        self._counted_to = 0
        self._removing = set()
        self._detector = DeletionDetector()
        self._detector.register_queues(base for base, _since in self._part.bases)

    def _load_chain(self) -> Chain:
        chains = layout.group_chains(self._store.objects(f"{self._chain}/"))
        return chains[0] if chains else Chain(self._chain, (), ())

    def _catch_up(self) -> None:
        """Index segments stored before this process started or while the thread was busy."""
        unread = deletion_index.slice_chain(self._load_chain(), self._part.end)
        for stored in unread.segments:  # one at a time: reading ahead would take memory
            for segment in segments.read_intact(self._store, replace(unread, segments=(stored,))):
                self._checkpoint()
                self._index(segment)

    def _index(self, segment: StreamSegment) -> None:
        head = segment.head
        if head.start > self._part.end or len(self._part.traces) >= MAX_TRACES_PER_PART:
            self._save_if_due(1)
            start = self._saved_end = max(head.start, self._part.end)
            self._part = IndexPart(start=start, end=start, bases=self._part.bases)
            self._removing.clear()
        part = self._part
        if head.end <= part.end:
            return
        known_bases = self._losses.get_bases(self._chain)
        self._detector.register_queues(known_bases or ())
        try:
            traces = [*deletion_index.scan((segment,), self._detector)]
        except (ValueError, IndexError):  # leave it unindexed, so that a search reads it
            return
        unknown_prefixes = self._detector.pop_unknown_prefixes()
        may_be_unknown_queue = known_bases is None and bool(unknown_prefixes)
        self._losses.note(
            DeletionFreeRange(self._chain, head.start, head.end, frozenset(self._detector.bases)),
            may_lose_jobs=may_be_unknown_queue
            or overwrites.may_lower_counter(segment.body, self._detector)
            or any(deletion.may_lose_jobs for trace in traces for deletion in trace.deletions),
        )
        part.traces += (
            trace for trace in traces if trace.offset >= part.end and self._should_index(trace)
        )
        if len(self._detector.bases) > len(part.bases):
            new = self._detector.bases - {base for base, _since in part.bases}
            part.bases = [*part.bases, *((base, head.end) for base in sorted(new))]
        prefixes = {*part.prefixes, *unknown_prefixes}
        part.prefixes = sorted(prefixes) if len(prefixes) <= MAX_PREFIXES else [ANY_PREFIX]
        part.end = head.end
        self._unsaved_segments += 1

    def _should_index(self, trace: DeletionTrace) -> bool:
        """Return False for a repeated removal of single jobs, which the index can omit."""
        removed = {
            (deletion.db, deletion.base)
            for deletion in trace.deletions
            if deletion.kind == "remove" and not deletion.may_be_batch
        }
        other_changes = {(deletion.db, deletion.base) for deletion in trace.deletions} - removed
        other_changes |= {(db, base) for db, base, _is_pause in trace.pauses}
        if not other_changes and removed <= self._removing:
            return False
        self._removing -= other_changes
        self._removing |= removed
        return True

    def _count_deleted_jobs(self) -> None:
        """Precompute job counts for deleted states and databases to speed up searches."""
        traces = self._part.traces
        started_at = time.monotonic()
        due = [
            index
            for index, trace in enumerate(traces)
            if trace.offset >= self._counted_to
            and any(deletion.listed is None for deletion in trace.deletions)
        ]
        if not due or started_at < self._count_at:
            return
        self._checkpoint()
        self._save_if_due(MIN_SAVE_BYTES)  # save first, since a replay is slow
        chain = self._load_chain()
        with closing(DeletedJobCounter(self._store, chain, self._checkpoint)) as counter:
            for index in due:
                counted = (
                    counter.count(traces[index].offset, deletion)
                    if deletion.listed is None
                    else deletion
                    for deletion in traces[index].deletions
                )
                traces[index] = replace(traces[index], deletions=tuple(counted))
        self._counted_to = self._part.end
        # Some applications flush their cache constantly.
        elapsed = time.monotonic() - started_at
        listing_seconds = LIST_SECONDS_PER_OBJECT * len(chain.segments)
        self._count_at = time.monotonic() + max(COUNT_BACKOFF_FACTOR * elapsed, listing_seconds)
        self._save_if_due(0)

    def _save_if_due(self, size: int) -> None:
        """Save the index if `size` bytes, or `SAVE_INTERVAL_SEGMENTS` segments, are unsaved."""
        unsaved = self._part.end - self._saved_end
        if self._chain and (unsaved >= size or self._unsaved_segments >= SAVE_INTERVAL_SEGMENTS):
            deletion_index.save(self._store, self._chain, self._part)
            self._saved_end = self._part.end
            self._unsaved_segments = 0
