"""Filters a `doctor` result by queue, keeping server-wide findings."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.errors import UsageError, closest
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.text.units import make_printable


def filter_by_queues(result: Diagnoses, names: Sequence[str]) -> Diagnoses:
    """Restrict a result to the given queues, specified as `NAME` or `PREFIX:NAME`.

    Raises:
        UsageError: `usage`: the queue search was complete, and a name matches no queue.
    """
    queues = {*result.queues, *(state.queue for state in result.states)}
    existing = {name for queue in queues for name in (queue.name, queue.base)}
    missing = [name for name in names if name not in existing]
    # After data loss the queue may no longer exist, but server findings must still be shown.
    is_complete = result.coverage is not None and result.coverage.is_complete
    if missing and queues and is_complete and not _has_server_problem(result):
        raise _unknown_queue_error(missing[0], existing, result)
    excluded = {str(queue) for queue in queues if {queue.name, queue.base}.isdisjoint(names)}
    states = [state for state in result.states if str(state.queue) not in excluded]

    def filter_findings(findings: Sequence[Diagnosis]) -> list[Diagnosis]:
        return [finding for finding in findings if finding.queue_label not in excluded]

    notes = [str(note) for note in result.structured_notes if note.queue_label not in excluded]
    has_search_failed = not queues and result.coverage is not None and result.coverage.failures
    if not has_search_failed:
        notes += (f"no queue named {make_printable(name)} was found" for name in missing)
    return replace(
        result,
        found=filter_findings(result.found),
        accepted=filter_findings(result.accepted),
        queues=[queue for queue in result.queues if str(queue) not in excluded],
        states=states,
        notes=notes,
        facts=[
            (queue_name, fact) for queue_name, fact in result.facts if queue_name not in excluded
        ],
        concerns=[concern for concern in result.concerns if concern.queue_label not in excluded],
        timeline=[moment for moment in result.timeline if moment.queue_label not in excluded],
        doubtful=[queue_name for queue_name in result.doubtful if queue_name not in excluded],
        last_completion=min(
            filter(None, (state.last_completion for state in states)), default=None
        ),
    )


def _has_server_problem(result: Diagnoses) -> bool:
    return any(finding.is_active_problem and not finding.queue for finding in result.found)


def _unknown_queue_error(name: str, existing: set[str], result: Diagnoses) -> UsageError:
    suggestion = closest(name, sorted(existing))
    hint = f'. Did you mean "{make_printable(suggestion)}"?' if suggestion else ""
    return UsageError(
        "usage",
        f"there is no queue named {make_printable(name)} on {result.target}",
        why=f"no key and no worker has that name{hint}",
        do=f"check all queues:\n  {result.commands.sturdis('doctor')}",
    )
