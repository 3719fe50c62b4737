"""Replaces the traces of a flush or an empty restart with a note once the incident is over.

Invariant: a warning is only removed if the backup covered the event, passes its check, and lists
no jobs that the event may have lost. The server's own counters never show the end of an incident.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.data.archive.advice import build_list_losses_command
from sturdis.data.archive.status.interface import BackupStatus
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.redis import restarts
from sturdis.model import replies
from sturdis.model.closed_losses import RESTART_KINDS, ClosedLoss, describe_closed_losses
from sturdis.model.precautions import RESTORE_FIRST_PRECAUTION
from sturdis.model.steps import Precaution, make_step
from sturdis.text.units import pluralize

# The finding IDs and note kinds that suspect a loss.
_FLUSH_TRACES = frozenset({"keys.flushed", "flushed"})
_RESTART_TRACES = frozenset({"server.emptied", "started_empty", "never_used"})

_NO_LOSS_MESSAGE = "the backup lists no unfinished jobs to restore"

_RECOVER_FIRST_PRECAUTION = Precaution(
    "if jobs are still missing, look for them in another backup or a snapshot before you restart "
    "your application, which may discard their work"
)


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
    started_ms = now_ms - 1000 * (uptime + 1)
    closed = [loss for loss in status.closed_losses if loss.time_ms >= started_ms]
    flushes = sum(replies.sum_command_stats(info, "flushall", "flushdb") for info in infos)
    losses = [loss for loss in closed if loss.kind == "flush"]
    has_quiet_loss = status.flushes.quiet_ms >= started_ms
    if 0 < flushes <= status.flushes.covered and not has_quiet_loss:
        event = f"clients ran FLUSHALL or FLUSHDB {pluralize(flushes, 'time')}"
        diagnoses = _replace_traces(diagnoses, _FLUSH_TRACES, event, losses, events=flushes)
    elif flushes and status.flushes.is_current and not status.losses:
        findings = [
            _state_limit(finding, status, losses, has_quiet_loss=has_quiet_loss)
            if finding.id in _FLUSH_TRACES
            else finding
            for finding in diagnoses.found
        ]
        diagnoses = replace(diagnoses, found=findings)
    if losses := [loss for loss in closed if loss.kind in RESTART_KINDS]:
        refuted = (restarts.NEVER_USED_CONCERN, restarts.STARTED_EMPTY_CONCERN)
        concerns = [concern for concern in diagnoses.concerns if concern not in refuted]
        diagnoses = replace(diagnoses, concerns=concerns)
        diagnoses = _replace_traces(diagnoses, _RESTART_TRACES, "Redis started empty", losses)
    return diagnoses


def _state_limit(
    finding: Diagnosis, status: BackupStatus, losses: Sequence[ClosedLoss], *, has_quiet_loss: bool
) -> Diagnosis:
    """Say why a flush is still reported, instead of advising to restore jobs that are back."""
    limit = (
        "it cannot account for every flush, so it is unknown whether jobs were lost "
        "that it never stored"
    )
    restart = make_step("if scheduled jobs no longer run, restart the application that adds them")
    steps = [
        restart.with_precautions(_RECOVER_FIRST_PRECAUTION)
        if RESTORE_FIRST_PRECAUTION in step.precautions
        else step
        for step in finding.explanation.steps
    ]
    if has_quiet_loss:
        limit = "a flush deleted jobs that had failed or may have run, which raises no backup alert"
        if command := build_list_losses_command(status.advice, "--dry-run"):
            steps.insert(0, make_step("check whether those jobs are still missing", command))
    evidence = (describe_closed_losses(losses), _NO_LOSS_MESSAGE, limit)
    return finding.extend(evidence=evidence).revise(steps=steps)


def _has_traces(diagnoses: Diagnoses, traces: frozenset[str]) -> bool:
    return any(finding.id in traces for finding in diagnoses.found) or any(
        note.kind in traces for note in diagnoses.note_structures
    )


def _replace_traces(
    diagnoses: Diagnoses,
    traces: frozenset[str],
    event: str,
    losses: Sequence[ClosedLoss],
    *,
    events: int = 1,
) -> Diagnoses:
    if not _has_traces(diagnoses, traces):
        return diagnoses
    outcome = describe_closed_losses(losses) or f"{_NO_LOSS_MESSAGE} from it"
    is_restored = len(losses) >= events and all(loss.outcome == "restored" for loss in losses)
    ending = Note.create(
        "incident_over",
        summary=f"{event}. That incident is over: {outcome}",
        evidence=(
            "it is unknown whether jobs were lost that the backup had not stored yet",
            ""
            if is_restored
            else "your application must add any lost schedulers and queue settings again",
        ),
    )
    return replace(
        diagnoses,
        found=[finding for finding in diagnoses.found if finding.id not in traces],
        notes=[str(note) for note in diagnoses.structured_notes if note.kind not in traces],
    ).with_findings(notes=[ending])
