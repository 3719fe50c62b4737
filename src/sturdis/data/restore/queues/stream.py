"""Finds and exports jobs lost to deletions or restarts, using the replication stream.

This needs the backup and a temporary server, but not the live server. See docs/restore.md.

A chain is a snapshot plus the continuous replication stream after it, stored in segments. A gap is
the time between two chains.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.export_file import TMPDIR_ADVICE, ExportFile
from sturdis.access.bullmq.export_format import ExportSource, JobLine, QueueLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import Conflict, JobIdMapper, JobKey
from sturdis.access.bullmq.rules import RestorePolicy
from sturdis.access.local import clock
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import losses, segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.chain_start import read_start_record
from sturdis.data.archive.stream.loss import loss_detection, review, unrecorded
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex, scan
from sturdis.data.archive.stream.loss.deletions import (
    DeletionDetector,
    DeletionEvent,
    group_traces,
)
from sturdis.data.archive.stream.loss.restarts import find_new_keys
from sturdis.data.archive.stream.loss.review_state import LossReview
from sturdis.data.restore import plan, points, run
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import AtOffset, AtTime
from sturdis.data.restore.queue_fetching import QueueFetcher
from sturdis.data.restore.queues import locks, pauses, requeued, stream_doubts, stream_markers
from sturdis.data.restore.queues.bulk_deletions import RestartEvent, is_same_deletion
from sturdis.data.restore.queues.earlier_restores import EarlierRestores
from sturdis.data.restore.queues.lost_jobs import LostJobs
from sturdis.data.restore.queues.outcomes import (
    RestoreDoubts,
    RestoreScope,
    SearchResult,
    UnrestoredDeletion,
)
from sturdis.data.restore.queues.replay import StreamReplay, TempServerFactory, list_all_queues
from sturdis.data.restore.queues.results import ChildResults
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.bullmq.text import to_bytes, to_text

_QUEUE_KEY_PATTERN = re.compile(rb":(?:id|meta|wait)\r\n")


@dataclass(frozen=True)
class UndoRequest:
    """The queues to restore and the point from which to undo deletions."""

    store: str
    since: AtTime | AtOffset
    queues: Sequence[Queue]
    """Queues to restore, or empty for all. A queue whose `db` is None matches any database."""
    policy: RestorePolicy = field(default_factory=RestorePolicy)
    server: str | None = None
    """The temporary server's binary, or None to use a compatible installed one."""
    only: bool = False
    """Whether to restore only the first deletion after the restore point."""
    db: int | None = None
    """The database to restore, or None for all databases."""
    eviction: range | None = None
    """If set, only the keys that were evicted in this period are restored."""
    started_empty: bool = False
    """Whether the server is known to have restarted with no data."""
    target: str = ""
    is_read_only: bool = False
    again: bool = False
    """See `QueueRestoreRequest` and `QueueRestoreOptions`."""


class _ChainSpan(Struct, frozen=True):
    """The segments of a chain that end after both `offset` and `time_ms`."""

    chain: Chain
    offset: int = 0
    time_ms: int = 0

    def read(
        self, store: Store, on_progress: ProgressCallback, doing: str
    ) -> Iterator[StreamSegment]:
        """Yield the segments in this span, verifying that each follows the previous one."""
        all_objects = self.chain.segments
        skipped_count = sum(
            entry.position.offset <= self.offset or entry.position.time_ms <= self.time_ms
            for entry in all_objects
        )
        objects = all_objects[max(0, skipped_count - 1) :]
        unchecked = segments.read_segments(store, self.chain, objects)
        previous = None
        for segment in points.with_progress(
            unchecked, sum(entry.count for entry in objects), on_progress, doing
        ):
            if previous:
                chain_end = layout.ChainEnd(previous.head.end, previous.sha256)
                layout.require_successor(
                    self.chain.name, segment.head, previous.head.number + 1, chain_end
                )
            if segment.head.end > self.offset and segment.head.time_ms > self.time_ms:
                yield segment
            previous = segment


