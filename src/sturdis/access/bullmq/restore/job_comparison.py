"""Compares the jobs in an export file with the server, without modifying it.

The verdicts are kept in a table on disk, from which the plan is counted and the restore is written.
"""

import re
import sqlite3
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress, groupby
from pathlib import Path
from typing import Any, BinaryIO, Literal

from msgspec.structs import replace

from sturdis.access.bullmq import restore_file
from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_REASON,
    LIST_STATES,
    NON_REMOVING_REASONS,
    ORPHANED,
    SORTED_SET_STATES,
    JobLine,
    QueueRecord,
    SchedulerLine,
    is_history,
)
from sturdis.access.bullmq.lists import ListScanner
from sturdis.access.bullmq.restore import evidence, held_ids, stuck
from sturdis.access.bullmq.restore.conflicts import Conflict, JobIdMapper
from sturdis.access.bullmq.restore.destination import (
    CHECK_BATCH_SIZE,
    DestinationQueue,
    RestoreEntry,
)
from sturdis.access.bullmq.restore.pipelines import Batch, run_batches
from sturdis.access.bullmq.restore_file import ExportSummary, get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import execute_pipeline
from sturdis.model.bullmq.failures import INTERRUPTED_MESSAGE
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

Verdict = Literal[
    "back", "staged", "unplaced", "present", "before", "conflict", "duplicate", "kept", "uncertain",
    "removed",
]  # fmt: skip
"""The verdict on a saved job.

- `back`: it is missing, and will be restored.
- `staged`, `unplaced`: its keys exist, and it will be put back into its state.
- `present`: the server has it.
- `before`: it may have run since it was saved.
- `conflict`, `duplicate`: another job has its id, or its deduplication id.
- `kept`: it was saved, but not removed.
- `uncertain`: the file says `kept`, but it is gone for an unknown reason.
- `removed`: the application has removed it since it was saved.
"""

OffsetLines = Iterable[tuple[int, QueueRecord]]
"""Lines of a file with their offsets, as from `restore_file.iter_queue_lines`."""

VerdictHook = Callable[["JobComparison"], None]
"""Changes the verdicts of missing jobs, after the server has been asked about all of them."""

_FAILURE_OPTION_PATTERN = re.compile(r'"(fpof|cpof|idof|rdof)":true')

RESTORABLE_CONDITION = "verdict IN ('back', 'staged', 'unplaced')"

RUNNING = "running"
"""The `state` of an active job that is restored as active."""

_ENTRY_COLUMNS = "offset, state, verdict, is_renamed, is_doubted, details"

_SCHEMA = """
CREATE TABLE jobs (
  offset INTEGER PRIMARY KEY, queue, id, timestamp, state, score, is_parent, is_child, verdict,
  is_doubted, is_renamed, details, place, mark, is_history, list, position
);
CREATE INDEX ids ON jobs (queue, id);
"""
"""Schema of the jobs table. The less obvious columns are:

- `is_doubted`: the file or the server says that the job may never have been removed.
- `details`: the rest of the `unscored` verdict from jobs.lua, or one of `stuck.STUCK_KINDS`.
- `place`, `mark`: `JobLine.place` and `RestoreEntry.mark`, as the job was saved.
- `list`, `position`: the list that holds the job's id, and the index from its head.
"""

_LISTS = ("active", "wait", "paused", "active")
"""The lists to search for job ids, in order.

A stalled job goes from `active` to `wait`, and Bull moves a job to `active` before it changes its
hash. With `active` first and last, a job that is in any list is seen.
"""


