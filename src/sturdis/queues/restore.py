"""`queues restore`: puts saved jobs and queues back; docs/export.md#restoring."""

from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import BinaryIO, TypeVar

from msgspec import Struct, field

from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.errors import UsageError
from sturdis.jobs import history, releases, restore_file
from sturdis.jobs.export_format import (
    LISTED,
    STAYS_IN_QUEUE,
    WHOLE,
    FixLine,
    JobLine,
    KeyLine,
    QueuePart,
    SchedulerLine,
    to_bytes,
)
from sturdis.jobs.restore import wait_list
from sturdis.jobs.restore.conflicts import Conflict, JobKey, Renames, flow_members, key_of
from sturdis.jobs.restore.destination import BATCH, Destination, Entry, SavedJob, batches
from sturdis.jobs.restore_file import KeptJobs, Saved, queue_of, read
from sturdis.jobs.spill import spill
from sturdis.queues import repair_undo
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters

__all__ = [
    "KeptJobs", "Restored", "Saved", "SavedJob", "destinations", "find_conflicts", "read",
    "restore",
]  # fmt: skip

_T = TypeVar("_T")


class Restored(Struct):
    """How many jobs a file's restore has come across."""

    back: int = 0
    """Put back into their places."""
    in_use: int = 0
    """Left out, since their ids are in use: by themselves, by others, or in their flows."""
    before: int = 0
    """Left out, since they may be done: they were put back before, or never removed."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Those of `in_use` whose ids other jobs have."""
    in_flows: int = 0
    """Those of `in_use` that are in a flow with one of the conflicts."""
    renamed: list[Conflict] = field(default_factory=list)
    """Those of `back` that have a new id."""
    schedulers: int = 0
    not_paused: list[Queue] = field(default_factory=list)
    """Queues that were paused in the export, and have been resumed since."""
    stuck_parents: int = 0
    """Restored parents that wait for a child which is neither in the file nor on the server."""
    undone: int = 0
    """Fixes of `queues repair` that were undone."""


def destinations(link: Link, saved: Saved, source_db: int | None = None) -> dict[Queue, Queue]:
    """Return where the saved queues go: into their databases, or the one that the target names.

    With `source_db`, the queues of all other databases are left out.

    Raises:
        UsageError: `usage`: several databases would be mixed in one, or the file lacks `source_db`.
    """
    chosen = [queue for queue in saved.releases if source_db in (None, queue.db or 0)]
    numbers = ", ".join(map(str, sorted({queue.db or 0 for queue in saved.releases})))
    if source_db is not None and not chosen:
        raise UsageError(
            "usage",
            f"the file has no queue of database {source_db}",
            why=f"its databases are: {numbers}",
            do="name one of those with --source-db",
        )
    if not ((link.is_of_db or link.db) and (saved.databases or source_db is not None)):
        return {queue: queue for queue in chosen}
    if len({queue.db for queue in chosen}) > 1:
        raise UsageError(
            "usage",
            f"the file has queues of several databases, and the target names database {link.db}",
            why=f"those of the databases {numbers} would be mixed",
            do="leave the database out of the target, or choose one with --source-db N",
        )
    return {queue: Queue(queue.prefix, queue.name) for queue in chosen}


def restore(
    link: Link,
    path: Path,
    saved: Saved,
    done: Callable[[int], None],
    *,
    again: bool = False,
    release: int = 0,
    new_ids: bool = False,
    source_db: int | None = None,
    batch: int = BATCH,
) -> Restored:
    """Put the jobs, schedulers and settings of a file back; what the server has stays as it is.

    A waiting job is again behind the one that was ahead of it; if that is done by now, it is next.
    The server remembers which jobs are back that have not run, so that each is put back once.

    Args:
        link: The connection.
        path: The file.
        saved: What `read` returned for it; the caller decides about its damaged lines and gaps.
        done: Called after each batch with the number of jobs that are back.
        again: Put back also what the server remembers, and jobs that were retried or promoted.
        release: The major release of BullMQ; 0: as the queue says, or the file.
        new_ids: Restore jobs whose ids other jobs have under new ids.
        source_db: Restore the queues of this database alone.
        batch: Most jobs in one step.

    Raises:
        UsageError: `usage`: a queue is of an unknown release; as for `destinations`.
        TargetError: `target.not_allowed`: the server refused it.
        FormatError: `format.newer`, of a queue's record of removed jobs; no job was put back.
    """
    with Masters(link) as masters, restore_file.opened(path) as file:
        targets = _targets(masters, saved, source_db, release, again=again)
        run = _Run(_Reader(path, saved, targets, batch), file, done)
        run.write_settings()  # first, so that producers take no id that is about to come back
        run.resolve_conflicts(new_ids=new_ids)
        run.write_all()
        if saved.fixes:
            run.undo_fixes()
        return run.result


