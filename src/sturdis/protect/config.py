"""What the parts of `protect` are started with."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from sturdis.data.archive.stores.store import Store
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.view import WatchView
from sturdis.model.target import TargetRequest
from sturdis.protect.messages import BackupRequest
from sturdis.protect.options import ProtectOptions


class ServiceLog(Protocol):
    """Where the service reports what it does."""

    def info(self, text: str) -> None:
        """Report a routine event."""

    def warning(self, text: str, *, why: str = "", do: str = "") -> None:
        """Report a problem, with its reason and its fix."""


@dataclass(frozen=True, repr=False)
class ProtectConfig:
    """Everything that the parts of `protect` need to start."""

    options: ProtectOptions
    target: TargetRequest
    store: Store | None
    backup_module: str
    """The module that runs the backup process, and prints its notices."""
    backup_request: BackupRequest
    """Its settings, except the retention, which is chosen once the location responds."""
    watch_settings: WatchSettings
    state_location: str | None
    make_alert_printer: Callable[[Watcher], Callable[[WatchView], None]]
