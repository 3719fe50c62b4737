"""`archive prove` for either kind of backup."""

import msgspec

from sturdis.data.archive.exports.backup import ExportsBackup
from sturdis.data.archive.interface import Backup, Proven
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.restore_testing import prove
from sturdis.model.target import TargetRequest
from sturdis.text import units


def of_backup(backup: Backup, target: TargetRequest, program: str | None, tell: Tell) -> Proven:
    """Restore the latest point to a temporary server, compare it, and save the result."""
    if isinstance(backup, ExportsBackup):
        return backup.prove(target, program)
    result = prove(target, str(backup.store), program, tell)
    keys, jobs = units.counted(result.keys, "key"), units.counted(result.jobs, "job")
    summary = f"{keys}, {jobs} in {units.counted(result.queues, 'queue')}, at {result.position}"
    description = "the restored data does not match the server" if result.differences else summary
    return Proven(result.differences, description, msgspec.to_builtins(result))
