"""Builds the commands that retry the jobs affected by an incident.

Invariant: a command that modifies jobs never selects jobs outside the incident. Running a job twice
could charge a card twice, so commands filter by the incident's job name, error and time range.
Times are absolute because an alert may be read days later.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

from sturdis.health.doctor.rules.advice import queue_command
from sturdis.health.watch.activity import ANY_ERROR, AffectedJobs
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.steps import Step, make_step
from sturdis.text.iso_times import format_iso

CLOCK_SKEW_SECONDS = 1
"""Margin added to time ranges, because events use the server's clock and jobs use the worker's."""

CAUTIOUS_RETRY_ADVICE = (
    "check the error before you retry anything. It also occurred before this incident, so these "
    "jobs may be meant to fail, like a declined payment. Only if they are not, retry them"
)


def to_name_filter(name: str) -> str:
    """Return the `--name` value, or an empty string if no job has exactly this name."""
    return "" if "*" in name or name.endswith("…") or n8n.is_workflow_name(name) else name


def build_find_step(
    purpose: str, queue: Queue, commands: Commands, jobs: AffectedJobs, state: str
) -> Step:
    """Return a read-only step that lists the jobs in a time range with their errors."""
    filters = _build_filter_args(jobs.name, ANY_ERROR, jobs.since, jobs.until)
    return make_step(purpose, queue_command(commands, "find", queue, "--state", state, *filters))


def build_retry_step(
    purpose: str, queue: Queue, commands: Commands, affected: Iterable[AffectedJobs]
) -> Step | None:
    """Return a step that retries the affected jobs, or None if they cannot be identified."""
    identified = [jobs for jobs in affected if jobs.signatures]
    retries = [
        queue_command(commands, "retry", queue, *filters)
        for filters in _iter_filter_args(identified)
    ]
    if any(jobs.has_usual_error for jobs in identified):
        purpose = CAUTIOUS_RETRY_ADVICE
    return make_step(purpose, *retries) if retries else None


def build_promote_step(
    purpose: str, queue: Queue, commands: Commands, affected: Sequence[AffectedJobs]
) -> Step:
    """Return a step that promotes the affected jobs, skipping their backoff.

    The error does not have to be known, since these jobs would be retried anyway.
    """
    identified = [jobs for jobs in affected if jobs.signatures]
    selections = _iter_filter_args(identified or affected)
    return make_step(
        purpose, *(queue_command(commands, "promote", queue, *filters) for filters in selections)
    )


def _iter_filter_args(affected: Sequence[AffectedJobs]) -> Iterator[list[str]]:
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
        yield _build_filter_args(name, error, since, until if math.isfinite(until) else None)


def _build_filter_args(name: str, error: str, since: float, until: float | None) -> list[str]:
    filters = []
    if name:
        filters += ["--name", name]
    if error:
        filters += ["--signature", error]
    filters += ["--failed-after", format_iso(math.floor(since) - CLOCK_SKEW_SECONDS)]
    if until is not None:
        filters += ["--failed-before", format_iso(math.ceil(until) + CLOCK_SKEW_SECONDS)]
    return filters
