"""Runs `sturdis copy` against a real server."""

import subprocess
from pathlib import Path

from tests.support.running import sturdis
from tests.support.servers import Server

AOF = ("--appendonly", "yes", "--enable-debug-command", "yes")


def copy(target: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return sturdis("copy", str(folder), "--target", target, "--json")


def url(server: Server) -> str:
    return f"redis://127.0.0.1:{server.port}"


def get_disable_auto_gc(server: Server) -> str:
    reply = server.call("CONFIG", "GET", "aof-disable-auto-gc")
    assert isinstance(reply, tuple)
    return str(reply[1], "ascii")
