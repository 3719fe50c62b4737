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
from sturdis.data.archive import segments
from sturdis.data.archive.layout import Chain, Place, Segment, SegmentObject
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.deletion_index import Index, between
from sturdis.data.archive.stream.loss.deletions import ACCIDENTS, FLUSHES, Event, grouped
from sturdis.data.archive.stream.loss.loss_detection import Shrinkage
from sturdis.data.archive.stream.parsing import units
from sturdis.data.restore import clock_steps, flushes, plan, times
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.plan import (
    AtOffset,
    AtTime,
    BeforeAccident,
    BeforeFlush,
    Gap,
    Latest,
    Selection,
    UpTo,
    Wanted,
)
from sturdis.errors import ArchiveError, UsageError, suppress_codes
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.bullmq.queues import Queue
from sturdis.text.invocation import sturdis

Point = Latest | AtTime | AtOffset | UpTo

DeletedJobs = Callable[[Event], bool]
"""A callback that returns whether a flush deleted jobs. See `run.flush_check`."""

SHOWN = 10
"""Maximum number of bulk deletions listed in an error message."""


class Resolved(Struct, frozen=True):
    """A fully resolved restore point."""

    point: Point
    accident: Event | None = None
    """The bulk deletion just after this point, if the user specified one."""
    gaps: tuple[Gap, ...] = ()
    """Gaps after that deletion, newest first. They may hide later deletions."""
    earlier: Shrinkage | None = None
    """An earlier backup chain with far more keys, or None if not found or not checked."""
    other_flushes: tuple[flushes.Passed, ...] = ()
    """The flushes that `before:flushall` did not choose, oldest first."""
    doubt: str = ""
    """A warning if the point is ambiguous, for example after a clock jump or a partial search."""


class AmbiguousError(UsageError):
    """Raised when several bulk deletions match. `choices` lists them, oldest first."""

    def __init__(self, choices: Sequence[Resolved], option: str = "") -> None:
        deletions = [choice.accident for choice in choices if choice.accident]
        lines = [
            f"--to {deletion.position}{option}  {times.shown(deletion.time_ms)}  {deletion}"
            for deletion in deletions[-SHOWN:]
        ]
        footer = (
            [f"`{sturdis()} archive log --accidents` lists all"] if len(deletions) > SHOWN else []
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
    wanted: Wanted,
    queues: Collection[Queue] = (),
    tell: Tell = lambda _step: None,
    *,
    deleted_jobs: DeletedJobs = lambda _flush: True,
) -> Resolved:
    """Resolve a requested restore point, optionally considering only certain queues.

    Raises:
        AmbiguousError: Several bulk deletions match.
        UsageError: `usage.moment` if a number is valid as both an offset and a time.
        ArchiveError: `archive.moment` if no deletion matches, `archive.damaged` or `archive.store`.
    """
    if isinstance(wanted, BeforeFlush | BeforeAccident):
        restorable, unopened = encryption.searchable(store, chains)
        with encryption.searching(unopened):
            choices = _before(store, restorable, requested=wanted, queues=queues, on_progress=tell)
        choices = [replace(choice, doubt=str(unopened or "")) for choice in choices]
        if isinstance(wanted, BeforeAccident):
            if len(choices) > 1:
                raise AmbiguousError(choices)
            return choices[0]
        index, skipped_flushes = flushes.choose(
            [choice.accident for choice in choices if choice.accident],
            deleted_jobs,
            lambda: empty_flushes(store, restorable, tell),
        )
        return replace(choices[index], other_flushes=tuple(skipped_flushes))
    restorable = [chain for chain in chains if chain.snapshots]
    if isinstance(wanted, AtOffset) and not wanted.history and restorable:
        has_offset = any(
            chain.snapshots[0].offset <= wanted.offset
            and (wanted.offset <= chain.last.offset or wanted.offset <= _end(store, chain).offset)
            for chain in restorable
        )
        time_range = range(restorable[0].snapshots[0].time_ms, clock.now_ms() + 1)
        wanted = plan.number_as_point(wanted.offset, is_held=has_offset, times_ms=time_range)
    if isinstance(wanted, AtTime):
        point, warning = clock_steps.correct(store, restorable, wanted)
        return Resolved(point, doubt=warning)
    return Resolved(wanted)


