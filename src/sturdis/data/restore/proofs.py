"""`archive prove` for either kind of backup."""

import msgspec

from sturdis.data.archive.exports.backup import ExportsBackup
from sturdis.data.archive.interface import Backup, Proven
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.prove import prove
from sturdis.model.target import TargetRequest
from sturdis.text import units


def of_backup(backup: Backup, target: TargetRequest, program: str | None, tell: Tell) -> Proven:
    """Restore the latest point to a temporary server, compare it, and save the result."""
    if isinstance(backup, ExportsBackup):
        return backup.prove(target, program)
    proof = prove(target, str(backup.store), program, tell)
    keys, jobs = units.counted(proof.keys, "key"), units.counted(proof.jobs, "job")
    passed = f"{keys}, {jobs} in {units.counted(proof.queues, 'queue')}, at {proof.position}"
    description = "the restored data does not match the server" if proof.differences else passed
    return Proven(proof.differences, description, msgspec.to_builtins(proof))
