"""Recovery phrases for resolved alerts. Notifications append "in QUEUE" to each phrase."""

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch import notices
from sturdis.health.watch.alerting import visibility
from sturdis.health.watch.alerting.queue_context import MAX_NAMES_SHOWN
from sturdis.health.watch.rounds import UNREACHABLE_FINDING_ID, CheckRound
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.text.units import format_list, make_printable

_UNCONFIRMED_FIX_PHRASES = {
    notices.JOBS_DELETED_NOTE: "the affected jobs are no longer stored",
    notices.NOT_FETCHED_NOTE: "no jobs are waiting",
    notices.NOT_COMPLETED_NOTE: "no jobs are running",
    notices.STILL_PAUSED_NOTE: "no jobs are waiting",
    notices.LOSS_CLEARED_NOTE: "the lost jobs were restored, or their loss was acknowledged",
}

_PHRASES_BY_ID = {
    **dict.fromkeys(get_ids_with_trait(FindingTrait.NO_FETCH), "jobs are being picked up again"),
    **dict.fromkeys(get_ids_with_trait(FindingTrait.HOLDS_JOBS), "jobs are no longer held up"),
    **dict.fromkeys(get_ids_with_trait(FindingTrait.FAILS_JOBS), "jobs are succeeding again"),
    **{
        f"{UNAVAILABLE_ID_PREFIX}{name}": f"{subject} can be checked again"
        for name, subject in visibility.SUBJECT_DESCRIPTIONS.items()
    },
    f"{UNAVAILABLE_ID_PREFIX}{visibility.SERVER_CHECKS_ID}": "the server can be checked again",
    UNREACHABLE_FINDING_ID: "Redis is reachable again",
    visibility.ARCHIVER_LOST: "the backup process is connected again",
    visibility.REPLICA_LOST: "all replicas are connected again",
    "clients": "Redis has free connections again",
    "clients.churn": "clients have stopped reconnecting",
    "clients.denied": "Redis has stopped denying access to clients",
    "clients.hung": "no hung client is detected",
    "clients.slow": "all clients are keeping up with their replies again",
    "disk.slow": "the disk is keeping up again",
    "errors.rising": "the server's error count has stopped rising",
    "flows.stuck": "no stuck parent job is detected",
    "jobs.absent": "jobs are running as often as expected again",
    "jobs.delayed_pileup": "the number of delayed jobs is back to normal",
    "jobs.postponed": "no job with a delay of decades is detected",
    "keys.evicted": "Redis has stopped evicting keys",
    "keys.flushed": "no further database has been flushed",
    "memory.used": "memory use is below the alert threshold again",
    "persistence.fsync": "the disk is keeping up again",
    "queue.backlog": "waiting times are back to normal",
    "queue.paused": "the pause has been lifted",
    "schedulers.dead": "the job schedulers have a next run again",
    "schedulers.gone": "the job schedulers are back",
    "schedulers.overdue": "no scheduled job is overdue",
    "scripts.failing": "Lua scripts have stopped failing",
    "watch.heartbeat": "heartbeat pings have stopped failing",
    "watch.spec": "all alert rules are valid now",
    "workers.crashing": "workers have stopped crashing",
    "workers.none": "workers are back",
    "writes.paused": "writes are no longer paused",
}

_PHRASES_BY_CHECK = {check.id: check.promise for check in CHECKS}


def describe_recovery(finding: Diagnosis, doubt: str, round_: CheckRound) -> str:
    """Return the recovery phrase for a resolved finding.

    `doubt` is the resolution note if no fix was observed. The result is empty if the finding simply
    stopped being reported.
    """
    if doubt == notices.EXPIRED_NOTE:
        return ""
    if doubt in _UNCONFIRMED_FIX_PHRASES:
        return _UNCONFIRMED_FIX_PHRASES[doubt]
    if finding.job_names:
        names = format_list([make_printable(name) for name in finding.job_names], MAX_NAMES_SHOWN)
        return f"{names} jobs are succeeding again"
    if finding.id in _PHRASES_BY_ID:
        return _PHRASES_BY_ID[finding.id]
    if finding.id in _PHRASES_BY_CHECK and any(
        result.check == finding.id for result in round_.diagnoses.passed
    ):
        return _PHRASES_BY_CHECK[finding.id]
    return ""
