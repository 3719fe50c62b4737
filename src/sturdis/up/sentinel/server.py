"""What a server of a Sentinel deployment does before each start: it finds out whom to copy."""

import threading
import time
from dataclasses import dataclass, replace

from sturdis.aof.guard import GuardResult
from sturdis.errors import DataError
from sturdis.local import aof_guard
from sturdis.local.data_folder import DataFolder
from sturdis.redis.sentinels import SentinelLinks
from sturdis.render import redis_conf
from sturdis.render.redis_conf import Replication, ServerSetup
from sturdis.render.sentinel_conf import PATIENCE
from sturdis.servers import Server
from sturdis.spec import Spec
from sturdis.up.sentinel import layout

EVERY = 0.1
"""Seconds between two questions to the sentinels."""


@dataclass(frozen=True)
class ReplicatedServer:
    """One of several servers.

    A master that ended does not return as master: the sentinels promote another, which it then
    copies. docs/decisions/sentinel.md#who-is-master.
    """

    spec: Spec
    server: Server
    folder: DataFolder
    setup: ServerSetup
    """Its settings, but for its part in the replication."""
    sentinels: SentinelLinks
    stopping: threading.Event
    """Ends the wait for the sentinels."""

    def copy_from(self, master: tuple[str, int] | None) -> None:
        """Write its redis.conf: it will copy `master`, or be master.

        Raises:
            DataError: `data.not_writable`.
        """
        setup = replace(self.setup, replication=Replication(master))
        self.folder.write_conf(redis_conf.redis_conf(self.spec, setup))

    def before_start(self, life: int) -> GuardResult | None:
        """Prepare its `life`th start; return what was repaired in its data.

        Raises:
            DataError: It is master, and the guard refuses its data.
        """
        if life > 1:
            self._rejoin()
        try:
            return aof_guard.make_safe(self.folder, self.server)
        except DataError:
            if layout.last_role(self.folder.path) != "replica":
                raise
            layout.set_aside(self.folder.path)  # it gets the master's
            return None

    def _rejoin(self) -> None:
        was_master = layout.last_role(self.folder.path) != "replica"
        master = self._wait_for_other_master(was_master=was_master)
        if master is None:
            return
        if was_master:  # its last writes may have reached no replica
            layout.set_aside(self.folder.path)
        self.copy_from(master)

    def _wait_for_other_master(self, *, was_master: bool) -> tuple[str, int] | None:
        """Return whom the sentinels name instead of this server; None: it starts as it was.

        Without its data, a former master waits for as long as it takes: the others would copy
        nothing from it, and lose theirs.
        """
        until = time.monotonic() + PATIENCE
        while not self.stopping.wait(EVERY):
            master = self.sentinels.master()
            if master is not None and master[1] != self.setup.port:
                return master
            if not was_master or (time.monotonic() > until and not self.folder.fresh):
                return None
        return None
