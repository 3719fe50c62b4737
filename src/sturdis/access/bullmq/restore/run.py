"""Restores jobs, schedulers and settings from a file. See docs/export.md#restoring."""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq import flows, version_detection
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    JobLine,
    QueueRecord,
    SchedulerLine,
    is_history,
)
from sturdis.access.bullmq.restore import plan, wait_list
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore.destination import (
    BATCH_SIZE,
    Action,
    DestinationQueue,
    RestoreEntry,
)
from sturdis.access.bullmq.restore.job_comparison import (
    RESTORABLE_CONDITION,
    RUNNING,
    JobComparison,
    OffsetLines,
    compare_with_server,
)
from sturdis.access.bullmq.restore.pipelines import run_batches
from sturdis.access.bullmq.restore.settings import restore_settings
from sturdis.access.bullmq.restore.targets import JobRestoreOptions
from sturdis.access.bullmq.restore_file import ExportSummary, get_line_queue, iter_queue_lines
from sturdis.access.redis import keyspace
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

_FINISHED_CONDITION = "state IN ('completed', 'failed')"
_IN_LIST_CONDITION = f"state IN {LIST_STATES}"


class JobRestoreResult(Struct):
    """The result of restoring a file."""

    back: int = 0
    """The number of jobs restored."""
    in_use: int = 0
    """Number of jobs skipped because they already exist or they or their flow conflict."""
    before: int = 0
    """Number of jobs skipped because they may have run (already restored or never removed)."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Jobs counted in `in_use` because another job has the same ID."""
    in_flows: int = 0
    """How many of `in_use` are in a flow with a conflicting job."""
    renamed: list[Conflict] = field(default_factory=list)
    """The restored jobs that got a new id."""
    schedulers: int = 0
    not_paused: list[Queue] = field(default_factory=list)
    """Queues that were paused in the export, and have been resumed since."""
    stuck_parents: int = 0
    """Restored parents that wait for a child which will never finish."""
    undone: int = 0
    """The number of `queues repair` fixes that were undone."""
    duplicates: list[Conflict] = field(default_factory=list)
    """Jobs counted in `in_use` because another job has the same deduplication ID."""
    uncertain: list[Conflict] = field(default_factory=list)
    """Jobs that are unexpectedly missing, although the file records them as not removed."""
    parents_gone_on: list[str] = field(default_factory=list)
    """The keys of parents that have run, are gone or are stuck, so ignore restored children."""
    not_undone: list[str] = field(default_factory=list)
    """Messages about the fixes that could not be undone."""
    failed_children: list[plan.FailedChild] = field(default_factory=list)
    by_state: Counter[str] = field(default_factory=Counter)
    """Number of restored jobs in each state."""
    paused: list[Queue] = field(default_factory=list)
    """Queues that were paused again."""

    @classmethod
    def from_plan(cls, planned: plan.JobRestorePlan) -> "JobRestoreResult":
        """Return the initial result, which counts only the jobs that the plan leaves out."""
        refused = planned.skipped_conflicts
        return cls(
            in_use=planned.present + len(refused) + len(planned.duplicates) + planned.in_flows,
            before=planned.before,
            conflicts=refused,
            in_flows=planned.in_flows,
            duplicates=[*planned.duplicates],
            uncertain=planned.uncertain,
        )


def restore(
    path: Path,
    saved: ExportSummary,
    targets: Mapping[Queue, DestinationQueue],
    options: JobRestoreOptions,
    on_progress: Callable[[int], None],
    *,
    batch: int = BATCH_SIZE,
    planned: plan.JobRestorePlan | None = None,
    require_intact: Callable[[], None] = lambda: None,
) -> JobRestoreResult:
    """Restore a file without overwriting existing data on the server.

    Each waiting job is placed behind its original predecessor, or at the front if that job is gone.
    Unfinished jobs are marked as restored on the server, so they are restored only once.

    Args:
        path: The export file.
        saved: The file's summary. The caller handles any corrupt lines and gaps.
        targets: The destination for each saved queue.
        options: The restore options.
        on_progress: Called after each batch with the number of jobs restored.
        batch: The maximum number of jobs per batch.
        planned: The plan for the same file and options, which can save a second comparison.
        require_intact: Raises if a deletion has erased what the caller has written to the queues.

    Raises:
        TargetError: `target.not_allowed` if the server rejects a command.
    """
    # Do this first, so that producers cannot reuse a restored job's ID.
    settings = restore_settings(targets, saved)
    require_intact()  # from here on, jobs.lua detects a deletion by the ID counter
    targets = {queue: replace(to, last_id=saved.last_ids[queue]) for queue, to in targets.items()}
    written = Counter[str]()
    lines: OffsetLines = iter_queue_lines(path)
    if options.after_restart and all(state in FINISHED_STATES for _queue, state in saved.jobs):
        lines = _write_history(lines, targets, written, on_progress)
    with ExitStack() as stack:
        counters = {queue: result.counter for queue, result in settings.items()}
        if planned and planned.comparison and planned.counters == counters:
            comparison = planned.comparison
            comparison.targets = targets
        else:
            comparison = stack.enter_context(
                compare_with_server(path, saved, targets, lines=lines, review=options.review)
            )
            planned = plan.build_job_plan(comparison, options)
        comparison.database.executescript(wait_list.SCHEMA)
        run = _JobRestorer(comparison, planned, on_progress, batch)
        run.result.not_paused = [
            targets[name].queue for name in targets if settings[name].was_resumed
        ]
        run.result.paused = [targets[name].queue for name in targets if settings[name].pauses]
        run.result.by_state = written
        run.result.back = written.total()
        if options.after_restart:
            comparison.keep_jobs_running()
        run.write_all()
        return run.result


