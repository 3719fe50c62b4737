"""Runs a watcher whenever no other instance that shares its state is sending alerts."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from threading import Event
from typing import Self

from sturdis.access import system
from sturdis.errors import DataError
from sturdis.health.watch.remote import identity
from sturdis.health.watch.remote.sync import RemoteState, Role
from sturdis.health.watch.run import CheckCancelledError, Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.target import resolve_watch_target
from sturdis.health.watch.view import WatchView
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

POLL_SECONDS = 0.2


class WatchService(AbstractContextManager["WatchService"]):
    """Monitors one server, with the state in a backup location if one is given.

    Args:
        target: An address or a Kubernetes deployment.
        spec: The expected configuration.
        settings: The `watch` options.
        location: The backup location for the state, or None to keep it on this machine.
        warn: Called with warnings.
        report: Called when this instance becomes a standby.

    Raises:
        UsageError: An address, URL or location is invalid.
    """

    def __init__(
        self,
        target: TargetRequest | ClusterRequest,
        spec: Spec | None,
        settings: WatchSettings,
        location: str | None,
        *,
        warn: Callable[[str], None],
        report: Callable[[str], None],
    ) -> None:
        settings.create_destinations()  # a standby must reject invalid URLs too
        settings.create_heartbeat_webhook()
        self._target = target
        self._spec = spec
        self.settings = settings
        self._warn = warn
        self._report = report
        self._stop = Event()
        self._interrupt = Event()
        self.name = settings.name or resolve_watch_target(target, spec).name
        self._remote: RemoteState | None = None
        if location:
            process = settings.backup_process
            self._remote = RemoteState(
                location,
                self.name,
                warn,
                on_change=self._interrupt.set,
                read_info=lambda: identity.read_info(target, spec),
                is_backed_up=process.has_started.is_set if process else None,
                is_refused=self._is_refused,
            )
        self.watcher: Watcher | None = None
        """The running watcher, or None while this instance is waiting."""
        self.is_saved = True
        """False after exiting if the last state did not reach the backup location."""

    def __enter__(self) -> Self:
        if self._remote:
            self._remote.start()
        return self

    def __exit__(self, *_error: object) -> None:
        if remote := self._remote:
            role = remote.role
            self.is_saved = (remote.close() and role is Role.ACTIVE) or role is Role.WAITING
            if not (self.is_saved or self._is_refused()):
                self._warn(
                    f"the alert state could not be saved in {remote.storage}. "
                    "If this disk is lost, recent alerts may be sent again"
                )

    def _is_refused(self) -> bool:
        process = self.settings.backup_process
        return bool(process and process.refusal)

    def stop(self) -> None:
        """Make `run` return. A check that has not sent anything yet is discarded."""
        self._stop.set()
        self._interrupt.set()

    def run(self, make_listener: Callable[[Watcher], Callable[[WatchView], None]]) -> None:
        """Run checks until `stop` is called. Raises the same errors as `Watcher`."""
        while self._wait_for_turn():
            with self._open_watcher() as watcher, suppress(CheckCancelledError):
                watcher.run(self._interrupt, make_listener(watcher))

    def run_once(self) -> WatchView:
        """Run a single check.

        Raises:
            DataError: `data.locked` if another watcher is running.
        """
        while self._wait_for_turn(may_stand_by=False):
            with self._open_watcher() as watcher, suppress(CheckCancelledError):
                return watcher.run_check()
        raise DataError(
            "data.locked",
            "another watcher is using the same state",
            why="two watchers that share their state would send every alert twice",
            do="stop the other watcher, or pass another location with --state",
        )

    def _wait_for_turn(self, *, may_stand_by: bool = True) -> bool:
        remote = self._remote
        is_reported = False
        while remote and remote.role is Role.WAITING and not self._stop.is_set():
            if remote.is_standby and not may_stand_by:
                return False
            if remote.is_standby and not is_reported:
                self._report("Another instance is sending the alerts. This one is on standby.")
                is_reported = True
            system.wait(self._stop, POLL_SECONDS)
        self._interrupt.clear()
        return not self._stop.is_set()

    @contextmanager
    def _open_watcher(self) -> Iterator[Watcher]:
        with Watcher(self._target, self._spec, self.settings, self._warn, self._remote) as watcher:
            self.watcher = watcher
            try:
                yield watcher
            finally:
                self.watcher = None
