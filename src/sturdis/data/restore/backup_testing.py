"""Implements `archive test` for both backup modes."""

import msgspec

from sturdis.data.archive.status.exports_backup import ExportsBackup
from sturdis.data.archive.status.interface import Backup, RestoreTestReport
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.restore_testing import run_restore_test
from sturdis.model.target import TargetRequest
from sturdis.text import units


def run_backup_test(
    backup: Backup, target: TargetRequest, program: str | None, on_progress: ProgressCallback
) -> RestoreTestReport:
    """Restore the latest point to a temporary server, compare it, and save the result."""
    if isinstance(backup, ExportsBackup):
        return backup.prove(target, program)
    result = run_restore_test(target, str(backup.store), program, on_progress)
    keys = units.pluralize(result.keys, "key")
    jobs = units.pluralize(result.jobs, "job")
    summary = f"{jobs} in {units.pluralize(result.queues, 'queue')}, at {result.position}"
    summary = f"{summary}, but {result.scope_note}" if result.left_out else f"{keys}, {summary}"
    description = "the restored data does not match the server" if result.differences else summary
    return RestoreTestReport(result.differences, description, msgspec.to_builtins(result))
