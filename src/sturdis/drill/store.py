"""Storage for recent drill results in the user's state directory.

Each run has a directory with its event logs, undo journal, final scan and `run.json`, which is
written last.
"""

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import platformdirs

from sturdis.access.local import files
from sturdis.drill import journal
from sturdis.drill.events import Survey
from sturdis.drill.load import log
from sturdis.drill.report import StoredRun
from sturdis.errors import DrillError, FormatError
from sturdis.model import formats
from sturdis.model.commands import PLAIN
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted

KEPT = 50
"""Number of runs to keep. Older runs are deleted when a new run starts."""

RIG = "rig"
"""Subfolder of a run that holds its server's data and log."""

RESULT, SURVEY, LOCK = "run.json", "survey.json", "lock"


def home() -> Path:
    """Return the directory where drill runs are stored."""
    return platformdirs.user_state_path("sturdis") / "drills"


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Hold the lock that allows only one drill at a time for this user.

    Raises:
        DrillError: `drill.running`: one is running. `drill.log_lost`: the folder is not writable.
    """
    try:
        home().mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(home() / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _unwritable(home(), error) from error
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise DrillError(
                "drill.running",
                "you are already running another drill",
                why=f"its process has locked {home() / LOCK}",
                do="wait for it to finish, or press Ctrl-C in its terminal to stop it and undo "
                "its changes",
            ) from error
        yield
    finally:
        os.close(lock)


def refuse_left_behind() -> None:
    """Check that no earlier drill was killed and left something to undo.

    Raises:
        DrillError: `drill.left_behind`.
        FormatError: `format.newer`: an undo journal cannot be read by this release.
    """
    if runs := journal.left_behind(home()):
        for folder in runs:
            journal.require_readable(folder)
        raise DrillError(
            "drill.left_behind",
            f"{counted(len(runs), 'earlier drill')} left changes behind",
            why=f"the drill in {runs[0]} was killed before it could clean up",
            do=f"undo the changes:\n  {sturdis()} drill undo",
        )


def new_folder(drill: str, seed: int) -> Path:
    """Create a directory for a new run, and delete the oldest runs beyond `KEPT`.

    Runs that have something to undo, or that a newer Sturdis wrote, are never removed.

    Raises:
        DrillError: `drill.log_lost`.
    """
    name = f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}Z-{drill}-{seed}"
    folder = home() / name
    try:
        folder.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise _unwritable(folder, error) from error
    abandoned = set(journal.left_behind(home()))
    for old in _folders()[:-KEPT]:
        if old not in abandoned and _is_readable(old):
            shutil.rmtree(old, ignore_errors=True)
    return folder


def _is_readable(folder: Path) -> bool:
    """Return whether all files of a run can be opened, and none has a newer format."""
    try:
        for path in (folder / RESULT, folder / SURVEY):
            if path.exists():
                _content(path)
        journal.require_readable(folder)
        log.require_readable(folder)
    except (FormatError, DrillError, OSError):
        return False
    return True


def _content(path: Path) -> bytes:
    content = path.read_bytes()
    formats.require_readable(str(path), content)
    return content


def readable_alternative() -> str:
    """Return a hint about the latest run that this version can read, or an empty string."""
    for folder in reversed(_folders()):
        if (folder / RESULT).is_file() and _is_readable(folder):
            command = PLAIN.sturdis("drill report", folder.name)
            return f"Or show the latest run that this version can read:\n  {command}"
    return ""


def _folders() -> list[Path]:
    """Return the folders of all runs, the oldest first."""
    return sorted(path for path in home().glob("*Z-*") if path.is_dir())


def write(folder: Path, stored: StoredRun, survey: Survey | None) -> None:
    """Write the result of a run atomically.

    Raises:
        DrillError: `drill.log_lost`.
    """
    temp_path = folder / f"{RESULT}.new"
    try:
        if survey is not None:
            _write(folder / SURVEY, msgspec.json.encode(survey))
        _write(temp_path, msgspec.json.format(msgspec.json.encode(stored)))
        temp_path.replace(folder / RESULT)
        files.sync_folder(folder)
    except OSError as error:
        with contextlib.suppress(OSError):
            temp_path.unlink(missing_ok=True)
        raise _unwritable(folder, error) from error


def _write(path: Path, content: bytes) -> None:
    """Write a file with owner-only permissions, since it contains host and queue names."""
    path.touch(mode=0o600)
    files.write_durably(path, content)


def forget_data(folder: Path) -> None:
    """Remove the server's data from a run directory, keeping the event log."""
    shutil.rmtree(folder / RIG, ignore_errors=True)


def find(named: str | None) -> Path:
    """Return the folder of a run, given its name, a prefix of its name, or its path.

    Args:
        named: The name, prefix or path, or None for the latest run.

    Raises:
        DrillError: `drill.no_run`.
    """
    if named and (Path(named) / RESULT).is_file():
        return Path(named)
    runs = [path for path in _folders() if (path / RESULT).is_file()]
    matches = [path for path in runs if not named or path.name.startswith(named)]
    if matches:
        return matches[-1]
    raise DrillError(
        "drill.no_run",
        f"no drill run matches {named!r}" if named else "no drills have been run yet",
        why=f"{home()} contains {counted(len(runs), 'run')}. Only the last {KEPT} are kept",
        do=f"run a drill, for example:\n  {sturdis()} drill run kill-9",
    )


def read(folder: Path) -> tuple[StoredRun, Survey | None]:
    """Return a run's stored result and the final scan of its jobs.

    Raises:
        DrillError: `drill.log_damaged` or `drill.log_lost`.
        FormatError: `format.newer`.
    """
    try:
        result = _content(folder / RESULT)
        survey = _content(folder / SURVEY) if (folder / SURVEY).exists() else None
        stored = msgspec.json.decode(result, type=StoredRun)
        jobs = None if survey is None else msgspec.json.decode(survey, type=Survey)
    except msgspec.MsgspecError as error:
        raise damaged(folder, str(error)) from error
    except OSError as error:
        raise _unwritable(folder, error) from error
    return stored, jobs


def damaged(folder: Path, why: str) -> DrillError:
    """Return the error for a stored run that is damaged."""
    return DrillError(
        "drill.log_damaged",
        f"the run stored in {folder} is damaged",
        why=why,
        do="run the drill again",
    )


def _unwritable(path: Path, error: OSError) -> DrillError:
    return DrillError(
        "drill.log_lost",
        f"cannot access the run's directory {path}",
        why=error.strerror or str(error),
        do=journal.advice(
            error, " where runs are stored, or set XDG_STATE_HOME to store them elsewhere"
        ),
    )