class LostJobSearch:
    """Searches for lost jobs from a restore point to the end of the backup.

    All methods can raise the same errors as `run.restore`.

    Args:
        request: The queues and the restore point.
        folder: The directory for temporary files.
        on_progress: Called with progress updates.
        scratch: Starts the temporary server. Defaults to running it locally.
    """

    def __init__(
        self,
        request: UndoRequest,
        folder: Path,
        on_progress: ProgressCallback,
        scratch: TempServerFactory | None = None,
    ) -> None:
        self._request = request
        self._on_progress = on_progress
        self._store = open_store(request.store)
        self._chains = segments.load_chains(self._store)
        self._spans = _build_spans(self._store, self._chains, request.since)
        scratch = scratch or make_temp_server_factory(request.store, request.server, on_progress)
        self._scope = RestoreScope(request.queues, request.db)
        self.replay = StreamReplay(
            self._scope, scratch, folder, undo_removals=request.policy.removed
        )
        self.gaps = points.find_chain_gaps(self._store, [span.chain for span in self._spans])
        self._selected_events: list[DeletionEvent] = []
        self._skipped_events: list[DeletionEvent] = []
        self._spans_before_restarts: list[_ChainSpan] = []
        self._doubts = RestoreDoubts()

    def find_losses(
        self,
        live: RedisConnection | None = None,
        *,
        positions: Collection[str] | None = None,
        target: RedisConnection | None = None,
    ) -> list[LostJobs]:
        """Return the losses of each queue.

        Args:
            live: The live server, if the backup has not caught up with it.
            positions: If given, restore only the deletions that start at these positions.
            target: The server that the jobs are missing from, if there is one.
        """
        for before, span in zip([None, *self._spans], self._spans, strict=False):
            if before:
                self._doubt_earlier_losses(before.chain, span.chain)
                self._detect_gap_loss(before.chain, span.chain)
            if positions is None:
                events = self._select_events(self._scan_events(span), span.chain)
            else:
                candidates = self._scan_events(span) if positions else ()
                requested_events = (event for event in candidates if event.position in positions)
                events = self._select_events(requested_events, span.chain)
            if any(history.has_losses for history in self.replay.histories.values()):
                replay_span = span  # replay it all, as lost jobs may have been restored
            elif events:
                replay_span = _ChainSpan(span.chain, min(event.offset for event in events))
            else:
                continue
            segment_iter = replay_span.read(self._store, self._on_progress, "following the jobs")
            stranded = (job for job in self._review.stranded if job.chain == span.chain.name)
            self.replay.replay_segments(segment_iter, replay_span.offset, events, stranded)
        if live:
            self._doubt_earlier_losses(self._spans[-1].chain, live)
        if live and self._detect_gap_loss(self._spans[-1].chain, live):
            self.gaps.append(plan.ChainGap(self._selected_events[-1].time_ms, clock.now_ms(), None))
        if target:
            for queue, history in self.replay.histories.items():
                requeued.exclude_requeued_jobs(target, queue, history)
        if target and self._request.target:
            self._flag_restored_jobs(target, is_behind=live is not None)
        return [LostJobs(*pair, self._request.policy) for pair in self.replay.histories.items()]

    def _flag_restored_jobs(self, target: RedisConnection, *, is_behind: bool) -> None:
        request = self._request
        earlier = EarlierRestores(
            self._store, target, request.target, is_read_only=request.is_read_only
        )
        chains = [span.chain for span in self._spans]
        if is_behind:
            unobserved_ms = clock.now_ms()
        else:
            unobserved_ms = stream_doubts.find_last_unobserved_ms(self._store, chains)
        stream_doubts.flag_restored_jobs(
            self.replay,
            earlier,
            self.gaps,
            count_flushes=cache(partial(stream_doubts.count_flushes, self._store, chains, earlier)),
            unobserved_ms=unobserved_ms,
            again=request.again,
        )
        file = _make_file_id(self._selected_events)
        stream_markers.check_marked_jobs(
            self.replay, target, file, again=request.again, is_behind=is_behind
        )
        self._doubts = earlier.doubts

    def write(
        self,
        lost: Sequence[LostJobs],
        path: Path,
        advice: str = TMPDIR_ADVICE,
        target: RedisConnection | None = None,
    ) -> None:
        """Write the restorable jobs to a new export file. `advice` is shown if writing fails."""
        earlier_renames = (conflict for jobs in lost for conflict in _iter_renames(jobs))
        renames = JobIdMapper({conflict.key: conflict for conflict in earlier_renames})
        name = _make_file_id(self._selected_events)
        relink = _build_flow_linker(lost)
        for jobs in lost:
            jobs.relink = relink
            jobs.outcome.added_again = [
                (to_text(loss.job.id), to_text(loss.job.timestamp), name) for loss in jobs.reused
            ]
        with closing(self.replay.exports), ExportFile(path, ExportSource(), name, advice) as file:
            results = self._collect_child_results(lost)
            if self._request.policy.rerun_active:
                self._find_expired_locks(lost)
            for jobs in (jobs for jobs in lost if not jobs.is_empty):
                lines = (
                    results.add_to(line) for line in jobs.iter_lines(self.replay.exports.load, name)
                )
                if target and (first := self._get_first_deletion()):
                    lines = (
                        _enforce_lost_pause(target, jobs, line, first.time_ms)
                        if isinstance(line, QueueLine)
                        else line
                        for line in lines
                    )
                file.write(_update_references(line, renames) for line in lines)
            file.finish()

    def _find_expired_locks(self, lost: Sequence[LostJobs]) -> None:
        """Read the locks that have expired on the temporary server from the stream instead."""
        unlocked = {
            job for jobs in lost for job in jobs.iter_unlocked_jobs(self.replay.exports.load)
        }
        stream = (
            segment
            for span in self._spans_before_restarts
            for segment in span.read(self._store, self._on_progress, "reading the locks")
        )
        tokens = locks.find_in_stream(stream, unlocked)
        for jobs in lost:
            jobs.locks = tokens

    def _collect_child_results(self, lost: Sequence[LostJobs]) -> ChildResults:
        """Find child jobs that completed after their parents were deleted."""
        awaited: set[tuple[int, bytes]] = set()
        restored: set[tuple[int, bytes]] = set()
        parents: set[tuple[int, bytes]] = set()
        for jobs in lost:
            db = jobs.queue.db or 0
            children = jobs.iter_pending_children(self.replay.exports.load)
            awaited.update((db, to_bytes(child)) for child in children)
            restored.update((db, jobs.queue.key(loss.job.id)) for loss in jobs.restored)
            waiting = (loss.job for loss in jobs.restored if loss.job.state == "waiting-children")
            parents.update((db, jobs.queue.key(job.id)) for job in waiting)
        results = ChildResults(awaited - restored, parents)
        for span in self._spans if results.is_waiting else ():
            for segment in span.read(self._store, self._on_progress, "following the children"):
                results.read(segment)
        return results

    def found(self, lost: Sequence[LostJobs]) -> SearchResult:
        """Summarize the search and its losses."""
        since = self._request.since
        is_user_time = self._request.eviction is None
        return SearchResult(
            outcomes=[
                jobs.outcome
                for jobs in lost
                if not jobs.is_empty
                or jobs.outcome.jobs
                or jobs.outcome.removed_schedulers
                or jobs.outcome.unwritable
            ],
            others=[*map(UnrestoredDeletion.from_event, self._skipped_events)],
            since_ms=since.time_ms if isinstance(since, AtTime) and is_user_time else None,
            start_ms=min(chain.snapshots[0].time_ms for chain in self._chains if chain.snapshots),
            end_ms=segments.read_end_position(self._store, self._spans[-1].chain).time_ms,
            events=self._selected_events,
            gaps=self.gaps,
            doubts=self._doubts,
        )

    def _doubt_earlier_losses(self, before: Chain, after: Chain | RedisConnection) -> None:
        """Flag the jobs that were already lost, if a snapshot can have brought them back."""
        has_losses = any(history.has_losses for history in self.replay.histories.values())
        if has_losses and stream_doubts.has_loaded_older_data(self._store, before, after):
            stream_doubts.flag_returned_jobs(self.replay)

    def _detect_gap_loss(self, before: Chain, after: Chain | RedisConnection) -> bool:
        """Return whether the server lost anything in the gap after a chain."""
        if self._request.eviction or (self._request.only and self._get_first_deletion()):
            return False
        restart = RestartEvent.from_chain_end(self._store, before)
        end = AtOffset(restart.offset, restart.history)
        start: AtOffset | RedisConnection
        went_back_whole = self._request.started_empty
        affected: set[Queue] = set()
        with_orphans: set[Queue] = set()
        inherited = None
        is_unobserved, has_evictions = True, False
        if isinstance(after, Chain):
            record = read_start_record(self._store, after)
            inherited = record.get_inherited_offset(restart.position)
            start = AtOffset(after.snapshots[0].offset, record.history)
            until_ms = after.snapshots[0].time_ms
            for loss in self._confirmed_restart_losses:
                if loss.chain == before.name:
                    affected.update(lost.queue for lost in loss.queues if not lost.has_only_orphans)
                    with_orphans.update(
                        lost.queue for lost in loss.queues if lost.orphans or lost.has_only_orphans
                    )
                    went_back_whole |= bool(loss.came_back)
            for quiet in self._review.of_failed_jobs:
                with_orphans.update(
                    quiet.with_orphans if quiet.position == restart.position else ()
                )
            # A server that came back with all its jobs could run them before they were deleted.
            has_all_writes = record.has_all_writes(restart.position, restart.offset)
            came_back_whole = has_all_writes and not (record.from_aof and went_back_whole)
            is_unobserved = came_back_whole or not record.observed_stop
            earlier_evictions = read_start_record(self._store, before).evictions
            has_evictions = bool(record.evictions) and record.evictions != earlier_evictions
        else:
            start = after
            until_ms = clock.now_ms()
            with suppress(unrecorded.ComparisonError):  # the replay reports what is unreadable
                deleted = unrecorded.find_lost_queues(self._store, before, after)
                affected.update(lost.queue for _cause, lost in deleted)
        period_ms = range(restart.time_ms, until_ms)
        if not self.replay.compare_across_gap(
            end,
            start,
            period_ms,
            affected,
            went_back_whole=went_back_whole,
            find_new_keys=cache(partial(find_new_keys, self._store, before, inherited)),
            with_orphans=with_orphans,
            is_unobserved=is_unobserved,
            has_evictions=has_evictions,
        ):
            return False
        self._selected_events.append(restart)
        since_ms = restart.time_ms - locks.MAX_RENEWAL_INTERVAL_MS
        self._spans_before_restarts.append(_ChainSpan(before, time_ms=since_ms))
        return True

    @cached_property
    def _review(self) -> LossReview:
        return loss_detection.load_updated_review(self._store)

    @property
    def _confirmed_restart_losses(self) -> list[losses.StreamLoss]:
        """Unresolved losses that are known to have occurred during a backup gap."""
        return [
            loss for loss in self._review.losses if loss.cause == "restart" and not loss.unknown
        ]

    def _scan_events(self, span: _ChainSpan) -> Iterator[DeletionEvent]:
        segment_iter = span.read(self._store, self._on_progress, "searching the archive")
        detector = DeletionDetector(queue.base_bytes for queue in self._request.queues)
        # The span may have no write that reveals a queue with a custom prefix.
        detector.register_queues(
            lost.queue.base_bytes for loss in self._review.losses for lost in loss.queues
        )
        traces = (trace for trace in scan(segment_iter, detector) if trace.offset >= span.offset)
        events = group_traces(
            DeletionIndex(self._store).add_job_counts(span.chain, traces, ("del",))
        )
        overwrites = (
            event
            for event in self._review.overwrites.get(span.chain.name, ())
            if event.offset >= span.offset and event.time_ms > span.time_ms
        )
        all_events = sorted((*events, *overwrites), key=lambda event: event.offset)
        return (event for event in all_events if self._scope.covers(event.db, event.base))

    def _select_events(self, events: Iterator[DeletionEvent], chain: Chain) -> list[DeletionEvent]:
        """Select and return the deletion events to restore."""
        start = len(self._selected_events)
        if period := self._request.eviction:
            acknowledged = review.AcknowledgedDeletions(self._store, chain.name)
            self._selected_events += (
                event
                for event in events
                if event.kind == "remove"
                or (
                    event.kind == "del"
                    and event.time_ms in period
                    and not acknowledged.contains(event)
                )
            )
            return self._selected_events[start:]
        for event in events:
            first = (
                self._get_first_deletion()
                if self._request.only and event.kind != "remove"
                else None
            )
            is_undone = first is None or is_same_deletion(first, event)
            (self._selected_events if is_undone else self._skipped_events).append(event)
        return self._selected_events[start:]

    def _get_first_deletion(self) -> DeletionEvent | None:
        return next((event for event in self._selected_events if event.kind != "remove"), None)


