"""Links logged errors to queues and stuck parents, by the job IDs that the errors name."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.logs.findings import MAX_SIGNATURES_SHOWN
from sturdis.health.doctor.logs.kinds import load_kinds
from sturdis.health.doctor.logs.scan import LogScan


def locate_lock_errors(scan: LogScan, report: Diagnoses) -> dict[str, str]:
    """Map the finding ID of each lock error to its queue, or to an empty string if unknown."""
    return {
        f"logs.{kind}": _identify_queue(occurrences.job_ids, report)
        for kind, occurrences in scan.certain.items()
        if "jobs.stalling" in load_kinds()[kind].evidence_for
    }


def _identify_queue(logged_ids: set[str], report: Diagnoses) -> str:
    if len(report.queues) == 1:
        return str(report.queues[0])
    # Every queue numbers its jobs from 1, so a few IDs can match by chance.
    places = [
        str(row.queue)
        for row in report.states
        if 2 * len(logged_ids.intersection(map(str.lower, row.stalled_jobs))) > len(logged_ids)
    ]
    return places[0] if len(places) == 1 else ""


def link_stuck_parents(scan: LogScan, report: Diagnoses) -> Iterator[Diagnosis]:
    """Yield the server's findings, adding the logged errors that name a stuck parent."""
    quoted = scan.warnings | scan.of_application | scan.of_bullmq | scan.unknown
    errors = {f"logs.{kind}": error for kind, error in scan.certain.items() if error.examples}
    errors |= {f'"{signature}"': error for signature, error in quoted.items() if signature}
    examples = {
        (str(row.queue), problem.kind.value): problem.examples
        for row in report.states
        for problem in row.stuck_parents
    }
    for finding in report.found:
        parents = examples.get((finding.queue_label, finding.kind), ())
        lines = [
            f"in the log, for {len(jobs)} of these job IDs: {label}, "
            f"{error.format_summary(with_names=scan.has_several_logs)}"
            for label, error in errors.items()
            if (jobs := [job for job in parents if _is_named(job, finding, error.job_ids)])
        ]
        yield finding.extend(listing=lines[:MAX_SIGNATURES_SHOWN]) if lines else finding


def _is_named(job: str, finding: Diagnosis, logged_ids: set[str]) -> bool:
    key = f"{finding.prefix}:{finding.queue}:{job}"
    return job.lower() in logged_ids or key.lower() in logged_ids
