"""Parses restore points, and selects the backup objects needed to restore them.

A chain is a snapshot plus the continuous replication stream after it, stored in numbered segments.
"""

import re
from collections.abc import Callable, Collection, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition, format_time_ms
from sturdis.data.archive.stream.loss.deletions import BULK_DELETION_KINDS
from sturdis.data.restore import times
from sturdis.errors import ArchiveError, UsageError
from sturdis.model import servers
from sturdis.model.running_command import suggest_archive
from sturdis.model.servers import ServerBinary, ServerVersion

RESTORE_POINT_FORMATS = (
    "latest, a time such as 14:02 or '2026-12-17 14:02 UTC', '10m ago', epoch milliseconds, "
    "before:obliterate (drain, clean, del, flushdb, flushall), or a position"
)
"""The accepted restore point formats, for help text."""

# Plausible Unix timestamps, covering the years 2001 to 2286.
EPOCH_SECONDS = range(10**9, 10**10)
EPOCH_MS = range(10**12, 10**13)


class Latest(Struct, frozen=True):
    """The most recent point in the backup."""


class AtTime(Struct, frozen=True):
    """A point in time."""

    time_ms: int


class AtOffset(Struct, frozen=True):
    """A replication offset."""

    offset: int
    history: str = ""
    """Replication ID prefix. May be empty if the offset is unambiguous."""


class LiveOffset(Struct, frozen=True):
    """A server's current offset, which can be past the chain's end if only pings followed."""

    offset: int
    histories: tuple[str, str]
    """The server's current and previous replication IDs."""


class BeforeFlush(Struct, frozen=True):
    """The point before the last FLUSHALL or FLUSHDB that deleted jobs."""


class BeforeBulkDeletion(Struct, frozen=True):
    """The point just before a bulk deletion."""

    kind: str = ""
    """One of `deletions.BULK_DELETION_KINDS`, or an empty string to match any kind."""


RequestedPoint = Latest | AtTime | AtOffset | LiveOffset | BeforeFlush | BeforeBulkDeletion

_POSITION_PATTERN = re.compile(r"(?:(?P<history>[0-9a-f]{4,40}):)?(?P<offset>[0-9]{1,18})")

_LEADING_ZERO_PATTERN = re.compile(r"0[0-9]{1,13}")
"""Matches a zero-padded number that is shorter than the 15-digit offsets in object names."""


def parse_moment(text: str, now_ms: int | None = None) -> RequestedPoint:
    """Parse the value of `--to`. A bare number is initially treated as an offset.

    Times without a time zone are local. Relative times and times without a date require `now_ms`.

    Raises:
        UsageError: `usage.moment`.
    """
    value = text.strip().lower()
    if value == "latest":
        return Latest()
    if _LEADING_ZERO_PATTERN.fullmatch(value):
        raise ambiguous_number_error(value)
    if position := _POSITION_PATTERN.fullmatch(value):
        return AtOffset(int(position["offset"]), position["history"] or "")
    if (
        value.startswith("before:")
        and (kind := value.removeprefix("before:")) in BULK_DELETION_KINDS
    ):
        return BeforeFlush() if kind == "flushall" else BeforeBulkDeletion(kind)
    try:
        return AtTime(times.parse(text, now_ms))
    except ValueError as error:
        raise UsageError(
            "usage.moment",
            f"cannot read {text!r} as a time",
            why=str(error),
            do=f"set --to to {RESTORE_POINT_FORMATS}",
        ) from error


def ambiguous_number_error(text: str) -> UsageError:
    """Build the error for a number that could be a time of day or an offset."""
    return UsageError(
        "usage.moment",
        f"{text} is ambiguous",
        why="the value could be a time or a replication offset",
        do=f"for a time, pass --to {times.expand_compact_time(text) or 'HH:MM'}. For an offset, "
        "pass "
        f"--to ID:{int(text)}, using the replication ID from `{suggest_archive('log')}`",
    )


def parse_numeric_point(number: int, *, is_held: bool, times_ms: range) -> AtOffset | AtTime:
    """Interpret a bare number as an offset or as a Unix time.

    Args:
        number: The number that the user entered.
        is_held: Whether the backup contains that offset.
        times_ms: The time range from the start of the backup until now.

    Raises:
        UsageError: `usage.moment` if the number is valid as both an offset and a time.
    """
    if number not in EPOCH_SECONDS and number not in EPOCH_MS:
        return AtOffset(number)
    time_ms = number if number in EPOCH_MS else 1000 * number
    if is_held and time_ms in times_ms:
        raise UsageError(
            "usage.moment",
            f"{number} is ambiguous",
            why="in this backup, the value is valid both as a replication offset and as a Unix "
            "time",
            do=f"pass --to {format_time_ms(time_ms)}, "
            f"or the full position from `{suggest_archive('log')}`",
        )
    return AtOffset(number) if is_held else AtTime(time_ms)


class ChainGap(Struct, frozen=True):
    """An interval between two backup chains during which nothing was backed up."""

    since_ms: int
    """Time of the last restore point before the gap."""
    until_ms: int
    keys: int | None
    """Key count in the snapshot after the gap, or None if its record is damaged."""