def export_lost_jobs(
    request: UndoRequest,
    path: Path,
    on_progress: ProgressCallback,
    live: RedisConnection | None = None,
    target: RedisConnection | None = None,
) -> SearchResult:
    """Write the jobs deleted after a restore point to a new export file.

    Raises the same errors as `LostJobSearch`.
    """
    with temporary_folder("undo") as folder:
        search = LostJobSearch(request, folder, on_progress)
        lost = search.find_losses(live, target=target)
        search.write(lost, path, target=target)
    return search.found(lost)


def iter_stored_queues(
    address: str, expected: Sequence[Queue], server: str | None, on_progress: ProgressCallback
) -> Iterator[set[Queue]]:
    """Yield the queues found in the backup's stream and in each chain's first snapshot.

    The stream is searched first because it needs no temporary server, and is sufficient if it
    contains all `expected` queues.
    """
    store = open_store(address)
    scratch = make_temp_server_factory(address, server, on_progress)
    restorable, _unopened = encryption.find_searchable_chains(store, segments.load_chains(store))
    if not restorable:
        raise plan.no_snapshot_error()
    bases: set[bytes] = set()

    def get_seen_queues() -> set[Queue]:
        return {*filter(None, map(queue_from_base, bases))}

    for chain in reversed(restorable):
        segment_iter = segments.read_intact(store, chain)
        total = sum(entry.count for entry in chain.segments)
        for segment in points.with_progress(
            segment_iter, total, on_progress, "looking for the queue"
        ):
            ends = (match.start() for match in _QUEUE_KEY_PATTERN.finditer(segment.body))
            bases.update(segment.body[segment.body.rfind(b"\n", 0, end) + 1 : end] for end in ends)
            if all(queue.base_bytes in bases for queue in expected):
                yield get_seen_queues()
    for chain in reversed(restorable):
        with scratch(_get_chain_start(store, chain)) as conn:
            initial_queues = {*list_all_queues(conn)}
        yield get_seen_queues() | initial_queues


