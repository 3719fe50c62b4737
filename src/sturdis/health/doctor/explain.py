"""Debug logging of the inputs and results of `doctor`.

Only IDs and numbers are logged, because finding messages can quote job errors.
"""

from sturdis.health.doctor.diagnosis import Diagnoses, get_ignore_ids
from sturdis.health.doctor.facts import ServerActivity
from sturdis.model.facts import Unavailable
from sturdis.text.logs import Logger

logger = Logger(__name__)


def log_queues(activity: ServerActivity | Unavailable) -> None:
    """Log the rule inputs for each queue."""
    if not logger.is_enabled or isinstance(activity, Unavailable):
        return
    for queue in activity.visible_queues:
        if not queue.is_examined:
            logger.debug("%s: only counted, so doctor's rules do not run on it", queue.name)
            continue
        workers: object = "unknown"
        if not isinstance(activity.clients, Unavailable):
            workers = len(activity.get_workers(queue.queue))
        logger.debug(
            "%s: jobs=%s workers=%s paused=%s rate_limited=%s at_concurrency=%s"
            " no_progress=%s next_job_waited=%.1fs sample=%.1fs",
            queue.name,
            {state: jobs for state, jobs in queue.after.counts.items() if jobs},
            workers,
            queue.after.is_paused,
            queue.after.is_limited,
            queue.is_at_concurrency,
            queue.is_stuck,
            queue.standstill.waited,
            activity.seconds,
        )


def log_result(result: Diagnoses) -> None:
    """Log reported findings, ignored findings and unavailable checks."""
    if not logger.is_enabled:
        return
    for finding in result.found:
        location = finding.queue_label or "the server"
        logger.debug(
            "%s on %s: reported by doctor as %s", finding.id, location, finding.severity.value
        )
    for finding in result.accepted:
        location = finding.queue_label or "the server"
        logger.debug("%s on %s: not reported, because an ignore rule matches", finding.id, location)
    for check in (*result.unseen, *result.accepted_unseen):
        logger.debug("could not be checked: %s", ", ".join(get_ignore_ids(check)))
