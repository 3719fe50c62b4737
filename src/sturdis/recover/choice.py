"""Chooses the accidents in a store of exports that a restore undoes.

An accident is a deletion of jobs, such as a flush or a drain. The journal logs job changes between
two exports. "Earlier releases" are those of Sturdis, which did not store accidents.
"""

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, islice, pairwise

from msgspec import Struct
from msgspec.structs import replace

from sturdis import former, units
from sturdis.address import Sentinels
from sturdis.archive.layout import shown_time
from sturdis.archive.pairing import Pairing
from sturdis.archive.stores.store import Store
from sturdis.bullmq.queues import Queue, unfinished
from sturdis.commands import PLAIN
from sturdis.errors import ArchiveError, UsageError
from sturdis.exports import live, retention, storage
from sturdis.exports.journal import segments
from sturdis.exports.ledger import accidents
from sturdis.exports.ledger.filing import Findings, Later
from sturdis.exports.records import ACCEPTED, Listing, Loss, QueueState, Record, acceptance
from sturdis.recover.exports import Part
from sturdis.recover.outcomes import OtherAccident
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters
from sturdis.restore import plan

DRAINING = ("drain", "clean")
"""Accidents that leave the queue's counters and events intact, unlike a flush."""

SEARCHED_EXPORTS, SEARCHED_BYTES = 120, 64 << 20
"""Limits of the search for unrecorded accidents when the user gives no time."""

SHOWN = 5
"""The most accidents that an error lists."""

_DELETION = "deletion"
"""The kind for losses recorded by an earlier release, which did not identify the cause."""

_FITTING = {
    "flush": (("flush", "restart", _DELETION), ("obliterate",)),
    "obliterate": (("obliterate", _DELETION), ("flush", "restart")),
    "drain": (("drain",), ("eviction", "")),
    "clean": (("clean",), ("",)),
    "del": (("del", "eviction"), ("drain", "obliterate", _DELETION, "")),
}
"""For each `before:KIND`, the matching accident kinds, then those it may be recorded as."""


class Candidate(Struct, frozen=True):
    """An accident that has hit some of the chosen queues."""

    time_ms: int
    """The time that identifies the accident, like `Loss.export_ms`."""
    unfinished: int = 0
    finished: int = 0
    """How many unfinished and finished jobs it took from those queues."""
    is_deletion: bool = False
    """Whether it is recorded as a loss."""
    is_major: bool = False
    is_open: bool = False
    """Whether that loss is neither undone nor accepted."""
    is_accepted: bool = False
    kind: str = ""
    base_ms: int = 0
    noticed_ms: int = 0
    part: Part | None = None

    @property
    def is_certain(self) -> bool:
        """Whether its jobs are known not to have run, nor to have been removed one by one."""
        return self.kind not in ("", "remove")

    @property
    def what(self) -> str:
        """The accident's kind and number of jobs, for messages."""
        jobs = units.counted(self.unfinished + self.finished, "job")
        return f"{self.kind or 'unexplained'}: brings back {jobs}"

    def __str__(self) -> str:
        return f"{shown_time(self.time_ms)} ({self.what})"


class Choice(Struct, frozen=True):
    """The files to restore from, newest first, and the accidents that are not undone."""

    parts: Sequence[Part]
    others: Sequence[OtherAccident] = ()
    since_ms: int | None = None
    """The time that the user has named."""


