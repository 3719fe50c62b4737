"""Resolves a `--to` value, such as `before:drain` or a number, against the backup.

A chain is a snapshot plus the continuous replication stream after it. A gap is the time between two
chains.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache, partial
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex, slice_chain
from sturdis.data.archive.stream.loss.deletions import (
    BULK_DELETION_KINDS,
    FLUSH_KINDS,
    DeletionEvent,
    group_traces,
)
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.parsing import parse_units
from sturdis.data.restore import clock_steps, flushes, plan, times
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import (
    AtOffset,
    AtTime,
    BeforeBulkDeletion,
    BeforeFlush,
    ChainGap,
    Latest,
    LiveOffset,
    RequestedPoint,
    RestoreObjects,
)
from sturdis.errors import ArchiveError, UsageError, suppress_codes
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.bullmq.queues import Queue
from sturdis.model.running_command import suggest_archive

ConcretePoint = Latest | AtTime | AtOffset | LiveOffset

FlushPredicate = Callable[[DeletionEvent], bool]
"""A callback that returns whether a flush deleted jobs. See `run.make_flush_checker`."""

MAX_DELETIONS_SHOWN = 10
"""Maximum number of bulk deletions listed in an error message."""


class ResolvedPoint(Struct, frozen=True):
    """A fully resolved restore point."""

    point: ConcretePoint
    accident: DeletionEvent | None = None
    """The bulk deletion just after this point, if the user specified one."""
    gaps: tuple[ChainGap, ...] = ()
    """Gaps after that deletion, newest first. They may hide later deletions."""
    earlier: DetectedLoss | None = None
    """An earlier backup chain with far more keys, or None if not found or not checked."""
    other_flushes: tuple[flushes.SkippedFlush, ...] = ()
    """Flushes skipped by `before:flushall`, oldest first."""
    doubt: str = ""
    """A warning if the point is ambiguous, for example after a clock jump or a partial search."""


class AmbiguousError(UsageError):
    """Raised when several bulk deletions match. `choices` lists them, oldest first."""

    def __init__(self, choices: Sequence[ResolvedPoint], option: str = "") -> None:
        deletions = [choice.accident for choice in choices if choice.accident]
        lines = [
            f"--to {deletion.position}{option}  "
            f"{times.format_utc_and_local(deletion.time_ms)}  {deletion}"
            for deletion in deletions[-MAX_DELETIONS_SHOWN:]
        ]
        footer = (
            [f"`{suggest_archive('log', '--losses')}` lists all"]
            if len(deletions) > MAX_DELETIONS_SHOWN
            else []
        )
        super().__init__(
            "usage.moment",
            f"{len(deletions):,} bulk deletions match, so nothing was restored",
            why="\n".join(lines + footer),
            do=f"run the command again with the --to{option} of the deletion that you mean",
        )
        self.choices = choices


def resolve(
    store: Store,
    chains: Sequence[Chain],
    wanted: RequestedPoint,
    queues: Collection[Queue] = (),
    on_progress: ProgressCallback = lambda _step: None,
    *,
    deleted_jobs: FlushPredicate = lambda _flush: True,
) -> ResolvedPoint:
    """Resolve a requested restore point, optionally considering only certain queues.

    Raises:
        AmbiguousError: Several bulk deletions match.
        UsageError: `usage.moment` if a number is valid as both an offset and a time.
        ArchiveError: `archive.moment` if no deletion matches, `archive.damaged` or `archive.store`.
    """
    if isinstance(wanted, BeforeFlush | BeforeBulkDeletion):
        restorable, unopened = encryption.find_searchable_chains(store, chains)
        with encryption.annotate_search_errors(unopened):
            choices = _find_pre_deletion_points(
                store, restorable, requested=wanted, queues=queues, on_progress=on_progress
            )
        choices = [replace(choice, doubt=str(unopened or "")) for choice in choices]
        if isinstance(wanted, BeforeBulkDeletion):
            if len(choices) > 1:
                raise AmbiguousError(choices)
            return choices[0]
        index, skipped_flushes = flushes.choose_flush(
            [choice.accident for choice in choices if choice.accident],
            deleted_jobs,
            lambda: iter_empty_flushes(store, restorable, on_progress),
        )
        return replace(choices[index], other_flushes=tuple(skipped_flushes))
    restorable = [chain for chain in chains if chain.snapshots]
    if isinstance(wanted, AtOffset) and not wanted.history and restorable:
        has_offset = any(
            chain.snapshots[0].offset <= wanted.offset
            and (
                wanted.offset <= chain.last.offset
                or wanted.offset <= _get_chain_end(store, chain).offset
            )
            for chain in restorable
        )
        time_range = range(restorable[0].snapshots[0].time_ms, clock.now_ms() + 1)
        wanted = plan.parse_numeric_point(wanted.offset, is_held=has_offset, times_ms=time_range)
    if isinstance(wanted, AtTime):
        point, warning = clock_steps.adjust_for_clock_steps(store, restorable, wanted)
        return ResolvedPoint(point, doubt=warning)
    return ResolvedPoint(wanted)


def reject_time_of_day(store: Store, chains: Sequence[Chain], text: str) -> None:
    """Reject a number like 1402 that looks like a time and is not a command boundary.

    Offsets copied from `archive log` or INFO always fall on a command boundary.

    Raises:
        UsageError: `usage.moment`.
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    if times.expand_compact_time(text) and not any(
        _is_boundary(store, chain, int(text)) for chain in chains
    ):
        raise plan.ambiguous_number_error(text)


