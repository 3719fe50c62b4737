"""Parsed options for `sturdis restore`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sturdis.model.commands import options_to_args

if TYPE_CHECKING:
    from sturdis.model.target import TargetRequest


@dataclass(frozen=True, kw_only=True)
class RestoreOptions:
    """Parsed `restore` command-line options."""

    store: str
    moment: str
    into: str | None
    """The destination, from --into or the target address."""
    is_server: bool
    loss: Sequence[str]
    queue: Sequence[str]
    all_queues: bool
    only: bool
    replace: bool
    include_removed: bool
    new_ids: bool
    rerun_active: bool
    again: bool
    release: int | None
    pause: bool | None
    server: str | None
    dry_run: bool
    yes: bool
    target: Callable[[], "TargetRequest"]
    """Callback that resolves `into` to a server, falling back to the default server."""
    uses_env: bool = False
    """Whether both the backup location and the server come from the environment."""

    def to_rerun_args(self) -> list[str]:
        """Return the arguments to carry over into suggested restore commands."""
        flags = {
            "--include-removed": self.include_removed,
            "--new-ids": self.new_ids,
            "--rerun-active": self.rerun_active,
            "--again": self.again,
            "--pause": self.pause,
            "--no-pause": self.pause is False,
            "--dry-run": self.dry_run,
            "--yes": self.yes,
        }
        values = options_to_args(
            {"--bullmq-version": str(self.release or ""), "--server": self.server}
        )
        return [*values, *(flag for flag, is_set in flags.items() if is_set)]
