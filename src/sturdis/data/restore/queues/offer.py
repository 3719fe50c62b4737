"""Decide whether `restore --into SERVER` restores everything, prompts for losses, or fails."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.data.archive.records.losses import restore_command
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.errors import SturdisError, UsageError

MAX_QUIET_LOSSES_SHOWN = 3
"""Maximum number of non-alerting deletions in text output. JSON output includes all."""


class RestoreOffer(Struct, frozen=True):
    """The restore choices to present to the user, which are the same in a dry run."""

    losses: Sequence[OpenLoss] = ()
    """The losses that the user can choose to restore, in display order."""
    earlier: Sequence[OpenLoss] = ()
    """Older deletions that trigger no alert and appear only in JSON output."""
    default: Sequence[int] = ()
    """Menu numbers of the losses selected by default."""
    refusal: SturdisError | None = None
    """The error to raise if no loss is selected, or None for a full restore."""

    @property
    def confirmed_losses(self) -> list[OpenLoss]:
        """The losses that are offered without a warning."""
        return [loss for loss in self.losses if loss.is_restored_by_default]

    @property
    def doubtful_losses(self) -> list[OpenLoss]:
        """The losses whose jobs may have run, or may belong to a copy of the deployment."""
        return [loss for loss in self.losses if not loss.is_restored_by_default]


def build_offer(
    status: BackupStatus, obstacle: SturdisError | None, *, is_agreed: bool
) -> RestoreOffer:
    """Plan a restore when the latest point is empty or cannot be fully restored.

    Args:
        status: The backup's status relative to the server.
        obstacle: The error that prevents a full restore, if any.
        is_agreed: Whether the user passed --yes.
    """
    # List losses last, closest to the prompt.
    quiet_losses = status.quiet[-MAX_QUIET_LOSSES_SHOWN:]
    losses = [*quiet_losses, *status.losses, *filter(None, [status.suspected])]
    alerting_numbers = range(len(quiet_losses) + 1, len(losses) + 1)
    numbers = [number for number in alerting_numbers if not losses[number - 1].may_be_of_copy]
    default_numbers = [number for number in numbers if losses[number - 1].is_certain]
    # After a flush, the latest restore point is empty too, so the user wants the lost jobs.
    if obstacle is None and losses and not is_agreed:
        what = "the latest restore point is empty"
        why = "restoring it would not bring back any data"
        obstacle = UsageError(
            "usage.not_agreed", what, why=why, do="choose an earlier point with --to"
        )
    error = obstacle and _no_selection_error(obstacle, status, has_losses=bool(losses))
    return RestoreOffer(
        losses, status.quiet[:-MAX_QUIET_LOSSES_SHOWN], default_numbers or numbers[-1:], error
    )


def _no_selection_error(
    obstacle: SturdisError, status: BackupStatus, *, has_losses: bool
) -> SturdisError:
    """Build the error to raise if no loss is selected, keeping the original error code."""
    what = obstacle.what
    why = obstacle.why
    hint = obstacle.do
    # Export mode can never restore a whole server, so that error is not worth showing.
    has_only_queues = obstacle.code == "archive.foreign"
    if has_losses:
        full_restore_note = f". A full restore is not possible, because {what}: {why}"
        why = f"no loss was chosen{'' if has_only_queues else full_restore_note}"
        hint = (
            "run one of the listed commands, or run this command in a terminal without --yes to "
            "choose a loss"
        )
        return type(obstacle)(obstacle.code, "nothing was restored", why=why, do=hint)
    # The original error suggests --replace, which would discard writes newer than the backup.
    if obstacle.code == "target.in_use":
        why = f"{why}, and no lost jobs were found"
        hint = "to inspect the backup's data, restore it into a directory with --into DIR"
    if has_only_queues:
        what = "nothing was restored"
        why = "the backup contains no lost jobs"
        hint = "note that removing individual or completed jobs does not count as a loss"
    advice = status.advice
    search_command = restore_command(advice.store, (), (advice.target, *advice.options), ("TIME",))
    hint = (
        f"{hint}\nTo restore everything that was deleted after a given time, "
        f"run:\n  {search_command}"
    )
    return type(obstacle)(obstacle.code, what, why=why, do=hint)
