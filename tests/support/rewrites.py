"""Rewrites of the append-only file of a real server."""

import os
import signal

from tests.support.processes import child_pids
from tests.support.servers import Server, wait_until

AOF = ("--appendonly", "yes", "--appendfsync", "no")


def rewrite(server: Server, *, killed: bool = False) -> None:
    """Rewrite the AOF and wait for the child process, optionally killing it."""
    server.call("CONFIG", "SET", "rdb-key-save-delay", 10_000_000 if killed else 0)
    server.call("BGREWRITEAOF")
    if killed:
        (child,) = child_pids(server.process.pid)
        os.kill(child, signal.SIGKILL)
    wait_until(
        lambda: server.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite's end"
    )


def keys(server: Server) -> set[str]:
    reply = server.call("KEYS", "*")
    assert isinstance(reply, tuple)
    return {key.decode() for key in reply if isinstance(key, bytes)}
