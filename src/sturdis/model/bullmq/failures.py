"""Groups failed jobs by their error signature."""

from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import NamedTuple

from msgspec import Struct

from sturdis.model.bullmq.signature import MAX_SIGNATURE, headline, signature_id
from sturdis.model.bullmq.text import escaped
from sturdis.text.pasteable import as_text
from sturdis.text.units import counted, lasting, listed, printable, shortened

NAMES_SHOWN = 3

REDACTION: ContextVar[Callable[[str], str]] = ContextVar("redaction", default=str)
"""Redacts job errors in findings that will be shared, as errors can contain personal data."""


def error_line(error: str, length: int = 60) -> str:
    """Redact and truncate a job's error for display. All readers must use this function."""
    return shortened(REDACTION.get()(headline(error)), length)


class FailedJob(NamedTuple):
    """A job that failed after all its attempts."""

    job: str
    age: float
    """Seconds since it failed."""
    error: str
    name: str = ""
    signature: str = ""
    """The `signature_id` of the full error, if `error` may be shortened; otherwise empty."""


def failed_job(job: str, age: float, error: str, name: str = "") -> FailedJob:
    """Return a failed job that keeps only the headline and the signature of its error."""
    return FailedJob(
        job=job,
        age=age,
        error=error_line(error, MAX_SIGNATURE),
        name=name,
        signature=signature_id(error),
    )


class FailureGroup(Struct, frozen=True):
    """Jobs whose errors have the same signature."""

    reason: str
    """The error of the job that failed last."""
    jobs: int
    newest: str
    """The id of the job that failed last."""
    seconds: float
    """Seconds since the last failure."""
    first_seconds: float = 0.0
    """Seconds since the first failure."""
    names: tuple[str, ...] = ()
    """The names of the jobs, the most frequent first."""
    signature: str = ""
    """The value of `--signature` that selects them."""

    def __str__(self) -> str:
        names = listed([*map(printable, self.names)], NAMES_SHOWN)
        jobs = counted(self.jobs, "job") + (f" ({names})" if names else "")
        first, last = lasting(self.first_seconds), lasting(self.seconds)
        span = last if first == last else f"{first} to {last}"
        return f"{jobs}, {span} ago: {as_text(escaped(self.reason)) or '(no error given)'}"


def grouped(failures: Iterable[FailedJob]) -> tuple[FailureGroup, ...]:
    """Return the groups of failed jobs, the largest first."""
    by_signature: dict[str, list[FailedJob]] = {}
    for failure in sorted(failures, key=lambda failure: failure.age):
        signature = failure.signature or signature_id(failure.error)
        by_signature.setdefault(signature, []).append(failure)
    groups = []
    for signature, jobs in by_signature.items():
        newest, oldest = jobs[0], jobs[-1]
        # Bull gives this name to a job that was added without one.
        names = Counter(job.name for job in jobs if job.name not in ("", "__default__"))
        groups.append(
            FailureGroup(
                newest.error,
                len(jobs),
                newest.job,
                max(0, newest.age),
                first_seconds=max(0, oldest.age),
                names=tuple(name for name, _jobs in names.most_common()),
                signature=signature,
            )
        )
    return tuple(sorted(groups, key=lambda group: -group.jobs))


def left_out(groups: Iterable[FailureGroup]) -> str:
    """Return how many jobs and errors there are in the groups that are not shown."""
    sizes = [group.jobs for group in groups]
    return f"not shown: {counted(sum(sizes), 'job')} with {counted(len(sizes), 'other error')}"


def not_read(jobs: int) -> str:
    """Return a note about failed jobs that were not read and therefore not grouped."""
    return (
        f"{counted(jobs, 'more failed job was', 'more failed jobs were')} not read. A retry also "
        "includes unread jobs with the same error"
    )
