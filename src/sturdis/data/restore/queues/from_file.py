"""Judges the missing jobs of an export file, by the queue's events since that export."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import events, pausing, queues
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore.job_comparison import JobComparison
from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.masters import Masters
from sturdis.data.ledger.lines import get_event_ms
from sturdis.data.ledger.table import TERMINAL_STATES
from sturdis.data.ledger.verdict import Hole, MissingJob, judge
from sturdis.data.restore.queues import pauses
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.errors import TargetError
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.changes import JobChange, merge_events
from sturdis.model.bullmq.events import TERMINAL_EVENTS
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

_CONCURRENT_QUEUES = 16
"""How many queues' events are read, and held in memory, at once."""

_IS_MISSING = f"verdict IN ('back', 'conflict') AND state NOT IN {TERMINAL_STATES}"


class _SavedJob(NamedTuple):
    offset: int
    id: bytes
    timestamp: bytes
    is_child: bool
    due_score: float


_COLUMNS = "offset, id, timestamp, is_child, CASE WHEN state = 'delayed' THEN score ELSE 0 END"


class ExportFileReview:
    """Skips the jobs that have finished, and pauses the queues of those that may have.

    Call `plan_pauses` once the plan's comparison is judged. The restore then judges its own.
    """

    def __init__(self, options: QueueRestoreOptions) -> None:
        self._options = options
        self._outcomes: dict[int, QueueRestoreOutcome] = {}
        self._unsure: set[int] = set()
        """The file offsets of the jobs that were unsure for the plan."""
        self._planned: JobComparison | None = None

    def judge_jobs(self, comparison: JobComparison) -> None:
        """Read the events. A job that is already missing cannot run after that.

        Raises:
            TargetError: `target.changed` if jobs have become unsure since the plan.
        """
        targets = [*comparison.targets.values()]
        outcomes = [QueueRestoreOutcome(to.queue, major=to.release) for to in targets]
        numbers = [number for (number,) in comparison.select_rows("DISTINCT queue", _IS_MISSING)]
        unsure_by_queue: dict[int, list[int]] = {}

        def judge_queue(number: int) -> None:
            unsure_by_queue[number] = self._judge_queue(comparison, number, outcomes[number])

        for (conn, db), group in groupby(sorted(numbers), lambda number: targets[number].link):
            with keyspace.using_database(conn, db):
                map_interleaved(conn, judge_queue, group, _CONCURRENT_QUEUES)
        for number, to in enumerate(targets):
            planned = self._outcomes.setdefault(number, outcomes[number])
            unsure = unsure_by_queue.get(number, ())
            is_warned = planned.jobs["unknown"] or self._options.pause is not None
            if self._planned is None:
                self._unsure.update(unsure)
            elif not (is_warned or self._unsure.issuperset(unsure)):
                raise TargetError(
                    "target.changed",
                    f"{to.queue} has changed since the plan, so no job was restored",
                    why="some of its missing jobs may now have run already",
                    do="run the command again to see the new plan",
                )
        self._planned = self._planned or comparison

    def _judge_queue(
        self, comparison: JobComparison, number: int, outcome: QueueRestoreOutcome
    ) -> list[int]:
        """Exclude the jobs that have ended, and return the offsets of the unsure ones."""
        queue, saved = comparison.queues[number], comparison.saved
        to = comparison.targets[queue]
        # A backup has already weighed the events since its export, and knows more than they show.
        start = saved.last_events.get(queue, "") if saved.is_from_server else ""
        changes = _read_changes(to, start, outcome)
        rows = comparison.select_rows(_COLUMNS, f"queue = ? AND {_IS_MISSING}", number)
        # The user has named the file, which says that its jobs were deleted.
        gap = Hole(step=1, until_ms=clock.now_ms(), is_blind=True, wipe="reset")
        holes = [] if outcome.has_all_events else [gap]
        skipped, unsure = [], []
        for job in map(_SavedJob._make, rows):
            states = [*_iter_own_states(job, changes.get(job.id, ()))]
            if self._options.again:
                states = [state for state in states if state != "removed"]
            has_ended = bool(states) and _is_end(job, states[-1])
            missing = MissingJob(
                seen=0,
                due_ms=int(min(job.due_score / DELAY_SCORE_MULTIPLIER, 2 * gap.until_ms)),
                has_ended=has_ended,
                was_unsure=not TERMINAL_EVENTS.isdisjoint(states),
            )
            verdict = judge(missing, holes)
            if verdict == "unsure":
                unsure.append(job.offset)
            elif verdict == "finished" and states[-1] == "removed":
                skipped.append(("removed", job.offset))
                outcome.record_job(to_text(job.id), "removed")
            elif verdict == "finished":
                skipped.append(("present", job.offset))
        comparison.update("verdict = ?", "offset = ?", skipped)
        return unsure

    def plan_pauses(self, conn: RedisConnection, plan: JobRestorePlan) -> list[QueueRestoreOutcome]:
        """Decide which queues to pause, and return the outcome of each queue."""
        if (comparison := self._planned) is None:
            return []
        restored = "verdict = 'back' ORDER BY length(id), id"
        for number, offset, job in comparison.select_rows("queue, offset, id", restored):
            if offset in self._unsure:
                self._outcomes[number].record_job(to_text(job), "unknown")
        with Masters(conn) as masters:
            for number, outcome in self._outcomes.items():
                queue, settings = comparison.queues[number], plan.saved.settings
                if outcome.jobs["unknown"] and outcome.queue in plan.pauses:
                    # Otherwise, jobs that are added before the restore would cancel that pause.
                    settings[queue] = replace(settings[queue], must_pause=True)
                    outcome.has_lost_pause = True
                elif outcome.jobs["unknown"]:
                    outcome.has_lost_pause = _is_paused_by_user(masters, outcome.queue)
                has_priorities = queue in plan.saved.in_turn
                pauses.plan_pause(masters, outcome, self._options, has_priorities=has_priorities)
        return [*self._outcomes.values()]

    @contextmanager
    def pausing_queues(
        self, conn: RedisConnection, plan: JobRestorePlan | None
    ) -> Iterator[Callable[[], None]]:
        """Implement `run.WriteContext` for a file, which has no backup to store a receipt in."""
        if plan and not plan.is_empty:
            pauses.pause_queues(conn, [*self._outcomes.values()])
        yield lambda: None


