"""What the supervisor and its backup process send each other, as lines of JSON."""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from sturdis.data.archive.process.settings import BackupSettings
from sturdis.model.address import Tls

ProcessState = Literal["exited", "retrying", "refused"]


class BackupRequest(Struct, frozen=True, kw_only=True):
    """The first and only line from the supervisor."""

    settings: BackupSettings
    address: str | None
    """The server, or None for the one in the environment. It may contain a password."""
    password_file: str | None
    tls: Tls
    master_name: str | None
    json: bool
    command: str
    """How the user runs Sturdis, for suggested commands."""
    key_options: Sequence[tuple[str, str]]


class BackupProgress(Struct, frozen=True):
    """A line to the supervisor. Without a `code`, it says that the backup is running."""

    code: str = ""
    reason: str = ""
    fix: str = ""
    state: ProcessState = "exited"
    checked_run_id: str = ""
    """If set, the line only says that the restorer has finished with this server process."""
