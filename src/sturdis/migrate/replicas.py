"""What a move into a Sentinel deployment waits for: its replicas, and its sentinels."""

import threading
import time
from collections.abc import Callable

from sturdis.errors import MigrateError
from sturdis.migrate.server import MovingServer

SILENT_SECONDS = 60.0
"""Longest wait without progress."""

POLL_SECONDS = 0.1
SENTINEL_POLL_SECONDS = 0.5


def await_replicas(server: MovingServer, replicas: int, tell: Callable[[str], None]) -> None:
    """Return when so many replicas have acknowledged all that a server has now.

    Raises:
        MigrateError: `migrate.not_synced`.
    """
    offset, since, pause = server.look().written, time.monotonic(), threading.Event()
    while (ready := (seen := server.look()).count_replicas_at(offset)) < replicas:
        stage = f"{ready} of {replicas} replicas of {server} have all data"
        tell(stage)
        if any(one.get("state") != "online" for one in seen.replicas):
            since = time.monotonic()  # the server's own repl-timeout limits a transfer
        if time.monotonic() - since > SILENT_SECONDS:
            raise MigrateError(
                "migrate.not_synced",
                f"the move is not complete: {stage}",
                why="a failover could promote a replica that lacks jobs",
                do="read the logs of the replicas, then run the same command again",
            )
        pause.wait(POLL_SECONDS)


def resume_failovers(new: MovingServer, old: MovingServer, tell: Callable[[str], None]) -> None:
    """Undo what let the master of a Sentinel group replicate, once it is a master again.

    Raises:
        MigrateError: A sentinel cannot be configured.
    """
    group = new.sentinels
    if group is None or not new.look().is_master or not group.is_suspended():
        return
    new.restore_access(old)
    new.remember_role()
    end, pause = time.monotonic() + SILENT_SECONDS, threading.Event()
    while group.would_fail_over() and time.monotonic() < end:
        tell("the sentinels learn that the move has ended")
        pause.wait(SENTINEL_POLL_SECONDS)
    group.resume()