def find_conflicts(
    link: Link,
    path: Path,
    saved: Saved,
    *,
    again: bool = False,
    release: int = 0,
    source_db: int | None = None,
) -> list[Conflict]:
    """Return the saved jobs whose ids other jobs have, without a change; else as `restore`."""
    with Masters(link) as masters:
        targets = _targets(masters, saved, source_db, release, again=again)
        return _Reader(path, saved, targets, BATCH).conflicts()


def _targets(
    masters: Masters, saved: Saved, source_db: int | None, release: int, *, again: bool
) -> dict[Queue, Destination]:
    """Return the destinations, once each is known to be usable."""
    found = {}
    for source, queue in destinations(masters.entry, saved, source_db).items():
        link = masters.link_of(queue)
        with queues.selected(link, queue.db):
            history.require_readable(link, queue)
            major = _release(link, queue, source, saved, release)
        found[source] = Destination(link, queue, major, again)
        found[source].wait_list()
    return found


def _release(link: Link, queue: Queue, source: Queue, saved: Saved, asked: int) -> int:
    """Return the release that works on a queue now, or did if the queue is gone or began anew."""
    found = queues.look(link, [queue])
    known = releases.release_of(link, queue) if found and found[0].major else saved.releases[source]
    release = asked or known
    if release > releases.NEWEST:
        raise UsageError(
            "usage",
            f"the jobs of {queue} are of BullMQ {release}, which Sturdis does not restore",
            why=f"it knows the keys of Bull and of BullMQ 3 to {releases.NEWEST}",
            do="upgrade Sturdis, and run the command again",
        )
    if release:
        return release
    if source in saved.in_turn:
        raise releases.unknown_release(
            queue, "each keeps the order of jobs with a priority elsewhere"
        )
    was_paused = source in saved.settings and saved.settings[source].is_paused
    if was_paused and (saved.jobs[source, "paused"] or saved.jobs[source, "waiting"]):
        return 5 if saved.jobs[source, "paused"] else 6  # by where its pause had left the jobs
    if (found and found[0].is_paused) or (was_paused and saved.jobs[source, "active"]):
        why = "some would lose what is put back in a paused queue when it is resumed"
        raise releases.unknown_release(queue, why)
    return 0


class _Reader(Struct, frozen=True):
    """The lines of a file that are to be restored."""

    path: Path
    saved: Saved
    targets: Mapping[Queue, Destination]
    batch: int

    def lines(self) -> Iterator[tuple[int, QueuePart]]:
        kept = self.saved.kept
        for offset, line in restore_file.lines(self.path):
            queue = queue_of(line)
            is_kept = kept and isinstance(line, JobLine) and (queue, to_bytes(line.id)) in kept
            if queue in self.targets and not is_kept:
                yield offset, line

    def jobs(self) -> Iterator[JobLine]:
        return (line for _offset, line in self.lines() if isinstance(line, JobLine))

    def has_stayed(self, job: JobLine) -> bool:
        """Return whether a job never left its queue, so that restoring it could run it twice."""
        return job.reason in STAYS_IN_QUEUE and not self.targets[queue_of(job)].again

    def conflicts(self) -> list[Conflict]:
        found = []
        entries = (Entry(job, job.id) for job in self.jobs() if not self.has_stayed(job))
        for queue, same in groupby(entries, key=lambda entry: queue_of(entry.line)):
            for some in batches(same, 2 * self.batch):
                verdicts = zip(some, self.targets[queue].check(some), strict=True)
                found += [
                    Conflict.of(one.line) for one, verdict in verdicts if verdict == "conflict"
                ]
        return found


