"""Stores each accident like an export, as a file of its jobs and a record.

So a restore needs neither the journal nor a search, however long ago the accident was.

An accident is a deletion of jobs, such as a flush. The book is the table of jobs that the backup
knows (book.py), and a share is the jobs that one accident took from one queue (sorting.py).
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import LISTED, End, Header, QueuePart, Source
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.ledger import evidence, sorting, verdicts
from sturdis.data.archive.exports.ledger.account import Account
from sturdis.data.archive.exports.ledger.book import Book
from sturdis.data.archive.exports.ledger.lag import Coverage
from sturdis.data.archive.exports.ledger.sorting import Context, Share
from sturdis.data.archive.exports.ledger.verdicts import LOSSES, OF_ALL_QUEUES, Kind
from sturdis.data.archive.exports.live import Paired
from sturdis.data.archive.exports.records import (
    Accident,
    Counters,
    Loss,
    MissedEvents,
    Progress,
    QueueState,
    Record,
)
from sturdis.data.archive.layout import shown_time
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text

_IN_LINE = "ORDER BY state = 'active' DESC, rank IS NULL, rank, step, serial"


class Findings(Struct, frozen=True):
    """The accidents, losses and journal gaps found since an export."""

    accidents: Sequence[Record] = ()
    losses: Sequence[Loss] = ()
    """The accidents that took jobs which the user may want restored."""
    missed: Sequence[MissedEvents] = ()
    adopted: Collection[tuple[int, Queue]] = ()
    """(`export_ms`, queue) of restored losses whose jobs were lost again, now in `losses`."""
    hit: Collection[Queue] = ()
    """The queues that were deleted or rolled back."""
    coverage: Coverage = Coverage()
    """Only a comparison with the live server measures it."""

    def settle(self, recorded: Sequence[Loss], checked: Sequence[Loss]) -> tuple[Loss, ...]:
        """Return the `checked` losses with an updated list of the queues that are restored.

        The check is ignored for queues in `hit`, which may have lost the jobs again since.
        """
        before = {loss.export_ms: loss.back for loss in recorded}
        settled = []
        for loss in checked:
            restored = {*before.get(loss.export_ms, ()), *{*loss.back}.difference(self.hit)}
            restored.update(name for time_ms, name in self.adopted if time_ms == loss.export_ms)
            settled.append(
                replace(loss, back=tuple(name for name in loss.queues if name in restored))
            )
        return tuple(settled)


class Later(Struct, frozen=True):
    """A later state of the server."""

    time_ms: int
    end_ms: int
    """The state was read between `time_ms` and `end_ms`."""
    queues: Mapping[Queue, QueueState]
    counters: Counters
    previous_ms: int
    """The previous export's time. Accidents are named by it, one millisecond apart."""
    only_db: int | None = None
    """The only stored database that is compared with this state; None means all."""


def conclude(
    book: Book, later: Later, server: Paired, into: Store, followed: Collection[Queue]
) -> Findings:
    """Group a book's missing jobs into accidents, and store each in `into`.

    The jobs that the server still has must be marked in the book first. `accidents.until_export`
    describes the arguments.
    """
    evictions = later.counters.evictions_since(book.base.counters) or 0
    for name, account in book.changed.items():
        account.has_evictions = evictions > 0
        with server.select(name) as (link, queue):
            evidence.see_marks(book, account, link, queue)
        now = later.queues.get(name)
        evidence.note_counters(
            book, account, now.progress if now else None, is_followed=name in followed
        )
    contexts = _contexts(book, later, followed)
    for account in book.changed.values():
        book.keep_schedulers_going(account)
    if evictions:
        _find_evicted(book, server, evictions)
    by_kind = _shares(book, contexts)
    accidents, losses = [], []
    noticed = {
        kind: min(later.end_ms, *(share.noticed_ms or later.end_ms for share in shares.values()))
        for kind, shares in by_kind.items()
    }
    kinds = sorted(by_kind, key=lambda kind: (kind not in LOSSES, noticed[kind], kind))
    for time_ms, kind in enumerate(kinds, start=later.previous_ms):
        accident = Accident(kind=kind, base_ms=book.base.time_ms, noticed_ms=noticed[kind])
        record = _store(book, by_kind[kind], later, into, accident, time_ms=time_ms)
        accidents.append(record)
        if loss := _loss(record, by_kind[kind]):
            losses.append(replace(loss, file=book.file))
    adopted, hit = [], []
    for name, account in book.accounts.items():
        adopted += [(time_ms, name) for time_ms in account.adopted]
        if any(gap.took_jobs for gap in account.gaps):
            hit.append(name)
    return Findings(accidents, losses, [*_missed(book, later)], adopted, hit)


