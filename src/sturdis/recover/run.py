"""`restore --queue` and `--all-queues`: has the store's source write what was lost into a file."""

from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.archive import encryption, segments
from sturdis.archive.deletions import Event
from sturdis.archive.layout import Unopened
from sturdis.archive.store import Store, open_store
from sturdis.bullmq.queues import Queue, named
from sturdis.exports import storage
from sturdis.exports.detect import store_of_exports
from sturdis.recover import accidents, choice, exports, names, pauses, stream
from sturdis.recover.outcomes import Found, Options, OtherAccident, Scope
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import points
from sturdis.restore.fetching import Tell
from sturdis.restore.plan import (
    AtOffset,
    AtTime,
    BeforeAccident,
    BeforeFlush,
    Latest,
    Wanted,
    no_snapshot,
)


class Request(Struct, frozen=True):
    """What is to be recovered."""

    store: str
    queues: Sequence[Queue]
    """As `look_up` returns them; empty: all."""
    wanted: Wanted
    """A time or position undoes every accident after it; the other forms name one accident."""
    options: Options = Options()
    only: bool = False
    """Whether only the first accident after a time or position is undone."""
    server: str | None = None
    """The program for the scratch server; None: an installed one that reads the snapshot."""
    is_current: bool = True
    """Whether an archive of the stream has all that the live server has written."""


def look_up(store: str, typed: Sequence[str], server: str | None, tell: Tell) -> list[Queue]:
    """Return the store's queues of these names; errors as for `names.look_up` and `find`."""
    expected = [*map(named, typed)]
    if not expected:
        return []
    if of_exports := store_of_exports(store):
        times, stored = choice.require_listing(of_exports).times, choice.stored_queues(of_exports)
        rest, start_ms = encryption.unopened(of_exports, times), times[0]
    else:
        opened = open_store(store)
        whole, rest = encryption.searchable(opened, segments.chains(opened))
        if not whole:
            raise no_snapshot()
        start_ms = min(chain.snapshots[0].time_ms for chain in whole)
        stored = stream.stored_queues(store, expected, server, tell)
    with encryption.searching(rest):
        return names.look_up(typed, stored, rest.until_ms if rest else start_ms)


def find(request: Request, link: Link | None, path: Path, tell: Tell) -> Found:
    """Write what may return into a new export file. The live server is only read.

    Args:
        request: What to recover.
        link: The connection to the live server. The stream can do without.
        path: The file.
        tell: Called with the progress.

    Raises:
        AmbiguousError: Several accidents of the stream fit.
        SturdisError: As for `restore.run.restore` and `exports.find`.
    """
    if (store := store_of_exports(request.store)) is None:
        return _from_stream(request, link, path, tell)
    if link is None:
        raise ValueError("exports are compared with a live server")
    return _from_exports(request, store, link, path)


def _from_exports(request: Request, store: Store, link: Link, path: Path) -> Found:
    chooser = choice.Chooser(store, link, request.queues, request.options)
    rest = _left_out(encryption.unopened(store, storage.listing(store).times), request.wanted)
    with encryption.searching(rest):
        chosen = chooser.choose(request.wanted, only=request.only)
    policy = request.options.policy
    return Found(
        outcomes=exports.find(store, chosen.parts, link, path, request.options),
        others=chosen.others,
        since_ms=chosen.since_ms,
        start_ms=chooser.listing.times[0],
        end_ms=chooser.listing.times[-1],
        exports=[one.record.time_ms for one in chosen.parts if one.restores(policy)],
        unseen=chosen.unseen,
        is_of_exports=True,
        unopened=rest,
    )


def _left_out(rest: Unopened | None, wanted: Wanted) -> Unopened | None:
    """Return the part of the store that cannot be opened, if it matters for a point."""
    is_later = rest and isinstance(wanted, AtTime) and wanted.time_ms >= rest.until_ms
    return None if is_later or isinstance(wanted, AtOffset) else rest


def _from_stream(request: Request, link: Link | None, path: Path, tell: Tell) -> Found:
    db = link.db if link and link.is_of_db else None
    queues = [one if db is None else Queue(one.prefix, one.name, db) for one in request.queues]
    store, unseen = open_store(request.store), None if request.is_current else link
    chains = segments.chains(store)
    whole, rest = encryption.searchable(store, chains)

    def undo(since: AtTime | AtOffset, *, only: bool) -> Found:
        path.unlink(missing_ok=True)
        policy, server = request.options.policy, request.server
        asked = stream.UndoRequest(request.store, since, queues, policy, server, only, db)
        return stream.find(asked, path, tell, unseen)

    found, earlier, wanted = None, list[Event](), request.wanted
    if not isinstance(wanted, Latest | BeforeFlush | BeforeAccident):
        since = points.resolve(store, chains, wanted).point
        assert isinstance(since, AtTime | AtOffset)  # noqa: S101  nothing else can be typed
        if rest and isinstance(since, AtTime):
            opened = AtTime(max(since.time_ms, whole[0].snapshots[0].time_ms))
            found = replace(undo(opened, only=request.only), since_ms=since.time_ms)
        else:
            found = undo(since, only=request.only)
    else:
        if unseen and whole and not isinstance(wanted, BeforeAccident):
            # The archiver may have gone down with the server, and missed the accident.
            end = accidents.Restart.after(store, whole[-1])
            found = undo(AtOffset(end.offset, end.history), only=True)
        if not (found and found.events):
            chooser = accidents.Chooser(request.store, Scope(queues, db), request.server, tell)
            with encryption.searching(rest):
                accident, earlier = chooser.choose(wanted)
            found = undo(AtOffset(accident.offset, accident.history), only=True)
    if link and request.options.pause:
        with Masters(link) as masters:
            for outcome in found.outcomes:
                pauses.plan(masters, outcome, request.options)
    others = [*map(OtherAccident.of, earlier), *found.others]
    return replace(found, others=others, unopened=_left_out(rest, wanted))
