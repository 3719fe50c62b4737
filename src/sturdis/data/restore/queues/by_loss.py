"""Builds queue restore requests for the losses selected with `--loss`."""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.data.archive.faults import UNREADABLE_FAULT_CODES
from sturdis.data.archive.status import evictions
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.restore import plan
from sturdis.data.restore.queues.outcomes import QueueRestoreRequest
from sturdis.errors import ArchiveError, UsageError
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import ClosedLoss
from sturdis.model.running_command import suggest_archive
from sturdis.text import units

ALL_LOSSES = "all"

MAX_IDS_SHOWN = 8


def select_losses(status: BackupStatus, typed: Sequence[str]) -> list[OpenLoss]:
    """Return the losses selected by `--loss`, in restore order.

    `all` selects the losses that raise an alert. The newest loss comes first: restored jobs go to
    the front of their queue, so the oldest then run first.

    Raises:
        UsageError: `usage` if an ID does not match any unresolved loss.
    """
    available = [*status.losses, *status.quiet, *status.presumed, *filter(None, [status.suspected])]
    reopened = [*filter(None, map(_reopen_skipped_jobs, status.closed_losses))]
    selected_losses: dict[OpenLoss, None] = {}
    for name in typed:
        if name == ALL_LOSSES:
            selected_losses |= dict.fromkeys(loss for loss in status.losses if loss.is_certain)
            continue
        # Certain and uncertain jobs can share a restore point, and so an ID.
        matches = sorted(
            (loss for loss in available if loss.has_id(name)), key=lambda loss: not loss.is_certain
        )
        if not (matches := matches or [loss for loss in reopened if loss.has_id(name)]):
            raise _unknown_loss_error(name, available, status)
        selected_losses[matches[0]] = None
    return sorted(selected_losses, key=lambda loss: -loss.time_ms)


def _reopen_skipped_jobs(loss: ClosedLoss) -> OpenLoss | None:
    """Return a closed loss for `--new-ids`, if its restore has skipped jobs."""
    if not (loss.account and loss.account.skipped):
        return None
    return OpenLoss(
        time_ms=loss.time_ms,
        since_ms=loss.since_ms,
        point=loss.point,
        kind=loss.kind,
        queues=loss.account.queues,
        jobs=loss.account.skipped,
        is_certain=True,
        is_of_all_queues=False,
        description=loss.describe(),
        advice="",
    )


def require_own_losses(losses: Sequence[OpenLoss], typed: Sequence[str]) -> None:
    """Raise `UsageError` if only `all` has selected a loss whose jobs may be a copy's."""
    unnamed = (loss for loss in losses if not any(map(loss.has_id, typed)))
    if ids := [loss.short_id for loss in unnamed if loss.may_be_of_copy]:
        raise build_copy_error(
            "--loss all",
            units.format_list(ids, MAX_IDS_SHOWN),
            do="acknowledge the copy's losses, or pass the ID of each loss to restore",
        )


def build_copy_error(option: str, losses: str, *, do: str) -> UsageError:
    """Build the error for an option that has selected losses whose jobs may be a copy's."""
    return UsageError(
        "usage",
        f"{option} could restore another deployment's jobs, so nothing was restored",
        why=f"a copy of this deployment was using the backup at the time of {losses}",
        do=do,
    )


def build_loss_request(loss: OpenLoss, request: QueueRestoreRequest) -> QueueRestoreRequest:
    """Return a copy of `request` that restores only the given loss."""
    restore_point = plan.parse_moment(loss.point)
    request = replace(request, loss_points=[part.point for part in loss.parts or (loss,)])
    if evictions.is_eviction(loss):
        return replace(
            request, queues=(), wanted=restore_point, eviction=evictions.get_time_range(loss)
        )
    queues = dict.fromkeys(Queue(queue.prefix, queue.name) for queue in loss.named_queues)
    return replace(request, queues=[*queues], wanted=restore_point, only=True, is_by_id=True)


def _unknown_loss_error(
    name: str, available: Sequence[OpenLoss], status: BackupStatus
) -> UsageError:
    why = "the loss may have been restored or acknowledged already. "
    if ids := [*dict.fromkeys(loss.short_id for loss in available)]:
        why += f"The backup lists {units.format_list(ids, MAX_IDS_SHOWN)}"
    else:
        why += "The backup lists no losses"
    return UsageError(
        "usage",
        f"no open loss has the ID {units.make_printable(name)}, so nothing was changed",
        why=why,
        do=f"list the losses:\n  {status.advice.build_archive_command('status')}",
    )


def find_unreadable_backup_error(status: BackupStatus) -> ArchiveError | None:
    """Return the error that takes the place of "no losses" if the backup could not be searched."""
    faults = [fault for fault in status.faults if fault.code in UNREADABLE_FAULT_CODES]
    if not faults:
        return None
    return ArchiveError(
        "archive.none" if faults[0].code == "empty" else "archive.damaged",
        "it is unknown whether jobs were lost, so nothing was restored",
        why="\n".join(fault.message for fault in faults),
        do=f"check what can still be restored:\n  {suggest_archive('verify')}",
    )