def _shares(book: Book, contexts: Mapping[Queue, Context]) -> dict[Kind, dict[Queue, Share]]:
    """Return what each kind of accident took from each queue."""
    by_kind: dict[Kind, dict[Queue, Share]] = defaultdict(dict)
    for name, account in book.changed.items():
        for kind, share in sorting.shares(book, account, contexts[name]).items():
            by_kind[kind][name] = share
    for name, account in book.accounts.items():  # queues without jobs lose their settings
        if account.was_reset and contexts[name].reset in by_kind:
            by_kind[contexts[name].reset].setdefault(name, Share())
    return by_kind


def _find_evicted(book: Book, server: Paired, evictions: int) -> None:
    """Mark the jobs that ran without their data, and doubt those that may have."""
    traceless = {}
    for name, account in book.changed.items():
        with server.select(name) as (link, queue):
            missing, traceless[name] = evidence.see_evicted(book, account, link, queue)
        evictions -= missing
    if evictions > 0 and any(map(live.may_evict_jobs, live.infos(server.masters, "memory"))):
        doubted = "state = 'waiting', presence = 'traceless'"
        for name, serials in traceless.items():
            for serial in serials:
                book.update(
                    book.accounts[name], doubted, "serial = ? AND state != 'active'", serial
                )


def _contexts(book: Book, later: Later, followed: Collection[Queue]) -> dict[Queue, Context]:
    """Return what the server as a whole shows about the missing jobs of each queue."""
    before, after = book.base.counters, later.counters
    has_restarted = bool(before.run_ids and after.run_ids) and before.run_ids != after.run_ids
    flushes, removals = after.flushes_since(before), after.removals_since(before)
    ends = sum(account.ends for account in book.accounts.values())  # each takes one LREM
    unexplained = None if removals is None else max(0, removals - ends)
    databases: dict[tuple[int | None, str], list[Account]] = defaultdict(list)
    for name, account in book.accounts.items():
        state = later.queues.get(name) or account.exported
        databases[name.db, state.master if state else ""].append(account)
    contexts = {}
    for accounts in databases.values():
        if flushes or has_restarted:
            evidence.note_wipe(book, accounts, followed)
        with_jobs = [account for account in accounts if account.exported and account.exported.jobs]
        took_database = all(account.was_reset for account in with_jobs)
        reset = verdicts.kind_of_reset(
            has_restarted=has_restarted, flushes=flushes, took_database=took_database
        )
        for account in accounts:
            now = later.queues.get(account.name)
            progress = now.progress if now else None
            contexts[account.name] = Context(later.end_ms, reset, progress, unexplained)
    return contexts


def _store(
    book: Book,
    shares: Mapping[Queue, Share],
    later: Later,
    into: Store,
    accident: Accident,
    *,
    time_ms: int,
) -> Record:
    """Store an accident's jobs and record, named by `time_ms`."""
    kind, states = accident.kind, list[QueueState]()

    def chunks() -> Iterator[bytes]:
        started = shown_time(book.base.time_ms)
        yield export_format.encode(Header(file=book.file, source=Source(), started=started))
        total = 0
        for line in _lines(book, shares, later, states, is_removal=kind == "remove"):
            total += 1
            yield export_format.encode(line)
        yield export_format.encode(End(file=book.file, lines=total))

    size, sha256 = storage.upload_accident(into, time_ms, chunks())
    ran = [book.count_completed(book.accounts[name]) for name in shares]
    unsaved = sum(share.unsaved for share in shares.values())
    accident = replace(accident, unsaved=unsaved, ran=tuple(ran))
    record = Record(
        time_ms=time_ms, took_ms=0, every_ms=0, sources=book.base.sources, size=size,
        masters=book.base.masters, sha256=sha256, queues=tuple(states), accident=accident,
    )  # fmt: skip
    storage.complete(into, record)
    return record


