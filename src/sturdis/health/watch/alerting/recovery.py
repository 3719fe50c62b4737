"""Recovery phrases for resolved alerts. Notifications append "in QUEUE" to each phrase."""

from sturdis.health.doctor.catalog import get_entry
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting import visibility
from sturdis.health.watch.alerting.queue_context import MAX_NAMES_SHOWN
from sturdis.health.watch.outcomes import (
    EXPIRED_NOTE,
    JOBS_DELETED_NOTE,
    LOSS_CLEARED_NOTE,
    NO_VERSION_NOTE,
    NOT_COMPLETED_NOTE,
    NOT_FETCHED_NOTE,
    QUEUE_GONE_NOTE,
    STILL_PAUSED_NOTE,
)
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.text.units import format_list, make_printable

_UNCONFIRMED_FIX_PHRASES = {
    JOBS_DELETED_NOTE: "the affected jobs are no longer stored",
    NOT_FETCHED_NOTE: "no jobs are waiting",
    NOT_COMPLETED_NOTE: "no jobs are running",
    STILL_PAUSED_NOTE: "no jobs are waiting",
    QUEUE_GONE_NOTE: "nothing is left to check",
    NO_VERSION_NOTE: "no BullMQ version is recorded",
    LOSS_CLEARED_NOTE: "the backup no longer lists any lost jobs",
}

_VISIBILITY_PHRASES = {
    f"{UNAVAILABLE_ID_PREFIX}{name}": f"{subject} can be checked again"
    for name, subject in {
        **visibility.SUBJECT_DESCRIPTIONS,
        visibility.SERVER_CHECKS_ID: "the server",
    }.items()
}

_PHRASES_BY_CHECK = {check.id: check.promise for check in CHECKS}


def describe_missing_evidence(finding: Diagnosis, round_: CheckRound) -> str:
    """Return a resolution note if a finding ended because what it was about has disappeared."""
    queue = round_.queues.get(finding.queue_label)
    if queue is None:
        return QUEUE_GONE_NOTE if finding.queue and round_.has_all_queues else ""
    # A running producer recreates a deleted queue, but only records its version at startup.
    is_unversioned = finding.id == "bullmq.release" and not queue.after.release
    return NO_VERSION_NOTE if is_unversioned else ""


def describe_recovery(finding: Diagnosis, doubt: str, round_: CheckRound) -> str:
    """Return the recovery phrase for a resolved finding.

    `doubt` is the resolution note if no fix was observed. The result is empty if the finding simply
    stopped being reported.
    """
    if doubt == EXPIRED_NOTE:
        return ""
    if doubt in _UNCONFIRMED_FIX_PHRASES:
        return _UNCONFIRMED_FIX_PHRASES[doubt]
    queue = round_.queues.get(finding.queue_label)
    has_no_workers = queue and round_.can_list_all_workers(queue) and not round_.get_workers(queue)
    if finding.id == "workers.none" and has_no_workers:
        return "jobs were picked up, but the workers have disconnected again"
    if finding.job_names:
        names = format_list([make_printable(name) for name in finding.job_names], MAX_NAMES_SHOWN)
        return f"{names} jobs are succeeding again"
    if phrase := get_entry(finding.id).recovery or _VISIBILITY_PHRASES.get(finding.id):
        return phrase
    if finding.id in _PHRASES_BY_CHECK and any(
        result.check == finding.id for result in round_.diagnoses.passed
    ):
        return _PHRASES_BY_CHECK[finding.id]
    return ""
