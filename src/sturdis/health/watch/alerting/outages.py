"""Builds alerts for server outages that affect all queues."""

from collections.abc import Iterator

from sturdis.errors import AccessError, SturdisError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.alerting.events import CounterBaseline
from sturdis.health.watch.alerting.queue_context import MAX_NAMES_SHOWN
from sturdis.health.watch.alerting.visibility import COMMAND_REJECTION_IDS
from sturdis.health.watch.rounds import UNREACHABLE_FINDING_ID, is_check_overdue
from sturdis.model.report import Severity
from sturdis.model.steps import collect_steps, keep_together
from sturdis.text.redaction import redact_passwords
from sturdis.text.units import format_duration, format_list, pluralize

DENIED_VARIANT = "denied"

UNCHECKED_PERIOD_ID = "watch.gap"

SERVER_WIDE_FINDING_IDS = COMMAND_REJECTION_IDS | {UNREACHABLE_FINDING_ID, "memory.used"}


def diagnose_unreachable(error: SturdisError, *, has_answered: bool) -> Diagnosis:
    """Return the finding for a check that could not examine the server."""
    steps = collect_steps(redact_passwords(error.do, keep_users=True))
    # The address is known to be right. A proxy closes the connection if its server is down.
    if has_answered and error.code in ("target.unreachable", "target.lost"):
        steps = keep_together(
            "check that Redis is running, and that the network allows connections to it",
            "if Redis has stopped, read its log, and start it again with the same data directory",
        )
    return Diagnosis.create(
        id=UNREACHABLE_FINDING_ID,
        severity=Severity.CRITICAL,
        title="the watcher was denied access"
        if isinstance(error, AccessError)
        else "Redis is unreachable",
        summary=redact_passwords(f"{error.what}: {error.why}"),
        impact="If your application cannot connect either, no jobs are being added or processed.",
        steps=steps,
        variant=DENIED_VARIANT if isinstance(error, AccessError) else "",
    )


def diagnose_unchecked_period(last_check: float, now: float, every: float) -> Iterator[Diagnosis]:
    """Yield the event for a period without checks, during which other events have no exact time."""
    if last_check and is_check_overdue(now - last_check, every):
        yield Diagnosis.create(
            id=UNCHECKED_PERIOD_ID,
            severity=Severity.MINOR,
            title=f"no check was recorded for {format_duration(now - last_check)}",
            summary="the watcher was not running, or had not saved its state",
            impact="A problem that began and ended in this period raised no alert.",
            since=last_check,
        )


def add_last_job_counts(finding: Diagnosis, baseline: CounterBaseline) -> Diagnosis:
    """Add the last known job counts to a finding that affects every queue."""
    if finding.id not in SERVER_WIDE_FINDING_IDS or finding.node or not baseline.queues:
        return finding
    fullest_first = sorted(baseline.queues.values(), key=lambda counters: -counters.unfinished)
    names = format_list([counters.queue.short_name for counters in fullest_first], MAX_NAMES_SHOWN)
    counts = (
        f"at the last count, the server had {pluralize(baseline.unfinished, 'unfinished job')} in "
        f"{pluralize(len(fullest_first), 'queue')} ({names})"
    )
    return finding.extend(evidence=[counts])
