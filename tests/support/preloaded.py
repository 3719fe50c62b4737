"""Runs `sturdis` quickly by forking a process that has already imported it.

A call costs 20 to 70 ms of CPU in place of 60 to 500. It is a process of its own with its own
environment, folder and files, as on a command line; `running.STURDIS` is the real one.
"""

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NoReturn

import sturdis
from tests.support import preloaded_client
from tests.support.preloaded_client import NUMBER_BYTES, SOCKET, STURDIS, receive_number, send_call

ROOT = Path(__file__).parents[2]

LIBRARIES = (
    "bullmq",
    "encodings.idna",
    "jsonschema_rs",
    "prometheus_client.parser",
    "redis.exceptions",
)
"""Libraries that `sturdis` imports lazily."""

CACHED = (
    "sturdis.drill.scenario_files:load_builtin_scenarios",
    "sturdis.access.local.process:_parent_death_prefix",
    "sturdis.model.spec.environments:build_config_file_type",
    "sturdis.model.rdb.checksum:_get_crc64_model",
)
"""Cached functions to call once before forking."""

PATTERN_MATCHERS = (
    "sturdis.model.providers:detect_by_host",
    "sturdis.model.address:resembles_address",
)
"""Pure functions of a host name, whose regular expressions most commands would have to compile."""

OWN_PROGRAMS = ("__main__", "pod_load", "python_bullmq")


class Process:
    """A running command without stdin, with the subset of `Popen` that tests need.

    `program` is the entry point: a function that returns or raises `SystemExit`.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        stdout: IO[Any] | int,
        stderr: IO[Any] | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        program: str = STURDIS,
    ) -> None:
        """Start `program` with these arguments. By default, it inherits standard error."""
        self.returncode: int | None = None
        output = stdout if isinstance(stdout, int) else stdout.fileno()
        with Path(os.devnull).open() as nothing:
            self._conn = send_call(
                [*map(str, arguments)],
                streams=[nothing.fileno(), output, stderr.fileno() if stderr else 2],
                env=dict(env or os.environ),
                cwd=str(cwd or Path.cwd()),
                program=program,
            )
        self.pid = receive_number(self._conn)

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
            if not select.select([self._conn], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired("sturdis", timeout or 0)
            self.returncode = receive_number(self._conn)
            self._conn.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # its exit is not reported yet
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM to the process."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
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
            [program, *arguments], status, read_output(stdout), read_output(stderr)
        )


def read_output(file: IO[bytes]) -> str:
    """Return all that was written into a file."""
    file.seek(0)
    return file.read().decode(errors="surrogateescape")


@contextlib.contextmanager
def fork_server() -> Iterator[None]:
    """Run the fork server for this process and its subprocesses."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as folder,  # the path of a socket must be short
        socket.create_server(f"{folder}/socket", family=socket.AF_UNIX) as listener,
    ):
        _write_script(Path(folder, "sturdis"))
        command = [sys.executable, "-m", __name__, str(listener.fileno())]
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,  # after a terminal, each call would flush its lines unasked
            pass_fds=[listener.fileno()],
            cwd=ROOT,
            env=os.environ | {"OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES"},  # for macOS
        ):
            os.environ[SOCKET] = listener.getsockname()
            listener.close()
            yield


def get_script_directory() -> Path:
    """Return a directory for PATH whose `sturdis` runs in the preloaded process."""
    neighbor = Path(os.environ[SOCKET]) if SOCKET in os.environ else Path(sys.executable)
    return neighbor.parent  # benchmarks have no preloaded process, and get the real script


def get_script() -> Path:
    """Return a `sturdis` for commands that need no signals and no controlling terminal."""
    return get_script_directory() / "sturdis"


def _write_script(path: Path) -> None:
    client = shlex.join([sys.executable, "-IS", preloaded_client.__file__])
    path.write_text(f'#!/bin/sh\nexec {client} "$@"\n')
    path.chmod(0o755)


def _load() -> None:
    for module in pkgutil.walk_packages(sturdis.__path__, "sturdis."):
        if not module.name.endswith(OWN_PROGRAMS):
            importlib.import_module(module.name)
    for name in LIBRARIES:
        importlib.import_module(name)
    for name in CACHED:
        pkgutil.resolve_name(name)()
    for name in PATTERN_MATCHERS:
        pkgutil.resolve_name(name)("redis")
    # Under `make coverage`, each fork would otherwise save the coverage of these imports again.
    if "coverage" in sys.modules and (measurement := sys.modules["coverage"].Coverage.current()):
        measurement.save()
    gc.freeze()


def _serve(listener: socket.socket) -> str:
    """Fork for each call until stdin closes. In the child, return the entry point."""
    links: dict[int, socket.socket] = {}
    woken, waking = socket.socketpair()
    waking.settimeout(0)
    signal.set_wakeup_fd(waking.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        ready = select.select([listener, woken, sys.stdin], [], [])[0]
        if sys.stdin in ready:
            sys.exit()
        if woken in ready:
            woken.recv(1)
            _report_exit_codes(links)
            continue
        conn = listener.accept()[0]
        files = socket.recv_fds(conn, 1, 3)[1]
        with conn.makefile() as sent:
            call = sent.readline()
        if not call.endswith("\n"):  # the caller has exited
            conn.close()
            continue
        pid = os.fork()
        if not pid:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for other in (listener, woken, waking, conn, *links.values()):
                other.close()
            return _set_up_child(json.loads(call), files)
        for number in files:  # so that pipe readers get EOF when the child exits
            os.close(number)
        links[pid] = conn
        _send_number(conn, pid)


def _report_exit_codes(links: dict[int, socket.socket]) -> None:
    """Answer each call that has ended with its exit status."""
    with contextlib.suppress(ChildProcessError):  # none is left
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            with links.pop(ended[0]) as conn:
                _send_number(conn, os.waitstatus_to_exitcode(ended[1]))


def _send_number(conn: socket.socket, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # the caller has exited
        conn.sendall(number.to_bytes(NUMBER_BYTES, signed=True))


def _set_up_child(call: dict[str, Any], files: list[int]) -> str:
    for stream, number in enumerate(files):
        os.dup2(number, stream)
        os.close(number)
    sys.stdout.reconfigure(line_buffering=os.isatty(1))  # as Python does at startup
    os.environ.clear()
    os.environ.update(call["env"])
    os.chdir(call["cwd"])
    sys.path[:0] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.argv[1:] = call["arguments"]
    return str(call["program"])


def _run(program: Callable[[], None]) -> NoReturn:
    """Run the entry point and exit, skipping the slow interpreter shutdown."""
    status = 0
    try:
        program()
    except SystemExit as ended:
        status = int(ended.code or 0)
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    try:
        _load()
        called = _serve(socket.socket(fileno=int(sys.argv[1])))
    except KeyboardInterrupt:  # pytest reports it
        sys.exit()
    _run(pkgutil.resolve_name(called))
