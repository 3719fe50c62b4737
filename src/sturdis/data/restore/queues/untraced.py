"""Classifies jobs missing after a rollback, for queues without a usable event history."""

from collections.abc import Iterable

from msgspec import Struct

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine, QueueLine, QueueRecord
from sturdis.data.ledger import rollbacks
from sturdis.data.ledger.rollbacks import PreRestartJob, Presence, identify_job
from sturdis.model.bullmq.identity import get_scheduler_prefix
from sturdis.model.bullmq.text import to_bytes


class UntracedJobs(Struct):
    """IDs of jobs that may have run without any record, if they are missing after a gap."""

    kept: set[bytes] = set()
    """Jobs that survived the rollback, and so have since run or been removed."""
    may_have_run: set[bytes] = set()
    """Jobs that may have survived the rollback, and run since."""
    runnable_in_gap: set[bytes] = set()
    """Jobs that may have run before they were lost, while nothing was backed up."""


def find_runnable_jobs(lines: Iterable[QueueRecord], until_ms: int) -> set[bytes]:
    """Return the IDs of the jobs that a worker could have started by a time."""
    jobs = (line for line in lines if isinstance(line, JobLine))
    return {to_bytes(job.id) for job in jobs if rules.could_start_by(job, until_ms)}


def classify_missing_jobs(
    before: Iterable[QueueRecord],
    after: Iterable[QueueRecord],
    until_ms: int,
    *,
    trust_survivors: bool,
) -> UntracedJobs:
    """Compare a queue's exports from before and after a gap that ended at `until_ms`."""
    timestamps: dict[str, str] = {}
    counter = 0
    is_paused = False
    for line in after:
        if isinstance(line, JobLine):
            timestamps[line.id] = line.fields["timestamp"]
        elif isinstance(line, QueueLine):
            counter = line.last_id
            is_paused = line.is_paused

    jobs: dict[bytes, PreRestartJob] = {}
    runnable: set[bytes] = set()
    for line in before:
        if not isinstance(line, JobLine) or get_scheduler_prefix(to_bytes(line.id), line.fields):
            continue
        presence: Presence = "missing"
        if line.id in timestamps:
            is_same = timestamps[line.id] == line.fields["timestamp"]
            presence = "present" if is_same else "id_reused"
        jobs[to_bytes(line.id)] = PreRestartJob(*identify_job(line), presence)
        if rules.could_start_by(line, until_ms) and not is_paused:
            runnable.add(to_bytes(line.id))

    cutoff = rollbacks.find_cutoff(jobs.values(), counter)
    if not trust_survivors:
        cutoff = cutoff.ignore_survivors()
    result = UntracedJobs()
    for job_id, job in jobs.items():
        side = cutoff.locate(job.number, job.timestamp)
        if job.presence != "present" and side == "kept":
            result.kept.add(job_id)
        elif job.presence != "present" and side == "unknown" and job_id in runnable:
            result.may_have_run.add(job_id)
    return result
