"""Judges the missing jobs of a file from `queues export`, by the events since that export."""

from collections.abc import Collection, Mapping

from sturdis.access.bullmq import events, queues
from sturdis.access.bullmq.export_format import QueueLine
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore.job_comparison import JobComparison
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.ledger.lines import get_event_ms
from sturdis.data.ledger.table import TERMINAL_STATES
from sturdis.data.ledger.verdict import Hole, MissingJob, judge
from sturdis.data.restore.queues import pauses
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.model.bullmq import changes, identity
from sturdis.model.bullmq.events import TERMINAL_EVENTS
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

_IS_MISSING = f"verdict IN ('back', 'conflict') AND state NOT IN {TERMINAL_STATES}"


class ExportFileReview:
    """Skips the jobs that have finished, and finds those that may have.

    Args:
        options: Whether and how to pause the queues.
        is_source: Whether the file was exported from the address that it is restored to.
    """

    def __init__(self, options: QueueRestoreOptions, *, is_source: bool) -> None:
        self._options = options
        self._is_source = is_source
        self.outcomes: list[QueueRestoreOutcome] = []

    def judge_jobs(self, comparison: JobComparison) -> None:
        """Read the events. A job that is already missing cannot run after that."""
        numbers = {number for (number,) in comparison.select_rows("DISTINCT queue", _IS_MISSING)}
        self.outcomes = []
        for number, (queue, to) in enumerate(comparison.targets.items()):
            outcome = QueueRestoreOutcome(to.queue, major=to.release)
            self.outcomes.append(outcome)
            if number in numbers and not self._options.again:
                self._judge_queue(comparison, number, comparison.saved.settings.get(queue), outcome)

    def _judge_queue(
        self,
        comparison: JobComparison,
        number: int,
        line: QueueLine | None,
        outcome: QueueRestoreOutcome,
    ) -> None:
        to = comparison.targets[comparison.queues[number]]
        with keyspace.using_database(to.conn, to.queue.db):
            ends = self._read_ends(to, line, outcome)
        # The user has named the file, which says that its jobs were deleted.
        gap = Hole(step=1, until_ms=clock.now_ms(), is_blind=True, wipe="reset")
        holes = [] if outcome.has_all_events else [gap]
        finished = []
        columns = "offset, id, timestamp, CASE WHEN state = 'delayed' THEN score ELSE 0 END"
        rows = comparison.select_rows(columns, f"queue = ? AND {_IS_MISSING}", number)
        for offset, job, timestamp, score in rows:
            # An ID is generated again if the counter was evicted.
            has_ended = job in ends and ends[job] <= as_int(timestamp) + MAX_CLOCK_SKEW_MS
            # Only its scheduler shows whether such a job is still needed.
            has_ended = has_ended and not identity.get_scheduler_prefix(job)
            due_ms = int(min(score / DELAY_SCORE_MULTIPLIER, 2 * gap.until_ms))
            verdict = judge(MissingJob(seen=0, due_ms=due_ms, has_ended=has_ended), holes)
            if verdict == "finished":
                finished.append((offset,))
            elif verdict == "unsure":
                outcome.record_job(to_text(job), "unknown")
        comparison.update("verdict = 'present'", "offset = ?", finished)

    def _read_ends(
        self, to: DestinationQueue, line: QueueLine | None, outcome: QueueRestoreOutcome
    ) -> Mapping[bytes, int]:
        """Map each ID whose job has ended to when it was generated, or to 0 if that is not seen."""
        if line is None or not line.last_event:
            return {}
        conn, queue, start = to.conn, to.queue, line.last_event
        later = changes.merge_events(events.read(conn, queue, start), details=False)
        generated = {
            change.id: get_event_ms(change.added)
            for change in later
            if change.added and change.may_have_generated_id
        }
        # Asked last, since trimming can overtake the read.
        outcome.has_all_events = events.has_events(conn, queue, start)
        if not outcome.has_all_events:
            gap = events.read_extent(conn, queue).classify_gap(start)
            outcome.was_deleted = gap == "reset"
            # Another server, or a new queue, gives the same IDs to other jobs.
            is_reused = any(int(job) <= line.last_id for job in generated)
            if gap != "trimmed" or is_reused or not self._is_source:
                return {}
        states = {change.id: change.state for change in later}
        ended = (job for job, state in states.items() if state in TERMINAL_EVENTS)
        return {to_bytes(job): generated.get(job, 0) for job in ended}

    def plan_pauses(
        self, conn: RedisConnection, paused: Collection[Queue], prioritized: Collection[Queue]
    ) -> None:
        """Decide which queues to pause, other than those that get their saved pause back."""
        with Masters(conn) as masters:
            for outcome in self.outcomes:
                outcome.has_lost_pause = outcome.queue in paused
                is_optional = self._options.pause is None and outcome.major == LEGACY_BULL_VERSION
                if not (is_optional and _is_unused(masters, outcome.queue)):
                    has_priorities = outcome.queue in prioritized
                    pauses.plan_pause(
                        masters, outcome, self._options, has_priorities=has_priorities
                    )


def _is_unused(masters: Masters, queue: Queue) -> bool:
    """Return whether a queue has neither keys nor workers. Bull has no events to tell more."""
    with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
        try:
            return not (
                queues.snapshot_queues(conn, [queue]) or queues.list_worker_connections(conn)
            )
        except RefusedError:
            return False