@contextmanager
def compare_with_server(
    path: Path,
    saved: ExportSummary,
    targets: Mapping[Queue, DestinationQueue],
    *,
    lines: OffsetLines | None = None,
    with_missing: bool = True,
    review: VerdictHook | None = None,
) -> Iterator["JobComparison"]:
    """Compare a file's jobs with the server.

    `lines` limits the comparison to those lines. Without `with_missing`, the table omits the jobs
    that the server has no trace of, which is faster but only good for reading the verdicts.

    Raises:
        TargetError: `target.not_allowed` if the server rejects a command.
        OutputError: `output.file` if there is not enough disk space for the table.
    """
    with temporary_database(_SCHEMA) as database, restore_file.open_export(path) as file:
        comparison = JobComparison(
            database=database, file=file, path=path, saved=saved, targets=targets
        )
        comparison.populate(lines, review, with_missing=with_missing)
        yield comparison


def iter_verdicts(
    path: Path, targets: Mapping[Queue, DestinationQueue], lines: OffsetLines | None = None
) -> Iterator[tuple[int, Verdict]]:
    """Yield the file offset and verdict of each exported job that is not simply missing.

    Results are yielded in file order, after all jobs have been checked on the server. Raises the
    same errors as `compare_with_server`.
    """
    with compare_with_server(
        path, ExportSummary(), targets, lines=lines, with_missing=False
    ) as comparison:
        yield from comparison.select_rows("offset, verdict", "verdict != 'back' ORDER BY offset")


