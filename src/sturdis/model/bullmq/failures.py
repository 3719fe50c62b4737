"""Groups failed jobs by their error signature."""

from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import NamedTuple

from msgspec import Struct

from sturdis.model.bullmq.signature import MAX_SIGNATURE_LENGTH, extract_headline, signature_id
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.pasteable import neutralize_commands
from sturdis.text.units import format_duration, format_list, make_printable, pluralize, truncate

MAX_NAMES_SHOWN = 3

INTERRUPTED_MESSAGE = "deleted while a worker was running it; its outcome is unknown"
"""The `failedReason` of a job that is restored as failed, so that it does not run twice."""

ERROR_REDACTOR: ContextVar[Callable[[str], str]] = ContextVar("redaction", default=str)
"""Redacts job errors in findings that will be shared, as errors can contain personal data."""


def format_error_line(error: str, length: int = 60) -> str:
    """Redact and truncate a job's error for display. All readers must use this function."""
    return truncate(ERROR_REDACTOR.get()(extract_headline(error)), length)


class FailedJob(NamedTuple):
    """A job that failed after all its attempts."""

    job: str
    age: float
    """Seconds since the job failed."""
    error: str
    name: str = ""
    signature: str = ""
    """The `signature_id` of the full error. Only set if `error` may be truncated."""


def build_failed_job(job: str, age: float, error: str, name: str = "") -> FailedJob:
    """Build a `FailedJob`, keeping only the error's headline and signature."""
    return FailedJob(
        job=job,
        age=age,
        error=format_error_line(error, MAX_SIGNATURE_LENGTH),
        name=name,
        signature=signature_id(error),
    )


class FailureGroup(Struct, frozen=True):
    """Jobs whose errors have the same signature."""

    reason: str
    """Error message of the most recently failed job."""
    jobs: int
    newest: str
    """ID of the most recently failed job."""
    seconds: float
    """Seconds since the last failure."""
    first_seconds: float = 0.0
    """Seconds since the first failure."""
    names: tuple[str, ...] = ()
    """Job names, most frequent first."""
    signature: str = ""
    """The `--signature` value that selects this group."""

    def __str__(self) -> str:
        names = format_list([*map(make_printable, self.names)], MAX_NAMES_SHOWN)
        jobs = pluralize(self.jobs, "job") + (f" ({names})" if names else "")
        first = format_duration(self.first_seconds)
        last = format_duration(self.seconds)
        span = last if first == last else f"{first} to {last}"
        return (
            f"{jobs}, {span} ago: "
            f"{neutralize_commands(escape_unprintable(self.reason)) or '(no error given)'}"
        )


def group_failures(failures: Iterable[FailedJob]) -> tuple[FailureGroup, ...]:
    """Group failed jobs by error signature, largest group first."""
    by_signature: dict[str, list[FailedJob]] = {}
    for failure in sorted(failures, key=lambda failure: failure.age):
        signature = failure.signature or signature_id(failure.error)
        by_signature.setdefault(signature, []).append(failure)
    groups = []
    for signature, jobs in by_signature.items():
        newest = jobs[0]
        oldest = jobs[-1]
        # `__default__` is Bull's name for unnamed jobs.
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


def describe_omitted_groups(groups: Iterable[FailureGroup]) -> str:
    """Summarize the number of jobs and errors in the omitted groups."""
    sizes = [group.jobs for group in groups]
    return f"not shown: {pluralize(sum(sizes), 'job')} with {pluralize(len(sizes), 'other error')}"


def describe_unread_jobs(jobs: int) -> str:
    """Return a note about failed jobs that were not read and therefore not grouped."""
    return (
        f"{pluralize(jobs, 'more failed job was', 'more failed jobs were')} not read. A retry also "
        "includes unread jobs with the same error"
    )
