"""A run's undo journal. Each undo step is fsynced before the change that it undoes.

The file is locked while its run is alive. `sturdis drill undo` replays unlocked journals.
"""

import contextlib
import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from pathlib import Path

from sturdis.access import system
from sturdis.access.local import files, signals
from sturdis.access.local.process import AdoptedProcess, process_state
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import undo as steps
from sturdis.drill.undo import StepRecorded, StepUndone, UndoStep
from sturdis.errors import DrillError, FormatError, SturdisError
from sturdis.model import address as addresses
from sturdis.model import formats
from sturdis.model.address import PASSWORD_ENV_VAR
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import ErrorReply

START_TIME_INDEX = 19
"""Index of `starttime` in /proc/PID/stat, counting from after the process name. See proc(5)."""

EXITED_STATES = ("Z", "X")
"""The zombie and dead process states. See proc(5)."""

KILL_TIMEOUT_SECONDS = 10.0
"""Seconds to wait after SIGKILL. A process that takes longer is stuck on disk I/O."""

COMMAND_TIMEOUT_SECONDS = 180.0
"""Timeout for hooks and undo commands, long enough for a machine to power off or on."""


def undo_step(step: UndoStep) -> None:
    """Undo a step. Safe to call if there is nothing to undo.

    Raises:
        DrillError: `drill.not_undone`.
    """
    try:
        _undo(step)
    except SturdisError as error:
        raise undo_failed_error(step, error.why or error.what) from error
    except (OSError, subprocess.SubprocessError) as error:
        raise undo_failed_error(step, describe_command_error(error)) from error


def describe_command_error(error: Exception) -> str:
    """Return why a command failed. Python's message for a timeout would list its arguments."""
    if isinstance(error, subprocess.TimeoutExpired):
        return f"it did not finish within {error.timeout:.0f}s"
    return str(error)


def _undo(step: UndoStep) -> None:
    match step:
        case steps.KillProcess() | steps.ResumeProcess():
            _kill_or_resume(step)
        case steps.Unmount(path=path):
            if os.path.ismount(path):
                _run(["umount", "--lazy", path])
        case steps.RemoveFolder(path=path):
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(path)
        case steps.RemoveCgroup(path=path):
            with contextlib.suppress(FileNotFoundError):
                Path(path).rmdir()
        case steps.RemoveTable(family=family, name=name):
            _remove_table(family, name)
        case steps.SetConfiguration():
            _set_configuration(step)
        case steps.RunHookCommand(arguments=arguments):
            _run(arguments)
        case steps.DeleteObject() | steps.RemoveTaint() | steps.SetPodConfiguration():
            from sturdis.drill.cluster import undo as cluster_undo

            cluster_undo.undo(step)


def get_process_start_time(pid: int) -> str:
    """Return a process's platform-specific start time, or an empty string if it exited.

    Pid and start time together identify a process. Zombies count as exited, since nothing reaps
    them in a container without an init.
    """
    if sys.platform != "linux":
        if process_state(pid) in EXITED_STATES:
            return ""
        command = ["ps", "-o", "lstart=", "-p", str(pid)]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    fields = read_proc_stat(pid)
    return fields[START_TIME_INDEX] if fields and fields[0] not in EXITED_STATES else ""


def read_proc_stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat, starting with the process state.

    The list is empty if the process does not exist.
    """
    try:
        line = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return []
    return line.rpartition(")")[2].split()


def _kill_or_resume(step: steps.KillProcess | steps.ResumeProcess) -> None:
    """Kill a process and its children, or resume it. Do nothing if the PID was reused."""
    if not step.started or get_process_start_time(step.pid) != step.started:
        return
    if isinstance(step, steps.ResumeProcess):
        os.kill(step.pid, signal.SIGCONT)
        return
    process = AdoptedProcess(step.pid)
    with contextlib.suppress(ProcessLookupError):
        if os.getpgid(step.pid) == step.pid:  # An AOF rewrite child would keep writing.
            os.killpg(step.pid, signal.SIGKILL)
    process.kill()
    process.wait(KILL_TIMEOUT_SECONDS)


def _remove_table(family: str, name: str) -> None:
    result = subprocess.run(
        ["nft", "list", "table", family, name], capture_output=True, check=False
    )
    if result.returncode == 0:
        _run(["nft", "delete", "table", family, name])


def _set_configuration(step: steps.SetConfiguration) -> None:
    address = addresses.parse(step.address)
    password = os.environ.get(PASSWORD_ENV_VAR)
    with RedisConnection(replace(address, password=address.password or password)) as conn:
        reply = conn.call("CONFIG", "SET", step.name, step.value)
    if isinstance(reply, ErrorReply):
        raise undo_failed_error(step, reply.text)


def run_command(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Run a hook or an undo command, and capture its output, which may be in any encoding.

    Raises:
        OSError: The command cannot be started.
        TimeoutExpired: It ran for `COMMAND_TIMEOUT_SECONDS`.
    """
    return subprocess.run(
        command,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
        timeout=COMMAND_TIMEOUT_SECONDS,
    )


