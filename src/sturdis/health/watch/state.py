"""The state that `watch` keeps between checks, and its storage on disk."""

import hashlib
import os
import sqlite3
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec import Struct, field

from sturdis.errors import DataError, OutputError
from sturdis.health.watch.alerting.counters import CounterStates
from sturdis.health.watch.alerting.events import CounterBaseline
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.alerting.visibility import VisibilityState
from sturdis.health.watch.digest import Digest
from sturdis.health.watch.notices import Notice
from sturdis.model import formats
from sturdis.model.target import LocalServerInfo

STATE_FILENAME = "state.json"


class WatchState(Struct):
    """The content of `state.json`."""

    target: str
    format: int = formats.FIRST_VERSION
    findings: dict[str, TrackedFinding] = {}
    baseline: CounterBaseline = CounterBaseline()
    events: list[Notice] = []
    """The most recently notified events, used to limit repeats."""
    outbox: dict[str, list[Notice]] = {}
    """The undelivered notices of each destination, by the hash of its URL."""
    sight: VisibilityState = VisibilityState()
    withheld: list[Notice] | None = None
    """The notices held back by the current silence; None outside a silence."""
    incidents: dict[str, dict[str, str]] = {}
    """The keys of possibly open incidents, by the hash of each pager's URL."""
    settled_rounds: int = 0
    """The number of rounds that read all queues, capped at `dispatch.WARMUP_CHECKS`."""
    heartbeat_failure: str = ""
    """Why the last call of the heartbeat failed."""
    checks_all_keys: bool = False
    """Whether the next round checks all keys. It is stored so that it works with `--once`."""
    full_check_in: int = 0
    """Rounds until another check of all keys is allowed."""
    digest: Digest = field(default_factory=Digest)
    rises: CounterStates = {}


def default_state_dir(target: str) -> Path:
    """Return a target's folder in the user's state directory.

    Raises:
        DataError: `data.not_writable`.
    """
    from sturdis.access.local.server_registry import state_folder

    try:
        return state_folder() / "watch" / hashlib.sha256(target.encode()).hexdigest()[:16]
    except OSError as error:
        raise _not_writable_error("the default state directory", error) from error


def get_local_server_name(server: LocalServerInfo) -> str:
    """Return the name under which `up --watch` identifies its server, based on the data folder."""
    # Use the data directory, since the port may change. With Sentinel, use its parent, since the
    # master may change too.
    return f"the server in {Path(server.data).parent if server.sentinels else server.data}"


def has_saved_state(folder: Path) -> bool:
    """Return whether a watcher has ever kept its state in a folder."""
    return os.access(folder / STATE_FILENAME, os.F_OK)


class StateFolder(AbstractContextManager["StateFolder"]):
    """A folder with the state and the history of one target, locked for one watcher.

    Raises:
        DataError: `data.locked`, `data.not_writable`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path / STATE_FILENAME
        try:
            path.mkdir(0o700, parents=True, exist_ok=True)
            # SQLite's lock works on every system, and ends with the process.
            self._lock = sqlite3.connect(path / "lock", timeout=0, check_same_thread=False)
        except (OSError, sqlite3.Error) as error:
            raise _not_writable_error(str(path), error) from error
        try:
            self._lock.execute("BEGIN EXCLUSIVE")
        except sqlite3.Error as error:
            self._lock.close()
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise _not_writable_error(str(path), error) from error
            raise DataError(
                "data.locked",
                f"another `sturdis watch` is using {path}",
                why="two watchers that share a state directory would send every alert twice",
                do="stop the other watcher, or pass another directory with --state DIR",
            ) from error

    def __exit__(self, *_error: object) -> None:
        self._lock.close()

    def load(self, target: str) -> WatchState | None:
        """Return the state; None if it was damaged, and has been moved to `state.damaged`.

        Raises:
            FormatError: `format.newer`.
            DataError: `data.foreign`: it is that of another target; `data.not_writable`.
        """
        try:
            content = self._file.read_bytes()
            formats.require_readable(str(self._file), content)
            try:
                state = formats.decode(content, WatchState)
            except ValueError:
                self._file.replace(self._file.with_suffix(".damaged"))
                return None
        except FileNotFoundError:
            return WatchState(target)
        except OSError as error:
            raise _not_writable_error(str(self.path), error) from error
        if state.target != target:
            raise DataError(
                "data.foreign",
                f"{self.path} contains the state for another server",
                why=f"it was written for {state.target}, not for {target}",
                do="pass another directory with --state DIR",
            )
        return state

    def save(self, state: WatchState) -> None:
        """Replace the stored state atomically.

        Raises:
            OutputError: `output.file`.
        """
        temp_path = self._file.with_suffix(".new")
        try:
            # `files.write_durably` needs flags that Windows lacks.
            with temp_path.open("wb") as file:
                file.write(formats.encode(state))
                file.flush()
                os.fsync(file.fileno())
            temp_path.replace(self._file)
        except OSError as error:
            raise OutputError(
                "output.file",
                f"cannot write the state to {self._file}",
                why=error.strerror or str(error),
                do="free some disk space, or pass another directory with --state DIR",
            ) from error


def _not_writable_error(name: str, error: OSError | sqlite3.Error) -> DataError:
    return DataError(
        "data.not_writable",
        f"cannot save the state in {name}",
        why=getattr(error, "strerror", None) or str(error),
        do="pass a writable directory with --state DIR",
    )
