"""`restore --queue` from exports: writes the jobs that may return into an export file.

An export does not know what happened after it. The live server does, in part: it has some of the
jobs, and its events stream says which have run; docs/backup.md#exports.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.archive.store import Store
from sturdis.bullmq import layout
from sturdis.bullmq.queues import FINISHED, Pause, Queue
from sturdis.exports import events, fates, storage
from sturdis.exports.events import Events
from sturdis.exports.records import QueueState, Record
from sturdis.jobs import pausing, releases, restore_file
from sturdis.jobs.export_format import (
    LISTED,
    End,
    Header,
    JobLine,
    QueueLine,
    QueuePart,
    SchedulerLine,
    Source,
    encode,
    to_bytes,
    to_text,
)
from sturdis.jobs.restore.conflicts import Conflict
from sturdis.jobs.restore.destination import BATCH, Destination, Entry, batches
from sturdis.jobs.restore_file import queue_of
from sturdis.jobs.spill import spill
from sturdis.queues import log
from sturdis.redis import queues
from sturdis.redis.client import Link, ask
from sturdis.redis.masters import Masters
from sturdis.restore.lost_jobs import Policy

SCHEMA = "CREATE TABLE verdicts (at INTEGER PRIMARY KEY, verdict TEXT);"
"""What a restore would do with the job at an offset of the file, unless it would put it back."""

EXAMPLES = 8

PAUSE_REASON = "restored from an export; some jobs may have run already"

PAUSE_WITH_LIST = 5
"""For an unknown release. BullMQ 6 resumes jobs from the list `paused` too, while earlier ones
would overwrite jobs in `wait`."""


class Options(Struct, frozen=True):
    """The user's choices."""

    policy: Policy = Policy()
    pause: bool | None = None
    """None: only queues with jobs that may have run."""
    release: int = 0
    """Of BullMQ; 0: as the queue says, or the export."""
    again: bool = False
    """Also restore jobs that were restored before, where the events cannot tell if they ran."""


class Outcome(Struct):
    """What is known about the exported jobs of one queue."""

    queue: Queue
    """On the live server."""
    pause_as: int = 0
    """The release of BullMQ in whose way it is to be paused; 0: it is not to be paused."""
    jobs: Counter[str] = field(default_factory=Counter)
    """By `fates.Fate`, `present`, or `restored_before`."""
    has_repeats: bool = False
    """Whether jobs return that were restored before."""
    examples: dict[str, list[str]] = field(default_factory=dict)
    """The first ids of each fate."""
    removed_schedulers: list[str] = field(default_factory=list)
    was_deleted: bool = False
    has_all_events: bool = False


def destination(link: Link, queue: Queue) -> Queue:
    """Return where an exported queue goes: into its database, or the one that the target names."""
    return Queue(queue.prefix, queue.name) if link.is_of_db or link.db else queue


def recover(
    store: Store,
    record: Record,
    chosen: Sequence[QueueState],
    link: Link,
    path: Path,
    *,
    options: Options,
) -> list[Outcome]:
    """Write the jobs of some queues that the server lacks and has not seen run; it only reads.

    Raises:
        ArchiveError: `archive.damaged`; `archive.store`.
        OutputError: `output.file`.
        UsageError: `usage`: the release of BullMQ matters, and is not known.
        RefusedError: The user may not read the queues.
    """
    source = path.with_name(f"{path.name}.stored")
    storage.write_file(source, storage.read(store, record))
    with Masters(link) as masters, spill(SCHEMA + events.SCHEMA) as database:
        recovery = _Recovery(masters, database, chosen, options)
        # In this order: a job that is gone first cannot run after its events were read.
        recovery.compare(source)
        recovery.read_events()
        recovery.compare_schedulers()
        storage.write_file(path, recovery.content(source))
    source.unlink()
    return [*recovery.outcomes.values()]