class RestoreObjects(Struct, frozen=True):
    """The objects needed for a restore. The last one can extend past the restore point."""

    chain: Chain
    snapshot: StreamPosition
    segments: tuple[SegmentObject, ...]
    """The segment objects after the snapshot, in order."""
    reaches_end: bool
    """Whether the selection includes the last object in the backup."""
    until_ms: int | None = None
    """Exclude writes after this time, or None for no limit."""
    until_offset: int | None = None
    """Exclude writes after this replication offset, or None for no limit."""
    gaps: tuple[ChainGap, ...] = ()
    """Gaps after the matched deletion, newest first. They may hide later deletions."""


ChainEndLookup = Callable[[Chain], StreamPosition]
"""A callback that returns the position where a chain's next segment would start."""

ReplicationIdLookup = Callable[[Chain, int], Collection[str]]
"""Callback that returns a chain's replication IDs at a given offset."""


def select_objects(
    chains: Sequence[Chain],
    wanted: Latest | AtTime | AtOffset | LiveOffset,
    end_of: ChainEndLookup,
    histories_at: ReplicationIdLookup,
) -> RestoreObjects:
    """Select the snapshot and segments needed for a restore point.

    Raises:
        ArchiveError: `archive.moment` if the point is not in the backup.
    """
    restorable = [chain for chain in chains if chain.snapshots]
    if not restorable:
        raise no_snapshot_error()
    match wanted:
        case Latest():
            return _build_selection(
                restorable[-1], restorable[-1].snapshots[-1], restorable[-1].segments, None
            )
        case AtTime(time_ms=time_ms):
            return _select_by_time(restorable, time_ms, end_of)
        case AtOffset(offset=offset):
            chain = _find_chain_by_position(restorable, wanted, end_of, histories_at)
            return _select_by_offset(chain, offset, is_last=chain is restorable[-1])
        case LiveOffset(offset=offset, histories=histories):
            for chain in reversed(restorable):
                end = min(offset, end_of(chain).offset)
                known_ids = tuple(histories_at(chain, end))  # truncated if only the name is intact
                if any(history.startswith(known_ids) for history in histories):
                    return _select_by_offset(chain, end, is_last=chain is restorable[-1])
            raise point_not_found_error(
                "the backup has no data from this server",
                "pass the location of this server's backup",
            )


def _select_by_time(
    restorable: Sequence[Chain], time_ms: int, end_of: ChainEndLookup
) -> RestoreObjects:
    started_chains = [chain for chain in restorable if chain.snapshots[0].time_ms <= time_ms]
    if not started_chains:
        first = format_time_ms(restorable[0].snapshots[0].time_ms)
        raise point_not_found_error(
            f"the backup starts at {first}", f"pass --to {first} or a later time"
        )
    chain = started_chains[-1]
    is_last = started_chains[-1] is restorable[-1]
    snapshot = [candidate for candidate in chain.snapshots if candidate.time_ms <= time_ms][-1]
    objects = [segment for segment in chain.segments if segment.position.time_ms < time_ms]
    next_segment = next(
        (entry for entry in chain.segments if entry.position.time_ms >= time_ms), None
    )
    selection = _build_selection(chain, snapshot, objects, next_segment)
    if next_segment is None and not is_last and time_ms > (end := end_of(chain)).time_ms:
        gap_end = format_time_ms(restorable[len(started_chains)].snapshots[0].time_ms)
        gap_start = format_time_ms(end.time_ms)
        raise point_not_found_error(
            f"nothing was backed up between {gap_start} and {gap_end}",
            f"pass --to {gap_start} or --to {gap_end}",
        )
    return replace(selection, reaches_end=selection.reaches_end and is_last, until_ms=time_ms)


def _find_chain_by_position(
    restorable: Sequence[Chain],
    requested: AtOffset,
    end_of: ChainEndLookup,
    histories_at: ReplicationIdLookup,
) -> Chain:
    """Return the newest backup chain that contains the given position.

    Raises:
        ArchiveError: `archive.moment` if the offset is not found, or matches several
            replication histories.
    """
    offset = requested.offset
    candidates = [
        chain
        for chain in restorable
        if chain.snapshots[0].offset <= offset
        and (offset <= chain.last.offset or offset <= end_of(chain).offset)
    ]
    if candidates and (requested.history or len(candidates) > 1):
        histories = {
            chain.name: _filter_by_prefix(histories_at(chain, offset), requested)
            for chain in candidates
        }
        candidates = [chain for chain in candidates if histories[chain.name]]
        if candidates and not set.intersection(*(histories[chain.name] for chain in candidates)):
            positions = sorted(
                {layout.format_position(min(histories[chain.name]), offset) for chain in candidates}
            )
            raise point_not_found_error(
                (f"offset {offset} occurs {len(positions)} times in the backup, due to restarts"),
                "pass " + " or ".join(f"--to {position}" for position in positions),
            )
    if candidates:
        return candidates[-1]
    ranges = (
        f"{layout.format_position(chain.history, chain.snapshots[0].offset)} to {chain.last.offset}"
        for chain in restorable[-3:]
    )
    position = (
        layout.format_position(requested.history, offset)
        if requested.history
        else f"offset {offset}"
    )
    raise point_not_found_error(
        f"{position} is not in the backup",
        f"use a position within the most recent ranges: {', '.join(ranges)}",
    )


