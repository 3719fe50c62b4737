"""Stores each accident like an export, as a file of its jobs and a record.

So a restore needs neither the journal nor a search, however long ago the accident was.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import LISTED, End, Header, QueuePart, Source
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.ledger import classify, evidence, verdicts
from sturdis.data.archive.exports.ledger.classify import MissingJobs, ServerEvidence
from sturdis.data.archive.exports.ledger.job_table import JobTable
from sturdis.data.archive.exports.ledger.lag import Coverage
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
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


class LaterState(Struct, frozen=True):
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
    table: JobTable, later: LaterState, server: Paired, into: Store, followed: Collection[Queue]
) -> Findings:
    """Group a table's missing jobs into accidents, and store each in `into`.

    The jobs that the server still has must be marked in the table first. `accidents.until_export`
    describes the arguments.
    """
    evictions = later.counters.evictions_since(table.base.counters) or 0
    for name, entry in table.changed.items():
        entry.has_evictions = evictions > 0
        with server.select(name) as (link, queue):
            evidence.see_marks(table, entry, link, queue)
        now = later.queues.get(name)
        evidence.note_counters(
            table, entry, now.progress if now else None, is_followed=name in followed
        )
    contexts = _contexts(table, later, followed)
    for entry in table.changed.values():
        table.keep_schedulers_going(entry)
    if evictions:
        _find_evicted(table, server, evictions)
    by_kind = _shares(table, contexts)
    accidents, losses = [], []
    noticed = {
        kind: min(later.end_ms, *(share.noticed_ms or later.end_ms for share in shares.values()))
        for kind, shares in by_kind.items()
    }
    kinds = sorted(by_kind, key=lambda kind: (kind not in LOSSES, noticed[kind], kind))
    for time_ms, kind in enumerate(kinds, start=later.previous_ms):
        accident = Accident(kind=kind, base_ms=table.base.time_ms, noticed_ms=noticed[kind])
        record = _store(table, by_kind[kind], later, into, accident, time_ms=time_ms)
        accidents.append(record)
        if loss := _loss(record, by_kind[kind]):
            losses.append(replace(loss, file=table.file))
    adopted, hit = [], []
    for name, entry in table.entries.items():
        adopted += [(time_ms, name) for time_ms in entry.adopted]
        if any(gap.took_jobs for gap in entry.gaps):
            hit.append(name)
    return Findings(accidents, losses, [*_missed(table, later)], adopted, hit)


def _shares(
    table: JobTable, contexts: Mapping[Queue, ServerEvidence]
) -> dict[Kind, dict[Queue, MissingJobs]]:
    """Return what each kind of accident took from each queue."""
    by_kind: dict[Kind, dict[Queue, MissingJobs]] = defaultdict(dict)
    for name, entry in table.changed.items():
        for kind, share in classify.missing_jobs(table, entry, contexts[name]).items():
            by_kind[kind][name] = share
    for name, entry in table.entries.items():  # queues without jobs lose their settings
        if entry.was_reset and contexts[name].reset in by_kind:
            by_kind[contexts[name].reset].setdefault(name, MissingJobs())
    return by_kind


def _find_evicted(table: JobTable, server: Paired, evictions: int) -> None:
    """Mark the jobs that ran without their data, and doubt those that may have."""
    traceless = {}
    for name, entry in table.changed.items():
        with server.select(name) as (link, queue):
            missing, traceless[name] = evidence.see_evicted(table, entry, link, queue)
        evictions -= missing
    if evictions > 0 and any(map(live.may_evict_jobs, live.infos(server.masters, "memory"))):
        doubted = "state = 'waiting', presence = 'traceless'"
        for name, serials in traceless.items():
            for serial in serials:
                table.update(
                    table.entries[name], doubted, "serial = ? AND state != 'active'", serial
                )


def _contexts(
    table: JobTable, later: LaterState, followed: Collection[Queue]
) -> dict[Queue, ServerEvidence]:
    """Return what the server as a whole shows about the missing jobs of each queue."""
    before, after = table.base.counters, later.counters
    has_restarted = bool(before.run_ids and after.run_ids) and before.run_ids != after.run_ids
    flushes, removals = after.flushes_since(before), after.removals_since(before)
    ends = sum(entry.ends for entry in table.entries.values())  # each takes one LREM
    unexplained = None if removals is None else max(0, removals - ends)
    databases: dict[tuple[int | None, str], list[QueueEntry]] = defaultdict(list)
    for name, entry in table.entries.items():
        state = later.queues.get(name) or entry.exported
        databases[name.db, state.master if state else ""].append(entry)
    contexts = {}
    for entries in databases.values():
        if flushes or has_restarted:
            evidence.note_wipe(table, entries, followed)
        with_jobs = [entry for entry in entries if entry.exported and entry.exported.jobs]
        took_database = all(entry.was_reset for entry in with_jobs)
        reset = verdicts.kind_of_reset(
            has_restarted=has_restarted, flushes=flushes, took_database=took_database
        )
        for entry in entries:
            now = later.queues.get(entry.name)
            progress = now.progress if now else None
            contexts[entry.name] = ServerEvidence(later.end_ms, reset, progress, unexplained)
    return contexts


def _store(
    table: JobTable,
    shares: Mapping[Queue, MissingJobs],
    later: LaterState,
    into: Store,
    accident: Accident,
    *,
    time_ms: int,
) -> Record:
    """Store an accident's jobs and record, named by `time_ms`."""
    kind, states = accident.kind, list[QueueState]()

    def chunks() -> Iterator[bytes]:
        started = shown_time(table.base.time_ms)
        yield export_format.encode(Header(file=table.file, source=Source(), started=started))
        total = 0
        for line in _lines(table, shares, later, states, is_removal=kind == "remove"):
            total += 1
            yield export_format.encode(line)
        yield export_format.encode(End(file=table.file, lines=total))

    size, sha256 = storage.upload_accident(into, time_ms, chunks())
    ran = [table.count_completed(table.entries[name]) for name in shares]
    unsaved = sum(share.unsaved for share in shares.values())
    accident = replace(accident, unsaved=unsaved, ran=tuple(ran))
    record = Record(
        time_ms=time_ms, took_ms=0, every_ms=0, sources=table.base.sources, size=size,
        masters=table.base.masters, sha256=sha256, queues=tuple(states), accident=accident,
    )  # fmt: skip
    storage.complete(into, record)
    return record