class JobComparison:
    """A SQLite table of saved jobs and their verdicts, queried with SQL fragments."""

    def __init__(
        self,
        database: sqlite3.Connection,
        file: BinaryIO,
        path: Path,
        saved: ExportSummary,
        targets: Mapping[Queue, DestinationQueue],
    ) -> None:
        self.database = database
        self._file = file
        self.path = path
        self.saved = saved
        self.targets = targets
        self.queues = [*targets]
        """The queues, indexed by their numbers in the table."""
        self._non_job_offsets = array("q")
        """The offsets of the lines that are not jobs."""
        self.renames = JobIdMapper()
        """The ID mapping that `read_entry` applies to parents, children and predecessors."""
        self._results: dict[int, list[str]] = {}
        """Results of completed and removed children, keyed by the parent's file offset."""
        self.next_jobs = NextJobIndex()
        self._held_ids = held_ids.HeldIdFinder()

    def select_rows(self, columns: str, condition: str, *values: object) -> Iterator[Any]:
        """Yield the columns of the jobs that meet a condition."""
        return self.database.execute(f"SELECT {columns} FROM jobs WHERE {condition}", values)  # noqa: S608

    def select_offsets(self, condition: str, *values: object) -> Iterator[int]:
        """Yield the file offsets of the jobs that match `condition`."""
        return (offset for (offset,) in self.select_rows("offset", condition, *values))

    def update(
        self, changes: str, condition: str, rows: Iterable[Sequence[object]] = ((),)
    ) -> None:
        """Change the jobs that meet a condition, once for each row of values."""
        self.database.executemany(f"UPDATE jobs SET {changes} WHERE {condition}", rows)  # noqa: S608

    def read_job(self, offset: int) -> JobLine:
        """Read the unmodified job at a file offset."""
        return restore_file.read_job_at(self._file, offset, self.path)

    def iter_non_job_lines(self) -> Iterator[QueueRecord]:
        """Yield the non-job records for the selected queues."""
        return (
            restore_file.read_line_at(self._file, offset, self.path, QueueRecord)
            for offset in self._non_job_offsets
        )

    def read_entry(self, offset: int) -> RestoreEntry:
        """Read the job at a file offset and prepare it for restoring."""
        (row,) = self.select_rows(_ENTRY_COLUMNS, "offset = ?", offset)
        return self._build_entry(row)

    def read_entries(self, condition: str, *values: object) -> Iterator[tuple[int, RestoreEntry]]:
        """Yield the offset and restore entry of each job that matches a condition."""
        for row in self.select_rows(_ENTRY_COLUMNS, condition, *values):
            yield row[0], self._build_entry(row)

    def _build_entry(self, row: Sequence[Any]) -> RestoreEntry:
        offset, state, verdict, is_renamed, is_doubted, details = row
        saved = self.read_job(offset)
        job = self.renames.apply(saved)
        stamp = ""
        if is_renamed or job is not saved:
            job = replace(job, id=Conflict.from_job(saved).new_id if is_renamed else saved.id)
        if results := self._results.get(offset):
            job = replace(job, processed=[*job.processed, *results])
        if details in stuck.STUCK_KINDS:
            stamp = details
        elif verdict == "unplaced":
            job = _infer_live_state(job, details) or job
            stamp = details.split()[0]
        return RestoreEntry(
            job, saved.id, stamp, has_not_run=bool(is_doubted), is_running=state == RUNNING
        )

    def populate(
        self, lines: OffsetLines | None, review: VerdictHook | None, *, with_missing: bool
    ) -> None:
        """Compare all jobs with the server, and fill the table with their verdicts.

        Lists are read last, so a job that was in a list is either found there or has run by then.
        """
        numbers = {queue: number for number, queue in enumerate(self.queues)}
        jobs = self._iter_jobs(restore_file.iter_queue_lines(self.path) if lines is None else lines)
        self._inspect(jobs, numbers, with_missing=with_missing)
        compared = [number for (number,) in self.select_rows("DISTINCT queue", "1")]
        listed = self._find_queues_with_lists(compared)
        for number in compared:
            destination = self.targets[self.queues[number]]
            are_lists_whole = number not in listed or self._walk_lists(number, destination)
            self._find_orphaned_jobs(number, are_lists_whole=are_lists_whole)
            self._classify_missing_jobs(number, destination)
            if with_missing:
                self._find_reserved_ids(number, destination)
        if review:
            review(self)
        self._find_spent_jobs()
        self._resolve_duplicate_ids()
        self._find_results()

    def keep_jobs_running(self) -> None:
        """Restore the missing active jobs as active, so that their workers can finish them."""
        self.update(f"state = '{RUNNING}'", "state = 'active' AND verdict = 'back'")
        # A scheduler only advances when its next job starts, so that job has to start again.
        next_jobs = [
            (self.queues.index(get_line_queue(line)), job)
            for line in self.iter_non_job_lines()
            if isinstance(line, SchedulerLine)
            for job in self.next_jobs.get_ids(to_bytes(line.id), line.due_ms)
        ]
        self.update("state = 'active'", f"queue = ? AND id = ? AND state = '{RUNNING}'", next_jobs)

    def _find_spent_jobs(self) -> None:
        """Mark scheduled jobs to be rerun if they ran while their scheduler was missing."""
        condition = (
            f"queue = ? AND id = ? AND verdict = 'present' AND state NOT IN {FINISHED_STATES}"
        )
        for line in self.iter_non_job_lines():
            if isinstance(line, SchedulerLine):
                queue = get_line_queue(line)
                number = self.queues.index(queue)
                rows = [
                    (number, job)
                    for job in stuck.find_finished_next_jobs(
                        self.targets[queue], line, self.next_jobs
                    )
                ]
                self.update(f"verdict = 'unplaced', details = '{stuck.SPENT}'", condition, rows)

    def _find_results(self) -> None:
        """Look up the children that completed, and were removed, while their parents were gone."""
        completions = stuck.ChildResultFinder()
        for offset in self.select_offsets(f"is_parent AND {RESTORABLE_CONDITION}"):
            parent = self.read_job(offset)
            queue = get_line_queue(parent)
            children = [
                child for child in parent.dependencies if not self._is_restorable(queue.db, child)
            ]
            if results := completions.find_results(self.targets[queue], parent, children):
                self._results[offset] = results

    def _is_restorable(self, db: int | None, key: str) -> bool:
        """Return whether the job with this key is in the file, and may be restored from it."""
        is_excluded = "verdict IN ('present', 'before', 'kept', 'removed')"
        condition = f"queue = ? AND id = ? AND NOT {is_excluded}"
        return any(
            any(self.select_rows("1", condition, number, to_bytes(key.removeprefix(queue.key("")))))
            for number, queue in enumerate(self.queues)
            if queue.db == db and key.startswith(queue.key(""))
        )

    def _iter_jobs(self, lines: OffsetLines) -> Iterator[tuple[int, JobLine]]:
        for offset, line in lines:
            if get_line_queue(line) not in self.targets:
                continue
            if isinstance(line, JobLine):
                self.next_jobs.add(line.id, line.fields)
                yield offset, line
            else:
                self._non_job_offsets.append(offset)

    def _inspect(
        self,
        jobs: Iterable[tuple[int, JobLine]],
        numbers: Mapping[Queue, int],
        *,
        with_missing: bool,
    ) -> None:
        positions = deque[tuple[int, int]]()

        def iter_entries(
            number: int, group: Iterable[tuple[int, JobLine]]
        ) -> Iterator[RestoreEntry]:
            for offset, job in group:
                positions.append((number, offset))
                yield RestoreEntry(job, job.id)

        groups = (
            (self.targets[queue], iter_entries(numbers[queue], group))
            for queue, group in groupby(jobs, key=lambda pair: get_line_queue(pair[1]))
        )
        for batch, verdicts in run_batches("check", groups, CHECK_BATCH_SIZE):
            checked = _check_renamed_jobs(batch, verdicts)
            taken = [positions.popleft() for _entry in batch.entries]
            rows = [
                self._build_row(*position, entry, reply)
                for (entry, reply), position in zip(checked, taken, strict=True)
                if with_missing or reply != "back"
            ]
            self.database.executemany(f"INSERT INTO jobs VALUES ({'?, ' * 15}NULL, NULL)", rows)  # noqa: S608

    def _find_queues_with_lists(self, numbers: Iterable[int]) -> set[int]:
        """Return the queues in which any list exists. A single command sees all at one moment."""
        listed: set[int] = set()
        targets = ((number, self.targets[self.queues[number]]) for number in numbers)
        for (conn, db), pairs in groupby(targets, key=lambda pair: pair[1].link):
            reads = {number: ("EXISTS", *map(to.queue.key, _LISTS)) for number, to in pairs}
            with keyspace.using_database(conn, db):
                counts = execute_pipeline(conn, reads.values())
            listed.update(compress(reads, counts))
        return listed

    @property
    def is_simply_missing(self) -> bool:
        """Whether all jobs are missing without a trace, and none belongs to a flow.

        Only a new job can then change a verdict in a way that jobs.lua does not handle.
        """
        is_special = "verdict != 'back' OR list NOT NULL OR is_parent OR is_child OR is_doubted"
        return not any(self.select_rows("1", f"{is_special} LIMIT 1"))

    def _build_row(
        self, number: int, offset: int, entry: RestoreEntry, reply: str
    ) -> tuple[object, ...]:
        job = entry.line
        queue = self.queues[number]
        verdict, _space, details = reply.partition(" ")
        if verdict == stuck.CHILDLESS:
            knows_children = job.reason == FULL_EXPORT_REASON and stuck.has_saved_children(job)
            verdict, details = ("unplaced", verdict) if knows_children else ("present", "")
        is_kept = offset < self.saved.kept_at.get((queue, to_bytes(entry.saved_id)), 0)
        is_doubted = is_kept or verdict == "unmarked"
        is_gone = verdict in ("back", "unmarked")
        is_in_no_state = verdict in ("staged", "unscored")
        if is_kept and not is_gone and not is_in_no_state:
            verdict = "kept"
        elif (
            job.reason in NON_REMOVING_REASONS
            and not self.targets[queue].again
            and not is_in_no_state
        ):
            # The saved job never left its queue, so it would run twice.
            verdict = "before"
        score = float(job.place) if job.state in SORTED_SET_STATES else None
        # sqlite3 binds an int several times as fast as a bool.
        return (
            offset,
            number,
            to_bytes(job.id),
            to_bytes(job.fields["timestamp"]),
            job.state,
            score,
            int(_waits_for_saved_children(job)),
            int(_is_awaited(job)),
            verdict,
            int(is_doubted),
            int(job.id != entry.saved_id),
            details,
            to_bytes(job.place),
            entry.mark,
            int(is_history(job)),
        )

    def _walk_lists(self, number: int, destination: DestinationQueue) -> bool:
        """Record which list holds each id, and return whether all lists were read completely."""
        # Until BullMQ 6, pausing renames `wait`, which would hide its jobs from the walk.
        paused = [("EXISTS", destination.queue.key("paused"))]
        with keyspace.using_database(destination.conn, destination.queue.db):
            before = execute_pipeline(destination.conn, paused)
            is_complete = True
            for name in _LISTS:
                walk = ListScanner(destination.conn, destination.queue.key(name))
                ids = enumerate(job for page in walk for job in page)
                rows = ((name, position, number, job) for position, job in ids)
                self.update("list = ?, position = ?", "queue = ? AND id = ?", rows)
                is_complete &= walk.is_complete
            return is_complete and before == execute_pipeline(destination.conn, paused)

    def _find_orphaned_jobs(self, number: int, *, are_lists_whole: bool) -> None:
        unscored = f"queue = {number} AND verdict = 'unscored'"
        if are_lists_whole:
            for offset, details in self.select_rows(
                "offset, details", f"{unscored} AND list IS NULL"
            ):
                if job := _infer_live_state(self.read_job(offset), details):
                    changes = "verdict = 'unplaced', state = ?, is_child = is_child AND ?"
                    # A child that the restore fails has not reported to its parent.
                    is_failed_now = job.state == "failed" and not details.split("/")[1]
                    is_awaited = job.state not in FINISHED_STATES or is_failed_now
                    self.update(changes, "offset = ?", [(job.state, is_awaited, offset)])
        self.update("verdict = CASE WHEN is_doubted THEN 'kept' ELSE 'present' END", unscored)
        # After an interrupted restore, `queues repair` may have put staged jobs into a list.
        self.update("verdict = 'present'", f"queue = {number} AND verdict = 'staged' AND list > ''")

    def _classify_missing_jobs(self, number: int, destination: DestinationQueue) -> None:
        """Classify jobs that are missing but were not recorded as removed."""
        is_missing = "queue = ? AND is_doubted AND verdict IN ('back', 'unmarked')"
        uncertain_rows = [*self.select_rows("offset, verdict, list", is_missing, number)]
        if not uncertain_rows or destination.again:
            return
        detector = evidence.RemovalEvidence(destination)
        for offset, verdict, list_name in uncertain_rows:
            job = self.read_job(offset)
            is_kept = offset < self.saved.kept_at.get((self.queues[number], to_bytes(job.id)), 0)
            # A worker would have taken the id out of the list.
            was_deleted = list_name in ("wait", "paused") or detector.was_deleted(job)
            if was_deleted:
                new_verdict = "back"
            elif not is_kept:
                new_verdict = "before"
            elif was_deleted is None and verdict == "back":
                new_verdict = "uncertain"
            else:
                # It has run, or the server knows the file and would have recorded a removal.
                new_verdict = "kept"
            self.update("verdict = ?", "offset = ?", [(new_verdict, offset)])

    def _find_reserved_ids(self, number: int, destination: DestinationQueue) -> None:
        """Treat an ID that is reserved for another job, which is held back, as a conflict."""
        # With a custom ID, the held job would be a newer version of the same job.
        has_numeric_id = "CAST(id AS TEXT) NOT GLOB '*[^0-9]*'"
        is_missing = f"queue = ? AND verdict = 'back' AND {has_numeric_id}"
        if not any(self.select_rows("1", f"{is_missing} LIMIT 1", number)):
            return
        conflicts = [
            (offset,)
            for job, name in self._held_ids.read_ids(destination).items()
            for offset in self.select_offsets(f"{is_missing} AND id = ?", number, job)
            if name not in map(to_bytes, self.read_job(offset).deduplication[:1])
        ]
        self.update("verdict = 'conflict'", "offset = ?", conflicts)

    def _resolve_duplicate_ids(self) -> None:
        """Deduplicate jobs in concatenated files. Different jobs with one ID are conflicts."""
        if not any(self.select_rows("1", "1 GROUP BY queue, id HAVING count(*) > 1 LIMIT 1")):
            return
        earlier_query = (
            "SELECT 1 FROM jobs AS other WHERE other.queue = jobs.queue AND other.id = jobs.id"
            " AND other.offset < jobs.offset"
        )
        # A job that was kept in one state may have been saved again, and removed from another.
        later_query = f"{earlier_query.replace('<', '>')} AND NOT other.is_doubted"
        self.update("verdict = 'kept'", f"is_doubted AND EXISTS ({later_query})")
        is_candidate = "verdict IN ('back', 'staged', 'unplaced', 'conflict')"
        same_job = f"{earlier_query} AND other.timestamp = jobs.timestamp AND other.{is_candidate}"
        self.update("verdict = 'present'", f"{is_candidate} AND EXISTS ({same_job})")
        other_job = f"{earlier_query} AND other.verdict = 'back'"
        self.update("verdict = 'conflict'", f"verdict = 'back' AND EXISTS ({other_job})")


