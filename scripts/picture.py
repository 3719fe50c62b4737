"""Draws the picture of `verify` from a real run: `python scripts/picture.py docs/picture.svg`."""

import io
import os
import pty
import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from rich.console import Console
from rich.text import Text

from sturdis.access.local import binaries

WIDTH = 80


def seen_on_a_terminal(*arguments: str) -> str:
    """Return what one command of Sturdis prints on a terminal, with its colours."""
    leader, follower = pty.openpty()
    command = [sys.executable, "-m", "sturdis", *arguments]
    environ = {**os.environ, "COLUMNS": str(WIDTH), "STURDIS_COMMAND": "sturdis"}
    with subprocess.Popen(
        command, stdout=follower, stderr=subprocess.DEVNULL, env=environ
    ) as process:
        os.close(follower)
        printed = b""
        try:
            while part := os.read(leader, 4096):
                printed += part
        except OSError:  # how Linux says that the terminal's other end is closed
            pass
        process.wait()
    os.close(leader)
    return printed.decode().replace("\r\n", "\n")


def verify_a_stock_server() -> str:
    """Return what `sturdis verify` says about a server that nobody has configured."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    server = binaries.find_embedded()
    if server is None:
        sys.exit("this machine has no embedded server")
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(
            [server, "--port", str(port)], cwd=folder, stdout=subprocess.PIPE, text=True
        ) as process,
    ):
        assert process.stdout is not None  # noqa: S101  it is a pipe
        next(line for line in process.stdout if "Ready to accept connections" in line)
        try:
            shown = seen_on_a_terminal("verify", f"redis://127.0.0.1:{port}")
        finally:
            process.terminate()
    return shown.replace(f":{port}", ":6379")


def draw() -> str:
    """Return an SVG of what `sturdis verify` prints about a stock server."""
    shown = verify_a_stock_server()
    console = Console(record=True, width=WIDTH + 4, file=io.StringIO(), force_terminal=True)
    console.print(
        Text.from_ansi(f"$ sturdis verify redis://127.0.0.1:6379\n{shown}"), soft_wrap=True
    )
    svg = console.export_svg(title="sturdis verify")
    svg = re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)  # no fonts from elsewhere
    svg = re.sub(r"\s*<!--.*?-->", "", svg)
    return re.sub(r"terminal-\d+", "terminal", svg)  # the same run draws the same bytes


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(draw())
