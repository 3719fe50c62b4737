"""Builds the finding for jobs that the server has lost and the backup still has."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.data.archive.advice import BackupCommandBuilder, build_list_losses_command
from sturdis.data.archive.records.losses import accept_command, build_target_address, loss_command
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.health.doctor.diagnosis import LOSS_TITLE, BackedUpLoss, Diagnosis, format_loss_subject
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import describe_restore_pause
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.precautions import RESTART_PRECAUTION
from sturdis.model.report import Severity
from sturdis.model.steps import Step, Steps, keep_together, make_step, select_first_step
from sturdis.text.units import pluralize

MAX_LOSSES_SHOWN = 3
"""Maximum number of recent losses to describe. `restore` lists all of them."""


def diagnose_losses(
    losses: Sequence[OpenLoss], advice: BackupCommandBuilder, others: Sequence[Diagnosis]
) -> Diagnosis:
    """Return one finding for all losses, which are given oldest first."""
    newest_first = losses[::-1]
    # An ongoing eviction would delete the restored jobs too.
    evictions = (
        other for other in others if other.id == "keys.evicted" and other.is_active_problem
    )
    preparation = next((select_first_step(eviction.steps) for eviction in evictions), ())
    tracked = tuple(_to_backed_up_loss(loss, advice, preparation) for loss in newest_first)
    summary, *earlier = (loss.description for loss in newest_first[:MAX_LOSSES_SHOWN])
    if older := newest_first[MAX_LOSSES_SHOWN:]:
        earlier.append(f"and {pluralize(len(older), 'earlier loss', 'earlier losses')}")
    steps = tracked[0].steps
    if earlier:
        summary += f", after {pluralize(len(losses) - 1, 'earlier loss', 'earlier losses')}"
        first, *rest = _iter_steps_for_several(newest_first, advice)
        steps = (*keep_together(preparation, first.with_precautions(RESTART_PRECAUTION)), *rest)
    finding = Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title=LOSS_TITLE,
        summary=summary,
        listing=earlier,
        impact="The backup keeps the lost jobs until you restore them or acknowledge the loss.",
        steps=steps,
        now=True,
        subjects=tuple(loss.subject for loss in tracked),
    )
    return replace(finding, losses=tracked)


def diagnose_restore_pause(status: BackupStatus, paused: Sequence[Queue]) -> Iterator[Diagnosis]:
    """Yield the finding that keeps a loss open for as long as its restore has queues paused."""
    # An automatic restore reports its own pauses.
    held = {queue for record in status.auto_restores for queue in record.held}
    paused = [queue for queue in paused if queue not in held]
    if title := describe_restore_pause(status.closed_losses, paused):
        yield Diagnosis.create(
            id="archive",
            severity=Severity.SERIOUS,
            title=title,
            summary="the restore added the pause, so that you can check the jobs before they run",
            impact="No job runs in a paused queue, not even a new one.",
            steps=status.advice.suggest_resuming(),
            now=True,
            variant=LOSS_TITLE,
            subjects=tuple(map(str, paused)),
        )


def _iter_steps_for_several(
    losses: Sequence[OpenLoss], advice: BackupCommandBuilder
) -> Iterator[Step]:
    if command := build_list_losses_command(advice):
        yield make_step("restore the jobs. This command shows a plan, and asks first", command)
    for loss in losses[:MAX_LOSSES_SHOWN]:
        purpose = f"to restore only the loss {loss.when}"
        yield replace(_suggest_restore(loss, advice), text=purpose)
        yield from _suggest_acknowledging(loss, advice)


def _suggest_restore(loss: OpenLoss, advice: BackupCommandBuilder) -> Step:
    if advice.target and not loss.queues:  # only the number of keys is known to have dropped
        preview = DEFAULT_COMMANDS.sturdis("restore", advice.store, "--to", loss.point, "--dry-run")
        return make_step("see which jobs the backup can restore", preview)
    into = (build_target_address(advice.target, loss.queues), *advice.options)
    return make_step(
        "restore the jobs. This command shows a plan, and asks first",
        loss_command(advice.store, loss.point, into),
    )


def _suggest_acknowledging(loss: OpenLoss, advice: BackupCommandBuilder) -> Steps:
    if not loss.is_recorded:
        return ()
    command = accept_command(advice.store, loss.point, advice.target, advice.options)
    purpose = "only if the loss is intended, acknowledge it. The backup can then delete these jobs"
    return (make_step(purpose, command),)


def _to_backed_up_loss(
    loss: OpenLoss, advice: BackupCommandBuilder, preparation: Steps
) -> BackedUpLoss:
    queue_names = [str(queue) for queue in loss.queues]
    if loss.kind in ("flush", "restart", "rollback"):
        queue_names.append("")
    restore = _suggest_restore(loss, advice).with_precautions(RESTART_PRECAUTION)
    return BackedUpLoss(
        subject=format_loss_subject(loss.id),
        at=loss.time_ms / 1000,
        places=tuple(queue_names),
        kind=loss.kind,
        jobs=loss.jobs,
        command=loss.command,
        queues=loss.queues,
        steps=(*keep_together(preparation, restore), *_suggest_acknowledging(loss, advice)),
    )