class _Recovery:
    def __init__(
        self,
        masters: Masters,
        database: sqlite3.Connection,
        chosen: Sequence[QueueState],
        options: Options,
    ) -> None:
        self._masters, self._database = masters, database
        self._options, self._policy = options, options.policy
        self._chosen = {one.name: one for one in chosen}
        self.outcomes = {name: Outcome(destination(masters.entry, name)) for name in self._chosen}
        self._events: dict[Queue, Events] = {}
        self._schedulers: dict[tuple[Queue, str], SchedulerLine] = {}
        self._next_jobs: dict[tuple[Queue, str], bool] = {}
        """Whether the next job of a scheduler is needed to make it fire again."""
        self._ahead: dict[Queue, str] = {}
        self._by_priority: set[Queue] = set()
        """Queues whose waiting jobs have priorities, as in BullMQ 3."""
        self._file = ""

    def compare(self, source: Path) -> None:
        """Note which jobs the server has, or has got back before."""
        for name, lines in groupby(self._lines(source), lambda pair: queue_of(pair[1])):
            queue, offsets = self.outcomes[name].queue, list[int]()
            target = Destination(self._masters.link_of(queue), queue, 0, again=False)
            for some in batches(self._entries(name, lines, offsets), 2 * BATCH):
                pairs = zip(offsets, target.check(some), strict=True)
                rows = [pair for pair in pairs if pair[1] not in ("back", "staged")]
                self._database.executemany("INSERT INTO verdicts VALUES (?, ?)", rows)
                offsets.clear()

    def _entries(
        self, name: Queue, lines: Iterator[tuple[int, QueuePart]], offsets: list[int]
    ) -> Iterator[Entry]:
        for offset, line in lines:
            self._file = line.file
            if isinstance(line, JobLine):
                if line.state in LISTED and restore_file.priority_of(line):
                    self._by_priority.add(name)
                offsets.append(offset)
                yield Entry(line, line.id)
            elif isinstance(line, SchedulerLine):
                self._schedulers[name, line.id] = line

    def read_events(self) -> None:
        for number, (name, outcome) in enumerate(self.outcomes.items()):
            queue, exported = outcome.queue, self._chosen[name]
            with queues.selected(link := self._masters.link_of(queue), queue.db):
                found = self._events[name] = Events(link, queue, exported, self._database, number)
            outcome.was_deleted = found.was_deleted
            outcome.has_all_events = found.evidence.is_complete

    def compare_schedulers(self) -> None:
        """Keep the schedulers that an accident took, and the next jobs that they need."""
        for (name, scheduler), line in [*self._schedulers.items()]:
            outcome, member, due = self.outcomes[name], to_bytes(scheduler), int(float(line.next))
            with queues.selected(link := self._masters.link_of(outcome.queue), outcome.queue.db):
                (score,) = ask(link, [("ZSCORE", outcome.queue.key("repeat"), member)])
            if isinstance(score, bytes):
                is_needed = float(score) == due
            else:
                is_needed = self._policy.removed or not outcome.has_all_events
                outcome.removed_schedulers += [] if is_needed else [scheduler]
            if isinstance(score, bytes) or not is_needed:
                del self._schedulers[name, scheduler]
            for job in layout.next_job_ids(member, due):
                self._next_jobs[name, to_text(job)] = is_needed

    def content(self, source: Path) -> Iterator[bytes]:
        """Yield the new file. It keeps the export's name, by which a server knows its jobs."""
        yield encode(Header(file=self._file, source=Source(), started=""))
        count = 0
        for offset, line in self._lines(source):
            kept = self._job(offset, line) if isinstance(line, JobLine) else line
            if isinstance(line, SchedulerLine):
                kept = self._schedulers.get((queue_of(line), line.id))
            elif isinstance(line, QueueLine):  # it follows the queue's jobs
                kept = replace(line, major=self._plan_pause(line) or line.major)
            if kept is not None:
                count += 1
                yield encode(kept)
        yield encode(End(file=self._file, lines=count))

    def _plan_pause(self, line: QueueLine) -> int:
        name, pause = queue_of(line), self._options.pause
        outcome = self.outcomes[name]
        if not (outcome.jobs["unknown"] if pause is None else pause):
            return 0
        queue = outcome.queue
        with queues.selected(link := self._masters.link_of(queue), queue.db):
            found = queues.look(link, [queue])
            live = releases.release_for_pausing(link, queue) if found and found[0].major else 0
        known = self._options.release or live or line.major
        if not known and name in self._by_priority:
            raise releases.unknown_release(queue, "each keeps the order of priorities elsewhere")
        outcome.pause_as = known or PAUSE_WITH_LIST
        return outcome.pause_as

    def _job(self, offset: int, job: JobLine) -> JobLine | None:
        name, query = queue_of(job), "SELECT verdict FROM verdicts WHERE at = ?"
        (verdict,) = self._database.execute(query, (offset,)).fetchone() or ("back",)
        fate: str = verdict
        if verdict == "before":
            fate, job = self._decide_again(name, job)
            self.outcomes[name].has_repeats |= fate in fates.RESTORED
        elif verdict != "present":
            fate, job = self._decide(name, job)
        is_listed = job.state in LISTED and (fate in fates.RESTORED or fate == "present")
        if is_listed:  # the job that was ahead of it may be left out
            job, self._ahead[name] = replace(job, place=self._ahead.get(name, "")), job.id
        # Without new ids a conflict stays in the file only for the plan, which lists it.
        if not (verdict == "conflict" and fate in fates.RESTORED and not self._policy.new_ids):
            self.outcomes[name].jobs[fate] += 1
            if len(ids := self.outcomes[name].examples.setdefault(fate, [])) < EXAMPLES:
                ids.append(job.id)
        return job if fate in fates.RESTORED else None

    def _decide_again(self, name: Queue, job: JobLine) -> tuple[str, JobLine]:
        """Decide about a job that was restored before, and is gone again."""
        found, new_id = self._events[name], Conflict.of(job).new_id
        if found.last(new_id).kind in FINISHED:
            return "ran", job
        fate, decided = self._decide(name, job)
        # Under a reused id the events are another job's, and this one may be there as `new_id`.
        if fate in fates.RESTORED and (not found.covers_restores or found.last(job.id).is_reused):
            if not self._options.again:
                return "restored_before", job
            fate = "unknown" if fate == "lost" else fate
        return fate, decided

    def _decide(self, name: Queue, job: JobLine) -> tuple[fates.Fate, JobLine]:
        found = self._events[name]
        last, is_needed = found.last(job.id), self._next_jobs.get((name, job.id))
        if is_needed is False:
            return "removed" if last.kind == "removed" else "ran", job
        job = fates.with_results(job, dict(self._results(name, job)))
        fate, decided = fates.decide(job, last, found.evidence, self._policy)
        if is_needed and fate not in ("lost", "unknown"):
            return "unknown", job
        if (
            fate in ("lost", "unknown")
            and not self._policy.new_ids
            and self._is_replaced(name, job)
        ):
            return "reused", job
        return fate, decided

    def _is_replaced(self, name: Queue, job: JobLine) -> bool:
        """Return whether a job was added since that this one would have kept out as a duplicate."""
        if job.state in FINISHED or [*job.deduplication[1:2]] != ["-1"]:
            return False
        queue = self.outcomes[name].queue
        with queues.selected(link := self._masters.link_of(queue), queue.db):
            (owner,) = ask(link, [("GET", queue.key(to_bytes(f"de:{job.deduplication[0]}")))])
        return isinstance(owner, bytes) and owner != to_bytes(job.id)

    def _results(self, name: Queue, parent: JobLine) -> Iterator[tuple[str, str]]:
        """Yield the awaited children that have completed since, with their return values."""
        for queue, found in self._events.items():
            base = queue.key("")
            for child in parent.dependencies if queue.db == name.db else ():
                last = found.last(child.removeprefix(base)) if child.startswith(base) else None
                if last and last.kind == "completed":
                    yield child, last.detail

    def _lines(self, source: Path) -> Iterator[tuple[int, QueuePart]]:
        return (pair for pair in restore_file.lines(source) if queue_of(pair[1]) in self._chosen)


def pause(link: Link, outcomes: Sequence[Outcome]) -> None:
    """Pause the queues that need it, even if they are gone; errors as for `pausing.pause`."""
    note = Pause(log.who(), PAUSE_REASON, log.now())
    with Masters(link) as masters:
        for one in (one for one in outcomes if one.pause_as):
            with queues.selected(master := masters.link_of(one.queue), one.queue.db):
                pausing.pause(master, one.queue, one.pause_as, note)