def _check_renamed_jobs(
    batch: Batch, verdicts: Sequence[str]
) -> Iterable[tuple[RestoreEntry, str]]:
    """Pair jobs with their verdicts. A renamed job is checked again under its new ID."""
    pairs = [*zip(batch.entries, verdicts, strict=True)]
    if "renamed" in verdicts:
        jobs = {
            index: entry.line
            for index, (entry, verdict) in enumerate(pairs)
            if verdict == "renamed"
        }
        entries = [
            RestoreEntry(replace(job, id=Conflict.from_job(job).new_id), job.id)
            for job in jobs.values()
        ]
        replies = batch.to.run_batch("check", entries)
        for index, entry, reply in zip(jobs, entries, replies, strict=True):
            pairs[index] = entry, reply
    return pairs


def _waits_for_saved_children(job: JobLine) -> bool:
    if not job.dependencies or job.state in FINISHED_STATES:
        return False
    # After `remove`, the children of a waiting parent are still on the server.
    return job.reason == FULL_EXPORT_REASON or job.state not in LIST_STATES


def _is_awaited(job: JobLine) -> bool:
    """Return whether a job is a child that its parent must wait for."""
    if "parentKey" not in job.fields:
        return False
    if "finishedOn" not in job.fields:
        return True
    # A parent keeps waiting for a failed child, unless an option of the child says otherwise.
    return job.state == "failed" and not _FAILURE_OPTION_PATTERN.search(
        job.fields.get("parent", "")
    )


def _infer_live_state(job: JobLine, details: str) -> JobLine | None:
    """Infer the state of an orphaned job from its hash. Return None to leave it alone."""
    stamp, is_locked, is_completed = details.split()
    started, finished, _placed = stamp.split("/")
    has_run_since = started != job.fields.get("processedOn", "")

    # The file does not record the job's state either.
    if job.state == ORPHANED:
        return None
    # A worker is running it now.
    if has_run_since and is_locked == "1":
        return None
    # It has finished since it was saved.
    if finished and (job.state not in FINISHED_STATES or finished != job.fields.get("finishedOn")):
        state = "completed" if is_completed == "1" else "failed"
        return replace(job, state=state, place=finished)
    # The restore fails it because it was active. A change log may lack the time when it started.
    if started and job.fields.get("failedReason") == INTERRUPTED_MESSAGE:
        return job
    # It was retried since it was saved.
    if not finished and has_run_since and job.state in FINISHED_STATES:
        return replace(job, state="waiting", place="")
    return job
