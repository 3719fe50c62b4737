"""Add restore history and stuck jobs to a backup's status."""

from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.data.archive import blocked, restores
from sturdis.data.archive.interface import BackupStatus
from sturdis.data.archive.stores.store import Store
from sturdis.text import units


def add_restore_history(
    status: BackupStatus, store: Store, server: ConnectedServer | None
) -> BackupStatus:
    """Add restore records to a status, rechecking stuck jobs if `server` is given."""
    status = replace(status, auto_restores=restores.list_auto_restores(store))
    if server is not None:
        stuck = blocked.find_still_stuck(store, server)
        problems = [*blocked.describe_problems(stuck, server.commands)]
        return replace(status, stuck=stuck, stuck_problems=problems)
    if recorded := restores.load_stuck(store):
        jobs = units.pluralize(
            len(recorded), "parent job or scheduler", "parent jobs or schedulers"
        )
        note = f"a restore left {jobs} stuck. To check whether that is fixed, pass the server"
        return replace(status, notes=[*status.notes, note])
    return status
