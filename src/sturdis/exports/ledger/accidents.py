"""Compares an export and its journal with the server's later state, and stores lost jobs.

Every function raises `ArchiveError` if the store fails or the export is damaged, and
`RefusedError` if the server refuses a read.

An accident is a deletion of jobs, such as a flush or a drain. The journal logs job changes since an
export, and the book is the table of jobs that results from replaying it; see book.py.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice

from msgspec.structs import replace

from sturdis.archive.stores.store import Store
from sturdis.bullmq.events import order
from sturdis.bullmq.queues import Queue
from sturdis.errors import ArchiveError
from sturdis.exports import live, storage
from sturdis.exports.journal import segments
from sturdis.exports.ledger import book as books
from sturdis.exports.ledger import evidence, relapse
from sturdis.exports.ledger.book import Account, Book, NotUnchangedError
from sturdis.exports.ledger.filing import Findings, Later, conclude
from sturdis.exports.live import Paired
from sturdis.exports.records import (
    DAMAGED,
    Progress,
    QueueState,
    Record,
    object_name,
)
from sturdis.jobs.export_format import QueuePart
from sturdis.jobs.spill import spill
from sturdis.local import clock
from sturdis.redis import events

ARCHIVER_SECONDS = 8.0
"""Longest wait for a running archiver's journal to catch up with the server."""

POLL_SECONDS = 0.25

BULL_LAG_SECONDS = 1.5
"""The longest expected delay between the end of a Bull job and the segment that records it."""

MAX_DAMAGED = 3
"""How many older exports are tried when the newest is damaged."""

Checkpoint = Callable[[], None]


def since_intact_export(
    store: Store, newest: Record, compare: Callable[[Record], Findings]
) -> Findings:
    """Run `compare` on the newest export, falling back to older ones if it is damaged."""
    try:
        return compare(newest)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        with suppress(ArchiveError):  # the marker is for `status`; the store may be read-only
            store.create(object_name(newest.time_ms, DAMAGED), b"")
        earlier = [time_ms for time_ms in storage.listing(store).times if time_ms < newest.time_ms]
        for record in islice(storage.newest_first(store, earlier), MAX_DAMAGED):
            try:
                return compare(record)
            except ArchiveError as older_error:
                if older_error.code != "archive.damaged":
                    raise
        raise


def until_export(
    store: Store,
    base: Record,
    later: Later,
    lines: Iterable[QueuePart],
    server: Paired,
    *,
    into: Store,
    followed: Collection[Queue] = (),
    checkpoint: Checkpoint = lambda: None,
) -> Findings:
    """Store the accidents between two exports.

    Args:
        store: Has the earlier export and its journal.
        base: The earlier export.
        later: The state that the later export found when it began.
        lines: Its lines.
        server: The server, for the events that the journal lacks.
        into: Where the accidents are stored.
        followed: The queues whose events are in the journal up to the end of the later export.
        checkpoint: Called between two steps; raises to cancel.
    """
    names = segments.stored_since(store, base.time_ms) if base.is_journaled or followed else []

    def compare(unchanged: Collection[Queue]) -> Findings:
        with _opened(base, later.only_db) as book:
            for name in unchanged:
                book.account(name).is_unchanged = True
            if book.changed:
                book.load(storage.lines(store, base, checkpoint))
            for segment in segments.read(store, names):
                checkpoint()
                book.replay(segment, is_early=segment.time_ms < later.time_ms)
            changed = book.changed
            for name in changed.keys() - {*followed}:
                _catch_up(book, changed[name], server, later.queues.get(name))
            relapse.adopt(store, book, later.queues)
            evidence.see_export(book, lines if changed else (), changed)
            return conclude(book, later, server, into, followed)

    try:
        return compare([state.name for state in base.queues if is_unchanged(state, later)])
    except NotUnchangedError:
        return compare(())


def until_now(store: Store, newest: Record, server: Paired, *, into: Store) -> Findings:
    """Store the accidents between the newest export and the server's current state.

    The source is compared in all databases, so that an accident has one name under any address,
    and its archiver is given time to catch up. Another server may have only one database.
    """
    only_db = None if server.pairing.is_source else server.pairing.from_db

    def compare(base: Record) -> Findings:
        with _opened(base, only_db) as book:
            states, followed = _see_now(store, book, server)
            now_ms = clock.now_ms()
            later = Later(now_ms, now_ms, states, live.counters(server.masters), newest.time_ms)
            return conclude(book, later, server, into, followed)

    return since_intact_export(store, newest, compare)


