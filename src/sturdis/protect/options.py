"""The options of `protect`."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, repr=False)
class ProtectOptions:
    """The parsed options and environment variables."""

    backup: str | None
    keep: float | None
    """The retention period in seconds, which may be infinite, or None if it was not chosen."""
    auto_restore: bool
    max_unobserved: float | None
    exports: bool
    thrifty: bool | None
    adopt: bool
    snapshot_every: float | None
    server: str | None
    notify: Sequence[str]
    heartbeat: str | None
    name: str | None
    link: str | None
    board: str | None
    listen: tuple[str, int]
    every: float | None
    repeat: float
    ignore: Sequence[str]
    expect: Sequence[str]
    error_texts: bool
    state: str | None
