"""The part of a backup's status that `doctor` passes on to the dashboard."""

from collections.abc import Mapping

from msgspec import Struct

from sturdis.data.archive.layout import RestoreTestResult
from sturdis.model.closed_losses import ClosedLoss


class RepeatedJobs(Struct, frozen=True):
    """The finished or removed jobs that a restart has brought back."""

    time_ms: int
    jobs: int
    list_command: str


class BackupOverview(Struct, frozen=True, kw_only=True):
    """A backup's lag, last restore test and automatic restore setting at one check."""

    lag_bytes: int | None = None
    """The size of the writes that are not backed up. Only measured in replication mode."""
    write_age_ms: int | None = None
    """The age of the last write in export mode, where measuring the lag would read every job."""
    restore_test: RestoreTestResult | None = None
    auto_restore: bool | None = None
    """Whether the backup process has `--auto-restore`, or None if unknown."""
    fault_codes: tuple[str, ...] = ()
    closed_losses: tuple[ClosedLoss, ...] = ()
    repeats: tuple[RepeatedJobs, ...] = ()
    list_commands: Mapping[str, str] = {}
    """By restore point, the command that lists the jobs of a closed loss that needs a review."""
