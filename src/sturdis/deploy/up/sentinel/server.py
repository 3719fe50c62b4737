"""Prepare a Sentinel member for startup by choosing its master and backing up its data.

A stamp is a replicated counter that shows how recent a server's data is. In an election, `up`
compares the stopped servers and starts the one with the newest data as master.
"""

import re
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from sturdis.access.local import (
    aof_guard,
    binaries,
    data_folder,
    presync_backups,
    replication_position,
)
from sturdis.access.local.data_folder import DataFolder
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.sentinels import SentinelConnections
from sturdis.deploy.up import databases
from sturdis.deploy.up.host import LOG_TAIL_LINES
from sturdis.deploy.up.sentinel.member import StartCancelledError
from sturdis.deploy.up.sentinel.watch import MasterWatchdog, find_stamp
from sturdis.deploy.up.supervisor import DataBackedUp
from sturdis.errors import SturdisError
from sturdis.model.address import Address
from sturdis.model.aof import election
from sturdis.model.aof import stamp as stamps
from sturdis.model.aof.election import MemberDataState
from sturdis.model.aof.guard import GuardResult
from sturdis.model.render import sentinel_conf
from sturdis.model.render.redis_conf import ReplicationRole, ServerSetup
from sturdis.model.servers import DEFAULT_DATABASE_COUNT, LOAD_FAILURE_PATTERN, ServerBinary
from sturdis.model.spec import Spec

POLL_SECONDS = 0.1
"""Poll interval in seconds while waiting for a master."""

STAMP_TIMEOUT_SECONDS = 1.0
"""How long to wait for a stamp confirming that the master has all of this server's data."""


@dataclass(frozen=True)
class ReplicatedServer:
    """A server in a Sentinel deployment.

    It only starts as master after an election. On any other restart, it waits for a reachable
    master and becomes its replica. See docs/decisions/sentinel.md#who-is-master.
    """

    spec: Spec
    server: ServerBinary
    folder: DataFolder
    setup: ServerSetup
    """The server's settings, excluding replication."""
    sentinels: SentinelConnections
    stopping: threading.Event
    """Set to cancel the wait for a master."""
    watch: MasterWatchdog | None = None
    on_kept: Callable[[DataBackedUp], None] = lambda _kept: None
    elected: threading.Event = field(default_factory=threading.Event)
    """Set when an election has already configured the next start."""
    database_count: int = DEFAULT_DATABASE_COUNT

    def configure_replication(self, master: tuple[str, int] | None) -> None:
        """Write redis.conf to replicate from `master`, or to run as master if it is None.

        Raises:
            DataError: `data.not_writable`.
        """
        setup = replace(self.setup, replication=ReplicationRole(master))
        conf = sentinel_conf.render_server_conf(self.spec, setup)
        self.folder.write_conf(conf + databases.render_directive(self.database_count))

    def back_up_data(self, holding: MemberDataState) -> None:
        """Back up the data files described by `holding` and notify the user.

        Raises:
            DataError: `data.not_writable`.
        """
        if result := presync_backups.create_backup(self.folder.path, holding):
            path, removed = result
            self.on_kept(DataBackedUp(path, str(holding), removed))

    def before_start(self, life: int) -> GuardResult | None:  # noqa: ARG002  the host passes it
        """Prepare the server for startup and return any repairs made to its data.

        Raises:
            DataError: The startup AOF check failed, or the data cannot be backed up.
            StartCancelledError: The deployment shut down while waiting for a master.
        """
        if not self.elected.is_set():
            self._rejoin()
        self.elected.clear()
        return aof_guard.check_and_repair(self.folder, self.server)

    def _rejoin(self) -> None:
        if self.folder.recreate():
            self.folder.save_record(binaries.build_server_record(self.server))
        holding = replication_position.read(self.folder.path)
        if self._has_load_error():
            holding = election.mark_damaged(holding, "the server cannot load it")
        master, is_covered = self._wait_for_master(holding)
        if not is_covered:
            self.back_up_data(holding)
        self.configure_replication((master.host, master.port))

    def _has_load_error(self) -> bool:
        last_lines = data_folder.read_log_tail(self.folder.path).splitlines()[-LOG_TAIL_LINES:]
        return any(re.search(LOAD_FAILURE_PATTERN, line) for line in last_lines)

    def _wait_for_master(self, holding: MemberDataState) -> tuple[Address, bool]:
        """Wait for a master. Return its address and whether it has all the data in `holding`."""
        deadline = None
        while not self.stopping.wait(POLL_SECONDS):
            master = self._find_master()
            if master is None or master.port == self.setup.port:
                continue
            try:
                with RedisConnection(master, reply_seconds=STAMP_TIMEOUT_SECONDS) as conn:
                    is_covered = election.contains_all_writes(
                        find_stamp(conn.call(*stamps.READ_STAMP_COMMAND)), holding
                    )
            except SturdisError:
                continue
            deadline = deadline or time.monotonic() + STAMP_TIMEOUT_SECONDS
            if is_covered or holding.was_master or time.monotonic() > deadline:
                return master, is_covered
            if self.watch is not None:
                self.watch.wanted.set()
        raise StartCancelledError

    def _find_master(self) -> Address | None:
        if self.watch is not None:
            return self.watch.master
        endpoint = self.sentinels.master()
        return endpoint and Address(*endpoint, password=self.setup.password)
