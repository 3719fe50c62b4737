"""Rewrites of the append-only file of a real server."""

import os
import signal
from pathlib import Path

from tests.support.servers import Server, wait_until

AOF = ("--appendonly", "yes", "--appendfsync", "no")


def rewrite(server: Server, *, killed: bool = False) -> None:
    """Rewrite the append-only file; the child that does it ends, or is killed."""
    server.call("CONFIG", "SET", "rdb-key-save-delay", 10_000_000 if killed else 0)
    server.call("BGREWRITEAOF")
    if killed:
        pid = server.process.pid
        (child,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.kill(int(child), signal.SIGKILL)
    wait_until(
        lambda: server.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite's end"
    )


def keys(server: Server) -> set[str]:
    found = server.call("KEYS", "*")
    assert isinstance(found, tuple)
    return {key.decode() for key in found if isinstance(key, bytes)}
