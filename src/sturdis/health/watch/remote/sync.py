"""Runs the election and the uploads in the background, so that storage never delays an alert."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from threading import Event, Lock, Thread
from typing import TYPE_CHECKING

from sturdis.access import deadline
from sturdis.errors import SturdisError
from sturdis.health.watch.history import HISTORY_FILENAME, serialize_history
from sturdis.health.watch.notify.silence import SILENCE_FILENAME
from sturdis.health.watch.remote import identity, lease, snapshot
from sturdis.health.watch.remote.lease import LeaseElection, LeaseStatus
from sturdis.health.watch.remote.snapshot import StateSnapshot
from sturdis.health.watch.remote.storage import HISTORY_OBJECT, STATE_OBJECT, StateStorage
from sturdis.health.watch.state import StateFolder, not_writable_error

if TYPE_CHECKING:
    from pathlib import Path

STARTUP_GRACE_SECONDS = 15.0
"""How long a new watcher waits for an unreachable location before it sends alerts anyway."""

STANDBY_GRACE_SECONDS = 60.0
"""The same limit for a standby, which cannot tell whether the holder is still running."""


HISTORY_INTERVAL_SECONDS = 900.0
"""The history is large and only feeds the dashboard, so it is uploaded rarely, and at exit."""

PREFETCH_INTERVAL_SECONDS = 10.0
RETRY_SECONDS = 2.0
CONFIRM_TIMEOUT_SECONDS = 2.0
CLOSE_TIMEOUT_SECONDS = 4.0

_POLL_SECONDS = {LeaseStatus.HELD: lease.HOLDER_POLL_SECONDS, LeaseStatus.FOREIGN: 5.0}


class Role(Enum):
    """Whether a watcher sends alerts."""

    WAITING = "waiting"
    ACTIVE = "active"
    DETACHED = "detached"
    """Sends alerts without the lease, because a duplicate alert is better than none."""


class RemoteState:
    """Mirrors a state directory to a backup location, while this watcher holds the lease.

    Args:
        location: The backup location.
        target: The name of the monitored server.
        warn: Called once for each failure.
        on_change: Called from a background thread when the role may have changed.
        read_info: Returns the server's INFO, or nothing.
        is_backed_up: Returns whether the backup process has accepted the server. If
            given, that decides whether the server may adopt the state of another address.
        is_refused: Returns whether the backup, and so the state, is another deployment's.

    Raises:
        UsageError: The location or the encryption key is invalid.
    """

    def __init__(
        self,
        location: str,
        target: str,
        warn: Callable[[str], None],
        *,
        on_change: Callable[[], None],
        read_info: Callable[[], Mapping[str, str]],
        is_backed_up: Callable[[], bool] | None,
        is_refused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_refused = is_refused
        self._read_info = read_info
        self._is_backed_up = is_backed_up
        self.storage = StateStorage(location)
        self._target = target
        self._warn = warn
        self._on_change = on_change
        self._election = LeaseElection(self.storage, target, self._read_run_id, self._may_adopt)
        self._election_thread = Thread(target=self._run_election, name="election", daemon=True)
        self._stop = Event()
        self._failures: dict[str, str] = {}
        self._decided_at = time.monotonic()
        self._is_downloaded = False
        """Whether the state was read after this watcher acquired the lease."""
        self._prefetch_at = 0.0
        self._stored: StateSnapshot | None = None
        self._stored_history: bytes | None = None
        self._folder: Path | None = None
        """The directory to upload. It is only set once it includes the stored state."""
        self._latest: StateSnapshot | None = None
        self._has_changes = Event()
        self._upload_lock = Lock()
        self._history_due_at = 0.0
        self._installed_role = Role.WAITING

    @property
    def role(self) -> Role:
        """The current role."""
        if self._election.status is LeaseStatus.HELD and self._is_downloaded:
            return Role.ACTIVE
        if self._is_refused() and self._election.status is LeaseStatus.FOREIGN:
            return Role.DETACHED
        grace = STANDBY_GRACE_SECONDS if self.is_standby else STARTUP_GRACE_SECONDS
        if time.monotonic() - self._decided_at > grace:
            return Role.DETACHED
        return Role.WAITING

    @property
    def is_standby(self) -> bool:
        """Whether another running watcher held the lease when it was last read."""
        return self._election.status is LeaseStatus.HELD_BY_OTHER

    @property
    def failure(self) -> str:
        """Why the state is not being saved, or an empty string."""
        if other_target := self._election.other_target:
            return f"{self.storage} has the state of another server, at {other_target}"
        return next(iter(self._failures.copy().values()), "") or self.storage.outage

    def start(self) -> None:
        """Start the background threads."""
        self._election_thread.start()
        Thread(target=self._run_uploads, name="state uploads", daemon=True).start()

    def close(self) -> bool:
        """Upload the last changes and release the lease. Return whether that succeeded in time."""
        self._stop.set()
        self._has_changes.set()
        return _call_with_timeout(self._hand_over, CLOSE_TIMEOUT_SECONDS)

    def install(self, folder: StateFolder) -> None:
        """Bring a locked state directory up to date, and upload its later changes.

        Raises:
            DataError: `data.not_writable`.
        """
        self._installed_role = self.role
        self._folder = None
        self._latest = None
        try:
            state = snapshot.install_snapshot(
                folder.path, self._target, self._stored, self._stored_history
            )
        except OSError as error:
            raise not_writable_error(str(folder.path), error) from error
        folder.save(state)
        if self._installed_role is Role.ACTIVE:
            self._stored_history = None
            self._folder = folder.path
            folder.call_after_saving(self._schedule_upload)

    def may_act(self) -> bool:
        """Return whether the installed state is still the one to send alerts from."""
        if self._installed_role is Role.ACTIVE and not self.storage.outage:
            _call_with_timeout(self._election.confirm, CONFIRM_TIMEOUT_SECONDS)
        return self.role is self._installed_role and self._installed_role is not Role.WAITING

    def _run_election(self) -> None:
        while not self._stop.is_set():
            if not self._attempt("election", self._advance):
                self._election.record_failure()
            elif self._election.status is LeaseStatus.HELD or (
                self.is_standby and not self._election.other_target
            ):
                self._decided_at = time.monotonic()
            if self._installed_role not in (Role.WAITING, self.role):
                self._installed_role = Role.WAITING
                self._on_change()
            self._stop.wait(_POLL_SECONDS.get(self._election.status, lease.STANDBY_POLL_SECONDS))

    def _advance(self) -> None:
        now = time.monotonic()
        if self._election.status is not LeaseStatus.HELD:
            self._is_downloaded = False
            self._folder = None
        if self._is_refused():
            self._election.withdraw()
        else:
            is_owner = self._is_backed_up is not None and self._is_backed_up()
            self._election.advance(now, is_owner=is_owner)
        is_held = self._election.status is LeaseStatus.HELD
        if is_held and not self._is_downloaded:
            self._download()
            self._stored_history = self.storage.read(HISTORY_OBJECT)
            self._is_downloaded = True
        elif self._election.other_target:
            self._stored = None
        elif not is_held and now >= self._prefetch_at:
            self._download()  # in case the location is down when the holder exits
            self._prefetch_at = now + PREFETCH_INTERVAL_SECONDS

    def _read_run_id(self) -> str:
        info: dict[str, str] = {}
        _call_with_timeout(lambda: info.update(self._read_info()), CONFIRM_TIMEOUT_SECONDS)
        return identity.get_process_id(info)

    def _may_adopt(self) -> bool:
        if self._is_backed_up:
            return self._is_backed_up()
        stored = self.storage.read_record(STATE_OBJECT, StateSnapshot) or StateSnapshot()
        state = stored.decode_state()
        return state is None or identity.is_successor(self._read_info(), state)

    def _download(self) -> None:
        stored = self.storage.read_record(STATE_OBJECT, StateSnapshot) or StateSnapshot()
        stored.decode_state()  # raises for a newer format, which must not be overwritten
        self._stored = stored

    def _schedule_upload(self) -> None:
        if folder := self._folder:
            self._latest = snapshot.read_snapshot(folder)
            self._has_changes.set()

    def _run_uploads(self) -> None:
        while self._has_changes.wait() and not self._stop.is_set():
            self._has_changes.clear()
            if not self._attempt("upload", self._upload):
                self._stop.wait(RETRY_SECONDS)
                self._has_changes.set()

    def _upload(self) -> None:
        with self._upload_lock:
            folder = None if self._is_refused() else self._folder
            if not (folder and self._election.confirm() and (latest := self._latest)):
                return
            # Another process writes the silence, possibly after the last check.
            silence = snapshot.read_snapshot(folder, (SILENCE_FILENAME,))
            self.storage.write_record(STATE_OBJECT, StateSnapshot(latest.files | silence.files))
            if self._stop.is_set() or time.monotonic() >= self._history_due_at:
                if history := serialize_history(folder / HISTORY_FILENAME):
                    self.storage.write(HISTORY_OBJECT, history)
                self._history_due_at = time.monotonic() + HISTORY_INTERVAL_SECONDS

    def _hand_over(self) -> None:
        self._upload()
        self._election_thread.join()  # a late answer would undo the release
        self._election.release()

    def _attempt(self, task: str, action: Callable[[], None]) -> bool:
        try:
            action()
        except SturdisError as error:
            reason = f"{error.what}: {error.why}"
            if not self._failures:
                self._warn(f"the alert state is not being saved, but alerts continue: {reason}")
            self._failures[task] = reason
            return False
        self._failures.pop(task, None)
        return True


def _call_with_timeout(action: Callable[[], object], seconds: float) -> bool:
    """Return whether a request succeeded in time. A request that hangs is abandoned."""
    with suppress(SturdisError, TimeoutError):
        deadline.call_within(seconds, action)
        return True
    return False
