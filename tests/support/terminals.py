"""Runs a program on a pseudo-terminal, and shows what would stay on its screen."""

import contextlib
import fcntl
import os
import pty
import re
import struct
import subprocess
import sys
import termios

from rich.cells import cell_len

COLOR = re.compile(r"\x1b\[[0-9;]*m")


def run_in_terminal(command, *, columns=80, answers=(), cwd=None, **variables):
    """Return a program's exit code and all that it wrote.

    `answers` are pairs of a pattern to wait for, and the text to type then.
    """
    leader, follower = pty.openpty()
    fcntl.ioctl(follower, termios.TIOCSWINSZ, struct.pack("HHHH", 50, columns, 0, 0))
    inherited = {name: value for name, value in os.environ.items() if name != "NO_COLOR"}
    environ = inherited | {"COLUMNS": str(columns), "TERM": "xterm", **variables}
    written = b""
    pending = [*answers]
    answered = 0
    with subprocess.Popen(
        command, stdin=follower, stdout=follower, stderr=follower, env=environ, cwd=cwd
    ) as process:
        os.close(follower)
        try:
            while part := os.read(leader, 4096):
                written += part
                if pending and re.search(pending[0][0].encode(), written[answered:]):
                    os.write(leader, pending.pop(0)[1].encode())
                    answered = len(written)
        except OSError:  # how Linux reports that the other side is closed
            pass
    os.close(leader)
    return process.returncode, written.decode().replace("\r\n", "\n")


def with_controlling_terminal(command):
    """Return a command that runs in a new session, with its standard input as /dev/tty."""
    script = (
        "import fcntl, os, sys, termios\n"
        "os.setsid()\n"
        "fcntl.ioctl(0, termios.TIOCSCTTY, 0)\n"
        "os.execvp(sys.argv[1], sys.argv[1:])"
    )
    return [sys.executable, "-S", "-c", script, *command]


def read_until_closed(leader):
    """Return the rest of a terminal's output. On macOS, unread output can block an exit."""
    output = b""
    with contextlib.suppress(OSError):  # how Linux reports that the other side is closed
        while chunk := os.read(leader, 4096):
            output += chunk
    return output


def strip_erased_lines(written):
    """Return the output without the progress lines that were erased, still with its colors."""
    return re.sub(r"\r[^\r\n]*\x1b\[K(?=\r)|\r\x1b\[K", "", written)


def measure_lines(written):
    """Return the columns that each remaining line takes."""
    return {line: cell_len(line) for line in COLOR.sub("", strip_erased_lines(written)).split("\n")}
