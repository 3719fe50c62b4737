"""Identifies lost jobs that may have already run, and so need a manual restore."""

from collections.abc import Callable, Iterable

from msgspec import Struct

from sturdis.access.bullmq.export_format import (
    ORPHANED,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.restore.conflicts import Conflict, JobKey, find_conflicting_flow_jobs
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.ledger.verdict import Hole, MissingJob, judge
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes


class RerunRisk(Struct, frozen=True):
    """Conditions under which lost jobs may have run without the backup recording it."""

    until_ms: int = 0
    """End of an unmonitored period that exceeded the limit, or 0 if there was none."""
    had_data: bool = False
    """Whether the new server might have loaded some of the jobs and already run them."""
    may_have_cancellations: bool = False


def may_have_run(job: JobLine, doubts: RerunRisk, *, is_paused: bool) -> bool:
    """Return whether a worker may have picked up a job, ignoring the rest of its flow."""
    if job.state in (*FINISHED_STATES, ORPHANED, "waiting-children"):
        return False
    if job.may_be_cancelled or (job.is_untraced and doubts.had_data):
        return True
    # A pause does not stop the jobs that are running.
    is_blind = bool(doubts.until_ms) and (job.state == "active" or not is_paused)
    restart = Hole(step=1, until_ms=doubts.until_ms, is_blind=is_blind, wipe="reset")
    return is_blind and judge(MissingJob.from_line(job), [restart]) == "unsure"


def select_withheld(
    read_lines: Callable[[], Iterable[QueueRecord]], doubts: RerunRisk
) -> set[JobKey]:
    """Return the exported jobs to exclude from an automatic restore."""
    if not (doubts.until_ms or doubts.had_data or doubts.may_have_cancellations):
        return set()
    paused: set[Queue] = set()
    index = NextJobIndex()
    runs: list[tuple[Queue, bytes, int]] = []
    for line in read_lines():
        if isinstance(line, QueueLine) and line.is_paused:
            paused.add(get_line_queue(line))
        elif isinstance(line, SchedulerLine):
            runs.append((get_line_queue(line), to_bytes(line.id), line.due_ms))
        elif isinstance(line, JobLine):
            index.add(line.id, line.fields)
    next_jobs = {(queue, job) for queue, name, due in runs for job in index.get_ids(name, due)}

    def read_jobs() -> Iterable[JobLine]:
        return (line for line in read_lines() if isinstance(line, JobLine))

    uncertain_jobs = [
        Conflict.from_job(job)
        for job in read_jobs()
        if may_have_run(job, doubts, is_paused=get_line_queue(job) in paused)
        # A scheduler never fires again without its next job, so one run may be repeated.
        and (get_line_queue(job), to_bytes(job.id)) not in next_jobs
    ]
    # A partial flow cannot finish, because parents and children depend on each other.
    return {job.key for job in uncertain_jobs} | find_conflicting_flow_jobs(
        uncertain_jobs, read_jobs()
    )