def _see_now(
    store: Store, book: Book, server: Paired
) -> tuple[Mapping[Queue, QueueState], Collection[Queue]]:
    """Bring a book up to date. Return the live queues, and those that the journal covers."""
    book.load(storage.lines(store, book.base))
    _replay_new(store, book)
    states, last_ms = _states(book, server), segments.time_of(max(book.segments, default=""))
    last_ms = last_ms or (book.base.time_ms if book.base.is_journaled else 0)
    is_running = (
        server.pairing.is_source and not book.has_ended and not segments.is_overdue(last_ms)
    )
    if is_running:
        is_running = _await_journal(store, book, lambda: _has_caught_up(book, server, states))
    states = _states(book, server)
    for name, account in book.accounts.items():
        if not account.is_bull:
            _catch_up(book, account, server, states.get(name))
    relapse.adopt(store, book, states)
    for name, account in book.accounts.items():
        with server.select(name) as (link, queue):
            evidence.see_server(book, account, link, queue)
    seen_at, stored = time.monotonic(), len(book.segments)

    def has_bull_caught_up() -> bool:
        is_later = len(book.segments) > stored and time.monotonic() > seen_at + BULL_LAG_SECONDS
        is_current = is_later and book.lag_ms < 1000 * BULL_LAG_SECONDS
        return is_current or not _lacks_bull_jobs(book)

    if is_running and _await_journal(store, book, has_bull_caught_up, only_bull=True):
        return states, book.accounts.keys()
    for account in book.accounts.values():
        if account.is_bull:
            book.note_gap(account, "unsubscribed", clock.now_ms())
    return states, ()


def _replay_new(store: Store, book: Book, *, only_bull: bool = False) -> None:
    """Replay new segments; with `only_bull`, only their blocks for Bull queues."""
    names = segments.stored_since(store, book.base.time_ms)
    for segment in segments.read(store, [name for name in names if name not in book.segments]):
        if only_bull:
            bulls = {name for name, account in book.accounts.items() if account.is_bull}
            blocks = [block for block in segment.blocks if block.name in bulls]
            book.replay(replace(segment, blocks=blocks), is_early=False)
        else:
            book.replay(segment)


def _await_journal(
    store: Store, book: Book, is_enough: Callable[[], bool], *, only_bull: bool = False
) -> bool:
    deadline = time.monotonic() + ARCHIVER_SECONDS
    while not is_enough():
        if book.has_ended or time.monotonic() > deadline:
            return False
        clock.sleep(POLL_SECONDS)
        _replay_new(store, book, only_bull=only_bull)
    return True


@contextmanager
def _opened(base: Record, only_db: int | None) -> Iterator[Book]:
    with spill(books.SCHEMA) as database:
        yield Book(database, base, only_db)


def is_unchanged(state: QueueState, later: Later) -> bool:
    """Return whether an exported queue has had no event since, and has lost no job."""
    now = later.queues.get(state.name)
    is_same = now is not None and (now.progress, now.counts) == (state.before, state.counts)
    return is_same and bool(state.before.last_event)


def _catch_up(book: Book, account: Account, server: Paired, now: QueueState | None) -> None:
    if account.is_bull:
        book.note_gap(account, "unsubscribed", clock.now_ms())
        return
    with server.select(account.name) as (link, queue):
        evidence.catch_up(book, account, link, queue, now.progress if now else Progress())


def _states(book: Book, server: Paired) -> dict[Queue, QueueState]:
    states = {}
    for name in book.accounts:
        with server.select(name) as (link, queue):
            for state in live.states(link, [queue], server.masters.name_of(queue)).values():
                states[name] = replace(state, db=name.db or 0)
    return states


def _has_caught_up(book: Book, server: Paired, states: Mapping[Queue, QueueState]) -> bool:
    """Return whether the journal has reached these queue states, and has recorded every gap."""
    for name, account in book.accounts.items():
        if name not in states and account.exported is None:  # the journal has just found it
            continue
        last = states[name].progress.last_event if name in states else ""
        if account.cursor == last:
            continue
        if order(account.cursor) < order(last):
            return False
        with server.select(name) as (link, queue):
            if not events.holds(link, queue, account.cursor):
                return False
    return True


def _lacks_bull_jobs(book: Book) -> bool:
    return any(book.has_absent(account) for account in book.accounts.values() if account.is_bull)