def _filter_by_prefix(histories: Collection[str], requested: AtOffset) -> set[str]:
    return {history for history in histories if history.startswith(requested.history)}


def _select_by_offset(chain: Chain, offset: int, *, is_last: bool) -> RestoreObjects:
    snapshot = [candidate for candidate in chain.snapshots if candidate.offset <= offset][-1]
    objects = [segment for segment in chain.segments if segment.position.offset < offset]
    next_segment = next(
        (entry for entry in chain.segments if entry.position.offset >= offset), None
    )
    selection = _build_selection(chain, snapshot, objects, next_segment)
    return replace(selection, reaches_end=selection.reaches_end and is_last, until_offset=offset)


def _build_selection(
    chain: Chain,
    snapshot: StreamPosition,
    objects: Sequence[SegmentObject],
    next_segment: SegmentObject | None,
) -> RestoreObjects:
    """Select a snapshot and the segments after it, checking that none is missing.

    Raises:
        ArchiveError: `archive.moment` if a segment is missing.
    """
    required_objects = tuple(
        segment for segment in objects if segment.next_number > snapshot.number
    )
    number = snapshot.number
    last_intact = snapshot
    for segment in (*required_objects, *((next_segment,) if next_segment else ())):
        if segment.number > number:
            why = f"segment {number} of {chain.name} is missing"
            raise AfterDamageError(why, last_intact.time_ms).about(chain.name)
        number = segment.next_number
        last_intact = segment.position
    return RestoreObjects(chain, snapshot, required_objects, reaches_end=next_segment is None)


class AfterDamageError(ArchiveError):
    """A restore point needs a damaged or missing object. `last_ms` is the last intact point."""

    def __init__(self, why: str, last_ms: int) -> None:
        error = point_not_found_error(
            why, f"--to {format_time_ms(last_ms)} is the last point before it"
        )
        super().__init__(error.code, error.what, why=error.why, do=error.do)
        self.last_ms = last_ms


def point_not_found_error(why: str, do: str) -> ArchiveError:
    """Build the error for a restore point that is not in the backup."""
    return ArchiveError(
        "archive.moment",
        "cannot restore this point in time",
        why=why,
        do=f"{do}\nTo list what can be restored, run:\n  {suggest_archive('list')}",
    )


def flush_not_found_error(gaps: Sequence[ChainGap]) -> ArchiveError:
    """Build the error for a backup with no flush, mentioning any gap that may hide one."""
    if not gaps:
        return point_not_found_error(
            "the backup contains no FLUSHALL or FLUSHDB", "pass a time with --to instead"
        )
    since = format_time_ms(gaps[0].since_ms)
    until = format_time_ms(gaps[0].until_ms)
    return point_not_found_error(
        f"the backup contains no FLUSHALL or FLUSHDB, and has a gap between {since} and {until}",
        (
            f"if the flush happened during that gap, pass --to {since} to restore the last point "
            "before it"
        ),
    )


def deletion_not_found_error(sought: str, gaps: Sequence[ChainGap]) -> ArchiveError:
    """Build the error for a deletion that was not found, mentioning any backup gap."""
    why = f"the backup contains no {sought}"
    if gaps:
        since = format_time_ms(gaps[0].since_ms)
        until = format_time_ms(gaps[0].until_ms)
        why += f", and has a gap between {since} and {until}"
    return point_not_found_error(
        why,
        (f"list the bulk deletions in the backup:\n  {suggest_archive('log', '--losses')}"),
    )


def no_snapshot_error() -> ArchiveError:
    """Build the error for a backup that has no complete snapshot yet."""
    return point_not_found_error(
        "the backup has no complete snapshot yet", "wait until the first snapshot is saved"
    )


def after_damage_error(error: ArchiveError, time_ms: int) -> ArchiveError:
    """Build the error for a point beyond damaged data, given the last intact time."""
    return AfterDamageError(f"{error.what}: {error.why}", time_ms).about(error.object_name)


def choose_temp_server(
    able: Sequence[ServerBinary], archived: ServerVersion | None, target: ServerVersion | None
) -> ServerBinary:
    """Choose the best of the servers that can read a snapshot. Ties go to the first.

    In order of priority, prefer a server that supports all commands of the backed-up version, whose
    DUMP format the target accepts, and that is in the same version series.
    """

    def rank(server: ServerBinary) -> tuple[bool, bool, bool]:
        supports_commands = archived is not None and servers.can_read(server, archived)
        is_accepted = target is None or servers.can_restore_dump(target, server)
        is_same = archived is not None and supports_commands and servers.can_read(archived, server)
        return supports_commands, is_accepted, is_same

    return max(able, key=rank)
