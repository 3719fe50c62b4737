"""A JSON Lines audit log of the current user's changes to queues."""

import getpass
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from sturdis.access import system
from sturdis.access.bullmq.export_format import encode
from sturdis.access.local import server_registry
from sturdis.model import formats


def get_log_path() -> Path:
    """Return the path of the log file.

    Raises:
        OSError: The user has no state directory.
    """
    return server_registry.state_folder() / "queues.log"


def get_username() -> str:
    """Return the username, falling back to the UID (common in containers)."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return str(system.user_id())


def format_current_time() -> str:
    """Format the current UTC time, for example "2026-12-23 14:05"."""
    return f"{datetime.now(UTC):%Y-%m-%d %H:%M}"


def write(task: str, target: str, **details: object) -> None:
    """Append an entry to the log.

    Each entry has its own format version, so different Sturdis versions can share the file.

    Raises:
        OSError: The log file cannot be written.
    """
    file = get_log_path()
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    entry = {
        "at": format_current_time(),
        "by": get_username(),
        "task": task,
        "target": target,
        **details,
    }
    line = encode(entry | {"format": formats.FIRST_VERSION})
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | system.NO_FOLLOW, 0o600)
    with os.fdopen(descriptor, "ab") as stream:
        stream.write(line)


@contextmanager
def record_change(
    task: str,
    target: str,
    details: Mapping[str, object],
    warn: Callable[[str], None] = lambda _message: None,
) -> Iterator[None]:
    """Log `details` when the block exits, even on an error. Call `warn` if logging fails."""
    try:
        yield
    finally:
        try:
            write(task, target, **details)
        except OSError as error:
            warn(f"cannot record this change in queues.log: {error.strerror}")