def _write_history(
    lines: OffsetLines,
    targets: Mapping[Queue, DestinationQueue],
    written: Counter[str],
    on_progress: Callable[[int], None],
) -> OffsetLines:
    """Write and count finished jobs as they are read. Yield the lines that need a comparison.

    The comparison would also remove their IDs from lists, but a restart leaves no such IDs.
    """
    offsets = deque[int]()

    def iter_entries(group: OffsetLines) -> Iterator[RestoreEntry]:
        for offset, job in group:
            if isinstance(job, JobLine):
                offsets.append(offset)
                yield RestoreEntry(job, job.id)

    def get_target(pair: tuple[int, QueueRecord]) -> DestinationQueue | None:
        line = pair[1]
        is_direct = isinstance(line, JobLine) and is_history(line)
        return targets.get(get_line_queue(line)) if is_direct else None

    for target, group in groupby(lines, key=get_target):
        if target is None:
            yield from group
            continue
        for batch, verdicts in run_batches("search", [(target, iter_entries(group))], BATCH_SIZE):
            for entry, verdict in zip(batch.entries, verdicts, strict=True):
                offset = offsets.popleft()
                if verdict == "back":
                    written[entry.line.state] += 1
                else:
                    yield offset, entry.line
            on_progress(written.total())


class _JobRestorer:
    """Runs a restore, writing dependencies first so that workers can keep running."""

    def __init__(
        self,
        comparison: JobComparison,
        planned: plan.JobRestorePlan,
        on_progress: Callable[[int], None],
        batch: int,
    ) -> None:
        self._comparison = comparison
        self._plan = planned
        self._on_progress = on_progress
        self._batch_size = batch
        self._targets = comparison.targets
        self.result = JobRestoreResult.from_plan(planned)

    def write_all(self) -> None:
        """Write finished jobs of flows, schedulers, parents, unfinished jobs, keys, and the rest.

        This order ensures that a parent sees its children's results and exists when a child
        finishes, that a scheduler exists when its job runs, and that jobs arrive in the order
        workers consume them.
        """
        comparison = self._comparison
        result = self.result
        self._remove_dangling_ids()
        finished = f"{RESTORABLE_CONDITION} AND {_FINISHED_CONDITION}"
        self._write(f"{finished} AND NOT is_history ORDER BY offset")
        for destination, schedulers in plan.iter_line_batches(comparison, SchedulerLine):
            result.schedulers += destination.write_schedulers(schedulers)
        unfinished = f"{RESTORABLE_CONDITION} AND NOT {_FINISHED_CONDITION}"
        result.parents_gone_on = plan.link_children(comparison)
        result.failed_children = plan.find_failed_children(comparison, result.parents_gone_on)
        # Children are saved first. A waiting parent enters its list with the other jobs.
        self._write(f"{unfinished} AND is_parent AND {_IN_LIST_CONDITION}", "stage")
        other_parents = f"{unfinished} AND is_parent AND NOT {_IN_LIST_CONDITION}"
        self._write(f"{other_parents} ORDER BY offset DESC", is_flow=True)
        self._write(f"{unfinished} AND NOT is_parent AND state = '{RUNNING}' ORDER BY offset")
        self._write_lists(f"{unfinished} AND {_IN_LIST_CONDITION}")
        self._write(
            f"{unfinished} AND NOT is_parent AND NOT {_IN_LIST_CONDITION} AND state != '{RUNNING}'"
            " ORDER BY queue, state DESC, score"
        )
        # Mark these as settled, so that a later restore does not bring them back once they are
        # gone.
        settled = "verdict = 'duplicate' OR (verdict = 'present' AND is_parent AND NOT is_doubted)"
        self._write(settled, "note")
        for destination, keys in plan.iter_restorable_keys(comparison, self._plan):
            destination.write_keys(keys)
        self._write(f"{finished} AND is_history ORDER BY offset")
        parents = comparison.select_offsets(
            f"is_parent AND ({RESTORABLE_CONDITION} OR verdict = 'present')"
        )
        lines = (comparison.read_entry(offset).line for offset in parents)
        for queue, group in groupby(lines, key=get_line_queue):
            destination = self._targets[queue]
            ids = [to_bytes(line.id) for line in group]
            with keyspace.using_database(destination.conn, destination.queue.db):
                result.stuck_parents += len(
                    flows.select_blocked_parents(destination.conn, destination.queue, ids)
                )

    def _remove_dangling_ids(self) -> None:
        """Remove the IDs of deleted jobs from lists, starting at the tail."""
        dangling = "verdict = 'back' AND list IS NOT NULL ORDER BY queue, position DESC"
        rows = self._comparison.select_rows("queue, id, CAST(list AS BLOB)", dangling)
        for number, group in groupby(rows, key=itemgetter(0)):
            destination = self._targets[self._comparison.queues[number]]
            while batch := [row[1:] for row in islice(group, self._batch_size)]:
                destination.repair_references("unlist", batch)

    def _write_lists(self, condition: str) -> None:
        short_lists = self._write_long_lists(condition)
        for batch, verdicts in run_batches("search", short_lists, self._batch_size):
            self._report_progress(batch.entries, verdicts)

    def _write_long_lists(
        self, condition: str
    ) -> Iterator[tuple[DestinationQueue, Sequence[RestoreEntry]]]:
        """Write each queue's waiting jobs, but yield those that can share a round trip."""
        comparison = self._comparison
        numbers = [number for (number,) in comparison.select_rows("DISTINCT queue", condition)]
        for number in sorted(numbers):
            queue = comparison.queues[number]
            destination = self._targets[queue]
            self._record_list(number, f"queue = {number} AND {condition}")
            lists = wait_list.WaitListRestorer(
                database=comparison.database,
                to=destination,
                load=comparison.read_entry,
                on_progress=self._report_progress,
                batch=self._batch_size,
            )
            lists.select_queue(number)
            if numbers[1:] and (entries := lists.read_front_batch()):
                yield destination, entries
                continue
            has_priorities = queue in comparison.saved.in_turn and destination.release in (
                version_detection.LEGACY_BULL_VERSION,
                3,
            )
            lists.restore(may_merge=not has_priorities)

    def _record_list(self, number: int, condition: str) -> None:
        comparison = self._comparison
        is_unplaced = f"{condition} AND verdict = 'unplaced' LIMIT 1"
        if comparison.renames.conflicts or any(comparison.select_rows("1", is_unplaced)):
            entries = comparison.read_entries(condition)
            while batch := [*islice(entries, self._batch_size)]:
                self.result.in_use += len(batch) - wait_list.record_jobs(
                    comparison.database, number, batch
                )
        else:
            ((total,),) = comparison.select_rows("count(*)", condition)
            self.result.in_use += total - wait_list.record_unchanged(comparison.database, condition)

    def _write(self, condition: str, action: Action = "search", *, is_flow: bool = False) -> None:
        """Write the jobs that match. With `is_flow`, no queue's batch overtakes a rejected one."""
        entries = (entry for _offset, entry in self._comparison.read_entries(condition))
        by_queue = groupby(entries, key=lambda entry: get_line_queue(entry.line))
        groups = ((self._targets[queue], group) for queue, group in by_queue)
        for pipelined in ([group] for group in groups) if is_flow else [groups]:
            for batch, verdicts in run_batches(action, pipelined, self._batch_size):
                if action == "search":  # the other actions put no job into its state
                    self._report_progress(batch.entries, verdicts)

    def _report_progress(self, entries: Sequence[RestoreEntry], verdicts: Sequence[str]) -> None:
        for entry, verdict in zip(entries, verdicts, strict=True):
            self._record_verdict(entry, verdict)
        self._on_progress(self.result.back)

    def _record_verdict(self, entry: RestoreEntry, verdict: str) -> None:
        job = entry.line
        result = self.result
        if verdict == "back":
            result.back += 1
            result.by_state[job.state] += 1
            if job.id != entry.saved_id:
                result.renamed.append(
                    Conflict(get_line_queue(job), entry.saved_id, job.id, job.state)
                )
        elif verdict == "before":
            result.before += 1
        else:
            result.in_use += 1
            if verdict == "conflict":
                result.conflicts.append(Conflict.from_job(job))
            elif verdict == "duplicate":
                result.duplicates.append(Conflict.from_job(job))
