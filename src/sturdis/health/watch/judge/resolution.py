"""Counts a queue's job outcomes during a problem, and summarises what is left when it ends."""

import math
from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import BACKLOG_JOBS, QueueSamples
from sturdis.health.doctor.history import HOUR
from sturdis.health.doctor.judge.advice import jobs_are, queue_task, steps
from sturdis.health.doctor.judge.outcomes import promote_advice
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.rounds import Round
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.text.units import counted

ABOUT_FAILURES = ids_with(Trait.FAILS_JOBS)

FAILED_LEFT = "Over, but failed jobs are left"
DROPPED = "Over, but jobs may be lost"
REMOVED = "Over, but jobs were removed"
IN_BACKOFF = "Over, but jobs are still in backoff"

MAX_NAME_FILTERS = 3
"""Maximum number of per-name retry commands. With more names, one covers the whole queue."""


class IncidentCounts(Struct, frozen=True):
    """The outcomes of a queue's jobs since the first round that found a problem."""

    kept_before: int = 0
    """The size of the queue's `failed` set before the problem."""
    most_kept: int = 0
    """The peak size of the `failed` set during the problem."""
    completed: int = 0
    failed: int = 0
    removed: int = 0
    stalled: int = 0
    """The peak number of active jobs without a lock; 0 unless the problem is `jobs.stalled`."""
    retried: int = 0
    job_names: frozenset[str] = frozenset()
    """The names of the affected jobs; empty if the problem was not limited to known names."""


def name_filters(job_names: Collection[str]) -> list[tuple[str, ...]]:
    """Return one `--name` option per job name, or a single empty filter for none or too many."""
    if not 0 < len(job_names) <= MAX_NAME_FILTERS:
        return [()]
    return [("--name", name) for name in sorted(job_names)]


def with_round(
    counts: IncidentCounts | None, finding: Diagnosis, round_: Round
) -> IncidentCounts | None:
    """Add a round's job outcomes to a finding's counts; None until its queue has been read."""
    queue = round_.queues.get(finding.place)
    if queue is None:
        return counts
    activity = round_.activity.get(finding.place, QueueActivity())
    kept = queue.failed_jobs
    recent = activity.recent
    if counts is None:
        if finding.id in ABOUT_FAILURES:  # it took some failures to find it
            recent = replace(recent, failed=max(recent.failed, activity.failed_lately))
        kept_before = max(0, kept - max(0, recent.failed - recent.retried))
        counts = IncidentCounts(kept_before, job_names=frozenset(finding.job_names))
        recent = replace(recent, completed=0)  # they completed before the problem was found
    stalled = len(queue.after.unlocked) if finding.id == "jobs.stalled" else 0
    is_named = counts.job_names and finding.job_names
    return replace(
        counts,
        most_kept=max(counts.most_kept, kept),
        completed=counts.completed + recent.completed,
        failed=counts.failed + recent.failed,
        removed=counts.removed + recent.removed,
        retried=counts.retried + recent.retried,
        job_names=counts.job_names.union(finding.job_names) if is_named else frozenset(),
        stalled=max(counts.stalled, stalled),
    )


def with_remains(end: Notice, counts: IncidentCounts, round_: Round, commands: Commands) -> Notice:
    """Add to the end of a problem the failed, dropped and unfinished jobs that it leaves behind."""
    finding = end.finding
    queue = round_.queues.get(finding.place)
    kept = queue.failed_jobs if queue else 0
    # With a removeOnFail limit the `failed` set stops growing, so the events count too.
    failed = max(counts.failed, counts.most_kept - counts.kept_before)
    sentences = []
    outcome = ""
    retry = ""
    unretried = max(failed - counts.retried, kept - counts.kept_before, 0)
    if queue and kept and (unretried or finding.id in ABOUT_FAILURES):
        meanwhile = f", and at least {unretried:,} failed meanwhile" if 0 < unretried < kept else ""
        sentences.append(f"The queue has {counted(kept, 'failed job')}{meanwhile}.")
        hours = _hours_to_retry(counts, finding, round_)
        filters = name_filters(counts.job_names)
        retry = "\n".join(_retry(commands, queue.queue, by_name, hours) for by_name in filters)
        outcome = FAILED_LEFT
    if queue and (in_backoff := _in_backoff(finding, queue, round_)):
        sentences.append(in_backoff)
        promote = promote_advice(queue, commands)
        retry = steps(retry, promote) if retry else promote.removeprefix("then ")
        outcome = outcome or IN_BACKOFF
    if dropped := _dropped(counts, failed, kept):
        sentences.append(dropped)
        outcome = DROPPED
    if counts.removed:
        sentences.append(f"A client removed {counted(counts.removed, 'unfinished job')} meanwhile.")
        if counts.removed > counts.completed:  # some applications cancel a few jobs all the time
            outcome = outcome or REMOVED
    if queue and queue.after.waiting >= BACKLOG_JOBS:
        sentences.append(f"{jobs_are(queue.after.waiting)} still waiting.")
    note = " ".join(filter(None, (end.note, *sentences)))
    return replace(end, note=note, outcome=end.outcome or outcome, retry=retry)


def _in_backoff(finding: Diagnosis, queue: QueueSamples, round_: Round) -> str:
    if finding.id not in ABOUT_FAILURES:
        return ""
    retrying = round_.activity.get(finding.place, QueueActivity()).retrying
    if retrying is None and (delayed := queue.after.counts.get("delayed")):
        return f"{jobs_are(delayed)} delayed, perhaps for another attempt."
    return f"{jobs_are(retrying)} still waiting for another attempt." if retrying else ""


def _retry(commands: Commands, queue: Queue, filters: tuple[str, ...], hours: int) -> str:
    recent = ("--since", f"{hours}h") if hours else ()
    which = "those of that name" if filters else "them"
    if hours:
        which = f"{which} from the last {hours}h" if filters else f"those of the last {hours}h"
    return f"{queue_task(commands, 'retry', queue, *filters, *recent)}    runs {which} again"


def _hours_to_retry(counts: IncidentCounts, finding: Diagnosis, round_: Round) -> int:
    """Return the `--since` of a retry in hours, to spare older failures; 0 retries all."""
    since = finding.since or 0
    activity = round_.activity.get(finding.place)
    began_unwatched = activity is None or since <= activity.since
    # There are no older failures to spare.
    if not counts.kept_before:
        return 0
    # The older failures may be part of this incident.
    if began_unwatched and finding.id in ABOUT_FAILURES:
        return 0
    return math.ceil((round_.at - since) / HOUR) + 1  # the message may be read an hour later


def _dropped(counts: IncidentCounts, failed: int, kept: int) -> str:
    if (gone := failed - max(counts.most_kept, counts.retried + kept)) > 0:
        return (
            f"At least {counted(gone, 'failed job')} {'is' if gone == 1 else 'are'} not in the "
            "queue. Unless somebody retried them, they were dropped, as by removeOnFail."
        )
    if (unknown := counts.stalled - counts.completed - failed) > 0:
        return (
            f"Of {counted(counts.stalled, 'stalled job')}, {unknown:,} did not visibly complete. "
            "With maxStalledCount 0 and removeOnFail, such jobs are dropped without running."
        )
    return ""
