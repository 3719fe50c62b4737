"""Generate screenshots of `verify` and `doctor`: `python scripts/picture.py docs`."""

import asyncio
import io
import os
import pty
import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from bullmq import Queue, Worker
from rich.console import Console
from rich.text import Text

from sturdis.access.local import binaries, ports
from sturdis.health.doctor.rules.clients.workers import MAX_RECONNECT_SECONDS

WIDTH = 80
README_WIDTH = 88


def capture_terminal_output(*arguments: str, width: int = WIDTH) -> str:
    """Run a Sturdis command in a pseudo-terminal and return its colored output."""
    leader, follower = pty.openpty()
    command = [sys.executable, "-m", "sturdis", *arguments]
    environ = {**os.environ, "COLUMNS": str(width), "STURDIS_COMMAND": "sturdis"}
    with subprocess.Popen(
        command, stdout=follower, stderr=subprocess.DEVNULL, env=environ
    ) as process:
        os.close(follower)
        output = b""
        try:
            while part := os.read(leader, 4096):
                output += part
        except OSError:  # raised on Linux when the other end of the terminal is closed
            pass
        process.wait()
    os.close(leader)
    return output.decode().replace("\r\n", "\n")


def capture_verify_output() -> str:
    """Return the output of `sturdis verify` for a server with default settings."""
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
            output = capture_terminal_output("verify", f"redis://127.0.0.1:{port}")
        finally:
            process.terminate()
    return output.replace(f":{port}", ":6379")


async def capture_doctor_output(url: str) -> str:
    """Run two queues, only one of which has a worker, and return what `doctor` prints."""
    # Workers that connect right after a start make doctor suspect a restart with data loss.
    await asyncio.sleep(MAX_RECONNECT_SECONDS + 10)
    # The read timeout must exceed the worker's blocking read, or the worker keeps reconnecting.
    options = {"connection": f"{url}?socket_timeout=60"}
    mails = Queue("mails", options)
    invoices = Queue("invoices", options)
    worker = Worker("mails", lambda _job, _token: asyncio.sleep(0), options)
    try:
        for number in range(42):
            await mails.add("welcome", {"user": number})
            await invoices.add("send", {"order": number})
        await asyncio.sleep(15)  # doctor gives workers a few seconds to start.
        return await asyncio.to_thread(capture_terminal_output, "doctor", url, width=README_WIDTH)
    finally:
        await worker.close(force=True)
        await mails.close()
        await invoices.close()


def draw_doctor() -> str:
    """Return an SVG of `sturdis doctor`'s report on a queue without workers."""
    port = ports.free_port()
    command = [sys.executable, "-m", "sturdis", "up", "--ephemeral", "--port", str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None  # noqa: S101  it is a pipe
        try:
            next(line for line in server.stdout if "Redis is running" in line)
            output = asyncio.run(capture_doctor_output(f"redis://127.0.0.1:{port}"))
        finally:
            server.terminate()
            server.communicate()
    return render_svg("doctor", output.replace(f":{port}", ":6379").rstrip(), README_WIDTH)


def draw() -> str:
    """Return an SVG of what `sturdis verify` prints about a stock server."""
    return render_svg("verify", capture_verify_output(), WIDTH)


def render_svg(command: str, output: str, width: int) -> str:
    """Return an SVG of a terminal with a command and its output."""
    console = Console(record=True, width=width + 4, file=io.StringIO(), force_terminal=True)
    console.print(
        Text.from_ansi(f"$ sturdis {command} redis://127.0.0.1:6379\n{output}"), soft_wrap=True
    )
    svg = console.export_svg(title=f"sturdis {command}")
    svg = re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)  # avoid loading external fonts
    svg = re.sub(r"\s*<!--.*?-->", "", svg)
    return re.sub(r"terminal-\d+", "terminal", svg)  # keep the output reproducible


if __name__ == "__main__":
    Path(sys.argv[1], "picture.svg").write_text(draw())
    Path(sys.argv[1], "doctor.svg").write_text(draw_doctor())
