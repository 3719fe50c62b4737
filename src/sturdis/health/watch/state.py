"""The state that `watch` keeps between checks, and its storage on disk."""

import hashlib
import os
import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec import Struct, field

from sturdis.access.local import files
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
    """Recently reported events, used to throttle repeat notifications."""
    outbox: dict[str, list[Notice]] = {}
    """Undelivered notices, keyed by destination URL hash."""
    sight: VisibilityState = VisibilityState()
    withheld: list[Notice] | None = None
    """Notices held back by the current silence, or None if not silenced."""
    incidents: dict[str, dict[str, str]] = {}
    """The keys of possibly open incidents, by the hash of each pager's URL."""
    settled_rounds: int = 0
    """Number of checks that have read all queues, capped at `dispatch.WARMUP_CHECKS`."""
    heartbeat_failure: str = ""
    """The reason the last heartbeat failed."""
    checks_all_keys: bool = False
    """Whether the next check inspects all keys. Persisted so that it works with `--once`."""
    full_check_in: int = 0
    """Number of checks remaining until another full key check is allowed."""
    digest: Digest = field(default_factory=Digest)
    rises: CounterStates = {}
    awaiting_restore: list[Notice] = []
    """The notices of a restart, held back to be sent with the result of its automatic restore."""
    saved_at: float = 0.0
    """The time of the last check, which shows whether the local or the stored state is newer."""
    is_partial: bool = False
    """Whether this state started empty, because the stored state could not be read."""
    confirmed_backup: str = ""
    """The backup location whose first restore test `protect` has announced."""
    closed_losses: list[str] | None = None
    """The subjects of the losses that are known to have ended. None until the backup is read."""
    reported_failure_rates: set[str] = set()
    """The queues whose high failure rate was reported when it was learned as usual."""


def default_state_dir(target: str) -> Path:
    """Return the default state directory for a target.

    Raises:
        DataError: `data.not_writable`.
    """
    from sturdis.access.local.server_registry import state_folder

    try:
        return state_folder() / "watch" / hashlib.sha256(target.encode()).hexdigest()[:16]
    except OSError as error:
        raise not_writable_error("the default state directory", error) from error


def get_local_server_name(server: LocalServerInfo) -> str:
    """Return the server name used by `up --watch`, derived from the data directory."""
    # Use the data directory, since the port may change. With Sentinel, use its parent, since the
    # master may change too.
    return f"the server in {Path(server.data).parent if server.sentinels else server.data}"


def has_saved_state(folder: Path) -> bool:
    """Return whether a directory contains saved watcher state."""
    return os.access(folder / STATE_FILENAME, os.F_OK)


class StateFolder(AbstractContextManager["StateFolder"]):
    """An exclusively locked directory that stores a target's state and history.

    Raises:
        DataError: `data.locked`, `data.not_writable`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._on_save: Callable[[], None] = lambda: None
        self._file = path / STATE_FILENAME
        try:
            path.mkdir(0o700, parents=True, exist_ok=True)
            # SQLite locking is portable, and the lock is released when the process exits.
            self._lock = sqlite3.connect(path / "lock", timeout=0, check_same_thread=False)
        except (OSError, sqlite3.Error) as error:
            raise not_writable_error(str(path), error) from error
        try:
            self._lock.execute("BEGIN EXCLUSIVE")
        except sqlite3.Error as error:
            self._lock.close()
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise not_writable_error(str(path), error) from error
            raise DataError(
                "data.locked",
                f"another `sturdis watch` is using {path}",
                why="two watchers that share a state directory would send every alert twice",
                do="stop the other watcher, or pass another directory with --state DIR",
            ) from error

    def __exit__(self, *_error: object) -> None:
        self._lock.close()

    def call_after_saving(self, callback: Callable[[], None]) -> None:
        """Call a function whenever the state has been saved."""
        self._on_save = callback

    def load(self, target: str) -> WatchState | None:
        """Load the state. If the file is corrupt, move it to `state.damaged` and return None.

        Raises:
            FormatError: The state uses a newer format (`format.newer`).
            DataError: The state belongs to another target (`data.foreign`), or the
                directory is not writable (`data.not_writable`).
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
            raise not_writable_error(str(self.path), error) from error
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
        try:
            files.replace_durably(self._file, formats.encode(state))
        except OSError as error:
            raise OutputError(
                "output.file",
                f"cannot write the state to {self._file}",
                why=error.strerror or str(error),
                do="free some disk space, or pass another directory with --state DIR",
            ) from error
        self._on_save()


def not_writable_error(name: str, error: OSError | sqlite3.Error) -> DataError:
    """Build the error for a state directory that cannot be written."""
    return DataError(
        "data.not_writable",
        f"cannot save the state in {name}",
        why=getattr(error, "strerror", None) or str(error),
        do="pass a writable directory with --state DIR. In a container with a read-only root, "
        "mount a tmpfs at /tmp",
    )
