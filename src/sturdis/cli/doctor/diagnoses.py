"""Print the result of `doctor` as text or JSON."""

from collections.abc import Iterator, Sequence

from msgspec.structs import asdict, replace

from sturdis import errors
from sturdis.cli.doctor.profiles import profile_to_dict
from sturdis.cli.doctor.report import format_logs_hint, format_report, get_unavailable_check_ids
from sturdis.cli.shared.ignore import IgnoreSubject
from sturdis.cli.shared.output import Output
from sturdis.health.doctor import problems
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis, QueueTableRow, get_ignore_ids
from sturdis.model.ignore import get_unavailable_ids


def print_result(output: Output, result: Diagnoses, *, verbose: bool, now: bool = False) -> int:
    """Print a result as JSON or text and return the exit code.

    If `now` is set, the exit code depends only on `jobs_now`.
    """
    if output.json:
        output.print_json(result_to_dict(result))
    else:
        output.text(format_report(result, verbose=verbose))
    statuses = {"ok": errors.OK, "trouble": errors.CHECK_FAILED, "unknown": errors.UNDETERMINED}
    return statuses[result.job_health] if now else result.exit_status


def iter_ignore_subjects(result: Diagnoses) -> Iterator[IgnoreSubject]:
    """Yield the ids, queue and prefix of each finding or gap that `--ignore` could match."""
    for diagnosis in (*result.found, *result.accepted):
        yield diagnosis.ids, diagnosis.queue, diagnosis.prefix
    for missing in (*result.unseen, *result.accepted_unseen):
        for name in get_ignore_ids(missing):
            yield get_unavailable_ids(name), "", None


def result_to_dict(result: Diagnoses) -> dict[str, object]:
    """Convert a result to a JSON-serializable dict, listing findings per queue."""
    return {
        "target": result.target,
        "verdict": result.verdict,
        "jobs_now": result.job_health,
        "partly_checked": [str(row.queue) for row in result.states if row.checked != "full"],
        "findings": [finding_to_dict(diagnosis) for diagnosis in _attach_causes(result.found)],
        "unseen": [missing.reason for missing in result.unseen],
        "unseen_ids": get_unavailable_check_ids(result.unseen),
        "accepted": [finding_to_dict(diagnosis) for diagnosis in result.accepted],
        "accepted_unseen": [missing.reason for missing in result.accepted_unseen],
        "other_errors": [asdict(error) for error in result.other_errors],
        "facts": [
            {"place": queue_label or None, "fact": fact} for queue_label, fact in result.facts
        ],
        "notes": list(result.notes),
        "next": []
        if result.has_active_problem
        else [*filter(None, (format_logs_hint(result), *result.next_steps))],
        "coverage": None if result.coverage is None else result.coverage.to_dict(),
        "queues": [_queue_to_dict(state) for state in result.states],
        "concerns": [
            {"place": concern.queue_label or None, "status": concern.status}
            for concern in result.concerns
        ],
        "timeline": [
            {"at": round(moment.at, 3), "place": moment.queue_label or None, "event": moment.event}
            for moment in sorted(result.timeline, key=lambda moment: moment.at)
        ],
    }


def finding_to_dict(diagnosis: Diagnosis) -> dict[str, object]:
    """Convert a finding to a JSON-serializable dict."""
    return {
        "id": diagnosis.id,
        "severity": diagnosis.severity.value,
        "wrong_now": diagnosis.is_active_problem,
        "over": diagnosis.is_over,
        "what": diagnosis.what,
        "seen": diagnosis.seen,
        "why": diagnosis.why,
        "do": diagnosis.do,
        "node": diagnosis.node or None,
        "prefix": diagnosis.prefix,
        "queue": diagnosis.queue or None,
        "db": diagnosis.db,
        "since": diagnosis.since,
        "caused_by": diagnosis.caused_by or None,
        "title": diagnosis.title,
        **diagnosis.explanation.to_dict(),
    }


def _attach_causes(findings: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the findings with `caused_by` set to the finding they are grouped under."""
    causes = {
        finding: problem.first.id
        for problem in problems.group_by_cause(findings)
        for fold in problem.related
        for finding in fold
    }
    return [replace(finding, caused_by=causes.get(finding, "")) for finding in findings]


def _queue_to_dict(state: QueueTableRow) -> dict[str, object]:
    queue = state.queue
    return {
        "prefix": queue.prefix,
        "queue": queue.name,
        "db": queue.db,
        "waiting": state.waiting,
        "active": state.active,
        "delayed": state.delayed,
        "failed": state.failed,
        "workers": state.workers,
        "paused": state.is_paused,
        "checked": state.checked,
        "profile": profile_to_dict(state.profile),
    }
