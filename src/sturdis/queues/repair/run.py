"""`queues repair`: apply a plan in small batches, exporting each change first.

A step fixes one problem of one queue. A case is one instance of that problem, such as one job.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

from msgspec import Struct, field

from sturdis.access.bullmq import events, history, queues, reader, scripts, version_detection
from sturdis.access.bullmq.export_format import FIX_KIND, ORPHANED, SORTED_SET_STATES
from sturdis.access.bullmq.lists import ListCursor, ListWatcher
from sturdis.access.local import clock
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model.bullmq.invariants import LEAK_KINDS
from sturdis.model.bullmq.keys import PART_TYPES
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN, Queue
from sturdis.model.bullmq.text import to_text
from sturdis.model.replies import as_int
from sturdis.queues.changes import MAX_LIST_COMPARISONS, limit_insertions
from sturdis.queues.check.index import QueueFinding
from sturdis.queues.check.run import CheckSession
from sturdis.queues.export_jobs import LIST_KEY_SUFFIXES
from sturdis.queues.repair import abandoned as repair_abandoned
from sturdis.queues.repair import cases as repair_cases
from sturdis.queues.repair.cases import RepairCase
from sturdis.queues.repair.children import ChildIndex
from sturdis.queues.repair.plan import QueueRepairPlan, RepairStep
from sturdis.queues.undo_file import UndoFile

EXPORT_BATCH_SIZE = 100
"""Number of fixes to export per fsync."""

SCRIPT_BATCH_SIZE = 12
"""Number of fixes (or child jobs) per script call. Each call blocks other clients for about 2 ms.
"""

OFFSET_MARGIN = 200
"""Margin around a job's list offset, since workers shift the list after it is read."""

ORPHAN_KINDS = (
    ProblemKind.JOB_LOST,
    ProblemKind.FAILED_ORPHAN,
    ProblemKind.FINISHED_ORPHAN,
    ProblemKind.UNPROVEN,
)
"""Problem kinds that can involve a complete job hash with no state."""

MULTI_FIX_ACTIONS = ("collect", "fail", "release", "unlist")
"""Actions that may need multiple fixes per ID, such as for a parent with many children."""


class RepairStepResult(Struct):
    """The progress of one repair step."""

    step: RepairStep
    fixed: int = 0
    export: Path | None = None
    """The file to which a deleted queue was exported."""
    parents: set[bytes] = field(default_factory=set)
    """The keys of the parents that this step may have left stuck."""

    @property
    def skipped(self) -> int:
        """Number of findings skipped because the data changed or the fix did not apply."""
        return max(0, self.step.problem.count - self.fixed)


def repair(
    checked: CheckSession,
    plan: QueueRepairPlan,
    export: UndoFile,
    *,
    release: int | None = None,
    on_progress: Callable[[int], None] = lambda _fixed: None,
) -> list[RepairStepResult]:
    """Apply a repair plan.

    Args:
        checked: The complete check that the plan is based on.
        plan: The fixes to apply.
        export: The undo file, written before each change.
        release: The BullMQ major version, if specified by the user.
        on_progress: Called after each step with the number of cases fixed so far.

    Raises:
        OutputError: The export cannot be written. Unsaved data is never changed.
        TargetError: `target.not_allowed` if the server rejects a fix.
        UsageError: `usage` if a queue uses a newer BullMQ version than is supported.
    """
    outcomes: list[RepairStepResult] = []
    now_ms = clock.now_ms()
    ledger = _SkippedFixTracker(export)
    children = {
        db: ChildIndex(checked, db) for db in {step.problem.queue.db for step in plan.steps}
    }
    for step in plan.steps:
        queue = step.problem.queue
        conn = checked.masters.get_connection(queue)
        budget.get_budget(conn).purpose = "change"
        outcomes.append(outcome := RepairStepResult(step))
        if step.action == "delete":
            outcome.export = repair_abandoned.export_path(export.path, len(outcomes))
            outcome.fixed = repair_abandoned.delete_queue(checked, queue, outcome.export)
            on_progress(sum(result.fixed for result in outcomes))
            continue
        with keyspace.using_database(conn, queue.db):
            is_queue = bool(queues.snapshot_queues(conn, [queue]))
            major = (
                version_detection.detect_version(conn, queue, release) if is_queue else release or 0
            )
            fixer = _Fixer(
                conn=conn,
                checked=checked,
                step=step,
                export=export,
                release=major,
                now_ms=now_ms,
                ledger=ledger,
                children=children[queue.db],
                due_times=events.read_last_states(conn, queue) if step.action == "requeue" else {},
                staged_marks=history.read_staged_marks(conn, queue)
                if step.action == "requeue"
                else {},
            )
            for fixed in fixer.run(outcome.parents):
                outcome.fixed += fixed
                on_progress(sum(result.fixed for result in outcomes))
    ledger.close()
    return outcomes


