"""`archive list`, `verify`, `status`, `prune` and `accept` for a store of exports.

An export's record is its metadata. The journal logs job changes between two exports, in segments.
An accident file holds the jobs that one deletion, such as a flush, took from the server.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.archive import segments
from sturdis.archive.advice import Advice
from sturdis.archive.layout import Proof, shown_time
from sturdis.archive.loss import losses as lost_jobs
from sturdis.archive.prune import Expired, unreadable
from sturdis.archive.stores import encryption, key_periods
from sturdis.archive.stores.folder_store import FolderStore
from sturdis.archive.stores.store import ExistsError, Store, exists
from sturdis.archive.writer import lease
from sturdis.archive.writer.lease import ArchiverRecord
from sturdis.errors import ArchiveError
from sturdis.exports import live, losses, records, retention, storage
from sturdis.exports.journal import segments as journal
from sturdis.exports.ledger import accidents
from sturdis.exports.ledger.filing import Findings
from sturdis.exports.records import ACCEPTED, DAMAGED, DATA, Listing, Loss, Record
from sturdis.jobs import scripts
from sturdis.local import clock
from sturdis.reach.reached import Reached
from sturdis.redis.masters import Masters
from sturdis.restore.run import temporary_folder

NOTED_MS = 86_400_000
"""How long `status` keeps reporting a gap in the journal or an eviction."""

GRACE_MS = 15_000
"""How long after its expected time an export counts as overdue."""


class Stored(Struct, frozen=True):
    """An export in the store."""

    time_ms: int
    size: int
    """Compressed size in bytes."""
    record: Record | None
    problems: tuple[str, ...]
    unknown: str = ""
    """Why it could not be read, such as a missing key. Its integrity is then unknown."""


class Status(Struct, frozen=True):
    """Whether the exports of a server are restorable and current."""

    newest: Record | None
    proof: Proof | None
    problems: tuple[str, ...]
    held: tuple[Loss, ...] = ()
    """Losses whose exports outlive the retention period. Major ones are also in `problems`."""
    advice: Advice | None = None
    notes: tuple[str, ...] = ()
    """Recent journal gaps and evictions, for which the backup may lack jobs."""
    lacking: Loss | None = None
    """Backed-up jobs missing from a different server, which may be a replacement."""


def list_exports(store: Store, last: int = 0, *, verify: bool = False) -> Iterator[Stored]:
    """Yield the `last` exports (0: all), oldest first. `verify` reads each in full."""
    listing = storage.listing(store)
    times = listing.times[-last:]

    def describe(time_ms: int) -> Stored:
        name = records.object_name(time_ms, DATA)
        if period := encryption.locked(store, name):
            reason = key_periods.lacking(period)
            return Stored(time_ms, listing.sizes.get(name, 0), None, (reason,), reason)
        return _describe(store, listing, time_ms, verify=verify)

    if verify:
        yield from map(describe, times)
        yield from _damaged_since_exports(store, storage.openable(store, listing))
        return
    pool = ThreadPoolExecutor(segments.AT_ONCE)
    try:
        yield from pool.map(describe, times)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _damaged_since_exports(store: Store, listing: Listing) -> Iterator[Stored]:
    """Yield the accident files and journal segments that are damaged."""
    for time_ms in listing.accidents:
        try:
            deque(storage.read(store, storage.read_record(store, time_ms, of_accident=True)), 0)
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            yield Stored(time_ms, 0, None, (f"{error.what}: {error.why}",))
    for segment in journal.read(store, journal.since(listing.sizes, max(listing.times, default=0))):
        if segment.header is None and exists(store, segment.name):
            yield Stored(segment.time_ms, 0, None, (f"{segment.name} is damaged",))


def _describe(store: Store, listing: Listing, time_ms: int, *, verify: bool = False) -> Stored:
    name, record = records.object_name(time_ms, DATA), None
    problems = [] if listing.sizes.get(name) else [f"{name} is missing"]
    try:
        record = storage.read_record(store, time_ms)
        if verify and not problems:
            deque(storage.read(store, record), maxlen=0)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        problems.append(f"{error.what}: {error.why}")
    damage_marker = records.object_name(time_ms, DAMAGED)
    with suppress(ArchiveError):  # the store may be read-only
        if verify and problems:
            store.create(damage_marker, b"")
        elif verify and damage_marker in listing.sizes:
            store.remove(damage_marker)
        elif damage_marker in listing.sizes and not problems:
            problems.append(f"{name} was found damaged")
    return Stored(time_ms, listing.sizes.get(name, 0), record, tuple(problems))


@contextmanager
def recording_damage(store: Store) -> Iterator[None]:
    """Mark an export that a restore finds damaged, so `status` fails until the next one."""
    try:
        yield
    except ArchiveError as error:
        time_ms = records.time_of(error.what.partition(" ")[0])
        if error.code == "archive.damaged" and time_ms is not None:
            with suppress(ArchiveError):
                _describe(store, storage.listing(store), time_ms, verify=True)
        raise


def status(store: Store, server: Reached | None = None, *, is_routine: bool = False) -> Status:
    """Check that the newest export is stored, is recent, and was taken from `server`.

    Unless `is_routine` is set, also check that the server still has the backed-up jobs.

    Raises:
        ArchiveError: `archive.store`.
        TargetError: Not all queues of the server can be read.
    """
    listing, proof = storage.listing(store), segments.last_proof(store)
    if not listing.times:
        return Status(None, proof, ("no export is stored yet",))
    newest = _describe(store, listing, listing.times[-1])
    problems, record = [*newest.problems], newest.record
    if record is None:
        return Status(None, proof, tuple(problems))
    problems += _delays(record, listing)
    recorded, missed = retention.recorded(record, listing), [*record.missed]
    lacking, notes = None, list[str]()
    if server is not None:
        with (
            server.link() as link,
            scripts.allowed(link, f"{server.name} refuses to show its queues"),
            Masters(link) as masters,
        ):
            paired = live.pair_with(masters, server.sentinels, record)
            if paired.pairing.is_source:
                if (db := record.server.db) not in (None, server.address.named_db):
                    remarks = notes if server.address.named_db is None else problems
                    remarks.append(f"the exports cover only database {db} of this server")
                live.require_complete([*masters.failures.values()])
                recent = Findings() if is_routine else _since(store, record, paired, problems)
                checked = losses.with_returns(store, listing, record, paired)
                known = replace(record, losses=recent.settle(checked, checked))
                recorded = retention.recorded(known, listing, recent.losses)
                missed += recent.missed
            else:
                problems.append(f"the exports are of {record.sources[0]}, not of this server")
                if not is_routine:
                    absent = _since(store, record, paired, []).losses
                    lacking = next((loss for loss in absent if not loss.is_made_up), None)
    unsettled = retention.undecided(recorded, listing)
    exporter = lease.read(store) or ArchiverRecord()
    target = exporter.target or "TARGET"
    hints = Advice.of(str(store), server) if server else Advice(str(store), target)
    problems += _advised_problems(store, unsettled, proof, exporter, hints)
    notes += [str(gap) for gap in missed if gap.until_ms > clock.now_ms() - NOTED_MS]
    return Status(record, proof, tuple(problems), unsettled, hints, tuple(notes), lacking)


def _advised_problems(
    store: Store, held: Sequence[Loss], proof: Proof | None, exporter: ArchiverRecord, hints: Advice
) -> Iterator[str]:
    """Yield the major losses and the problems of the exporter, with what to type."""
    for loss in (loss for loss in held if loss.is_major):
        yield describe_loss(loss, store, hints.target, hints.options)
    if exporter.unread:
        yield f"not all jobs are backed up, since {exporter.unread}; raise maxmemory"
    if exporter.proofs and (unproven := exporter.proofs.problem(proof, clock.now_ms())):
        yield f"{unproven}; `{hints.archive('prove')}` tries it now"
    if proof is not None and proof.differences:
        yield f"the last test restore failed: {proof.differences[0]}"


def _delays(newest: Record, listing: Listing) -> Iterator[str]:
    if is_overdue(newest, clock.now_ms()):
        due = shown_time(newest.time_ms + newest.window_ms)
        yield f"the next export was due by {due}: `archive run --exports` stores none"
    last_ms = max(newest.time_ms + newest.took_ms, _journal_end(listing))
    if newest.is_journaled and journal.is_overdue(last_ms):
        yield f"the journal ends at {shown_time(last_ms)}: no later job is stored"


def _since(store: Store, newest: Record, server: live.Paired, problems: list[str]) -> Findings:
    """Return the losses since the newest export. Damage in the store is added to `problems`."""
    try:
        with temporary_folder("status") as folder:
            scratch = FolderStore(str(folder))
            return accidents.until_now(store, newest, server, into=scratch)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        problems.append(f"whether jobs are lost is unknown, since {error.what}")
        return Findings()


def _journal_end(listing: Listing) -> int:
    """Return when the last journal segment was stored; 0 if there is none."""
    return max(
        (journal.time_of(name) or 0 for name in journal.since(listing.sizes, 0)[-1:]), default=0
    )


def drop_journal(store: Store, before_ms: int, checkpoint: Callable[[], None]) -> None:
    """Delete the journal segments before an export, which makes them redundant.

    Raises:
        ArchiveError: `archive.store`.
    """
    names = journal.stored_since(store, 0)
    for name in sorted({*names} - {*journal.since(names, before_ms)}):
        checkpoint()
        if not encryption.locked(store, name):
            store.remove(name)


def is_overdue(newest: Record, now_ms: int) -> bool:
    """Return whether a later export should have been stored, even if it took twice as long."""
    return now_ms > newest.time_ms + newest.window_ms + newest.took_ms + GRACE_MS


def describe_loss(
    loss: Loss, store: Store, target: str = "TARGET", options: Sequence[str] = ()
) -> str:
    """Return a loss with the commands that restore it into `target`, or accept it."""
    return f"{loss}: {advice(loss, store, target, options)}"


def advice(loss: Loss, store: Store, target: str, options: Sequence[str] = ()) -> str:
    """Return the commands that restore a loss into `target`, or accept it."""
    only = loss.queues if loss.is_partly_accepted or not loss.is_major else ()
    target = lost_jobs.target_for(target, loss.queues)
    return lost_jobs.advice(str(store), shown_time(loss.export_ms), target, only, options)


def accept(store: Store, queues: Sequence[str] = (), point: str | None = None) -> Sequence[Loss]:
    """Accept recorded losses as intended, optionally only in `queues` or at `point`.

    Raises:
        UsageError: `usage`: a queue has lost no jobs.
    """
    listing, accepted = storage.listing(store), []
    newest = next(storage.newest_first(store, listing.times), None)
    recorded = [*retention.recorded(newest, listing)] if newest else []
    lost_jobs.require_point(point, [shown_time(loss.export_ms) for loss in recorded])
    recorded = [loss for loss in recorded if point in (None, shown_time(loss.export_ms))]
    missing = [(loss, retention.missing(loss, listing)) for loss in recorded]
    chosen = lost_jobs.chosen((queue for _loss, names in missing for queue in names), queues)
    for loss, missing_queues in missing:
        selected = [queue for queue in missing_queues if queue in chosen or not queues]
        for suffix in map(records.acceptance, selected) if queues else (ACCEPTED,):
            with suppress(ExistsError):
                store.create(records.object_name(loss.export_ms, suffix), b"")
        if selected:
            accepted.append(retention.narrowed(loss, selected, listing))
    return accepted


def prune(
    store: Store,
    since_ms: int,
    agree: Callable[[Expired], None] = lambda _plan: None,
    *,
    dry_run: bool = False,
) -> tuple[Expired, tuple[Loss, ...]]:
    """Delete the exports that no restore to `since_ms` or later needs.

    Return the deleted objects, and the losses that keep an older export. Nothing is deleted unless
    the oldest remaining export is intact, nor anything whose encryption key was not given.

    Raises:
        ArchiveError: `archive.damaged`; `archive.store`.
    """
    listing = storage.listing(store)
    undecryptable = unreadable(store, retention.expired(listing, since_ms, ()))
    listing = storage.openable(store, listing)
    earlier = [time_ms for time_ms in listing.times if time_ms <= since_ms]
    if not earlier:
        return Expired(since_ms, (), 0, kept=undecryptable), ()
    open_losses = retention.held(storage.read_record(store, listing.times[-1]), listing)
    pinning = tuple(loss for loss in open_losses if loss.export_ms < earlier[-1])
    names = retention.expired(listing, since_ms, [loss.export_ms for loss in pinning])
    needed_segments = journal.since(listing.sizes, earlier[-1])
    names += tuple(sorted({*journal.since(listing.sizes, 0)}.difference(needed_segments)))
    expired = Expired(
        since_ms, names, sum(listing.sizes[name] for name in names), kept=undecryptable
    )
    if names and not dry_run:
        deque(storage.read(store, storage.read_record(store, earlier[-1])), maxlen=0)
        agree(expired)
        for name in names:
            store.remove(name)
    return expired, pinning
