"""Run a load generator in a child process, controlled through standard input."""

import json
import os
import shutil
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, cast

import msgspec

from sturdis.access.local.process import RUN_MODULE
from sturdis.drill.load.plan import LoadPlan
from sturdis.errors import DrillError
from sturdis.model.commands import shell_command

PYTHON_LOAD_COMMAND = (*RUN_MODULE, "sturdis.drill.load.python_bullmq")
"""Command that runs the Python load generator. BullMQ is a dependency of Sturdis."""

STARTUP_TIMEOUT_SECONDS = 180.0
"""Startup timeout. Importing the client takes 1s, or up to 60s on a busy machine."""

EXIT_TIMEOUT_SECONDS = 60.0
"""Graceful exit timeout. Closing the workers takes 10s, or longer on a busy machine."""


def build_node_command(modules: Path) -> Sequence[str]:
    """Return the command for the Node.js load generator, using `modules`/node_modules.

    Raises:
        DrillError: `drill.load_failed` if Node.js or BullMQ is not installed.
    """
    binary = shutil.which("node")
    if binary is None or not (modules / "node_modules/bullmq").is_dir():
        install = f"{shell_command('cd', str(modules))} && npm install bullmq"
        missing = (
            f"bullmq is not installed in {modules}/node_modules"
            if binary
            else "node is not on the PATH"
        )
        raise DrillError(
            "drill.load_failed",
            "cannot find BullMQ for Node.js, which is needed to generate load",
            why=missing,
            do=f"install Node.js 20 or later, then install BullMQ:\n  {install}",
        )
    return (binary, str(Path(__file__).with_name("load.mjs")), str(modules.resolve()))


def read_bullmq_version(modules: Path) -> str:
    """Return the BullMQ version in `modules`/node_modules, or an empty string if unknown."""
    try:
        package = json.loads((modules / "node_modules/bullmq/package.json").read_text())
    except (OSError, ValueError):
        return ""
    return str(package.get("version", ""))


def build_load_commands(modules: Path | None) -> Mapping[str, Sequence[str]]:
    """Return the load generator commands by name, including Node.js if `modules` is set.

    Raises:
        DrillError: `drill.load_failed` if BullMQ is not installed in `modules`.
    """
    return {"python": PYTHON_LOAD_COMMAND} | (
        {"node": build_node_command(modules)} if modules else {}
    )


class LoadProcess(AbstractContextManager["LoadProcess"]):
    """A running load process. It is killed on exit from the context if it has not stopped.

    Args:
        command: `PYTHON_LOAD_COMMAND`, or the result of `build_node_command`.
        plan: The load config. Sent on standard input, since it can contain a password.
        errors_in: Local directory for the stderr log. Defaults to the plan's directory.

    Raises:
        DrillError: `drill.load_failed` if the process does not become ready.
    """

    def __init__(
        self, command: Sequence[str], plan: LoadPlan, *, errors_in: Path | None = None
    ) -> None:
        self._stderr_path = (errors_in or Path(plan.folder)) / f"{plan.writer}.stderr"
        self._stderr_path.parent.mkdir(parents=True, exist_ok=True)
        pipe = subprocess.PIPE
        with self._stderr_path.open("wb") as errors:
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors)
        self._input = cast("IO[bytes]", self._process.stdin)
        self._output_lines: SimpleQueue[bytes] = SimpleQueue()
        self._reader_thread = threading.Thread(target=self._read_output, daemon=True)
        self._reader_thread.start()
        with ExitStack() as cleanup:
            cleanup.callback(self.kill)
            self._send(msgspec.json.encode(plan))
            self._expect_line(b"ready", STARTUP_TIMEOUT_SECONDS)
            cleanup.pop_all()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def status(self) -> int | None:
        """The process's exit code, or None if it is still running."""
        return self._process.poll()

    def stop_adding(self) -> None:
        """Stop the producers but keep the workers running."""
        self._send(b"stop adding")

    def wait_until_added(self, seconds: float) -> None:
        """Wait until every job submission has a reply or is logged with an unknown outcome.

        Raises:
            DrillError: `drill.load_failed` if the process exited or timed out.
        """
        self._expect_line(b"added", seconds)

    def end(self) -> None:
        """Let the workers finish their current jobs, and wait until the process exits.

        Raises:
            DrillError: `drill.load_failed` on a nonzero exit code or a timeout.
        """
        self._input.close()
        try:
            status = self._process.wait(EXIT_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired as error:
            raise self._failure(f"it did not exit within {EXIT_TIMEOUT_SECONDS:.0f}s") from error
        if status:
            raise self._failure(f"it exited with code {status}")

    def kill(self) -> None:
        """Kill the process if it is still running."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()
        self._reader_thread.join()
        with suppress(OSError):  # Closing flushes buffered input, which a dead process cannot read.
            self._input.close()

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def _send(self, line: bytes) -> None:
        try:
            self._input.write(line + b"\n")
            self._input.flush()
        except OSError as error:
            raise self._failure("it closed its standard input") from error

    def _expect_line(self, expected: bytes, seconds: float) -> None:
        try:
            received = self._output_lines.get(timeout=seconds)
        except Empty as error:
            raise self._failure(
                f'it did not report "{expected.decode()}" within {seconds:.0f}s'
            ) from error
        if received != expected:
            raise self._failure("it exited unexpectedly")

    def _read_output(self) -> None:
        with cast("IO[bytes]", self._process.stdout) as output:
            for line in output:
                self._output_lines.put(line.strip())
        self._output_lines.put(b"")

    def _failure(self, why: str) -> DrillError:
        last = self._stderr_path.read_text(errors="replace").strip().splitlines()[-1:]
        return DrillError(
            "drill.load_failed",
            f"the load generator {self._stderr_path.stem} failed",
            why=": ".join([why, *last]),
            do=f"check its error log, {os.fspath(self._stderr_path)}",
        )