def compute_batch_size(conn: RedisConnection, queue: Queue) -> int:
    """Return the script batch size for fixes that need to search the queue's lists."""
    lengths = execute_pipeline(
        conn, [("LLEN", queue.key(part)) for part in LIST_KEY_SUFFIXES.values()]
    )
    return max(1, min(SCRIPT_BATCH_SIZE, MAX_LIST_COMPARISONS // max(1, sum(map(as_int, lengths)))))


class _SkippedFixTracker:
    """Records in the export which saved fixes were not applied, so that an undo skips them.

    Skipped fixes are recorded by ID, which would also mask an applied fix with the same ID. For
    actions that can repeat an ID, the record is therefore written at the end. If an error occurs,
    it is not written and the undo relies on the server's data.
    """

    def __init__(self, export: UndoFile) -> None:
        self._export = export
        self._applied: dict[tuple[Queue, str], set[bytes]] = defaultdict(set)
        self._skipped: dict[tuple[Queue, str], set[bytes]] = defaultdict(set)

    def add(self, queue: Queue, action: str, made: set[bytes], unmade: set[bytes]) -> None:
        if action in MULTI_FIX_ACTIONS:
            self._applied[queue, action] |= made
            self._skipped[queue, action] |= unmade
        else:
            self._export.mark_unchanged(queue, f"{FIX_KIND} {action}", unmade)

    def close(self) -> None:
        for (queue, action), skipped_ids in self._skipped.items():
            self._export.mark_unchanged(
                queue, f"{FIX_KIND} {action}", skipped_ids - self._applied[queue, action]
            )


class _Fixer(Struct, frozen=True):
    conn: RedisConnection
    checked: CheckSession
    step: RepairStep
    export: UndoFile
    release: int
    now_ms: int
    ledger: _SkippedFixTracker
    children: ChildIndex
    due_times: dict[bytes, str]
    staged_marks: dict[bytes, list[bytes]]

    @property
    def queue(self) -> Queue:
        return self.step.problem.queue

    def run(self, parents: set[bytes]) -> Iterator[int]:
        """Fix all cases, yield the count for each batch, and collect the affected parents."""
        problem, action = self.step
        findings = self.checked.findings(problem)
        if action == "raise":
            highest = max(int(finding.name) for finding in findings)
            case = RepairCase(b"%d" % highest, b"", [highest + ID_COUNTER_MARGIN])
            yield problem.count if self._apply([case]) else 0
            return
        if problem.kind in (ProblemKind.JOB_MISSING, ProblemKind.JOB_CONFLICT):
            for part in LIST_KEY_SUFFIXES.values():
                yield from self._remove_from_list(part)
        if action == "requeue" and self.release != version_detection.LEGACY_BULL_VERSION:
            parents.update(map(self.queue.key, self._hold_parents()))
        size = (
            compute_batch_size(self.conn, self.queue) if action == "single" else EXPORT_BATCH_SIZE
        )
        lists = ListWatcher(
            self.conn, [self.queue.key(part) for part in LIST_KEY_SUFFIXES.values()], self
        )
        while batch := [*islice(findings, size)]:
            if problem.kind in ORPHAN_KINDS:
                listed_ids = lists.poll_seen_ids()
                batch = [finding for finding in batch if finding.name not in listed_ids]
            if action == "fail" or (action == "drop" and problem.kind is ProblemKind.JOB_LOST):
                commands = [
                    ("HGET", self.queue.key(finding.name), "parentKey") for finding in batch
                ]
                parents.update(
                    key for key in execute_pipeline(self.conn, commands) if isinstance(key, bytes)
                )
            if batch and action == "drop":
                yield self._drop(batch)
            else:
                yield len(self._save_and_apply(self._build_cases(batch)))

    def _hold_parents(self) -> list[bytes]:
        """Keep the orphans that lack a child's result from running. Return all known parents."""
        orphans = (finding.name for finding in self.checked.findings(self.step.problem))
        jobs = [job for job in orphans if self.due_times.get(job) in (None, "waiting-children")]
        for job in self.children.find_parents_lacking_results(self.queue, jobs):
            self.due_times[job] = "held"
        return [job for job in jobs if job in self.due_times]

    def _build_cases(self, findings: Sequence[QueueFinding]) -> Sequence[RepairCase]:
        conn = self.conn
        queue = self.queue
        action = self.step.action
        cases: Iterable[RepairCase]
        match action:
            case "unlist":
                cases = self._split_by_sorted_set(
                    repair_cases.build_leftover_cases(conn, queue, findings)
                )
            case "single":
                cases = repair_cases.build_duplicate_cases(conn, queue, findings)
            case "collect" | "release" | "fail":
                cases = repair_cases.build_stuck_parent_cases(
                    conn, queue, findings, fails=action == "fail"
                )
            case "forget":
                cases = repair_cases.build_deduplication_cases(findings)
            case "unschedule":
                cases = repair_cases.build_dead_scheduler_cases(conn, queue, findings)
            case "restart":
                cases = repair_cases.build_restart_cases(conn, queue, findings, self.now_ms)
            case "move":
                cases = repair_cases.build_displaced_job_cases(conn, queue, findings)
            case "requeue":
                cases = repair_cases.build_requeue_cases(
                    conn, queue, findings, self.due_times, self.staged_marks
                )
            case _:
                cases = (RepairCase(finding.name, finding.stamp) for finding in findings)
        return [*cases]

    def _split_by_sorted_set(self, cases: Sequence[RepairCase]) -> Iterator[RepairCase]:
        repair_cases.add_entries(self.conn, self.queue, cases, SORTED_SET_STATES)
        for case in cases:
            for entry in case.entries:
                yield RepairCase(
                    name=case.name,
                    stamp=case.stamp,
                    details=[*case.details, entry[0]],
                    keys=case.keys,
                    entries=[entry],
                )

    def __contains__(self, job: object) -> bool:
        """Return whether this repair step covers the given job ID."""
        return isinstance(job, bytes) and bool(self.checked.get_finding(self.step.problem, job))

    def _remove_from_list(self, part: str) -> Iterator[int]:
        """Remove dangling IDs in one pass from the list's tail, yielding a count per batch."""
        cursor = ListCursor(self.conn, self.queue.key(part))
        while not cursor.is_at_end:
            offsets = cursor.read(self, SCRIPT_BATCH_SIZE)
            findings = [
                finding
                for job in offsets
                if (finding := self.checked.get_finding(self.step.problem, job))
            ]
            cases = repair_cases.build_leftover_cases(self.conn, self.queue, findings)
            for case in cases:
                window = (
                    max(0, min(offsets.values()) - OFFSET_MARGIN),
                    max(offsets.values()) + OFFSET_MARGIN,
                )
                case.details, case.entries = [*case.details, part, *window], [(part, "")]
            fixed = self._save_and_apply(cases)
            cursor.advance(fixed)
            yield len(fixed)

    def _drop(self, findings: Sequence[QueueFinding]) -> int:
        """Delete jobs and leftover keys.

        A leak that has gained a TTL since the check is skipped.
        """
        conn = self.conn
        queue = self.queue
        expiring = repair_cases.find_expiring_ids(conn, queue, findings)
        persistent = [finding for finding in findings if finding.name not in expiring]
        # A stamp begins with the job's timestamp, which a partial hash lacks.
        partial = [finding for finding in persistent if finding.stamp.startswith(b"|")]
        cases = repair_cases.build_leftover_cases(conn, queue, partial)
        if self.step.problem.kind not in (*LEAK_KINDS, ProblemKind.UNPROVEN):
            with_ttl = [finding for finding in findings if finding.name in expiring]
            cases += repair_cases.build_full_job_cases(conn, queue, with_ttl)
        complete_jobs = [finding for finding in persistent if not finding.stamp.startswith(b"|")]
        return len(self._save_and_apply(cases)) + (
            self._drop_jobs(complete_jobs) if complete_jobs else 0
        )

    def _drop_jobs(self, findings: Sequence[QueueFinding]) -> int:
        """Export complete jobs as ordinary job lines, and delete them."""
        stamps = {finding.name: finding.stamp for finding in findings}
        cases = []
        for jobs in reader.read_raw_jobs(self.conn, self.queue, dict.fromkeys(stamps, b"")):
            self.export.save(self.queue, ORPHANED, jobs, self.release)
            for job in jobs:
                details = repair_cases.build_deletion_args(
                    len(job.fields), PART_TYPES.keys() & job.more.keys()
                )
                cases.append(RepairCase(job.id, stamps[job.id], details))
        self.export.sync()
        fixed = self._apply(cases)
        self.export.mark_unchanged(self.queue, ORPHANED, {case.name for case in cases} - fixed)
        return len(fixed)

    def _save_and_apply(self, cases: Sequence[RepairCase]) -> set[bytes]:
        if not cases:
            return set()
        action = self.step.action
        self.export.save_fixes(
            self.queue, [self._serialize_case(case) for case in cases], self.release
        )
        self.export.sync()
        fixed = self._apply(cases)
        self.ledger.add(self.queue, action, fixed, {case.name for case in cases} - fixed)
        return fixed

    def _serialize_case(self, case: RepairCase) -> dict[str, object]:
        return {
            "action": self.step.action,
            "id": to_text(case.name),
            "stamp": to_text(case.stamp),
            "at": self.now_ms,
            "details": [*map(to_text, case.undo_details)],
            "entries": case.entries,
            "keys": case.keys,
        }

    def _apply(self, cases: Sequence[RepairCase]) -> set[bytes]:
        """Run the script and return the names of the fixed cases."""
        fixed: set[bytes] = set()
        size = SCRIPT_BATCH_SIZE
        if self.step.action == "requeue":
            size = limit_insertions(self.conn, self.queue, self.release, size)
        for batch in _iter_batches(cases, size):
            arguments = chain(
                *((case.name, case.stamp, len(case.details), *case.details) for case in batch)
            )
            args = (self.step.action, self.now_ms, *arguments)
            applied = scripts.run_repair_script(
                self.conn, "repair", self.queue, self.release, *args
            )
            fixed.update(
                case.name for case, is_applied in zip(batch, applied, strict=True) if is_applied
            )
        return fixed


def _iter_batches(cases: Sequence[RepairCase], size: int) -> Iterator[list[RepairCase]]:
    batch: list[RepairCase] = []
    weight = 0
    for case in cases:
        batch.append(case)
        weight += max(1, len(case.undo_details))
        if weight >= size:
            yield batch
            batch = []
            weight = 0
    if batch:
        yield batch