def _lines(
    table: JobTable,
    shares: Mapping[Queue, MissingJobs],
    later: LaterState,
    states: list[QueueState],
    *,
    is_removal: bool,
) -> Iterator[QueuePart]:
    """Yield the lines of an accident in the order of an export, and add its queues to `states`."""
    counts: dict[Queue, Counter[str]] = {name: Counter() for name in shares}
    places = {name: _places(table, table.entries[name], share) for name, share in shares.items()}
    # Children come before their parents, as in an export; a flow is added from its root.
    orders = (
        f"NOT is_parent {_IN_LINE}",
        "is_parent ORDER BY is_exported, CASE WHEN is_exported THEN serial ELSE -serial END",
    )
    for condition in orders:
        for name, share in shares.items():
            entry = table.entries[name]
            for (serial,) in table.select(entry, "serial", condition) if share.doubts else ():
                if serial in share.doubts and (job := table.job(entry, serial)):
                    if job.state in LISTED:
                        rank, ahead = places[name].get(serial, (0, ""))
                        job = replace(job, place=ahead, rank=rank)
                    counts[name][job.state] += 1
                    yield replace(job, doubt=share.doubts[serial] or job.doubt)
    for name in shares:
        yield from table.other_lines(table.entries[name], is_removal=is_removal)
        now = later.queues.get(name)
        progress, master = (now.progress, now.master) if now else (Progress(), "")
        place = (name.prefix, name.name, name.db or 0, master)
        states.append(QueueState(*place, dict(counts[name]), progress, progress))


def _places(table: JobTable, entry: QueueEntry, share: MissingJobs) -> dict[int, tuple[int, str]]:
    """Return the rank of each lost job of a list, and the id of the job ahead, by its serial."""
    places, ahead = {}, ""
    columns = "serial, id, presence = 'present' AND state != 'active'"
    rows = table.select(entry, columns, f"state IN {LISTED} {_IN_LINE}") if share.doubts else ()
    for rank, (serial, job_id, is_in_line) in enumerate(rows, start=1):
        if serial in share.doubts:
            places[serial] = (rank, ahead)
        if serial in share.doubts or is_in_line:
            ahead = to_text(job_id)
    return places


def _loss(record: Record, shares: Mapping[Queue, MissingJobs]) -> Loss | None:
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


def _missed(table: JobTable, later: LaterState) -> Iterator[MissedEvents]:
    """Yield the journal's gaps, the rollbacks and the evictions since the export."""
    since_ms = table.base.time_ms
    for name, entry in table.entries.items() if table.base.is_journaled else ():
        if blind := [gap for gap in entry.gaps if gap.is_blind]:
            yield MissedEvents(since_ms, blind[-1].time_ms, blind[0].kind, name)
        elif entry.late_ms and table.has_absent(entry, "line IS NULL"):
            yield MissedEvents(since_ms, entry.late_ms, "unsaved", name)
    for name, entry in table.entries.items():
        if rollbacks := [gap for gap in entry.gaps if gap.kind == "rollback"]:
            yield MissedEvents(since_ms, rollbacks[-1].time_ms, "set back", name)
    if evictions := later.counters.evictions_since(table.base.counters):
        yield MissedEvents(since_ms, later.end_ms, "evicted", keys=evictions)
