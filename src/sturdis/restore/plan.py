"""Which objects of an archive make up a moment."""

import re
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from sturdis import servers
from sturdis.archive import layout
from sturdis.archive.layout import Chain, Place, SegmentObject, shown_time
from sturdis.errors import ArchiveError, UsageError
from sturdis.servers import Release, Server
from sturdis.units import parse_duration

FORMS = (
    "latest, a time such as 2026-12-17T14:02:11Z, an age such as '90 min ago', before:flushall, "
    "or a position"
)
"""The forms of a moment, for help."""


class Latest(Struct, frozen=True):
    """The last moment that is stored."""


class AtTime(Struct, frozen=True):
    """What was there at a time."""

    time_ms: int


class AtOffset(Struct, frozen=True):
    """What was there at a replication offset."""

    offset: int
    history: str = ""
    """How the replication id begins; empty: only one history of the archive has the offset."""


class UpTo(Struct, frozen=True):
    """What there is of a server up to an offset.

    That may be behind the end of its chain, where nothing was written in between.
    """

    offset: int
    histories: tuple[str, str]
    """The server's replication id, and the one that it had before it was promoted."""


class BeforeFlush(Struct, frozen=True):
    """What was there before the last FLUSHALL or FLUSHDB."""


Wanted = Latest | AtTime | AtOffset | UpTo | BeforeFlush


_AGE = re.compile(r"-?\s*(?P<duration>(?:[0-9.]+\s*[a-z]+\s*)+?)(?:\s+ago)?")
"""Numbers with units in lower case, which no date and no time of day has."""

_POSITION = re.compile(r"(?:(?P<history>[0-9a-f]{4,40}):)?(?P<offset>[0-9]{1,18})")


def parse_moment(text: str, now_ms: int | None = None) -> Wanted:
    """Return the moment that a text names; a time without a zone is local, an age needs `now_ms`.

    Raises:
        UsageError: `usage.moment`.
    """
    if text == "latest":
        return Latest()
    if text.lower() == "before:flushall":
        return BeforeFlush()
    if position := _POSITION.fullmatch(text):
        return AtOffset(int(position["offset"]), position["history"] or "")
    try:
        if now_ms is not None and (age := _AGE.fullmatch(text.strip())):
            return AtTime(now_ms - round(parse_duration(age["duration"]) * 1000))
        moment = datetime.fromisoformat(text)
        return AtTime(round(moment.astimezone(UTC).timestamp() * 1000))
    except (ValueError, OverflowError) as error:
        raise UsageError(
            "usage.moment",
            f"cannot read {text!r} as a time",
            why=str(error),
            do=f"--to takes {FORMS}",
        ) from error


class Gap(Struct, frozen=True):
    """A time of which the archive has nothing."""

    since_ms: int
    """The last moment before it."""
    until_ms: int
    keys: int | None
    """How many keys the server had behind it; None: that is damaged."""


class Selection(Struct, frozen=True):
    """The objects that make up a moment; the last may have more than that."""

    chain: Chain
    snapshot: Place
    segments: tuple[SegmentObject, ...]
    """In order."""
    reaches_end: bool
    """Whether the archive has no later object."""
    until_ms: int | None = None
    """What was written later is left out; None: nothing is."""
    until_offset: int | None = None
    """The same by replication offset."""
    gaps: tuple[Gap, ...] = ()
    """Where a later FLUSHALL may be than the one that was looked for, the newest first."""


EndOf = Callable[[Chain], Place]
"""Returns where a chain ends: the place that its next segment would have."""

HistoriesAt = Callable[[Chain, int], Collection[str]]
"""Returns the replication ids that a chain has at an offset."""


def select(
    chains: Sequence[Chain],
    wanted: Latest | AtTime | AtOffset | UpTo,
    end_of: EndOf,
    histories_at: HistoriesAt,
) -> Selection:
    """Choose what makes up a moment.

    Raises:
        ArchiveError: `archive.moment`: it is not in the archive; the nearest moments are named.
    """
    whole = [chain for chain in chains if chain.snapshots]
    if not whole:
        raise no_moment("the archive holds no complete snapshot yet", "wait for the first one")
    match wanted:
        case Latest():
            return _made_up(whole[-1], whole[-1].snapshots[-1], whole[-1].segments, None)
        case AtTime(time_ms=time_ms):
            return _at_time(whole, time_ms, end_of)
        case AtOffset(offset=offset):
            chain = _having(whole, wanted, end_of, histories_at)
            return _at_offset(chain, offset, is_last=chain is whole[-1])
        case UpTo(offset=offset, histories=histories):
            for chain in reversed(whole):
                end = min(offset, end_of(chain).offset)
                if not set(histories).isdisjoint(histories_at(chain, end)):
                    return _at_offset(chain, end, is_last=chain is whole[-1])
            raise no_moment("nothing there is of this server", "name the store of its archive")