class Chooser:
    """Finds the accidents of some queues in a store of exports; no names mean all queues.

    Every method raises `ArchiveError`: `archive.moment`, `archive.damaged`, `archive.store`;
    and `UsageError` if several databases would be merged.

    Args:
        store: The exports.
        link: The server that is restored into.
        names: The queues.
        scratch: Gets the accidents that the store has not recorded.
        sentinels: Those through which the server was reached.
    """

    def __init__(
        self,
        store: Store,
        link: Link,
        names: Sequence[Queue],
        scratch: Store,
        sentinels: Sentinels | None = None,
    ) -> None:
        self._store, self._link, self._names, self._scratch = store, link, names, scratch
        self._sentinels = sentinels
        self.listing = storage.openable(store, require_listing(store))
        self._unsearched_ms = 0
        """The time before which exports of earlier releases were not compared."""

    def choose(self, wanted: plan.Wanted, *, only: bool = False) -> Choice:
        """Choose all accidents after a time, or the one that `latest` or `before:` means."""
        if isinstance(wanted, plan.AtOffset) and not wanted.history:
            wanted = plan.number_as_point(wanted.offset, is_held=False, times_ms=range(0))
        if isinstance(wanted, plan.AtOffset | plan.UpTo):
            why = "they are not taken by replication"
            raise _not_in_store(self._store, "exports have no positions", why)
        if isinstance(wanted, plan.AtTime):
            return replace(self._after(wanted.time_ms, only=only), since_ms=wanted.time_ms)
        kind = wanted.kind if isinstance(wanted, plan.BeforeAccident) else "flush"
        return self._single("" if isinstance(wanted, plan.Latest) else kind)

    def last_before(self, time_ms: int) -> int | None:
        """Return the start time of the last export complete at `time_ms`; None if none was."""
        for begun in reversed([begun for begun in self.listing.times if begun <= time_ms]):
            # An export that was still running may lack the deleted jobs. Use it only if it is
            # named.
            for record in storage.newest_first(self._store, [begun]):
                if begun == time_ms or begun + record.took_ms <= time_ms:
                    return begun
        return None

    def _after(self, time_ms: int, *, only: bool) -> Choice:
        base_ms = self.last_before(time_ms)
        candidates = self._candidates(base_ms or 0)
        named = [
            accident
            for accident in candidates
            if accident.time_ms == time_ms and accident.is_deletion
        ]
        is_point = bool(named) or time_ms in self.listing.times
        later = [
            candidate
            for candidate in candidates
            if (candidate.time_ms >= time_ms if is_point else candidate.noticed_ms > time_ms)
        ]
        if base_ms is None and not later:
            why = f"the oldest began at {shown_time(self.listing.times[0])}"
            raise _not_in_store(
                self._store, f"no export was complete at {shown_time(time_ms)}", why
            )
        later = [
            accident for accident in later if not accident.is_accepted or accident in named
        ] or later
        certain = [accident for accident in later if accident.is_certain]
        if not named and not certain and self._names:
            named = [accident for accident in later if not accident.kind][:1]
        if not (only and (named or certain)):
            return _choice(later, named)
        first = (named or certain)[0]
        doubtful = [
            accident
            for accident in later
            if not accident.is_certain and accident.base_ms <= first.base_ms
        ]
        not_undone = [
            accident for accident in self._candidates(None, is_searching=False) if accident.is_open
        ]
        not_undone += [
            accident for accident in certain if accident.is_open or accident.kind == "clean"
        ]
        by_time = {
            accident.time_ms: accident
            for accident in not_undone
            if accident.time_ms != first.time_ms
        }
        remaining = [by_time[time_ms] for time_ms in sorted(by_time)]
        return _choice(
            [first, *(accident for accident in doubtful if accident is not first)], named, remaining
        )

    def _single(self, kind: str) -> Choice:
        candidates = self._candidates(None, is_searching=kind in (*DRAINING, "del"))
        fitting = _fitting(candidates, kind)
        if not any(accident.is_open for accident in fitting) and kind not in (*DRAINING, "del"):
            candidates = self._candidates(None)
            fitting = _fitting(candidates, kind)
        if not fitting:
            what = f"no {kind or 'accident'} was found, so nothing was restored"
            raise _not_in_store(self._store, what, self._searched())
        unsettled = [
            accident for accident in fitting if accident.is_open or accident.kind == "clean"
        ]
        if kind == "flush" or not (kind or self._names):
            chosen = fitting[-1]  # even if it is undone: the same command must not undo another
        elif len(unsettled) > 1:
            raise _several_fit(unsettled)
        else:
            chosen = (unsettled or fitting)[-1]
        doubtful = [
            accident
            for accident in candidates
            if not accident.is_certain
            and accident.base_ms == chosen.base_ms
            and accident is not chosen
        ]
        remaining = [
            accident
            for accident in candidates
            if accident.is_open and accident.is_certain and accident is not chosen
        ]
        return _choice([chosen, *doubtful], [chosen] if self._names or kind else [], remaining)

    def _searched(self) -> str:
        since = shown_time(self._unsearched_ms or self.listing.times[0])
        caveat = "; earlier exports were not searched" if self._unsearched_ms else ""
        return f"the exports and events since {since} show none that fits{caveat}"

    @cached_property
    def _newest(self) -> Record:
        newest = next(storage.newest_first(self._store, self.listing.times), None)
        return newest or storage.read_record(self._store, self.listing.times[-1])

    @property
    def is_journaled(self) -> bool:
        """Whether a journal follows the newest export."""
        return self._newest.is_journaled

    @cached_property
    def _pairing(self) -> Pairing:
        newest_and_journal = islice(stored_queues(self._store), 2)
        stored = [*filter(self._is_chosen, chain.from_iterable(newest_and_journal))]
        with Masters(self._link) as masters:
            pairing = live.pair_with(masters, self._sentinels, self._newest, stored).pairing
        if pairing.is_ambiguous:
            raise UsageError(
                "usage",
                f"the store has several databases, and the target names database {pairing.into_db}",
                why="none of them has that number, and their queues would be mixed",
                do="leave the database out of the target, or name a stored one",
            )
        return pairing

    def _is_chosen(self, queue: Queue) -> bool:
        return not self._names or any(queue.base == name.base for name in self._names)

    def _matching(self, record: Record) -> list[QueueState]:
        """Return the chosen queues of a record, in the databases that are restored."""
        chosen = (state for state in record.queues if self._is_chosen(state.name))
        return [state for state in chosen if self._pairing.restores(state.db)]

    @cached_property
    def _recent(self) -> Findings:
        """The accidents since the newest export."""
        with Masters(self._link) as masters:
            server = live.Paired(masters, self._pairing)
            return accidents.until_now(self._store, self._newest, server, into=self._scratch)

    def _candidates(self, since_ms: int | None, *, is_searching: bool = True) -> list[Candidate]:
        """Return the accidents since `since_ms`, or the recent ones if None, oldest first."""
        newest = self._newest
        settled = self._recent.settle(newest.losses, newest.losses)
        losses = {loss.export_ms: loss for loss in settled if self.listing.holds(loss)}
        stored = [time_ms for time_ms in self.listing.accidents if time_ms < newest.time_ms]
        if since_ms is None:
            stored = sorted({*stored[-SEARCHED_EXPORTS:], *losses.keys() & {*stored}})
        candidates = []
        for time_ms in (time_ms for time_ms in stored if time_ms >= (since_ms or 0)):
            record = storage.read_record(self._store, time_ms, of_accident=True)
            candidates.append(self._of_accident(record, losses.get(time_ms), None))
        earlier = (loss for loss in losses.values() if not loss.noticed_ms)
        candidates += (
            self._of_earlier_release(loss) for loss in earlier if loss.export_ms >= (since_ms or 0)
        )
        if is_searching:
            candidates += self._between_earlier_exports(since_ms, {*losses, *stored})
        hit = [
            accident
            for accident in (*candidates, *self._of_findings(self._recent))
            if accident.part and accident.part.queues
        ]
        return sorted(hit, key=lambda candidate: candidate.time_ms)

    def _of_findings(self, findings: Findings) -> list[Candidate]:
        losses = {loss.export_ms: loss for loss in findings.losses}
        return [
            self._of_accident(record, losses.get(record.time_ms), self._scratch)
            for record in findings.accidents
        ]

    def _of_accident(self, record: Record, loss: Loss | None, store: Store | None) -> Candidate:
        assert record.accident is not None  # noqa: S101
        part = Part(record, self._matching(record), store=store)
        accident = record.accident
        return self._candidate(part, loss, accident.kind, accident.base_ms, accident.noticed_ms)

    def _of_earlier_release(self, loss: Loss) -> Candidate:
        """Build a candidate from an earlier release's loss, which kept the preceding export."""
        record, hit = storage.read_record(self._store, loss.export_ms), set(loss.queues)
        places = {(state.db, state.master) for state in record.queues if state.name in hit}
        for state in record.queues if loss.is_major else ():
            # That release could not detect a flush in an empty queue, or in a refilled Bull queue.
            if (state.db, state.master) in places and not (
                state.jobs and state.progress.last_event
            ):
                hit.add(state.name)
        later = [time_ms for time_ms in self.listing.times if time_ms > loss.export_ms][:1]
        following = next(storage.newest_first(self._store, later), None)
        states = [state for state in self._matching(record) if state.name in hit]
        part = Part(record, states, following)
        return self._candidate(part, loss, _DELETION, loss.export_ms, max(later, default=0))

    def _candidate(
        self, part: Part, loss: Loss | None, kind: str, base_ms: int, noticed_ms: int
    ) -> Candidate:
        time_ms, names = part.record.time_ms, {state.name for state in part.queues}
        accepted = {name for name in names if self.listing.has(time_ms, acceptance(name))}
        is_accepted = self.listing.has(time_ms, ACCEPTED) or accepted == names
        if not is_accepted:
            part = replace(
                part, queues=[state for state in part.queues if state.name not in accepted]
            )
        is_loss = loss is not None and not names.isdisjoint(loss.queues)
        missing = retention.missing(loss, self.listing) if loss and not is_accepted else ()
        open_jobs = sum(unfinished(state.counts) for state in part.queues)
        return Candidate(
            time_ms, open_jobs, sum(state.jobs for state in part.queues) - open_jobs,
            is_deletion=is_loss, is_major=bool(loss and is_loss and loss.is_major),
            is_open=not names.isdisjoint(missing), is_accepted=is_accepted, kind=kind,
            base_ms=base_ms, noticed_ms=noticed_ms,
            part=replace(part, undone=frozenset(loss.back if loss and not part.store else ())),
        )  # fmt: skip

    def _between_earlier_exports(self, since_ms: int | None, known: set[int]) -> list[Candidate]:
        """Find accidents by comparing exports of earlier releases, which stored none."""
        until_ms = self._newest.compared_since_ms or self._newest.time_ms
        times = [
            time_ms for time_ms in self.listing.times if (since_ms or 0) <= time_ms <= until_ms
        ]
        candidates, size, compared = list[Candidate](), 0, 0
        with Masters(self._link) as masters:
            server, db = live.Paired(masters, self._pairing), self._pairing.from_db
            for after, before in pairwise(storage.newest_first(self._store, times)):
                states = {state.name: state for state in after.queues}
                end_ms = after.time_ms + after.took_ms
                later = Later(after.time_ms, end_ms, states, after.counters, before.time_ms, db)
                chosen = self._matching(before)
                if before.time_ms in known or all(
                    accidents.is_unchanged(state, later) for state in chosen
                ):
                    continue
                if since_ms is None and (compared >= SEARCHED_EXPORTS or size > SEARCHED_BYTES):
                    self._unsearched_ms = after.time_ms
                    break
                size, compared = size + before.size, compared + 1
                lines = (line for line, _content in storage.lines(self._store, after))
                try:
                    findings = accidents.until_export(
                        self._store, before, later, lines, server, into=self._scratch
                    )
                except ArchiveError as error:
                    if error.code != "archive.damaged":
                        raise
                    self._unsearched_ms = self._unsearched_ms or after.time_ms
                else:
                    candidates += self._of_findings(findings)
        return candidates