def refuse_time_of_day(store: Store, chains: Sequence[Chain], text: str) -> None:
    """Reject a number like 1402 that looks like a time and is not a command boundary.

    Offsets copied from `archive log` or INFO always fall on a command boundary.

    Raises:
        UsageError: `usage.moment`.
        ArchiveError: `archive.damaged`; `archive.store`.
    """
    if times.with_colons(text) and not any(
        _is_boundary(store, chain, int(text)) for chain in chains
    ):
        raise plan.ambiguous_number(text)


def _is_boundary(store: Store, chain: Chain, offset: int) -> bool:
    if any(place.offset == offset for place in chain.snapshots):
        return True
    preceding = [
        segment_object for segment_object in chain.segments if segment_object.place.offset < offset
    ][-1:]
    for segment in segments.read_segments(store, chain, preceding):
        if segment.head.start < offset <= segment.head.end:
            pending, size = wire.Pending(0, 0), segment.prefix + offset - segment.head.start
            pending.feed(segment.body[:size])
            return pending.end == size
    return False


def choose(
    store: Store,
    chains: Sequence[Chain],
    wanted: Wanted,
    deleted_jobs: DeletedJobs = lambda _flush: True,
) -> Selection:
    """Return the objects that a restore point needs.

    Raises:
        SturdisError: As for `resolve`; `archive.moment` also if the archive lacks the point.
    """

    def histories_at(chain: Chain, offset: int) -> frozenset[str]:
        with suppress_codes("archive.damaged"):
            return segments.histories_at(store, chain, offset)
        return frozenset((chain.history,))  # fall back to the initial replication ID

    resolved = resolve(store, chains, wanted, deleted_jobs=deleted_jobs)
    select = partial(
        plan.select, wanted=resolved.point, end_of=partial(_end, store), histories_at=histories_at
    )
    try:
        selection = select(chains)
    except ArchiveError as error:
        is_position = isinstance(resolved.point, AtOffset) and resolved.point.history
        if error.code != "archive.key" or not is_position:
            raise
        # After a key rotation, retry without the chains that cannot be decrypted.
        try:
            selection = select(encryption.openable(store, chains))
        except ArchiveError:
            raise error from None
        if selection.chain != [chain for chain in chains if chain.snapshots][-1]:
            selection = replace(selection, reaches_end=False)
    return replace(selection, gaps=resolved.gaps)


def shrinkage_before(store: Store, chains: Sequence[Chain], point: Point) -> Shrinkage | None:
    """Find an earlier backup chain with far more keys than the one containing `point`.

    Raises:
        SturdisError: As for `choose`.
    """
    name = choose(store, chains, point).chain.name
    return loss_detection.find(store, [chain for chain in chains if chain.name <= name])


def hits(event: Event, queues: Collection[Queue]) -> bool:
    """Return whether an event may affect any of the queues. A `db` of None matches all."""
    return any(
        event.base in (b"", queue.base_bytes)
        and (None in (event.db, queue.db) or event.db == queue.db)
        for queue in queues
    )


def with_progress(
    found: Iterator[Segment], total: int, tell: Tell, doing: str
) -> Iterator[Segment]:
    """Yield the segments, and report how many of `total` have been read."""
    for done, segment in enumerate(found):
        tell(CopyProgress(doing, done, total))
        yield segment


def _before(
    store: Store,
    restorable: Sequence[Chain],
    requested: BeforeFlush | BeforeAccident,
    queues: Collection[Queue],
    on_progress: Tell,
) -> list[Resolved]:
    """Return the point before each matching deletion, oldest first, or raise if none match."""
    matches, damaged = search(
        store, whole=restorable, wanted=requested, queues=queues, tell=on_progress
    )

    gaps_from = cache(lambda number: gaps_between(store, restorable[number:]))

    def gaps_after(number: int, time_ms: int) -> tuple[Gap, ...]:
        gaps = (*gaps_from(number), *(gap for gap in damaged if gap.since_ms >= time_ms))
        return tuple(sorted(gaps, key=lambda gap: -gap.since_ms))

    choices = [
        Resolved(AtOffset(event.offset, event.history), event, gaps_after(number, event.time_ms))
        for number, event in matches
    ]
    if not choices:
        raise none_fits(requested, queues, gaps_after(0, 0))
    return choices


