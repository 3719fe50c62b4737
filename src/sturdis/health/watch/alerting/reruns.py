"""Builds the commands that retry the jobs affected by an incident.

The invariant: a command that changes jobs selects no job outside the incident. Running a job twice
can charge a card twice, so a command is limited to the incident's job name, error and period. The
times are absolute, because an alert may be read days later.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

from sturdis.health.doctor.rules.advice import queue_task
from sturdis.health.verify.checks.advice import step
from sturdis.health.watch.activity import ANY_ERROR, AffectedJobs
from sturdis.health.watch.notices import shown_time
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands

CLOCK_SECONDS = 1
"""Margin added to time ranges, because events use the server's clock and jobs use the worker's."""

ONLY_IF_UNINTENDED = (
    "check the error before you retry anything. It also occurred before this incident, so these "
    "jobs may be meant to fail, like a declined payment. Only if they are not, retry them"
)


def selectable(name: str) -> str:
    """Return a job name for `--name`; empty if it was grouped or shortened."""
    return "" if "*" in name or name.endswith("…") else name


def find_step(
    purpose: str, queue: Queue, commands: Commands, jobs: AffectedJobs, state: str
) -> str:
    """Return a read-only step that lists the jobs in a time range with their errors."""
    filters = _filters(jobs.name, ANY_ERROR, jobs.since, jobs.until)
    return step(purpose, queue_task(commands, "find", queue, "--state", state, *filters))


def retry_step(
    purpose: str, queue: Queue, commands: Commands, affected: Iterable[AffectedJobs]
) -> str:
    """Return a step that retries the affected jobs, or "" if they cannot be identified."""
    identified = [jobs for jobs in affected if jobs.signatures]
    retries = [
        queue_task(commands, "retry", queue, *filters) for filters in _selections(identified)
    ]
    if any(jobs.has_usual_error for jobs in identified):
        purpose = ONLY_IF_UNINTENDED
    return step(purpose, *retries) if retries else ""


def promote_step(
    purpose: str, queue: Queue, commands: Commands, affected: Sequence[AffectedJobs]
) -> str:
    """Return a step that promotes the affected jobs, skipping their backoff.

    The error does not have to be known, since these jobs would be retried anyway.
    """
    identified = [jobs for jobs in affected if jobs.signatures]
    selections = _selections(identified or affected)
    return step(
        purpose, *(queue_task(commands, "promote", queue, *filters) for filters in selections)
    )


def _selections(affected: Sequence[AffectedJobs]) -> Iterator[list[str]]:
    """Yield non-overlapping filter arguments for each job name and error."""
    queue_wide_errors = {error for jobs in affected if not jobs.name for error in jobs.signatures}
    groups: dict[tuple[str, str], list[AffectedJobs]] = {}
    for jobs in affected:
        for error in jobs.signatures or (ANY_ERROR,):
            name = "" if error in queue_wide_errors else jobs.name
            groups.setdefault((name, error), []).append(jobs)
    for (name, error), group in groups.items():
        since = min(jobs.since for jobs in group)
        until = max(jobs.until or math.inf for jobs in group)
        yield _filters(name, error, since, until if math.isfinite(until) else None)


def _filters(name: str, error: str, since: float, until: float | None) -> list[str]:
    filters = []
    if name:
        filters += ["--name", name]
    if error:
        filters += ["--signature", error]
    filters += ["--failed-after", shown_time(math.floor(since) - CLOCK_SECONDS)]
    if until is not None:
        filters += ["--failed-before", shown_time(math.ceil(until) + CLOCK_SECONDS)]
    return filters