def _read_changes(
    to: DestinationQueue, start: str, outcome: QueueRestoreOutcome
) -> Mapping[bytes, Sequence[JobChange]]:
    """Return the changes since an event by job ID, or none unless all events are retained."""
    if not start:
        return {}
    conn, queue = to.conn, to.queue
    changes = defaultdict(list)
    for change in merge_events(events.read(conn, queue, start), details=False):
        changes[to_bytes(change.id)].append(change)
    # Asked last, since trimming can overtake the read.
    outcome.has_all_events = events.has_events(conn, queue, start)
    if not outcome.has_all_events:
        # The gap may hide a flush, after which other jobs have the same IDs.
        outcome.was_deleted = events.read_extent(conn, queue).classify_gap(start) == "reset"
        return {}
    # If a worker takes the ID of an evicted job, it leaves a hash without a timestamp.
    ended = [job for job, seen in changes.items() if seen[-1].state in TERMINAL_EVENTS]
    reads = (("HMGET", queue.key(job), "timestamp", "processedOn") for job in ended)
    for job, reply in zip(ended, execute_pipeline(conn, reads), strict=True):
        match reply:
            case (None, bytes()):
                changes[job].pop()
    return changes


def _iter_own_states(job: _SavedJob, changes: Sequence[JobChange]) -> Iterator[str]:
    """Yield the states of a job, until its ID is generated again after the counter was evicted."""
    for change in changes:
        is_generated = change.added and change.may_have_generated_id
        if is_generated and get_event_ms(change.added) > as_int(job.timestamp) + MAX_CLOCK_SKEW_MS:
            return
        yield change.state


def _is_end(job: _SavedJob, state: str) -> bool:
    """Return whether a state shows that nothing needs the job any more."""
    # A restored scheduler needs its next job, and a restored parent waits for a failed child.
    is_needed = identity.get_scheduler_prefix(job.id) or (job.is_child and state == "failed")
    return state in TERMINAL_EVENTS and not is_needed


def _is_paused_by_user(masters: Masters, queue: Queue) -> bool:
    with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
        snapshots = queues.snapshot_queues(conn, [queue])
    return any(live.is_paused and not pausing.is_paused_by_restore(live) for live in snapshots)