class _Run:
    """One restore. Its order lets workers run throughout: nothing arrives before what it needs."""

    def __init__(self, reader: _Reader, file: BinaryIO, done: Callable[[int], None]) -> None:
        self._reader, self._file, self._done = reader, file, done
        self._targets, self._saved = reader.targets, reader.saved
        self._renames = Renames()
        self._left_out: set[JobKey] = set()
        self._superseded: set[tuple[Queue, bytes]] = set()
        """Next jobs of schedulers that the application has registered again: both would run."""
        self._parents = array("q")
        """Offsets of the unfinished jobs that wait for children."""
        self.result = Restored()

    def write_settings(self) -> None:
        saved = self._saved
        for queue, to in self._targets.items():
            counters = saved.last_ids[queue], saved.last_priorities[queue]
            if to.write_settings(*counters, saved.settings.get(queue)):
                self.result.not_paused.append(to.queue)

    def resolve_conflicts(self, *, new_ids: bool) -> None:
        conflicts = {one.key: one for one in self._reader.conflicts()}
        if new_ids:
            self._renames = Renames(conflicts)
        else:
            self.result.conflicts = [*conflicts.values()]
            self._left_out = {*conflicts} | flow_members(conflicts.values(), self._reader.jobs())

    def write_all(self) -> None:
        """Write finished jobs, schedulers, parents, the other jobs, and deduplication keys.

        So a parent finds the results of its children, and is there when a child finishes; and a
        scheduler is there when its job runs.
        """
        self._write(self._finished_jobs())
        if self._saved.schedulers:
            for to, schedulers in self._lines_of(SchedulerLine):
                self._superseded.update((to.queue, job) for job in to.superseded_jobs(schedulers))
                self.result.schedulers += to.write_schedulers(schedulers)
        self._write(map(self._load, reversed(self._parents)))  # an export has children first
        with spill(wait_list.SCHEMA) as database:
            numbers = {queue: number for number, queue in enumerate(self._targets)}
            for queue, waiting in self._write_scored_jobs():
                added = wait_list.record(database, numbers[queue], waiting)
                self.result.in_use += len(waiting) - added
            for queue, to in self._targets.items():
                has_priorities = queue in self._saved.in_turn and to.release in (releases.BULL, 3)
                lists = wait_list.WaitList(database, to, self._load, self._tell, self._reader.batch)
                lists.restore(numbers[queue], may_merge=not has_priorities)
        if WHOLE in self._saved.reasons:
            for to, keys in self._lines_of(KeyLine):
                to.write_keys(
                    [self._renames.apply_to_key(one) for one in keys if self._is_free(one)]
                )
        self.result.stuck_parents = sum(self._is_stuck(self._load(at).line) for at in self._parents)

    def undo_fixes(self) -> None:
        """Undo the fixes of a repair, the last one first."""
        made = (
            offset
            for offset, line in self._reader.lines()
            if isinstance(line, FixLine)
            and (queue_of(line), line.action, line.id) not in self._saved.unmade
        )
        offsets, path = reversed(array("q", made)), self._reader.path
        fixes = (restore_file.line_at(self._file, offset, path, FixLine) for offset in offsets)
        self.result.undone = repair_undo.undo(fixes, self._targets)

    def _finished_jobs(self) -> Iterator[Entry]:
        """Yield the finished jobs; note the parents, and count the jobs that are left out."""
        conflicts = {one.key for one in self.result.conflicts}
        for offset, job in self._reader.lines():
            if not isinstance(job, JobLine):
                continue
            if self._reader.has_stayed(job):
                self.result.before += 1
            elif self._left_out and key_of(job) in self._left_out:
                self.result.in_use += 1
                self.result.in_flows += key_of(job) not in conflicts
            elif job.state in FINISHED:
                yield self._entry(job)
            elif _is_early_parent(job):
                self._parents.append(offset)

    def _write_scored_jobs(self) -> Iterator[tuple[Queue, list[tuple[int, Entry]]]]:
        """Write the remaining jobs that are in no list, and yield those that lists still lack."""
        remaining = (
            (offset, self._entry(job))
            for offset, job in self._reader.lines()
            if isinstance(job, JobLine)
            and not (job.state in FINISHED or _is_early_parent(job) or self._reader.has_stayed(job))
            and not (self._left_out and key_of(job) in self._left_out)
            and not self._skip_superseded(job)
        )
        offsets: list[int] = []

        def noting_offsets(same: Iterable[tuple[int, Entry]]) -> Iterator[Entry]:
            for offset, entry in same:
                offsets.append(offset)
                yield entry

        for queue, same in groupby(remaining, key=lambda pair: queue_of(pair[1].line)):
            for some in batches(noting_offsets(same), self._reader.batch):
                self._write(entry for entry in some if entry.line.state not in LISTED)
                pairs = zip(offsets, some, strict=True)
                listed = [(offset, entry) for offset, entry in pairs if entry.line.state in LISTED]
                offsets.clear()
                if listed:
                    yield queue, self._lacking(queue, listed)

    def _skip_superseded(self, job: JobLine) -> bool:
        """Return whether a scheduler's job is left out, and count it as one that is there."""
        place = self._targets[queue_of(job)].queue, to_bytes(job.id)
        self.result.in_use += place in self._superseded
        return place in self._superseded

    def _lacking(
        self, queue: Queue, listed: Sequence[tuple[int, Entry]]
    ) -> list[tuple[int, Entry]]:
        """Return the jobs that the server lacks; the others may serve them as anchors."""
        lacking = []
        verdicts = self._targets[queue].check([entry for _offset, entry in listed])
        for (offset, entry), verdict in zip(listed, verdicts, strict=True):
            if verdict in ("back", "staged"):
                lacking.append((offset, entry))
            else:
                self._count(entry, verdict)
        return lacking

    def _lines_of(self, kind: type[_T]) -> Iterator[tuple[Destination, list[_T]]]:
        found = ((queue_of(one), one) for _at, one in self._reader.lines() if isinstance(one, kind))
        for queue, same in groupby(found, key=lambda pair: pair[0]):
            while some := [line for _queue, line in islice(same, self._reader.batch)]:
                yield self._targets[queue], [*some]

    def _is_free(self, line: KeyLine) -> bool:
        """Return whether a key does not belong to a job that was left out."""
        queue = queue_of(line)
        return (queue.db, queue.key(line.values[0])) not in self._left_out or line.key[:3] != "de:"

    def _is_stuck(self, parent: JobLine) -> bool:
        to = self._targets[queue_of(parent)]
        awaited = to.queue.key(to_bytes(f"{parent.id}:dependencies"))
        children = iter(map(to_bytes, parent.dependencies))
        with queues.selected(to.link, to.queue.db):
            while some := [*islice(children, 5 * BATCH)]:
                exists = to.link.call_all([("EXISTS", child) for child in some])
                gone = [child for child, found in zip(some, exists, strict=True) if found == 0]
                if gone and 1 in to.link.call_all([("SISMEMBER", awaited, one) for one in gone]):
                    return True
        return False

    def _entry(self, job: JobLine) -> Entry:
        return Entry(self._renames.apply(job), job.id)

    def _load(self, offset: int) -> Entry:
        return self._entry(restore_file.job_at(self._file, offset, self._reader.path))

    def _write(self, entries: Iterable[Entry]) -> None:
        for queue, same in groupby(entries, key=lambda entry: queue_of(entry.line)):
            for some in batches(same, self._reader.batch):
                self._tell(some, self._targets[queue].write("tail", some))

    def _tell(self, entries: Sequence[Entry], verdicts: Sequence[str]) -> None:
        for entry, verdict in zip(entries, verdicts, strict=True):
            self._count(entry, verdict)
        self._done(self.result.back)

    def _count(self, entry: Entry, verdict: str) -> None:
        job, result = entry.line, self.result
        if verdict == "back":
            result.back += 1
            if job.id != entry.saved_id:
                result.renamed.append(Conflict(queue_of(job), entry.saved_id, job.id, job.state))
        elif verdict == "before":
            result.before += 1
        else:
            result.in_use += 1
            if verdict == "conflict":
                result.conflicts.append(Conflict.of(job))


def _is_early_parent(job: JobLine) -> bool:
    """Return whether a job is restored before its children; after `remove` they are there."""
    return bool(job.dependencies) and (job.reason == WHOLE or job.state not in LISTED)