def _at_time(whole: Sequence[Chain], time_ms: int, end_of: EndOf) -> Selection:
    begun = [chain for chain in whole if chain.snapshots[0].time_ms <= time_ms]
    if not begun:
        first = shown_time(whole[0].snapshots[0].time_ms)
        raise no_moment(f"the archive begins at {first}", f"--to {first}, or later")
    chain, is_last = begun[-1], begun[-1] is whole[-1]
    snapshot = [place for place in chain.snapshots if place.time_ms <= time_ms][-1]
    objects = [stored for stored in chain.segments if stored.place.time_ms < time_ms]
    following = next((one for one in chain.segments if one.place.time_ms >= time_ms), None)
    selection = _made_up(chain, snapshot, objects, following)
    if following is None and not is_last and time_ms > (end := end_of(chain)).time_ms:
        later = shown_time(whole[len(begun)].snapshots[0].time_ms)
        before = shown_time(end.time_ms)
        raise no_moment(
            f"nothing was archived between {before} and {later}",
            f"--to {before}, or --to {later}",
        )
    return replace(selection, reaches_end=selection.reaches_end and is_last, until_ms=time_ms)


def _having(
    whole: Sequence[Chain], wanted: AtOffset, end_of: EndOf, histories_at: HistoriesAt
) -> Chain:
    """Return the newest chain that has a position.

    Raises:
        ArchiveError: `archive.moment`: there is none, or several histories have the offset.
    """
    offset = wanted.offset
    having = [
        chain
        for chain in whole
        if chain.snapshots[0].offset <= offset
        and (offset <= chain.last.offset or offset <= end_of(chain).offset)
    ]
    if having and (wanted.history or len(having) > 1):
        found = {chain.name: _matching(histories_at(chain, offset), wanted) for chain in having}
        having = [chain for chain in having if found[chain.name]]
        if having and not set.intersection(*(found[chain.name] for chain in having)):
            named = sorted({layout.position(min(found[chain.name]), offset) for chain in having})
            raise no_moment(
                f"{len(named)} histories of the server have offset {offset}: it was restarted",
                " or ".join(f"--to {position}" for position in named),
            )
    if having:
        return having[-1]
    ranges = (
        f"{layout.position(chain.history, chain.snapshots[0].offset)} to {chain.last.offset}"
        for chain in whole[-3:]
    )
    position = layout.position(wanted.history, offset) if wanted.history else f"offset {offset}"
    raise no_moment(
        f"{position} is not in the archive", f"the last chains have {', '.join(ranges)}"
    )


def _matching(histories: Collection[str], wanted: AtOffset) -> set[str]:
    return {history for history in histories if history.startswith(wanted.history)}


def _at_offset(chain: Chain, offset: int, *, is_last: bool) -> Selection:
    snapshot = [place for place in chain.snapshots if place.offset <= offset][-1]
    objects = [stored for stored in chain.segments if stored.place.offset < offset]
    following = next((one for one in chain.segments if one.place.offset >= offset), None)
    selection = _made_up(chain, snapshot, objects, following)
    return replace(selection, reaches_end=selection.reaches_end and is_last, until_offset=offset)


def _made_up(
    chain: Chain, snapshot: Place, objects: Sequence[SegmentObject], following: SegmentObject | None
) -> Selection:
    """Return a snapshot and the objects behind it, up to the one that follows the moment.

    Raises:
        ArchiveError: `archive.moment`: one of them is missing.
    """
    needed = tuple(stored for stored in objects if stored.behind > snapshot.number)
    number, known = snapshot.number, snapshot
    for stored in (*needed, *((following,) if following else ())):
        if stored.number > number:
            raise _missing(chain, number, known)
        number, known = stored.behind, stored.place
    return Selection(chain, snapshot, needed, reaches_end=following is None)


def _missing(chain: Chain, number: int, known: Place) -> ArchiveError:
    return no_moment(
        f"segment {number} of {chain.name} is missing",
        f"--to {shown_time(known.time_ms)} is the last moment before it",
    )


def no_moment(why: str, do: str) -> ArchiveError:
    """Return the error that a moment is not in the archive; `do` names the nearest."""
    return ArchiveError(
        "archive.moment",
        "this moment cannot be restored",
        why=why,
        do=f"{do}; `sturdis archive list STORE` shows every moment",
    )


def no_flush(gaps: Sequence[Gap]) -> ArchiveError:
    """Return the error that nobody deleted everything, unless that was in a gap."""
    if not gaps:
        return no_moment("nobody ran FLUSHALL or FLUSHDB", "--to takes a time as well")
    since, until = shown_time(gaps[0].since_ms), shown_time(gaps[0].until_ms)
    return no_moment(
        f"the archive has no FLUSHALL or FLUSHDB, and nothing between {since} and {until}",
        f"if it was then, --to {since} is the last moment before it",
    )


def before_damage(error: ArchiveError, time_ms: int) -> ArchiveError:
    """Return the error that a moment is behind damage; `time_ms` is the last one before it."""
    nearest = f"--to {shown_time(time_ms)} is the last moment before it"
    return no_moment(f"{error.what}: {error.why}", nearest)


def scratch_server(
    able: Sequence[Server], archived: Release | None, target: Release | None
) -> Server:
    """Return the best of the servers that read a snapshot; of equals, the first.

    It should know every command of the archived release, then have a DUMP format that the target
    accepts, then be of the archived release line.
    """

    def rank(server: Server) -> tuple[bool, bool, bool]:
        knows = archived is not None and servers.can_read(server, archived)
        is_accepted = target is None or servers.accepts_dump(target, server)
        is_same = archived is not None and knows and servers.can_read(archived, server)
        return knows, is_accepted, is_same

    return max(able, key=rank)
