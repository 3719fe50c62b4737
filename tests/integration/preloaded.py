"""`sturdis` without the start of an interpreter: a process that has it loaded forks for each call.

A call costs 20 to 70 ms of CPU in place of 60 to 500. It is a process of its own with its own
environment, folder and files, as on a command line; `running.STURDIS` is the real one.
"""

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import pkgutil
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NoReturn

import sturdis

STURDIS = "sturdis.__main__:main"

ROOT = Path(__file__).parents[2]

LIBRARIES = ("bullmq", "jsonschema_rs", "prometheus_client.parser", "redis.exceptions")
"""What functions of `sturdis` import when they are called."""

OWN_PROGRAMS = ("__main__", "pod_load", "python_bullmq")

NUMBER = 4
"""Bytes of a process' number, and of its exit status."""


class Process:
    """A running command line, without input. It has the part of `Popen` that tests need.

    `program` is what it begins with: a function that ends by `SystemExit`, or returns.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        stdout: IO[Any] | int,
        stderr: IO[Any],
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        program: str = STURDIS,
    ) -> None:
        """Start `program` with these arguments."""
        call = {
            "program": program,
            "arguments": [*map(str, arguments)],
            "env": dict(env or os.environ),
            "cwd": str(cwd or Path.cwd()),
        }
        self.returncode: int | None = None
        self._link, theirs = socket.socketpair()
        output = stdout if isinstance(stdout, int) else stdout.fileno()
        with theirs, Path(os.devnull).open() as nothing:
            files = [theirs.fileno(), nothing.fileno(), output, stderr.fileno()]
            socket.send_fds(_server(), [b"."], files)
        self._link.sendall(json.dumps(call).encode() + b"\n")
        self.pid = self._number()

    def _number(self) -> int:
        return int.from_bytes(self._link.recv(NUMBER, socket.MSG_WAITALL), signed=True)

    def poll(self) -> int | None:
        """Return the exit status once it has ended."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status when it ends.

        Raises:
            subprocess.TimeoutExpired: It did not within `timeout` seconds.
        """
        if self.returncode is None:
            if not select.select([self._link], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired("sturdis", timeout or 0)
            self.returncode = self._number()
            self._link.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """End it as `kill -9` does."""
        self.send_signal(signal.SIGKILL)


def run(
    arguments: Sequence[str],
    *,
    seconds: float,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    program: str = STURDIS,
) -> subprocess.CompletedProcess[str]:
    """Run one command line to its end.

    Raises:
        subprocess.TimeoutExpired: It did not end within `seconds`, and was killed.
    """
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        process = Process(
            arguments, stdout=stdout, stderr=stderr, env=env, cwd=cwd, program=program
        )
        try:
            status = process.wait(seconds)
        finally:
            process.kill()
        return subprocess.CompletedProcess(
            [program, *arguments], status, text_of(stdout), text_of(stderr)
        )


def text_of(file: IO[bytes]) -> str:
    """Return all that was written into a file."""
    file.seek(0)
    return file.read().decode(errors="surrogateescape")


@functools.cache
def _server() -> socket.socket:
    """Start the process that serves this one until it ends, and return what leads to it."""
    ours, theirs = socket.socketpair()
    with theirs:
        number = theirs.fileno()
        command = [sys.executable, "-m", __name__, str(number)]
        process = subprocess.Popen(command, pass_fds=[number], cwd=ROOT)

    def end() -> None:
        ours.close()
        process.wait()

    atexit.register(end)
    return ours


def _serve(control: socket.socket) -> str:
    """Fork for each call until the other end is closed; in its process, return its program."""
    for module in pkgutil.walk_packages(sturdis.__path__, "sturdis."):
        if not module.name.endswith(OWN_PROGRAMS):
            importlib.import_module(module.name)
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    links: dict[int, socket.socket] = {}
    woken, waking = socket.socketpair()
    waking.settimeout(0)
    signal.set_wakeup_fd(waking.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        if woken in select.select([control, woken], [], [])[0]:
            woken.recv(1)
            _report_ends(links)
            continue
        message, files, _flags, _address = socket.recv_fds(control, 1, 4)
        if not message:
            sys.exit()
        link = socket.socket(fileno=files[0])
        with link.makefile() as sent:
            call = json.loads(sent.readline())
        pid = os.fork()
        if not pid:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for other in (control, woken, waking, link, *links.values()):
                other.close()
            return _become(call, files[1:])
        for number in files[1:]:  # who reads a pipe sees its end when the call has ended
            os.close(number)
        links[pid] = link
        _answer(link, pid)


def _report_ends(links: dict[int, socket.socket]) -> None:
    """Answer each call that has ended with its exit status."""
    with contextlib.suppress(ChildProcessError):  # none is left
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            with links.pop(ended[0]) as link:
                _answer(link, os.waitstatus_to_exitcode(ended[1]))


def _answer(link: socket.socket, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # who called is gone
        link.sendall(number.to_bytes(NUMBER, signed=True))


def _become(call: dict[str, Any], files: list[int]) -> str:
    for stream, number in enumerate(files):
        os.dup2(number, stream)
        os.close(number)
    os.environ.clear()
    os.environ.update(call["env"])
    os.chdir(call["cwd"])
    sys.argv[1:] = call["arguments"]
    return str(call["program"])


def _run(program: Callable[[], None]) -> NoReturn:
    """Run it, and end without taking all modules apart, which costs more than most calls."""
    status = 0
    try:
        program()
    except SystemExit as ended:
        status = int(ended.code or 0)
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    _run(pkgutil.resolve_name(_serve(socket.socket(fileno=int(sys.argv[1])))))
