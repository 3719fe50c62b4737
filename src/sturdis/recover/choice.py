"""Chooses the exports that a restore takes queues from."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis import units
from sturdis.archive.layout import shown_time
from sturdis.archive.store import Store
from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.commands import PLAIN
from sturdis.errors import ArchiveError
from sturdis.exports import live, retention, storage
from sturdis.exports.records import RECORD, Listing, Loss, QueueState, Record
from sturdis.jobs import restore_file
from sturdis.jobs.export_format import ORPHANED, JobLine
from sturdis.jobs.rules import INTERRUPTED
from sturdis.jobs.spill import spill
from sturdis.recover import exports
from sturdis.recover.exports import Part, SeenJobs, destination
from sturdis.recover.outcomes import Options, OtherAccident
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import plan
from sturdis.restore.run import temporary_folder

DRAINING = ("drain", "clean")
"""Accidents that leave the queue and its events. `del` may, and the others reset its counters."""

SEARCHED_EXPORTS, SEARCHED_BYTES = 120, 64 << 20
"""Limits of the search for a drain, which compares each export's jobs with the server."""

SHOWN = 5
"""Accidents that an error lists."""


class Candidate(Struct, frozen=True):
    """The last export before an accident."""

    time_ms: int
    unfinished: int = 0
    """Jobs that it brings back, and no later export does."""
    finished: int = 0
    is_deletion: bool = False
    queues: frozenset[Queue] = frozenset()
    """Those that the accident has hit."""
    is_major: bool = False
    """Whether it took most jobs of a server."""

    @property
    def what(self) -> str:
        """What followed the export."""
        if self.is_deletion:
            return (
                "then the queue was deleted" if len(self.queues) <= 1 else "then queues were lost"
            )
        return f"brings back {self.unfinished + self.finished:,} jobs"

    def __str__(self) -> str:
        return f"{shown_time(self.time_ms)} ({self.what})"


class Choice(Struct, frozen=True):
    """The exports to restore from, the newest first, and the accidents that are not undone."""

    parts: Sequence[Part]
    others: Sequence[OtherAccident] = ()
    unseen: Sequence[Queue] = ()
    """Queues that are left out, although a deletion might not show in them."""
    since_ms: int | None = None
    """The time that the user has named."""


