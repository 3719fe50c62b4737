"""Maps a time to a restore point when the backup host's clock has jumped backward.

After a jump, backup timestamps differ from the actual write times. See
docs/decisions/archive.md#clocks.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile

from msgspec import UNSET, Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SnapshotRecord, StreamSegmentHeader, format_time_ms
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.writer import stamps
from sturdis.data.archive.stream.writer.stamps import TOLERANCE_MS, ObjectTimestamp
from sturdis.data.restore.plan import AtOffset, AtTime
from sturdis.errors import suppress_codes
from sturdis.model.running_command import suggest_archive


class _TimedPosition(Struct, frozen=True):
    """The end of a segment, or the start of a chain."""

    stamp: ObjectTimestamp
    at: AtOffset

    @property
    def option(self) -> str:
        return f"--to {layout.format_position(self.at.history, self.at.offset)}"


def adjust_for_clock_steps(
    store: Store, chains: Sequence[Chain], wanted: AtTime
) -> tuple[AtTime | AtOffset, str]:
    """Return the most likely restore point for a time, with a warning if it is ambiguous.

    Raises:
        ArchiveError: `archive.store`.
    """
    time_ms = wanted.time_ms
    now_ms = clock.now_ms()
    restorable = encryption.filter_decryptable(
        store, [chain for chain in chains if chain.snapshots]
    )
    steps = stamps.list_clock_steps(store)
    before, after = _find_surrounding_points(store, restorable, time_ms)
    for step in reversed(steps):
        # Timestamps realign with the clock well within twice the size of the jump.
        is_within = step.clock_ms <= time_ms <= 2 * step.time_ms - step.clock_ms
        if is_within and (later_point := _find_point_by_clock(store, restorable, step, time_ms)):
            warning = (
                f"the backup process's clock was set back from {format_time_ms(step.time_ms)} to "
                f"{format_time_ms(step.clock_ms)}, so it read {format_time_ms(time_ms)} twice"
            )
            if before is not None and before.stamp.time_ms > step.clock_ms:
                return (
                    wanted,
                    f"{warning}. This is the first time, and {later_point.option} is the second",
                )
            alternative = f", and {before.option} is the first" if before else ""
            return later_point.at, f"{warning}. This is the second time{alternative}"
    known_ms = next((step.clock_ms for step in steps if step.clock_ms > time_ms), now_ms)
    if after is not None and time_ms <= known_ms < after.stamp.time_ms - TOLERANCE_MS:
        return wanted, (
            f"the backup process's clock was ahead: the next writes are dated "
            f"{format_time_ms(after.stamp.time_ms)}, and may have been made before "
            f"{format_time_ms(time_ms)}. They are not restored. "
            f"`{suggest_archive('log')}` shows their "
            "positions"
        )
    return wanted, ""


def _find_surrounding_points(
    store: Store, restorable: Sequence[Chain], time_ms: int
) -> tuple[_TimedPosition | None, _TimedPosition | None]:
    """Return the last point at or before a backup timestamp, and the first point after it."""
    before = None
    for point in _iter_points(store, restorable, time_ms):
        if point.stamp.time_ms > time_ms:
            return before, point
        before = point
    return before, None


def _find_point_by_clock(
    store: Store, restorable: Sequence[Chain], step: ObjectTimestamp, time_ms: int
) -> _TimedPosition | None:
    """Return the last point after a clock jump with a wall-clock time of at most `time_ms`.

    Return None if there is no such point, or if the clock had caught up with the backup timestamps
    by then.
    """
    later_points = (
        point for point in _iter_points(store, restorable, step.time_ms) if point.stamp >= step
    )
    last = None
    for last in takewhile(lambda point: point.stamp.clock_ms <= time_ms, later_points):
        if not last.stamp.is_ahead:
            return None
    return last


def _iter_points(
    store: Store, restorable: Sequence[Chain], since_ms: int
) -> Iterator[_TimedPosition]:
    """Yield intact restore points in order, starting at or shortly before `since_ms`."""
    started_count = sum(chain.snapshots[0].time_ms <= since_ms for chain in restorable)
    for chain in restorable[max(0, started_count - 1) :]:
        start = max(0, sum(entry.position.time_ms <= since_ms for entry in chain.segments) - 2)
        last_ms = chain.snapshots[0].time_ms
        if not start:
            with suppress_codes("archive.damaged"):
                record = segments.read_record(store, chain, chain.snapshots[0])
                yield _make_point(record, record.offset)
        for segment in segments.read_intact(store, replace(chain, segments=chain.segments[start:])):
            if segment.head.time_ms > last_ms:  # end markers reuse the previous timestamp
                last_ms = segment.head.time_ms
                yield _make_point(segment.head, segment.head.end)


def _make_point(header: StreamSegmentHeader | SnapshotRecord, offset: int) -> _TimedPosition:
    clock_ms = header.time_ms if header.clock_ms is UNSET else header.clock_ms
    return _TimedPosition(
        ObjectTimestamp(header.time_ms, clock_ms), AtOffset(offset, header.history)
    )