def none_fits(
    wanted: BeforeFlush | BeforeAccident, queues: Collection[Queue], gaps: Sequence[Gap]
) -> ArchiveError:
    """Build the error for when no deletion matches. `gaps` must be sorted newest first."""
    if isinstance(wanted, BeforeFlush):
        return plan.no_flush(gaps)
    names = " or ".join(queue.base for queue in queues)
    kind = wanted.kind or "bulk deletion"
    return plan.no_accident(f"{kind} of {names}" if names else kind, gaps)


def search(
    store: Store,
    whole: Sequence[Chain],
    wanted: BeforeFlush | BeforeAccident,
    queues: Collection[Queue],
    tell: Tell,
) -> tuple[list[tuple[int, Event]], list[Gap]]:
    """Return matching deletions with their chain indexes, and any damaged intervals."""
    kinds: Collection[str] = FLUSHES
    if isinstance(wanted, BeforeAccident):
        kinds = (wanted.kind,) if wanted.kind else ACCIDENTS
    matches, damaged, bases = [], [], [queue.base_bytes for queue in queues]
    index, flushes_only = Index(store), {*kinds} <= {*FLUSHES}
    for number, chain in enumerate(whole):
        skipped: list[SegmentObject] = []
        read = partial(_read, store, skipped, tell, "searching the archive")
        traces = index.iter_traces(chain, read, bases, flushes_only=flushes_only)
        # A flush is not counted here: that would take as long as the restore.
        events = grouped(index.add_job_counts(chain, traces, {"del"} & {*kinds}))
        matching_events = (event for event in events if event.kind in kinds)
        matches += [
            (number, event) for event in matching_events if not queues or hits(event, queues)
        ]
        for segment_object in dict.fromkeys(skipped):
            after = (
                entry.place for entry in chain.segments if entry.number > segment_object.number
            )
            damaged.append(
                Gap(segment_object.place.time_ms, next(after, segment_object.place).time_ms, None)
            )
    return matches, damaged


def _read(
    store: Store, skipped: list[SegmentObject], on_progress: Tell, description: str, chain: Chain
) -> Iterator[Segment]:
    total = sum(segment_object.count for segment_object in chain.segments)
    return with_progress(
        segments.read_intact(store, chain, skipped.append), total, on_progress, description
    )


def empty_flushes(store: Store, whole: Sequence[Chain], tell: Tell) -> Iterator[flushes.Identity]:
    """Yield the flushes that deleted no jobs, according to the replication stream."""
    index = Index(store)
    for chain in whole:
        skipped: list[SegmentObject] = []
        read = partial(_read, store, skipped, tell, "looking for the jobs that each flush deleted")
        traces = index.iter_traces(chain, read, flushes_only=True)
        offsets = [
            trace.offset
            for trace in traces
            if any(not deletion.base for deletion in trace.deletions)
        ]
        if not offsets:
            continue
        # A database is only known to be empty after the first flush.
        stream = read(between(chain, offsets[0], offsets[-1] + 1))
        empty = [*flushes.of_empty_databases(unit for segment in stream for unit in units(segment))]
        if not skipped:  # unreadable segments may have added jobs
            yield from empty


def gaps_between(store: Store, whole: Sequence[Chain]) -> list[Gap]:
    """Return the gaps between consecutive chains, each of which must have a snapshot."""
    return [
        Gap(_end(store, chain).time_ms, after.snapshots[0].time_ms, _first_keys(store, after))
        for chain, after in pairwise(whole)
    ]


def _end(store: Store, chain: Chain) -> Place:
    try:
        return segments.end_place(store, chain)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        raise plan.before_damage(error, chain.last.time_ms) from error


def _first_keys(store: Store, chain: Chain) -> int | None:
    with suppress_codes("archive.damaged"):
        return segments.read_record(store, chain, chain.snapshots[0]).keys
    return None
