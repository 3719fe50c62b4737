"""Storage for recent drill results in the user's state directory.

Each run has a directory with its event logs, undo journal, final scan and `run.json`, which is
written last.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import platformdirs

from sturdis.access import system
from sturdis.access.local import files
from sturdis.drill import journal
from sturdis.drill.events import JobScan
from sturdis.drill.load import log
from sturdis.drill.report import StoredRun
from sturdis.errors import DrillError, FormatError
from sturdis.model import formats
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.units import pluralize

MAX_STORED_RUNS = 50
"""Number of runs to keep. Older runs are deleted when a new run starts."""

RIG_DIRNAME = "rig"
"""Subdirectory for a run's server data and log."""

RESULT_FILENAME = "run.json"
SCAN_FILENAME = "survey.json"
LOCK_FILENAME = "lock"


def get_runs_dir() -> Path:
    """Return the directory where drill runs are stored."""
    return platformdirs.user_state_path("sturdis") / "drills"


@contextlib.contextmanager
def hold_drill_lock() -> Iterator[None]:
    """Hold a per-user lock that prevents concurrent drills.

    Raises:
        DrillError: `drill.running` if another drill is running, or `drill.log_lost`
            if the directory is not writable.
    """
    try:
        get_runs_dir().mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(get_runs_dir() / LOCK_FILENAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _directory_access_error(get_runs_dir(), error) from error
    try:
        try:
            system.lock(lock)
        except BlockingIOError as error:
            raise DrillError(
                "drill.running",
                "you are already running another drill",
                why=f"its process has locked {get_runs_dir() / LOCK_FILENAME}",
                do="wait for it to finish, or press Ctrl-C in its terminal to stop it and undo "
                "its changes",
            ) from error
        yield
    finally:
        os.close(lock)


def require_no_abandoned_runs() -> None:
    """Raise an error if an earlier drill was killed with pending undo steps.

    Raises:
        DrillError: `drill.left_behind`.
        FormatError: `format.newer` if an undo journal is from a newer Sturdis version.
    """
    if runs := journal.find_abandoned_runs(get_runs_dir()):
        for folder in runs:
            journal.require_readable(folder)
        raise DrillError(
            "drill.left_behind",
            f"{pluralize(len(runs), 'earlier drill')} left changes behind",
            why=f"the drill in {runs[0]} was killed before it could clean up",
            do=f"undo the changes:\n  {DEFAULT_COMMANDS.sturdis('drill undo')}",
        )


def create_run_dir(drill: str, seed: int) -> Path:
    """Create a directory for a new run, and delete the oldest runs beyond `MAX_STORED_RUNS`.

    Runs with pending undo steps, or from a newer Sturdis version, are never removed.

    Raises:
        DrillError: `drill.log_lost`.
    """
    name = f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}Z-{drill}-{seed}"
    folder = get_runs_dir() / name
    try:
        folder.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise _directory_access_error(folder, error) from error
    abandoned = set(journal.find_abandoned_runs(get_runs_dir()))
    for old in _list_run_dirs()[:-MAX_STORED_RUNS]:
        if old not in abandoned and _is_readable(old):
            shutil.rmtree(old, ignore_errors=True)
    return folder


def _is_readable(folder: Path) -> bool:
    """Return whether all of a run's files are readable and in a supported format."""
    try:
        for path in (folder / RESULT_FILENAME, folder / SCAN_FILENAME):
            if path.exists():
                _read_versioned_file(path)
        journal.require_readable(folder)
        log.require_readable(folder)
    except (FormatError, DrillError, OSError):
        return False
    return True


def _read_versioned_file(path: Path) -> bytes:
    content = path.read_bytes()
    formats.require_readable(str(path), content)
    return content


def suggest_readable_run() -> str:
    """Return a hint about the latest run that this version can read, or an empty string."""
    for folder in reversed(_list_run_dirs()):
        if (folder / RESULT_FILENAME).is_file() and _is_readable(folder):
            command = DEFAULT_COMMANDS.sturdis("drill report", folder.name)
            return f"Or show the latest run that this version can read:\n  {command}"
    return ""


def _list_run_dirs() -> list[Path]:
    """Return all run directories, oldest first."""
    return sorted(path for path in get_runs_dir().glob("*Z-*") if path.is_dir())


def write_result(folder: Path, stored: StoredRun, survey: JobScan | None) -> None:
    """Write the result of a run atomically.

    Raises:
        DrillError: `drill.log_lost`.
    """
    try:  # private, because the files contain host and queue names
        if survey is not None:
            files.write_durably(folder / SCAN_FILENAME, msgspec.json.encode(survey), private=True)
        content = msgspec.json.format(msgspec.json.encode(stored))
        files.replace_durably(folder / RESULT_FILENAME, content, private=True)
        files.sync_folder(folder)
    except OSError as error:
        raise _directory_access_error(folder, error) from error


def remove_server_data(folder: Path) -> None:
    """Remove the server's data from a run directory, keeping the event log."""
    shutil.rmtree(folder / RIG_DIRNAME, ignore_errors=True)


def find_run_dir(named: str | None) -> Path:
    """Find a run directory by name, name prefix or path.

    Args:
        named: The name, prefix or path, or None for the latest run.

    Raises:
        DrillError: `drill.no_run`.
    """
    if named and (Path(named) / RESULT_FILENAME).is_file():
        return Path(named)
    runs = [path for path in _list_run_dirs() if (path / RESULT_FILENAME).is_file()]
    matches = [path for path in runs if not named or path.name.startswith(named)]
    if matches:
        return matches[-1]
    raise DrillError(
        "drill.no_run",
        f"no drill run matches {named!r}" if named else "no drills have been run yet",
        why=f"{get_runs_dir()} contains {pluralize(len(runs), 'run')}. "
        f"Only the last {MAX_STORED_RUNS} are kept",
        do=f"run a drill, for example:\n  {DEFAULT_COMMANDS.sturdis('drill run', 'kill-9')}",
    )


def read_result(folder: Path) -> tuple[StoredRun, JobScan | None]:
    """Return a run's stored result and the final scan of its jobs.

    Raises:
        DrillError: `drill.log_damaged` or `drill.log_lost`.
        FormatError: `format.newer`.
    """
    try:
        result = _read_versioned_file(folder / RESULT_FILENAME)
        survey = (
            _read_versioned_file(folder / SCAN_FILENAME)
            if (folder / SCAN_FILENAME).exists()
            else None
        )
        stored = msgspec.json.decode(result, type=StoredRun)
        jobs = None if survey is None else msgspec.json.decode(survey, type=JobScan)
    except msgspec.MsgspecError as error:
        raise damaged_run_error(folder, str(error)) from error
    except OSError as error:
        raise _directory_access_error(folder, error) from error
    return stored, jobs


def damaged_run_error(folder: Path, why: str) -> DrillError:
    return DrillError(
        "drill.log_damaged",
        f"the run stored in {folder} is damaged",
        why=why,
        do="run the drill again",
    )


def _directory_access_error(path: Path, error: OSError) -> DrillError:
    return DrillError(
        "drill.log_lost",
        f"cannot access the run's directory {path}",
        why=error.strerror or str(error),
        do=journal.format_write_advice(
            error, " where runs are stored, or set XDG_STATE_HOME to store them elsewhere"
        ),
    )