def _fitting(candidates: Sequence[Candidate], kind: str) -> list[Candidate]:
    """Return the accidents that best match a `before:` kind; with no kind, the worst ones."""
    unaccepted = [candidate for candidate in candidates if not candidate.is_accepted]
    for pool in (unaccepted, candidates):
        if kind:
            groups = [
                [accident for accident in pool if accident.kind in kinds]
                for kinds in _FITTING[kind]
            ]
            groups = [[accident for accident in groups[0] if accident.is_deletion], *groups]
        else:
            groups = [
                [accident for accident in pool if accident.is_major or accident.kind == _DELETION],
                [accident for accident in pool if accident.is_deletion],
                [
                    accident
                    for accident in pool
                    if accident.unfinished and accident.kind != "remove"
                ],
                [*pool],
            ]
        if best := next(filter(None, groups), None):
            return best
    return []


def _choice(
    chosen: Sequence[Candidate], named: Sequence[Candidate], others: Sequence[Candidate] = ()
) -> Choice:
    named_times = {candidate.time_ms for candidate in named}
    parts = [
        replace(candidate.part, is_named=candidate.time_ms in named_times)
        for candidate in sorted(chosen, key=lambda candidate: -candidate.time_ms)
        if candidate.part
    ]
    not_undone = [
        OtherAccident(accident.noticed_ms, accident.what, shown_time(accident.time_ms))
        for accident in others
    ]
    return Choice(parts, not_undone)