def _is_boundary(store: Store, chain: Chain, offset: int) -> bool:
    if any(position.offset == offset for position in chain.snapshots):
        return True
    preceding = [
        segment_object
        for segment_object in chain.segments
        if segment_object.position.offset < offset
    ][-1:]
    for segment in segments.read_segments(store, chain, preceding):
        if segment.head.start < offset <= segment.head.end:
            pending = wire.ReplicationBuffer(0, 0)
            size = segment.prefix + offset - segment.head.start
            pending.feed(segment.body[:size])
            return pending.end == size
    return False


def select_restore_objects(
    store: Store,
    chains: Sequence[Chain],
    wanted: RequestedPoint,
    deleted_jobs: FlushPredicate = lambda _flush: True,
) -> RestoreObjects:
    """Return the objects that a restore point needs.

    Raises:
        SturdisError: `archive.moment` if the point is not in the backup. See `resolve`
            for other errors.
    """

    def histories_at(chain: Chain, offset: int) -> frozenset[str]:
        with suppress_codes("archive.damaged"):
            return segments.read_replication_ids(store, chain, offset)
        return frozenset((chain.history,))  # fall back to the initial replication ID

    resolved = resolve(store, chains, wanted, deleted_jobs=deleted_jobs)
    select = partial(
        plan.select_objects,
        wanted=resolved.point,
        end_of=partial(_get_chain_end, store),
        histories_at=histories_at,
    )
    try:
        selection = select(chains)
    except ArchiveError as error:
        is_position = isinstance(resolved.point, AtOffset) and resolved.point.history
        if error.code != "archive.key" or not is_position:
            raise
        # After a key rotation, retry without the chains that cannot be decrypted.
        try:
            selection = select(encryption.filter_decryptable(store, chains))
        except ArchiveError:
            raise error from None
        if selection.chain != [chain for chain in chains if chain.snapshots][-1]:
            selection = replace(selection, reaches_end=False)
    return replace(selection, gaps=resolved.gaps)


def find_earlier_key_loss(
    store: Store, chains: Sequence[Chain], point: ConcretePoint
) -> DetectedLoss | None:
    """Find an earlier backup chain with far more keys than the one containing `point`.

    Raises:
        SturdisError: Same as `select_restore_objects`.
    """
    name = select_restore_objects(store, chains, point).chain.name
    return loss_detection.find_last_restart_loss(
        store, [chain for chain in chains if chain.name <= name]
    )


def affects_queues(event: DeletionEvent, queues: Collection[Queue]) -> bool:
    """Return whether an event may affect any of the queues. A `db` of None matches all."""
    return any(
        event.base in (b"", queue.base_bytes)
        and (None in (event.db, queue.db) or event.db == queue.db)
        for queue in queues
    )


def with_progress(
    found: Iterator[StreamSegment], total: int, on_progress: ProgressCallback, doing: str
) -> Iterator[StreamSegment]:
    """Yield the segments, and report how many of `total` have been read."""
    for completed, segment in enumerate(found):
        on_progress(CopyProgress(doing, completed, total))
        yield segment


def _find_pre_deletion_points(
    store: Store,
    restorable: Sequence[Chain],
    requested: BeforeFlush | BeforeBulkDeletion,
    queues: Collection[Queue],
    on_progress: ProgressCallback,
) -> list[ResolvedPoint]:
    """Return the point before each matching deletion, oldest first, or raise if none match."""
    matches, damaged = search_deletions(
        store, whole=restorable, wanted=requested, queues=queues, on_progress=on_progress
    )

    gaps_from = cache(lambda number: find_chain_gaps(store, restorable[number:]))

    def gaps_after(number: int, time_ms: int) -> tuple[ChainGap, ...]:
        gaps = (*gaps_from(number), *(gap for gap in damaged if gap.since_ms >= time_ms))
        return tuple(sorted(gaps, key=lambda gap: -gap.since_ms))

    choices = [
        ResolvedPoint(
            AtOffset(event.offset, event.history), event, gaps_after(number, event.time_ms)
        )
        for number, event in matches
    ]
    if not choices:
        raise no_match_error(requested, queues, gaps_after(0, 0))
    return choices


