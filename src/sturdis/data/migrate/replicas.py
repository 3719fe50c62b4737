"""Waits for replicas and sentinels when the new server is a Sentinel deployment."""

import threading
import time
from collections.abc import Callable

from sturdis.data.migrate.server import MigrationServer
from sturdis.data.migrate.sync_progress import MAX_SYNC_ATTEMPTS
from sturdis.errors import MigrateError
from sturdis.model.replies import get_int_field

STALL_TIMEOUT_SECONDS = 60.0
"""Maximum time to wait without progress."""

POLL_SECONDS = 0.1
SENTINEL_POLL_SECONDS = 0.5


def wait_for_replicas(
    server: MigrationServer, replicas: int, on_progress: Callable[[str], None]
) -> None:
    """Wait until `replicas` replicas have acknowledged the server's current offset.

    Raises:
        MigrateError: `migrate.not_synced`.
    """
    initial = server.inspect()
    offset = initial.replication_offset
    max_syncs = get_int_field(initial.info, "sync_full") + replicas * MAX_SYNC_ATTEMPTS
    last_progress_at = time.monotonic()
    pause = threading.Event()
    while (synced_count := (observation := server.inspect()).count_replicas_at(offset)) < replicas:
        stage = f"waiting for the replicas of {server}: {synced_count} of {replicas} in sync"
        on_progress(stage)
        is_syncing = any(replica.get("state") != "online" for replica in observation.replicas)
        if is_syncing and get_int_field(observation.info, "sync_full") <= max_syncs:
            last_progress_at = time.monotonic()  # the server's own repl-timeout limits a transfer
        if time.monotonic() - last_progress_at > STALL_TIMEOUT_SECONDS:
            raise MigrateError(
                "migrate.not_synced",
                f"the migration is not complete: timed out {stage}",
                why="a failover could promote a replica that is missing jobs",
                do="check the replicas' logs, then run the same command again",
            )
        pause.wait(POLL_SECONDS)


def resume_failovers(
    new: MigrationServer, old: MigrationServer, on_progress: Callable[[str], None]
) -> None:
    """Re-enable Sentinel failover, which was suspended while the group's master replicated.

    Raises:
        MigrateError: A sentinel cannot be configured.
    """
    group = new.sentinels
    if group is None or not new.inspect().is_master or not group.is_suspended():
        return
    new.restore_replication_auth(old)
    new.persist_role()
    deadline = time.monotonic() + STALL_TIMEOUT_SECONDS
    pause = threading.Event()
    while group.would_fail_over() and time.monotonic() < deadline:
        on_progress("waiting for the Sentinels to see the new master")
        pause.wait(SENTINEL_POLL_SECONDS)
    group.resume()
