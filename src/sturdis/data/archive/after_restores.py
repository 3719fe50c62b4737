"""Add restore history and stuck jobs to a backup's status."""

from msgspec.structs import replace

from sturdis.access.connect.connected_server import Reached
from sturdis.data.archive import blocked, restores
from sturdis.data.archive.interface import Status
from sturdis.data.archive.stores.store import Store
from sturdis.text import units


def with_restores(status: Status, store: Store, server: Reached | None) -> Status:
    """Add restore records to a status, rechecking stuck jobs if `server` is given."""
    status = replace(status, auto_restores=restores.automatic(store))
    if server is not None:
        stuck = blocked.remaining(store, server)
        problems = [*blocked.described(stuck, server.commands)]
        return replace(status, stuck=stuck, stuck_problems=problems)
    if recorded := restores.stuck(store):
        jobs = units.counted(len(recorded), "parent job or scheduler", "parent jobs or schedulers")
        note = f"a restore left {jobs} stuck. To check whether that is fixed, pass the server"
        return replace(status, notes=[*status.notes, note])
    return status
