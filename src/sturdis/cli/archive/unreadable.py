"""Keeps "no losses" from being the answer for a backup that could not be searched."""

from collections.abc import Sequence

from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.status.interface import Backup, BackupStatus, OpenLoss
from sturdis.data.restore.queues import by_loss
from sturdis.errors import ArchiveError, UsageError


def require_searchable(backup: Backup) -> None:
    """Check a backup in which no loss was found.

    Raises:
        ArchiveError: `archive.none` or `archive.damaged`.
    """
    _reject_faults(backup.status(None, BackupCommandBuilder(str(backup.store))))


def select_losses(status: BackupStatus, typed: Sequence[str]) -> list[OpenLoss]:
    """Like `by_loss.select_losses`, but blame an unknown ID on the backup if that is unreadable."""
    try:
        return by_loss.select_losses(status, typed)
    except UsageError:
        _reject_faults(status)
        raise


def _reject_faults(status: BackupStatus) -> None:
    if error := by_loss.find_unreadable_backup_error(status):
        what = "it is unknown whether jobs were lost, because the backup cannot be searched"
        raise ArchiveError(error.code, what, why=error.why, do=error.do)