def require_listing(store: Store) -> Listing:
    """List the store, and raise `archive.moment` if it has no export."""
    listing = storage.listing(store)
    if not listing.times:
        raise _not_in_store(store, "no export is stored yet", "none has been completed")
    return listing


def stored_queues(store: Store) -> Iterator[set[Queue]]:
    """Yield the queue names in each export and its losses, newest first, and in the journal."""
    listing = storage.openable(store, require_listing(store))
    for number, record in enumerate(storage.newest_first(store, listing.times)):
        names = {state.name for state in record.queues}
        for loss in filter(listing.holds, record.losses):
            names.update(loss.queues)
        yield names
        if number == 0:
            journal = segments.read(store, segments.since(listing.sizes, record.time_ms))
            yield {block.name for segment in journal for block in segment.blocks}


def _several_fit(candidates: Sequence[Candidate]) -> ArchiveError:
    newest_first = sorted(candidates, key=lambda accident: -accident.time_ms)
    points = [*dict.fromkeys(shown_time(accident.time_ms) for accident in newest_first)]
    options = "".join(f"\n--to {point} --only" for point in points[:SHOWN])
    return ArchiveError(
        "archive.moment",
        "several accidents fit, so nothing was restored",
        why=f"they are: {units.listed([*map(str, newest_first)], SHOWN)}",
        do=f"run the command again with one of these, in place of any other --to:{options}",
    )


def _not_in_store(store: Store, what: str, why: str) -> ArchiveError:
    listing = PLAIN.sturdis("archive", "list", str(store))
    do = f"name a time with --to; `{listing}` shows the exports"
    return ArchiveError("archive.moment", what, why=why, do=do)


former.forward(__name__)