def _run(command: Sequence[str]) -> None:
    """Run a command.

    Raises:
        DrillError: `drill.not_undone` if the command failed.
    """
    result = run_command(command)
    if result.returncode:
        why = result.stderr.strip() or f"exit code {result.returncode}"
        raise undo_failed_error(command[0], why)


def undo_failed_error(step: object, why: str) -> DrillError:
    """Return the error for a change that a drill could not undo."""
    return DrillError(
        "drill.not_undone",
        f"cannot undo a change made by a drill: {step}",
        why=why,
        do=f"fix the cause, then try again:\n  {DEFAULT_COMMANDS.sturdis('drill undo')}",
    )


JOURNAL_FILENAME = "undo.jsonl"
"""File name of the undo journal in the run directory."""

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
"""errno values that indicate a full disk or exceeded quota."""


class Journal(AbstractContextManager["Journal"]):
    """The undo journal in `folder`, created if missing. Closing it undoes all open steps.

    This class is thread-safe.

    Raises:
        DrillError: `drill.running` if the run is still active, or `drill.log_lost` if the
            journal cannot be read or written.
        FormatError: `format.newer`. The file is left unchanged.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / JOURNAL_FILENAME
        self._lock = threading.RLock()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        except OSError as error:
            raise _journal_access_error(self.path, error) from error
        with ExitStack() as cleanup:
            cleanup.callback(os.close, self._file)
            self._lock_and_load(folder)
            cleanup.pop_all()

    def _lock_and_load(self, folder: Path) -> None:
        """Lock the file and load any pending steps left by an earlier process."""
        try:
            system.lock(self._file)
        except BlockingIOError as error:
            raise _still_running_error(folder) from error
        try:
            files.sync_folder(folder)
            content = self.path.read_bytes()
            _require_known_format(self.path, content)
            os.truncate(self._file, content.rfind(b"\n") + 1)  # Drop any partial last line.
        except OSError as error:
            raise _journal_access_error(self.path, error) from error
        self._pending_steps = {entry.number: entry for entry in steps.find_pending_steps(content)}
        self._damaged_lines = steps.find_damaged_lines(content)
        self._next_number = max(self._pending_steps, default=0) + 1

    def note(self, step: UndoStep) -> int:
        """Record an undo step and return its number. Call this before making the change.

        Raises:
            DrillError: `drill.log_lost`. The caller must not make the change.
        """
        with self._lock:
            entry = StepRecorded(self._next_number, step)
            self._next_number += 1
            self._write(steps.encode(entry))
            self._pending_steps[entry.number] = entry
            return entry.number

    def mark_undone(self, number: int) -> None:
        """Mark a step as done without running it. Idempotent."""
        with self._lock:
            if self._pending_steps.pop(number, None):
                self._write(steps.encode(StepUndone(number)))

    def undo(self, number: int) -> None:
        """Run an undo step immediately, unless it has already run.

        Raises:
            DrillError: `drill.not_undone`.
        """
        with self._lock:
            if entry := self._pending_steps.get(number):
                undo_step(entry.step)
                self.mark_undone(number)

    def undo_all(self, notify: Callable[[UndoStep], None] = lambda _step: None) -> None:
        """Run all pending steps in reverse order, calling `notify` after each success.

        A step that fails does not stop the others.

        Raises:
            DrillError: Raised after trying every step. `drill.not_undone` if any failed, or
                `drill.log_damaged` if a journal line cannot be parsed.
        """
        failed: list[SturdisError] = []
        for number in sorted(self._pending_steps, reverse=True):
            step = self._pending_steps[number].step
            try:
                self.undo(number)
                notify(step)
            except SturdisError as error:
                failed.append(error)
        if self._damaged_lines:
            failed.append(_damaged_journal_error(self.path, self._damaged_lines))
        raise_combined_error(failed)

    def close(self, notify: Callable[[UndoStep], None] = lambda _step: None) -> None:
        """Undo all pending steps with signals deferred, and release the lock.

        Raises:
            DrillError: Same as `undo_all`.
        """
        with signals.defer_signals():
            try:
                self.undo_all(notify)
            finally:
                os.close(self._file)

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _write(self, line: bytes) -> None:
        try:
            while line:
                line = line[os.write(self._file, line) :]
            os.fsync(self._file)
        except OSError as error:
            raise _journal_access_error(self.path, error) from error


def find_abandoned_runs(runs: Path) -> tuple[Path, ...]:
    """Return the directories in `runs` whose drill exited with undo steps still pending."""
    return tuple(
        path.parent for path in sorted(runs.glob(f"*/{JOURNAL_FILENAME}")) if _is_abandoned(path)
    )


def _is_abandoned(path: Path) -> bool:
    """Return whether an unlocked journal has pending steps or is unreadable.

    A journal in a newer format counts as abandoned, because it may have pending steps. Journals
    owned by other users are ignored, because steps run commands and sudo may leave HOME unchanged.
    """
    try:
        if path.lstat().st_uid != os.geteuid():
            return False
        with path.open("rb") as file:
            system.lock(file.fileno(), shared=True)
            content = file.read()
            is_newer = steps.get_format_version(content) > formats.FIRST_VERSION
            return is_newer or bool(
                steps.find_pending_steps(content) or steps.find_damaged_lines(content)
            )
    except (BlockingIOError, FileNotFoundError):
        return False
    except OSError:
        return True


def require_readable(folder: Path) -> None:
    """Reject a journal in a newer format. Other errors are raised when it is opened.

    Raises:
        FormatError: `format.newer`.
    """
    with contextlib.suppress(OSError):
        _require_known_format(folder / JOURNAL_FILENAME, (folder / JOURNAL_FILENAME).read_bytes())


def _require_known_format(path: Path, content: bytes) -> None:
    try:
        formats.require_known(f"the undo journal {path}", steps.get_format_version(content))
    except FormatError as error:
        error.why += ". Its drill may have left changes behind"
        error.do = (
            "upgrade Sturdis, then undo the changes:\n"
            f"  {DEFAULT_COMMANDS.sturdis('drill undo')}\n"
            f"To run drills with this version afterward, move {path.parent} elsewhere"
        )
        raise


def raise_combined_error(failed: Sequence[SturdisError]) -> None:
    """Raise a single error that combines all errors in `failed`, if there are any.

    Raises:
        SturdisError: Uses the class and code of the first error.
    """
    if len(failed) == 1:
        raise failed[0]
    if failed:
        raise type(failed[0])(
            failed[0].code,
            f"cannot undo {len(failed)} changes made by drills",
            why="\n".join(f"{error.what}: {error.why}" for error in failed),
            do="\n".join(dict.fromkeys(error.do for error in failed)),
        )


def format_write_advice(error: Exception, location: str) -> str:
    """Return advice for a full or unwritable directory, with `location` appended."""
    if isinstance(error, OSError) and error.errno not in DISK_FULL_ERRNOS:
        return f"make sure that this user can write to the directory{location}"
    return f"free some disk space{location}"


def _still_running_error(folder: Path) -> DrillError:
    return DrillError(
        "drill.running",
        f"the drill in {folder} is still running",
        why="its process has locked the undo journal",
        do="wait for it to finish, or press Ctrl-C in its terminal to stop it and undo its changes",
    )


def _journal_access_error(path: Path, error: Exception) -> DrillError:
    why = getattr(error, "strerror", None) or str(error)
    return DrillError(
        "drill.log_lost",
        f"cannot access the undo journal {path}",
        why=why,
        do=format_write_advice(
            error, f", then undo the drill's changes:\n  {DEFAULT_COMMANDS.sturdis('drill undo')}"
        ),
    )


def _damaged_journal_error(path: Path, lines: Sequence[int]) -> DrillError:
    return DrillError(
        "drill.log_damaged",
        f"cannot parse line {', '.join(map(str, lines))} of the undo journal {path}",
        why="another process wrote to the file. Sturdis tried to undo the steps on the other lines",
        do=f"check for leftover server processes, mounts and nftables tables, then delete {path}",
    )
