"""Searches a backup in export mode.

The change log has the events of every job, but its data only if the job still existed when it was
read. Exports are only read where the change log cannot continue from the previous one.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from sturdis.access.bullmq.export_format import JobLine, is_in_flow
from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.chain_reader import ChainReader
from sturdis.data.archive.exports.journal import history, segments
from sturdis.data.archive.exports.journal.segments import JournalBlock, JournalSegment
from sturdis.data.archive.exports.records import DeletionDetails, ExportListing, ExportRecord
from sturdis.data.archive.records.losses import short_id
from sturdis.data.archive.records.segments import DOWNLOAD_CONCURRENCY
from sturdis.data.archive.stores.store import Store
from sturdis.data.history.jobs import Coverage, Gap, PastJob, Step
from sturdis.data.history.query import HistoryQuery
from sturdis.data.history.tracker import JobTracker, Slot, is_sighting
from sturdis.data.ledger.lines import get_event_ms
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

MAX_REREAD_JOBS = 5_000
"""A larger export is not read just for its completed jobs, unless it is the last."""

RECORDS_PER_BATCH = 4 * DOWNLOAD_CONCURRENCY


class JournalSearch:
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
        self._tracker.follow(query.list_keys() or None)
        self._on_progress = on_progress
        self._reader = ChainReader(store)
        self._export: ExportRecord | None = None
        self._needs_export = True
        self._has_gap = False
        """Whether events were missed since the last export that was read."""
        self._followed: set[Queue] = set()
        self._awaited_ends: set[Slot] = set()
        """The jobs that were read as completed before the event of their completion."""
        self._absent_ms: dict[Queue, int] = {}
        """For each new queue, the time of the last export without it."""
        self._last_ms = self._last_export_ms = 0
        self._last_names: dict[str, str] = {}
        """The last segment of each backup process."""

    def run(self) -> Iterator[PastJob]:
        """Yield the matches, roughly in the order in which they ended.

        Raises:
            ArchiveError: `archive.key` or `archive.store`.
        """
        coverage, query = self._coverage, self._query
        stored = storage.list_objects(self._store)
        listing = storage.filter_decryptable(self._store, stored)
        if not listing.times:
            return
        coverage.since_ms = stored.times[0]
        if listing.times[0] > stored.times[0]:
            coverage.gaps.add(Gap(stored.times[0], listing.times[0], "encrypted"))
        start_ms = max(
            (ms for ms in listing.times if ms <= query.since_ms), default=listing.times[0]
        )
        coverage.until_ms = self._last_export_ms = listing.times[-1]
        self._last_ms = start_ms
        times = {
            name: history.parse_end(name) or segments.parse_timestamp(name)
            for name in listing.sizes
        }
        unread = deque(
            sorted((ms, listing.sizes[n]) for n, ms in times.items() if ms and ms > start_ms)
        )
        read_size, total_size = 0, sum(size for _ms, size in unread)
        with closing(self._reader), closing(self._iter_records(listing, start_ms)) as records:
            upcoming = next(records, None)
            for segment in history.read_since(self._store, start_ms):
                while upcoming and upcoming[0] <= segment.time_ms:
                    self._apply_file(*upcoming)
                    upcoming = next(records, None)
                self._apply_segment(segment)
                coverage.until_ms = max(coverage.until_ms, segment.time_ms)
                yield from self._tracker.pop_matches()
                while unread and unread[0][0] <= segment.time_ms:
                    read_size += unread.popleft()[1]
                    self._on_progress(read_size, total_size)
                if query.is_over(segment.time_ms) and self._stop_following():
                    upcoming = None
                    break
            while upcoming:
                self._apply_file(*upcoming)
                upcoming = next(records, None)
        yield from self._tracker.finish()

    def _iter_records(
        self, listing: ExportListing, start_ms: int
    ) -> Generator[tuple[int, ExportRecord | None], None, None]:
        """Yield the records of the exports and losses with their times. A damaged one is None."""

        def read(file: tuple[int, bool, int]) -> tuple[int, ExportRecord | None]:
            due_ms, is_export, time_ms = file
            with suppress_codes("archive.damaged"):
                return due_ms, storage.read_record(self._store, time_ms, of_accident=not is_export)
            return due_ms, None

        # A loss is named after the export before it, and is recorded by the next one.
        times = (*listing.times, clock.now_ms())
        losses = [
            (times[bisect_right(listing.times, ms)], False, ms) for ms in listing.deletion_times
        ]
        files = sorted((*losses, *((ms, True, ms) for ms in listing.times)))
        files = [file for file in files if file[2] >= start_ms]
        with ThreadPoolExecutor(DOWNLOAD_CONCURRENCY) as pool:
            for first in range(0, len(files), RECORDS_PER_BATCH):
                yield from pool.map(read, files[first : first + RECORDS_PER_BATCH])

    def _stop_following(self) -> bool:
        """Ignore new jobs from now on, and return whether the others have ended."""
        if self._tracker.keys is None:
            self._tracker.follow(set())
        return self._tracker.is_idle

    def _is_searched(self, queue: Queue) -> bool:
        is_searched = self._query.queue is None or queue.base == self._query.queue.base
        self._coverage.has_queue |= is_searched
        return is_searched

    def _apply_file(self, time_ms: int, record: ExportRecord | None) -> None:
        with suppress_codes("archive.damaged"):
            if record and record.accident:
                self._apply_loss(record, record.accident)
                return
            if record:
                self._apply_export(record)
                return
        self._record_gap(Gap(time_ms, time_ms, "damaged"))

    def _apply_loss(self, record: ExportRecord, details: DeletionDetails) -> None:
        self._needs_export = True  # the jobs may be back
        loss = short_id(layout.format_time_ms(record.time_ms))
        for slot, job in self._read_jobs(record):
            step = Step(details.noticed_ms, "lost", details.kind.encode(), loss=loss)
            if job.doubt:
                step = Step(details.noticed_ms, "missing", loss=loss)
            self._tracker.confirm_loss(slot, to_bytes(job.fields["timestamp"]), step)

    def _apply_export(self, record: ExportRecord) -> None:
        previous, self._export = self._export, record
        queues = {*filter(self._is_searched, (state.name for state in record.queues))}
        if previous and self._last_ms <= previous.time_ms:
            self._needs_export = True
            is_brief = record.time_ms - previous.time_ms < 1000 * segments.HEARTBEAT_SECONDS
            if not (previous.is_journaled and is_brief):
                self._record_gap(Gap(previous.time_ms, record.time_ms, "unrecorded"))
        # The change log never reads a job that has completed, but an export may have it.
        has_completed = any(q.counts.get("completed") for q in record.queues if q.name in queues)
        is_affordable = record.jobs <= MAX_REREAD_JOBS
        if not has_completed:
            self._tracker.unread.clear()
        is_new = previous is None or not queues <= previous.queue_names
        if previous:
            self._absent_ms |= dict.fromkeys(queues - previous.queue_names, previous.time_ms)
        is_needed = is_new or self._needs_export or record.time_ms == self._last_export_ms
        if not (is_needed or (self._tracker.unread and is_affordable)):
            return
        absence = Step(record.time_ms, "missing")
        with self._tracker.reading_snapshot(absence, is_expected=not self._has_gap):
            for slot, line in self._read_jobs(record):
                if job := self._tracker.sight(slot, _encode(line.fields), record.time_ms):
                    job.base = Queue(line.prefix, line.queue).base_bytes
                    job.is_parent |= is_in_flow(line) and "parentKey" not in line.fields
        self._tracker.unread.clear()
        self._needs_export = self._has_gap = False

    def _read_jobs(self, record: ExportRecord) -> Iterator[tuple[Slot, JobLine]]:
        chunks = storage.read(self._store, record, self._reader)
        for line, _content in storage.parse_lines(chunks, lambda: None):
            if isinstance(line, JobLine):
                key = to_bytes(f"{line.prefix}:{line.queue}:{line.id}")
                if self._tracker.is_followed(key):
                    yield (line.db or (line.source and line.source.db) or 0, key), line

    def _record_gap(self, gap: Gap) -> None:
        self._coverage.gaps.add(gap)
        self._needs_export = self._has_gap = True
        self._awaited_ends.clear()

    def _apply_segment(self, segment: JournalSegment) -> None:
        header, writer = segment.header, segment.name.rpartition("-")[2]
        last_name, self._last_names[writer] = self._last_names.get(writer), segment.name
        if not header or (header.previous != last_name and self._is_in_period(header.previous)):
            self._record_gap(Gap(self._last_ms, segment.time_ms, "damaged"))
        self._needs_export |= not (header and header.previous)
        for block in segment.blocks:
            if self._is_searched(block.name):
                self._apply_block(block)
        self._last_ms = segment.time_ms

    def _is_in_period(self, name: str) -> bool:
        """Return whether a segment belongs to the last export."""
        return bool(self._export and (segments.parse_timestamp(name) or 0) >= self._export.time_ms)

    def _apply_block(self, block: JournalBlock) -> None:
        tracker, prefix = self._tracker, block.name.key(b"")
        if block.gap:
            # A new queue can have had jobs at any time since the last export that lacks it.
            since_ms = self._last_ms
            if block.name not in self._followed and self._export:
                since_ms = self._absent_ms.get(block.name, min(since_ms, self._export.time_ms))
            self._record_gap(Gap(since_ms, block.time_ms, "interrupted"))
        self._followed.add(block.name)
        if block.gap == "reset":
            tracker.delete_all(block.db, prefix, Step(block.time_ms, "missing"))
        last_changes = {change.id: change for change in block.changes}
        for change in (*block.changes, *block.edits):
            if tracker.is_followed(key := prefix + to_bytes(change.id)):
                self._apply_change(
                    block, (block.db, key), change, is_last=change is last_changes.get(change.id)
                )
        for job in (*block.superseded, *block.removed, *block.deleted):
            step = Step(block.time_ms, "removed" if job in block.superseded else "deleted")
            tracker.delete((block.db, prefix + to_bytes(job)), step)

    def _apply_change(
        self, block: JournalBlock, slot: Slot, change: JobChange, *, is_last: bool
    ) -> None:
        tracker, base = self._tracker, block.name.base_bytes
        fields = _encode(change.fields or {})
        outcome = {b"returnvalue": to_bytes(change.detail)}
        event = Event(
            change.event or f"{block.time_ms}-0", change.state, to_bytes(change.id), outcome
        )
        if is_sighting(fields):
            is_news = bool(change.event or ((job := tracker.get(slot)) and not job.is_finished))
            job = tracker.sight(slot, fields, event.time_ms)
            if job and job.is_finished:
                event = Event(event.id, "", event.job, {})
            if not (job and job.state == "completed"):
                self._awaited_ends.discard(slot)
            elif is_news:
                self._awaited_ends.add(slot)
        elif slot in self._awaited_ends:
            if change.state in ("completed", "removed"):
                self._awaited_ends.remove(slot)
            return
        elif change.event and not self._locate_job(block, slot, change):
            return
        tracker.apply_event(block.db, base, event)
        if job := tracker.get(slot):
            job.is_parent |= not {"dependencies", "processed"}.isdisjoint(change.parts or ())
            # A failed job is read unless it is gone, or a later change follows.
            is_gone = change.state == "failed" and not fields and is_last
            if change.state == "removed" or is_gone:
                tracker.delete(slot, Step(event.time_ms, "removed"))
            elif job.state == "completed":  # its removal is not recorded
                tracker.release(slot)

    def _locate_job(self, block: JournalBlock, slot: Slot, change: JobChange) -> bool:
        """Put the job of a change without data into its slot, or return False for old news."""
        tracker, base = self._tracker, block.name.base_bytes
        job, time_ms = tracker.get(slot), get_event_ms(change.event)
        # Bull announces a promotion or a retry like a new job.
        if change.added and not (block.is_bull and job and job.state != "completed"):
            tracker.add_unread(slot, base, Step(get_event_ms(change.added), "added"))
        elif job and job.is_finished and change.state != "removed":
            if change.state == job.state:
                return False
            tracker.update(slot, {b"finishedOn": b""}, time_ms)
        tracker.revive(slot, time_ms, ("missing", "deleted", "lost"))
        if tracker.get(slot) is None and change.state in FINISHED_STATES:
            tracker.add_unread(slot, base, Step(time_ms, "started"))
        return True


def _encode(fields: Mapping[str, str]) -> dict[bytes, bytes]:
    return {to_bytes(name): to_bytes(value) for name, value in fields.items()}
