"""Adds to a backup's status what restores have done, and what they have left stuck."""

from msgspec.structs import replace

from sturdis.access.reach.reached import Reached
from sturdis.data.archive import blocked, restores
from sturdis.data.archive.interface import Status
from sturdis.data.archive.stores.store import Store
from sturdis.text import units


def with_restores(status: Status, store: Store, server: Reached | None) -> Status:
    """Return a status with the records of restores. Only `server` shows what is still stuck."""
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
