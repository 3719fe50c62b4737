"""Replaces the traces of a flush or an empty restart with a note once the incident is over.

Invariant: a warning is only removed if the backup covered the event, passes its check, and lists
no jobs that the event may have lost. The server's own counters never show the end of an incident.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.data.archive.interface import BackupStatus
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules import restarts
from sturdis.model import replies
from sturdis.model.closed_losses import RESTART_KINDS, ClosedLoss, describe_closed_losses
from sturdis.text.units import pluralize

# The finding IDs and note kinds that suspect a loss.
_FLUSH_TRACES = frozenset({"keys.flushed", "flushed"})
_RESTART_TRACES = frozenset({"server.emptied", "started_empty", "never_used"})


def may_have_ended(diagnoses: Diagnoses, status: BackupStatus) -> bool:
    """Return whether there is a suspected loss that this status could rule out."""
    if status.faults or status.suspected or status.stuck:
        return False
    if any(loss.kind in ("flush", *RESTART_KINDS, "") for loss in status.losses):
        return False
    return _has_traces(diagnoses, _FLUSH_TRACES | _RESTART_TRACES)


def mark_ended(
    diagnoses: Diagnoses, status: BackupStatus, infos: Sequence[Mapping[str, str]], now_ms: int
) -> Diagnoses:
    """Replace the warnings that the backup refutes, given each master's INFO."""
    uptime = min((replies.get_int_field(info, "uptime_in_seconds") for info in infos), default=0)
    # The uptime is rounded to whole seconds.
    closed = [loss for loss in status.closed_losses if loss.time_ms >= now_ms - 1000 * (uptime + 1)]
    flushes = sum(replies.sum_command_stats(info, "flushall", "flushdb") for info in infos)
    losses = [loss for loss in closed if loss.kind == "flush"]
    # A flush without a recorded loss may have taken failed jobs, or jobs that were never read.
    if 0 < flushes <= min(status.covered_flushes, len(losses)):
        event = f"clients ran FLUSHALL or FLUSHDB {pluralize(flushes, 'time')}"
        diagnoses = _replace_traces(diagnoses, _FLUSH_TRACES, event, losses)
    if losses := [loss for loss in closed if loss.kind in RESTART_KINDS]:
        refuted = (restarts.NEVER_USED_CONCERN, restarts.STARTED_EMPTY_CONCERN)
        concerns = [concern for concern in diagnoses.concerns if concern not in refuted]
        diagnoses = replace(diagnoses, concerns=concerns)
        diagnoses = _replace_traces(diagnoses, _RESTART_TRACES, "Redis started empty", losses)
    return diagnoses


def _has_traces(diagnoses: Diagnoses, traces: frozenset[str]) -> bool:
    return any(finding.id in traces for finding in diagnoses.found) or any(
        note.kind in traces for note in diagnoses.note_structures
    )


def _replace_traces(
    diagnoses: Diagnoses, traces: frozenset[str], event: str, losses: Sequence[ClosedLoss]
) -> Diagnoses:
    if not _has_traces(diagnoses, traces):
        return diagnoses
    outcome = describe_closed_losses(losses)
    is_restored = all(loss.outcome == "restored" for loss in losses)
    ending = Note.create(
        "incident_over",
        summary=f"{event}. That incident is over: {outcome}",
        evidence=(
            "it is unknown whether jobs were lost that the backup had not stored yet",
            "" if is_restored else "your application must add any lost schedulers again",
        ),
    )
    return replace(
        diagnoses,
        found=[finding for finding in diagnoses.found if finding.id not in traces],
        notes=[str(note) for note in diagnoses.structured_notes if note.kind not in traces],
    ).with_findings(notes=[ending])
