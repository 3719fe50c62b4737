"""Runs `sturdis` in a separate process, as users do."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model import address
from sturdis.model.replies import ErrorReply, format_raw
from tests import matrix
from tests.support import preloaded
from tests.support.servers import WAIT_TIMEOUT_SECONDS

STURDIS = (sys.executable, "-m", "sturdis")

SERVERS = tuple(
    pytest.param(row.server, id=str(row), marks=pytest.mark.tier(row.tier)) for row in matrix.ROWS
)
"""`--server` values for tests that run on every server in the matrix."""


def sturdis(
    *arguments: str,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    timeout: float = WAIT_TIMEOUT_SECONDS,
) -> subprocess.CompletedProcess[str]:
    """Run one command to its end, without input."""
    return preloaded.run(arguments, env=env, cwd=cwd, seconds=timeout)


def with_sturdis() -> dict[str, str]:
    """Return an environment in which a shell finds `sturdis`, without its optional extras."""
    modules = (str(Path(__file__).with_name("default_install")), os.environ.get("PYTHONPATH"))
    return {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, modules)),
    }


def with_preloaded_sturdis() -> dict[str, str]:
    """Return the environment of `with_sturdis`, for commands that need no signals or terminal."""
    environ = with_sturdis()
    return environ | {"PATH": f"{preloaded.get_script_directory()}:{environ['PATH']}"}


def run_printed_command(line: str) -> str:
    """Run a printed command without its trailing explanation, and return the output."""
    command = ["sh", "-c", line.strip().partition("    ")[0]]
    return subprocess.run(
        command, check=True, stdout=subprocess.PIPE, text=True, env=with_preloaded_sturdis()
    ).stdout


def run_unprivileged(
    *arguments: str, env: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command without root capabilities, even if the tests run as root."""
    drop = ("setpriv", "--bounding-set=-all", "--inh-caps=-all") if os.geteuid() == 0 else ()
    command = [*drop, *STURDIS, *arguments]
    return subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True, check=False)


@dataclass(frozen=True)
class UpProcess:
    """A running `sturdis up` process and its ready event."""

    process: preloaded.Process
    output: IO[str]
    errors: IO[bytes]
    ready: dict[str, Any] = field(default_factory=dict)
    before: list[dict[str, Any]] = field(default_factory=list)
    """Events emitted before the ready event."""

    @property
    def url(self) -> str:
        return str(self.ready["url"])

    @property
    def server_pid(self) -> int:
        return int(self.info("server")["process_id"])

    def info(self, section: str) -> dict[str, str]:
        lines = (line.partition(":") for line in self.cli("info", section).splitlines())
        return {name: value for name, colon, value in lines if colon}

    def next_event(self, *kinds: str) -> dict[str, Any]:
        """Wait for the next event, optionally of one of the given kinds."""
        while line := self.output.readline():
            event: dict[str, Any] = json.loads(line)
            if not kinds or event["event"] in kinds:
                return event
        raise AssertionError(preloaded.read_output(self.errors))

    def stop(self, number: signal.Signals = signal.SIGINT) -> int:
        """Send a stop signal (SIGINT by default) and return the exit code."""
        self.process.send_signal(number)
        return self.process.wait()

    def cli(self, *args: str) -> str:
        """Send a command, and return the reply as `sturdis cli` would print it to a pipe.

        The command is sent from this process to avoid starting Python each time.
        """
        with RedisConnection(address.parse(self.url)) as conn:
            reply = conn.call(*args)
        assert not isinstance(reply, ErrorReply), reply
        return format_raw(reply).decode(errors="surrogateescape").replace("\r\n", "\n")


@contextlib.contextmanager
def run_local_server(*arguments: str, **environ: str) -> Iterator[UpProcess]:
    """Run `sturdis up --json` on free ports until the block ends."""
    command = ("up", "--json", "--port", "0", "--metrics-port", "0", *arguments)
    reading, writing = os.pipe()
    with os.fdopen(reading) as output, tempfile.TemporaryFile() as errors:
        try:
            process = preloaded.Process(
                command, stdout=writing, stderr=errors, env={**os.environ, **environ}
            )
        finally:
            os.close(writing)
        up = UpProcess(process, output, errors)
        try:
            while (event := up.next_event())["event"] != "ready":
                up.before.append(event)
            up.ready.update(event)
            yield up
        finally:
            process.send_signal(signal.SIGINT)
            process.wait()


def write_executable(path: Path, script: str) -> str:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def extract_commands(advice: str) -> list[str]:
    """Return the shell commands in advice or on a screen: each is indented, on its own line."""
    return re.findall(r"(?m)^ +((?:\S*sturdis|mkdir|cp|mv|test|cd) .*)$", advice)


def error_code(result: subprocess.CompletedProcess[str]) -> str:
    """Return a failed command's error code, asserting that it printed a reason and a fix.

    Warnings and progress messages before the error are ignored.
    """
    before = ("sturdis: loading", "Server: ")
    lines = re.sub(r"(?m)^warning: .*\n(?:  .*\n)*", "", result.stderr).splitlines()
    head, *rest = (line for line in lines if not line.startswith(before))
    assert any(line.startswith("  Reason: ") for line in rest), result.stderr
    assert any(line.startswith("  Fix:") for line in rest), result.stderr
    assert "Traceback" not in result.stderr
    return head.removeprefix("error[").split("]")[0]