class Chooser:
    """Finds the accidents of some queues in a store of exports; no names mean all queues.

    Every method raises `ArchiveError`: `archive.moment`, `archive.damaged`, `archive.store`.
    """

    def __init__(self, store: Store, link: Link, names: Sequence[Queue], options: Options) -> None:
        self._store, self._link, self._names = store, link, names
        self._options = replace(options, pause=False)
        self.listing = storage.openable(store, require_listing(store))
        self._compared: list[Candidate] = []
        self._cleared: set[Queue] = set()
        """The queues whose events reach back to the last export that was compared."""

    def choose(self, wanted: plan.Wanted, *, only: bool = False) -> Choice:
        """Return the last export before each accident after a time, or before the one that fits."""
        if isinstance(wanted, plan.AtOffset) and not wanted.history:
            wanted = plan.number_as_point(wanted.offset, is_held=False, times_ms=range(0))
        if isinstance(wanted, plan.AtOffset | plan.UpTo):
            why = "they are not taken by replication"
            raise _not_held(self._store, "exports have no positions", why)
        if isinstance(wanted, plan.AtTime):
            return replace(self._after(wanted.time_ms, only=only), since_ms=wanted.time_ms)
        is_any = isinstance(wanted, plan.Latest)
        if isinstance(wanted, plan.BeforeFlush) or (is_any and not self._names):
            deletions = self._deletions()
            major = [one for one in deletions if one.is_major]
            if found := major or ([] if is_any else deletions):
                return self._choice(found[-1:], found[-1].time_ms, found[:-1], only=True)
        kind = wanted.kind if isinstance(wanted, plan.BeforeAccident) else "" if is_any else "flush"
        found = self._fitting(kind)
        return self._choice(found, found[0].time_ms, (), only=True, kind=kind)

    def last_before(self, time_ms: int) -> int | None:
        """Return when the last export began that was complete at a time; None: there is none."""
        for begun in reversed([one for one in self.listing.times if one <= time_ms]):
            # One that was still running may lack what was deleted then, unless it is named exactly.
            if (
                begun == time_ms
                or begun + storage.read_record(self._store, begun).took_ms <= time_ms
            ):
                return begun
        return None

    def _after(self, time_ms: int, *, only: bool) -> Choice:
        base_ms = self.last_before(time_ms)
        since_ms = self.listing.times[0] if base_ms is None else base_ms
        found = [*self._deletions(), *self._drains(since_ms)]
        found = sorted((one for one in found if one.time_ms >= since_ms), key=lambda o: o.time_ms)
        if base_ms is None and not found:
            why = f"the oldest began at {shown_time(since_ms)}"
            raise _not_held(self._store, f"no export was complete at {shown_time(time_ms)}", why)
        if not found:  # an accepted loss is no longer listed
            base = storage.read_record(self._store, since_ms)
            loss = retention.loss_since(*self._with_live_states(base))
            found = [self._candidate(loss)] if loss else []
        if not (only and found):
            return self._choice(found, since_ms, (), only=only)
        first = [one for one in found if one.time_ms == found[0].time_ms]
        return self._choice(first, since_ms, found[len(first) :], only=True)

    def _fitting(self, kind: str) -> list[Candidate]:
        """Return the one accident of a kind; no kind means any, or else the only export."""
        found = [] if kind in DRAINING else self._deletions()
        why = "its counters never went back"
        if kind in ("", "del", *DRAINING):
            drains = self._drains(0)
            found += (one for one in drains if one.unfinished)
            if kind == "clean" or (kind != "drain" and not found):
                found += (one for one in drains if not one.unfinished)
            why = _searched(self._compared, self.listing)
        if not found and not kind and not self.listing.times[1:]:
            return [Candidate(self.listing.times[0])]
        if not found:
            what = "it is not known which export comes before the accident"
            raise _not_held(self._store, what, why)
        if len({one.time_ms for one in found}) > 1:
            raise _several_fit(found)
        return found

    def _choice(
        self,
        found: Sequence[Candidate],
        base_ms: int,
        others: Sequence[Candidate],
        *,
        only: bool,
        kind: str = "",
    ) -> Choice:
        """Return the hit queues of each export. A named queue that shows no hit has `base_ms`."""
        hit: dict[int, set[Queue]] = {base_ms: set()}
        for one in found:
            hit.setdefault(one.time_ms, set()).update(one.queues)
        base = self._matching(storage.read_record(self._store, base_ms))
        rest = [one.name for one in base if not any(one.name in some for some in hit.values())]
        superseded = frozenset(one.name for one in base).difference(rest, hit[base_ms])
        hit[base_ms].update(superseded, rest if self._names else ())
        parts = []
        for time_ms in sorted((time_ms for time_ms in hit if hit[time_ms]), reverse=True):
            record = storage.read_record(self._store, time_ms)
            chosen = [one for one in self._matching(record) if one.name in hit[time_ms]]
            later = [one for one in self.listing.times if one > time_ms][:1]
            is_bounded = only and any(one.queues and one.time_ms == time_ms for one in found)
            following = next(storage.newest_first(self._store, later), None) if is_bounded else None
            part = Part(record, chosen, following, is_drain=kind == "drain")
            parts.append(replace(part, superseded=superseded) if time_ms == base_ms else part)
        return Choice(
            parts,
            [OtherAccident(one.time_ms, one.what, shown_time(one.time_ms)) for one in others],
            [] if self._names else [name for name in rest if name not in self._cleared],
        )

    def _deletions(self) -> list[Candidate]:
        """Return the deletions of the queues between two exports, and since the newest."""
        newest = storage.read_record(self._store, self.listing.times[-1])
        losses = retention.losses(*self._with_live_states(newest), self.listing)
        return [one for one in map(self._candidate, losses) if one.queues]

    def _with_live_states(self, record: Record) -> tuple[Record, list[QueueState]]:
        exported, now = self._matching(record), list[QueueState]()
        with Masters(self._link) as masters:
            for one in exported:
                queue = destination(self._link, one.name)
                with queues.selected(master := masters.link_of(queue), queue.db):
                    states = live.states(master, [queue]).values()
                now += (replace(state, db=one.db) for state in states)
        return replace(record, queues=tuple(exported)), now

    def _candidate(self, loss: Loss) -> Candidate:
        hit = set(loss.queues)
        # A damaged record is reported if it is chosen.
        for record in storage.newest_first(self._store, [loss.export_ms]):
            places = {(one.db, one.master) for one in record.queues if one.name in loss.queues}
            for one in record.queues if loss.is_major else ():
                # A flush does not show in a queue without jobs, or in a refilled one of Bull.
                if (one.db, one.master) in places and not (one.jobs and one.progress.last_event):
                    hit.add(one.name)
            hit &= {one.name for one in self._matching(record)}
        found = frozenset(hit)
        return Candidate(loss.export_ms, is_deletion=True, queues=found, is_major=loss.is_major)

    def _drains(self, since_ms: int) -> list[Candidate]:
        """Return the exports that bring back jobs, the newest first, as far as the events reach.

        Counts would not do: producers refill a drained queue.
        """
        size, blind = 0, set[Queue]()
        times = [one for one in reversed(self.listing.times) if one >= since_ms]
        with temporary_folder("search") as folder, spill(SeenJobs.SCHEMA) as database:
            for time_ms in islice(times, SEARCHED_EXPORTS):
                record, path = storage.read_record(self._store, time_ms), folder / "lost.jsonl"
                chosen = [one for one in self._matching(record) if one.name not in blind]
                if size > SEARCHED_BYTES or not chosen:
                    break
                part = Part(record, chosen)
                found = exports.find(self._store, [part], self._link, path, self._options)
                pairs = zip(chosen, found, strict=True)
                self._cleared = {one.name for one, outcome in pairs if outcome.has_all_events}
                blind |= {one.name for one in chosen} - self._cleared
                if not self._cleared:
                    break
                self._compared.append(_new_jobs(time_ms, path, self._cleared, SeenJobs(database)))
                path.unlink()
                size += record.size
        return [one for one in self._compared if one.queues]

    def _matching(self, record: Record) -> list[QueueState]:
        return matching(record, self._link, self._names)


