"""The options of `watch`."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from threading import Event
from typing import Protocol

from sturdis.health.watch.alerting.protection import ProcessFailure
from sturdis.health.watch.notify.delivery import AlertDestination, Webhook
from sturdis.health.watch.notify.dispatch import DeploymentLabels


class BackupProcess(Protocol):
    """The backup process that `protect` runs next to the watcher."""

    has_started: Event
    """Set once the backup has accepted the server, and has stored its data."""

    @property
    def failure(self) -> ProcessFailure | None:
        """Why the process last exited, until it is backing up again."""

    @property
    def refusal(self) -> ProcessFailure | None:
        """Why this deployment may not use the backup, if it has been refused."""

    @property
    def settings_summary(self) -> str:
        """A sentence with the retention period, and whether automatic restores are on."""


@dataclass(frozen=True)
class WatchSettings:
    """Options for the `watch` command."""

    every: float | None = None
    """The check interval in seconds. Defaults to `DEFAULT_INTERVAL_SECONDS` or
    `METERED_INTERVAL_SECONDS`."""
    notify: Sequence[str] = field(default=(), repr=False)
    heartbeat: str | None = field(default=None, repr=False)
    state: Path | None = None
    """The state directory. Defaults to a per-target subdirectory of the user's state directory."""
    archive: str | None = None
    """The backup location. Defaults to the local server's backup location, if it has one."""
    ignore: Sequence[str] = ()
    repeat: float = 4 * 3600.0
    """Reminder interval for critical findings, in seconds."""
    error_texts: bool = False
    name: str = ""
    """The target name used in saved state and JSON output. Defaults to the address."""
    deployment: DeploymentLabels = field(default_factory=DeploymentLabels)
    expect: Sequence[str] = ()
    """Per-queue rules as `QUEUE:KEY=VALUE`, in addition to the rules in the config file."""
    spec_error: str = ""
    """The error, if any, in the config file that `expect` and `ignore` came from."""
    backup_process: BackupProcess | None = None
    """If set, the heartbeat also depends on the backup, and a new setup is confirmed once."""

    @cached_property
    def shared_destinations(self) -> Sequence[AlertDestination]:
        """The destinations, whose calls in flight and pauses outlive a restarted watcher."""
        return self.create_destinations()

    @cached_property
    def shared_heartbeat(self) -> Webhook | None:
        """The heartbeat webhook, which is shared for the same reason."""
        return self.create_heartbeat_webhook()

    def create_heartbeat_webhook(self) -> Webhook | None:
        """Return the heartbeat webhook, if configured. Raise `UsageError` for an invalid URL."""
        return Webhook(self.heartbeat, "the heartbeat URL") if self.heartbeat else None

    def create_destinations(self) -> list[AlertDestination]:
        """Create a destination for each distinct notification URL.

        Raises:
            UsageError: A URL is invalid (`usage`).
        """
        urls = enumerate(dict.fromkeys(self.notify), 1)
        return [AlertDestination(url, f"notification URL {number}") for number, url in urls]
