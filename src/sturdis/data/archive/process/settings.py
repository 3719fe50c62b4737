"""The settings of a backup process, which `archive run` and `protect` both start."""

from pathlib import Path

from msgspec import Struct

THRIFTY_FLUSH_SECONDS = 15.0


class BackupSettings(Struct, frozen=True, kw_only=True):
    """The options of `archive run`. Durations are in seconds, and None selects the default."""

    store: str
    exports: bool = False
    every: float | None = None
    full_every: float | None = None
    thrifty: bool | None = None
    heartbeat: str | None = None
    auto_restore: bool = False
    max_unobserved: float | None = None
    expect: tuple[str, ...] = ()
    metrics: tuple[str, int] | None = None
    keep: float | None = None
    snapshot_every: float | None = None
    no_snapshots: bool = False
    server: str | None = None
    max_loss: float | None = None
    adopt: bool = False
    serve: int | None = None
    cluster_ca: Path | None = None
    sentinel: str | None = None