def _new_jobs(time_ms: int, path: Path, names: Collection[Queue], seen: SeenJobs) -> Candidate:
    """Count the jobs of a file that were in no file before."""
    has_finished, hit = Counter[bool](), set[Queue]()
    for _offset, job in restore_file.lines(path):
        if isinstance(job, JobLine) and restore_file.queue_of(job) in names and seen.add(job):
            has_ended = job.state in (*FINISHED, ORPHANED)
            has_finished[has_ended and job.fields.get("failedReason") != INTERRUPTED] += 1
            hit.add(restore_file.queue_of(job))
    return Candidate(time_ms, has_finished[False], has_finished[True], queues=frozenset(hit))


def _searched(compared: Sequence[Candidate], listing: Listing) -> str:
    if not compared:
        return "the queue's events do not reach back to an export, so deleted jobs look like done"
    since = shown_time(compared[-1].time_ms)
    rest = "; earlier ones were not compared" if len(compared) < len(listing.times) else ""
    return f"no job of the {len(compared)} exports since {since} is gone without having run{rest}"


def matching(record: Record, link: Link, names: Sequence[Queue]) -> list[QueueState]:
    """Return the exported queues of these names, or all; of several, the target's database's."""
    groups: list[Sequence[QueueState]] = [
        [one for one in record.queues if one.name.base == name.base] for name in names
    ]
    found: list[QueueState] = []
    for same in groups or [record.queues]:
        own = [one for one in same if one.db == link.db]
        found += own if own and (link.is_of_db or link.db) else same
    return found


def require_listing(store: Store) -> Listing:
    """Return the objects of a store that has an export; else raise `archive.moment`."""
    listing = storage.listing(store)
    if not listing.times:
        raise _not_held(store, "no export is stored yet", "none has been completed")
    return listing


def stored_queues(store: Store) -> Iterator[set[Queue]]:
    """Yield the queues of each export, the newest first; also those that it records as lost."""
    listing = storage.openable(store, require_listing(store))
    for record in storage.newest_first(store, listing.times):
        losses = (loss for loss in record.losses if listing.has(loss.export_ms, RECORD))
        yield {one.name for one in record.queues} | {one for loss in losses for one in loss.queues}


def _several_fit(found: Sequence[Candidate]) -> ArchiveError:
    newest_first = sorted(found, key=lambda one: -one.time_ms)
    points = [*dict.fromkeys(shown_time(one.time_ms) for one in newest_first)]
    options = "".join(f"\n--to {point} --only" for point in points[:SHOWN])
    return ArchiveError(
        "archive.moment",
        "several accidents fit, so nothing was restored",
        why=f"the exports before them: {units.listed([*map(str, newest_first)], SHOWN)}",
        do=f"run the command again with one of these, in place of any other --to:{options}",
    )


def _not_held(store: Store, what: str, why: str) -> ArchiveError:
    listing = PLAIN.sturdis("archive", "list", str(store))
    do = f"name a time with --to; `{listing}` shows the exports"
    return ArchiveError("archive.moment", what, why=why, do=do)