def no_match_error(
    wanted: BeforeFlush | BeforeBulkDeletion, queues: Collection[Queue], gaps: Sequence[ChainGap]
) -> ArchiveError:
    """Build the error for when no deletion matches. `gaps` must be sorted newest first."""
    if isinstance(wanted, BeforeFlush):
        return plan.flush_not_found_error(gaps)
    names = " or ".join(queue.base for queue in queues)
    kind = wanted.kind or "bulk deletion"
    return plan.deletion_not_found_error(f"{kind} of {names}" if names else kind, gaps)


def search_deletions(
    store: Store,
    whole: Sequence[Chain],
    wanted: BeforeFlush | BeforeBulkDeletion,
    queues: Collection[Queue],
    on_progress: ProgressCallback,
) -> tuple[list[tuple[int, DeletionEvent]], list[ChainGap]]:
    """Return matching deletions with their chain indexes, and any damaged intervals."""
    kinds: Collection[str] = FLUSH_KINDS
    if isinstance(wanted, BeforeBulkDeletion):
        kinds = (wanted.kind,) if wanted.kind else BULK_DELETION_KINDS
    matches = []
    damaged = []
    bases = [queue.base_bytes for queue in queues]
    index = DeletionIndex(store)
    flushes_only = {*kinds} <= {*FLUSH_KINDS}
    for number, chain in enumerate(whole):
        skipped: list[SegmentObject] = []
        read = partial(_read_segments, store, skipped, on_progress, "searching the archive")
        traces = index.iter_traces(chain, read, bases, flushes_only=flushes_only)
        # Skip job counts for flushes, which would take as long as the restore itself.
        events = group_traces(index.add_job_counts(chain, traces, {"del"} & {*kinds}))
        matching_events = (event for event in events if event.kind in kinds)
        matches += [
            (number, event)
            for event in matching_events
            if not queues or affects_queues(event, queues)
        ]
        for segment_object in dict.fromkeys(skipped):
            after = (
                entry.position for entry in chain.segments if entry.number > segment_object.number
            )
            damaged.append(
                ChainGap(
                    segment_object.position.time_ms,
                    next(after, segment_object.position).time_ms,
                    None,
                )
            )
    return matches, damaged


def _read_segments(
    store: Store,
    skipped: list[SegmentObject],
    on_progress: ProgressCallback,
    description: str,
    chain: Chain,
) -> Iterator[StreamSegment]:
    total = sum(segment_object.count for segment_object in chain.segments)
    return with_progress(
        segments.read_intact(store, chain, skipped.append), total, on_progress, description
    )


def iter_empty_flushes(
    store: Store, whole: Sequence[Chain], on_progress: ProgressCallback
) -> Iterator[flushes.FlushId]:
    """Yield the flushes that deleted no jobs, according to the replication stream."""
    index = DeletionIndex(store)
    for chain in whole:
        skipped: list[SegmentObject] = []
        read = partial(
            _read_segments,
            store,
            skipped,
            on_progress,
            "looking for the jobs that each flush deleted",
        )
        traces = index.iter_traces(chain, read, flushes_only=True)
        offsets = [
            trace.offset
            for trace in traces
            if any(not deletion.base for deletion in trace.deletions)
        ]
        if not offsets:
            continue
        # A database is only known to be empty after the first flush.
        stream = read(slice_chain(chain, offsets[0], offsets[-1] + 1))
        empty = [
            *flushes.find_empty_flushes(unit for segment in stream for unit in parse_units(segment))
        ]
        if not skipped:  # unreadable segments may have added jobs
            yield from empty


def find_chain_gaps(store: Store, whole: Sequence[Chain]) -> list[ChainGap]:
    """Return the gaps between consecutive chains, each of which must have a snapshot."""
    return [
        ChainGap(
            _get_chain_end(store, chain).time_ms,
            after.snapshots[0].time_ms,
            _read_initial_key_count(store, after),
        )
        for chain, after in pairwise(whole)
    ]


def _get_chain_end(store: Store, chain: Chain) -> StreamPosition:
    try:
        return segments.read_end_position(store, chain)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        raise plan.after_damage_error(error, chain.last.time_ms) from error


def _read_initial_key_count(store: Store, chain: Chain) -> int | None:
    with suppress_codes("archive.damaged"):
        return segments.read_record(store, chain, chain.snapshots[0]).keys
    return None