def _lines(
    book: Book,
    shares: Mapping[Queue, Share],
    later: Later,
    states: list[QueueState],
    *,
    is_removal: bool,
) -> Iterator[QueuePart]:
    """Yield the lines of an accident in the order of an export, and add its queues to `states`."""
    counts: dict[Queue, Counter[str]] = {name: Counter() for name in shares}
    places = {name: _places(book, book.accounts[name], share) for name, share in shares.items()}
    # Children come before their parents, as in an export; a flow is added from its root.
    orders = (
        f"NOT is_parent {_IN_LINE}",
        "is_parent ORDER BY is_exported, CASE WHEN is_exported THEN serial ELSE -serial END",
    )
    for condition in orders:
        for name, share in shares.items():
            account = book.accounts[name]
            for (serial,) in book.select(account, "serial", condition) if share.doubts else ():
                if serial in share.doubts and (job := book.job(account, serial)):
                    if job.state in LISTED:
                        rank, ahead = places[name].get(serial, (0, ""))
                        job = replace(job, place=ahead, rank=rank)
                    counts[name][job.state] += 1
                    yield replace(job, doubt=share.doubts[serial] or job.doubt)
    for name in shares:
        yield from book.other_lines(book.accounts[name], is_removal=is_removal)
        now = later.queues.get(name)
        progress, master = (now.progress, now.master) if now else (Progress(), "")
        place = (name.prefix, name.name, name.db or 0, master)
        states.append(QueueState(*place, dict(counts[name]), progress, progress))


def _places(book: Book, account: Account, share: Share) -> dict[int, tuple[int, str]]:
    """Return the rank of each lost job of a list, and the id of the job ahead, by its serial."""
    places, ahead = {}, ""
    columns = "serial, id, presence = 'present' AND state != 'active'"
    rows = book.select(account, columns, f"state IN {LISTED} {_IN_LINE}") if share.doubts else ()
    for rank, (serial, job_id, is_in_line) in enumerate(rows, start=1):
        if serial in share.doubts:
            places[serial] = (rank, ahead)
        if serial in share.doubts or is_in_line:
            ahead = to_text(job_id)
    return places


def _loss(record: Record, shares: Mapping[Queue, Share]) -> Loss | None:
    """Return the loss of an accident; None if it took only completed or single jobs."""
    accident = record.accident
    if accident is None or accident.kind in ("remove", "del"):
        return None
    lost = {name: share.lost for name, share in shares.items() if share.lost}
    offered = {name: share.lost + share.offered for name, share in shares.items()}
    offered = {name: jobs for name, jobs in offered.items() if jobs}
    if accident.kind == "clean":
        lost = {}
    # The undo of a whole server's loss covers its other queues anyway.
    counts = lost if lost and accident.kind in OF_ALL_QUEUES else offered | lost
    if not counts:
        return None
    restored = tuple(name for name in counts if shares[name].restored == counts[name])
    return Loss(
        export_ms=record.time_ms, queues=tuple(counts), jobs=sum(counts.values()),
        counts=tuple(counts.values()), back=restored, is_made_up=len(restored) == len(counts),
        is_major=bool(accident.kind and lost), kind=accident.kind, noticed_ms=accident.noticed_ms,
        is_finished=not lost, quiet=tuple(name for name in counts if name not in lost),
    )  # fmt: skip


def _missed(book: Book, later: Later) -> Iterator[MissedEvents]:
    """Yield the journal's gaps, the rollbacks and the evictions since the export."""
    since_ms = book.base.time_ms
    for name, account in book.accounts.items() if book.base.is_journaled else ():
        if blind := [gap for gap in account.gaps if gap.is_blind]:
            yield MissedEvents(since_ms, blind[-1].time_ms, blind[0].kind, name)
        elif account.late_ms and book.has_absent(account, "line IS NULL"):
            yield MissedEvents(since_ms, account.late_ms, "unsaved", name)
    for name, account in book.accounts.items():
        if rollbacks := [gap for gap in account.gaps if gap.kind == "rollback"]:
            yield MissedEvents(since_ms, rollbacks[-1].time_ms, "set back", name)
    if evictions := later.counters.evictions_since(book.base.counters):
        yield MissedEvents(since_ms, later.end_ms, "evicted", keys=evictions)