def make_temp_server_factory(
    store: str, server: str | None, on_progress: ProgressCallback
) -> TempServerFactory:
    """Return a function that starts a temporary server with the queues on this machine."""
    fetcher = QueueFetcher()

    @contextmanager
    def scratch(position: AtOffset) -> Iterator[RedisConnection]:
        restore = run.RestoreSession(run.RestoreRequest(store, position, server), on_progress)
        with run.load_queues(restore, fetcher) as (_fetched, temp_server):
            yield temp_server.conn

    return scratch


def _get_chain_start(store: Store, chain: Chain) -> AtOffset:
    first = chain.snapshots[0]
    return AtOffset(first.offset, segments.read_record(store, chain, first).history)


def _build_spans(
    store: Store, chains: Sequence[Chain], since: AtTime | AtOffset
) -> list[_ChainSpan]:
    restorable = [chain for chain in chains if chain.snapshots]
    if isinstance(since, AtOffset):
        first = _ChainSpan(
            points.select_restore_objects(store, chains, since).chain, offset=since.offset
        )
    elif restorable:
        started_chains = [
            chain for chain in restorable if chain.snapshots[0].time_ms <= since.time_ms
        ]
        first = _ChainSpan(
            started_chains[-1] if started_chains else restorable[0], time_ms=since.time_ms
        )
    else:
        raise plan.no_snapshot_error()
    return [first, *(_ChainSpan(chain) for chain in restorable if chain.name > first.chain.name)]


