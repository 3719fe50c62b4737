"""The options for running a local deployment."""

from dataclasses import dataclass, field

from sturdis.model.spec import Spec


@dataclass(frozen=True)
class UpRequest:
    """Options for `sturdis up`."""

    spec: Spec
    data: str | None = None
    """The data directory, or None for a default under the user's data directory."""
    ephemeral: bool = False
    """Whether to use a temporary data directory, and free ports unless ports are specified."""
    server: str | None = None
    """The server binary: a path, a name on PATH, `embedded`, or None to auto-detect."""
    port: int | None = None
    """The Redis port, or 0 for any free port. Defaults to 6379 unless ephemeral."""
    metrics_port: int | None = None
    """The metrics port, or 0 for any free port. Defaults to the config unless ephemeral."""
    bind: str | None = None
    """An additional address to listen on, or None for loopback only."""
    password: str | None = field(default=None, repr=False)
    """The client password, if any. Required when binding to a non-loopback address."""
    adopt: bool = False
    """Whether to adopt an orphaned server that is still running on the data directory."""
    command: tuple[str, ...] = ()
    """A command to run alongside the server. The server stops when it exits."""
    drills: bool = False
    """Whether `sturdis drill` is allowed to inject faults, which can cause data loss."""
    archive: str | None = None
    """The backup location, or None to disable backups."""
    promote: str | None = None
    """The Sentinel member to promote, such as `server-2`, or None to elect a master."""
    keep: float | None = None
    """Backup retention in seconds, or None to keep everything."""