def _enforce_lost_pause(
    target: RedisConnection, jobs: LostJobs, line: QueueLine, lost_ms: int
) -> QueueLine:
    line = pauses.enforce_lost_pause(target, jobs.queue, line, lost_ms)
    jobs.outcome.has_lost_pause = line.must_pause
    return line


def _make_file_id(events: Sequence[DeletionEvent]) -> str:
    """Return a stable file ID for a deletion, so that restore markers match on reruns."""
    last = ([event for event in events if event.kind != "remove"] or events)[-1:]
    return (
        losses.compute_file_id(last[0].history, last[0].end)
        if last
        else losses.compute_file_id("", 0)
    )


def _build_flow_linker(lost: Sequence[LostJobs]) -> Callable[[JobLine, int], JobLine]:
    """Return a function that resolves a shared ID to the parent or child of the nearest loss."""
    shared_ids: dict[JobKey, dict[int, Conflict]] = {}
    for jobs in lost:
        for loss, new_id in jobs.iter_shared_ids():
            conflict = Conflict(jobs.queue, to_text(loss.job.id), new_id, loss.job.state)
            shared_ids.setdefault(conflict.key, {})[loss.time_ms] = conflict

    def relink(line: JobLine, time_ms: int) -> JobLine:
        renames = {}
        for key in (line.fields.get("parentKey", ""), *line.dependencies):
            if by_time := shared_ids.get((line.db or None, key)):
                nearest = by_time[min(by_time, key=lambda other_ms: abs(other_ms - time_ms))]
                renames[nearest.key] = nearest
        return JobIdMapper(renames).apply(line)

    return relink


def _iter_renames(jobs: LostJobs) -> Iterator[Conflict]:
    """Yield the renames of earlier restores, except of later jobs that reused a lost job's ID."""
    lost_ids = set()
    for loss in jobs.history.losses:
        if loss.fate == "lost":
            lost_ids.add(loss.job.id)
        elif loss.new_id and loss.fate == "back" and loss.job.id not in lost_ids:
            yield Conflict(jobs.queue, to_text(loss.job.id), to_text(loss.new_id), loss.job.state)


def _update_references(line: QueueRecord, renames: JobIdMapper) -> QueueRecord:
    """Update references to parents and children whose IDs changed in an earlier restore."""
    if isinstance(line, JobLine) and renames.conflicts:
        return replace(renames.apply(line), id=line.id, place=line.place)
    return line
