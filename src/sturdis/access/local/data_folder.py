"""Creates and locks data directories, and records which server uses them.

Besides the server's `appendonlydir/` it holds `redis.conf`, `server.json` (the server that last
used it), `server.log`, `cut/` (tails that the AOF guard truncated) and two lock files.
`sturdis.lock` is a flock(2) that the server inherits, so no second server can start while either
process lives. `up.lock` is held by `up` alone; its holder may adopt a server that an earlier `up`
left running.
"""

import contextlib
import fnmatch
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO

import msgspec

from sturdis.access import system
from sturdis.access.local import files, root_privileges
from sturdis.access.local.folder_scan import inspect_folder
from sturdis.access.local.process import is_alive
from sturdis.errors import DataError
from sturdis.model import formats
from sturdis.model.aof import guard, legacy_formats
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command
from sturdis.model.render import redis_conf
from sturdis.model.running_command import suggest_again
from sturdis.model.servers import ServerRecord
from sturdis.text.redaction import redact_server_log
from sturdis.text.units import format_list

AOF_FOLDER = guard.AOF_DIRNAME
CUT_FOLDER = guard.TRUNCATED_TAILS_DIRNAME
RECORD_FILENAME = "server.json"
TEMP_RECORD_FILENAME = f"{RECORD_FILENAME}.new"
SENTINEL_RECORD_FILENAME = "sentinel.json"
"""Stored in a Sentinel deployment's directory, next to the servers' data directories."""
POSITION_FILENAME = "position"
"""File with a backup's replication position: term, sequence and bytes written since."""
LOCK_FILENAME = "sturdis.lock"
UP_LOCK_FILENAME = "up.lock"
CONF_FILENAME = "redis.conf"
LOG_FILENAME = "server.log"
PREVIOUS_LOG = "server.previous.log"

_SYSTEM_FILE_PATTERN = re.compile(
    r"lost\+found|\.snapshots?|\.zfs|\.nfs.+|\.Trash.*|\.DS_Store|\._.*|\.Spotlight-V100"
    r"|\.fseventsd|\.TemporaryItems|\.apdisk|@eaDir|#recycle|\.git(ignore|keep)"
    r"|System Volume Information|\$RECYCLE\.BIN|desktop\.ini|Thumbs\.db"
)
"""Matches files created by file systems, desktops, storage appliances and Git."""

MAX_NAMES_SHOWN = 3
"""Maximum number of unexpected files listed in an error."""


@dataclass(frozen=True)
class LockHolder:
    """The processes that hold a folder's lock, as recorded in the lock file."""

    up: int
    server: int | None = None
    address: str = ""
    socket: str = ""
    """The server's private Unix socket path, or an empty string if it has none."""
    format: int = formats.FIRST_VERSION


@dataclass(frozen=True)
class DataFolder:
    """A locked data folder. `close` releases it, and removes it if it is ephemeral."""

    path: Path
    up_lock: int
    """File descriptor of `up.lock`."""
    ephemeral: bool = False
    left_behind: int | None = None
    """PID of a server left running by a previous run, which still holds `sturdis.lock`."""
    conf_name: str = CONF_FILENAME
    locks: list[int] = field(default_factory=list, repr=False)
    """The `sturdis.lock` file descriptor. The list is empty until the lock is acquired."""

    @property
    def conf(self) -> Path:
        """The path to the server's config file."""
        return self.path / self.conf_name

    @property
    def log(self) -> Path:
        """The path to the server's log file."""
        return self.path / LOG_FILENAME

    def write_conf(self, text: str) -> None:
        """Write the server's configuration with mode 0600, since it may hold a password.

        Raises:
            DataError: `data.not_writable`. This also applies to the other write methods.
        """
        with translate_os_errors(self.path):
            self.conf.unlink(missing_ok=True)
            fd = os.open(self.conf, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(fd, "wb") as file:
                file.write(text.encode(errors="surrogateescape"))

    def replace_conf(self, text: str) -> None:
        """Replace the config file atomically, since a sentinel stores its state there."""
        with translate_os_errors(self.path):
            files.replace_durably(self.conf, text.encode(errors="surrogateescape"), private=True)

    def open_log(self, *, again: bool = False) -> BinaryIO:
        """Open the server log, rotating the log from the previous run.

        Within one run, a restarted server (`again`) continues the same log.
        """
        with translate_os_errors(self.path):
            if os.path.lexists(self.log) and not again:
                self.log.replace(self.path / PREVIOUS_LOG)
            flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
            return os.fdopen(os.open(self.log, flags, 0o600), "ab")

    def lock_for_server(self) -> int:
        """Take the lock that the server inherits, and return its descriptor.

        Raises:
            DataError: `data.locked`.
        """
        if not self.locks:
            self.locks.append(_take_lock(self.path, LOCK_FILENAME))
        return self.locks[0]

    def recreate(self) -> bool:
        """Recreate and lock the directory if it was removed or emptied. Return True if so."""
        if (self.path / UP_LOCK_FILENAME).exists():
            return False
        with translate_os_errors(self.path):
            self.path.mkdir(mode=0o700, exist_ok=True)
        lock = _take_lock(self.path, UP_LOCK_FILENAME)
        os.dup2(lock, self.up_lock, inheritable=False)
        for stale in (lock, *self.locks):
            os.close(stale)
        self.locks.clear()
        self.lock_for_server()
        return True

    @property
    def holder_address(self) -> str:
        """Address of the most recently started server, or an empty string if unknown."""
        holder = _read_lock_holder(self.path)
        return holder.address if holder else ""

    @property
    def holder_socket(self) -> str:
        """The private Unix socket of the last server started, or an empty string."""
        holder = _read_lock_holder(self.path)
        return holder.socket if holder else ""

    @property
    def is_fresh(self) -> bool:
        """Whether no server has written data here yet."""
        return not (self.path / AOF_FOLDER).exists()

    @property
    def is_accessible_to_others(self) -> bool:
        """Whether other local users can list the directory or open its files."""
        return bool(self.path.stat().st_mode & 0o077)

    def load_record(self) -> ServerRecord | None:
        """Return the record of the last server to use the directory, or None if unknown."""
        return read_record(self.path)

    def save_record(self, record: ServerRecord) -> None:
        """Atomically record which server uses the folder."""
        with translate_os_errors(self.path):
            text = msgspec.json.format(msgspec.json.encode(record))
            files.replace_durably(self.path / RECORD_FILENAME, text, private=True)

    def write_lock_holder(self, holder: LockHolder) -> None:
        """Record the lock's holder in the lock file."""
        text = msgspec.json.encode(holder)
        with translate_os_errors(self.path):
            fd = os.open(self.path / LOCK_FILENAME, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW)
            with os.fdopen(fd, "wb") as file:
                file.write(text)

    def close(self) -> None:
        """Release the locks."""
        if self.ephemeral:
            shutil.rmtree(self.path, ignore_errors=True)
        for lock in (*self.locks, self.up_lock):
            os.close(lock)


def open_folder(path: Path, *, ephemeral: bool = False, adopt: bool = False) -> DataFolder:
    """Lock a data directory without changing its contents, creating it (0700) if needed.

    If `adopt` is set, allow a server left running by an earlier `sturdis up`.

    Raises:
        DataError: `data.not_writable` (including when another user owns the directory),
            `data.foreign`, `data.rdb_only`, `data.single_file` or `data.locked`.
        FormatError: `format.newer`.
    """
    if {"\n", "\r"} & set(str(path)):
        raise _invalid_path_error(path)
    with translate_os_errors(path):
        if not path.is_dir():
            path.mkdir(mode=0o700, parents=True)
        if root_privileges.is_owned_by_other_user(path):
            raise _wrong_owner_error(path, path.stat().st_uid)
        reject_newer_format(path / RECORD_FILENAME, path / LOCK_FILENAME)
        if not (path / RECORD_FILENAME).exists():
            _reject_unrelated_files(path)
    folder = DataFolder(path, _take_lock(path, UP_LOCK_FILENAME), ephemeral)
    try:
        folder.lock_for_server()
    except DataError as error:
        holder = _read_lock_holder(path) if adopt and error.code == "data.locked" else None
        if not (holder and holder.server and is_alive(holder.server)):
            os.close(folder.up_lock)
            raise
        return replace(folder, left_behind=holder.server)
    try:
        # No Sturdis server holds the lock, but an unmanaged server could be using the directory.
        if not ephemeral:
            legacy_formats.ensure_no_running_server(
                inspect_folder(path), _format_retry_command(path)
            )
    except DataError:
        folder.close()
        raise
    folder.write_lock_holder(LockHolder(os.getpid()))
    return folder


def read_record(path: Path) -> ServerRecord | None:
    """Return the record of the last server to use the directory, or None if unknown.

    Raises:
        FormatError: `format.newer`.
    """
    reject_newer_format(path / RECORD_FILENAME)
    return files.read_json(path / RECORD_FILENAME, ServerRecord)


def reject_newer_format(*records: Path) -> None:
    """Reject JSON files with a newer format, ignoring missing or unreadable files.

    Raises:
        FormatError: `format.newer`.
    """
    for record in records:
        with contextlib.suppress(OSError):
            formats.require_readable(str(record), files.read_small(record, follow=False))


def _format_retry_command(path: Path) -> str:
    return DEFAULT_COMMANDS.sturdis("up", "--data", str(path), "--server", "PATH")


def is_sentinel_dir(path: Path) -> bool:
    """Return whether a directory holds a Sentinel deployment, even if its record is missing."""
    return any(os.path.lexists(path / name) for name in (SENTINEL_RECORD_FILENAME, "sentinel-1"))


def find_sentinel_dir(path: Path) -> Path | None:
    """Return the Sentinel deployment directory that contains `path`, or None."""
    for member in (path.absolute(), Path(os.path.realpath(path))):  # either path may be the symlink
        if re.fullmatch(r"(server|sentinel)-\d", member.name) and is_sentinel_dir(member.parent):
            return member.parent
    return None


def sentinel_start_command(group: Path) -> str:
    """Return the command that starts the Sentinel deployment in a folder."""
    return DEFAULT_COMMANDS.sturdis("up", "--data", str(group), "--spec", "FILE")


def sentinel_start_advice(group: Path) -> str:
    """Return advice to start the Sentinel deployment in a folder."""
    return (
        "start the deployment, where FILE sets topology: "
        f"sentinel:\n  {sentinel_start_command(group)}"
    )


def has_running_server(path: Path) -> bool:
    """Return whether the last server started in a directory is still running."""
    holder = _read_lock_holder(path)
    return holder is not None and holder.server is not None and is_alive(holder.server)


def is_locked(path: Path) -> bool:
    """Check whether another process holds the lock at `path`, without side effects."""
    try:
        lock = os.open(path, os.O_RDONLY | system.NO_FOLLOW | system.NO_WAIT)
    except FileNotFoundError:
        return False
    try:
        system.lock(lock, shared=True)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


def _take_lock(path: Path, name: str) -> int:
    """Lock the file `name` in `path`, creating it if needed. Acquire `up.lock` first.

    Raises:
        DataError: `data.locked` or `data.not_writable`.
    """
    system.require_posix("running a server")
    import fcntl

    with translate_os_errors(path):
        fd = os.open(path / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        # Move it above descriptor 2, since the server's standard streams get replaced.
        lock = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3)
        os.close(fd)
    try:
        system.lock(lock)
    except OSError as error:
        os.close(lock)
        raise _locked_error(
            path, _read_lock_holder(path), up_is_gone=name == LOCK_FILENAME
        ) from error
    return lock


def open_temporary() -> DataFolder:
    """Create and lock a temporary directory that is removed on `close`.

    Raises:
        DataError: `data.not_writable`.
    """
    with translate_os_errors(Path(os.environ.get("TMPDIR") or "/tmp")):  # noqa: S108  named in an error
        path = Path(tempfile.mkdtemp(prefix="sturdis-"))
    return open_folder(path, ephemeral=True)


@contextlib.contextmanager
def translate_os_errors(
    path: Path,
    *,
    what: str = "cannot use the data directory {}",
    do: str = "",
) -> Iterator[None]:
    """Turn an OSError in the block into a `DataError` about the folder `path`.

    Raises:
        DataError: `data.not_writable`. Its headline is `what`, formatted with the path.
    """
    try:
        yield
    except OSError as error:
        where = f": {error.filename}" if isinstance(error.filename, str) else ""
        raise DataError(
            "data.not_writable",
            what.format(path),
            why=f"{error.strerror}{where}",
            do=do
            or (
                "check the directory's permissions and free disk space, or use another "
                "directory:\n"
                f"  {suggest_again('up', '--data', 'DIR')}"
            ),
        ) from error


def require_known_server(folder: DataFolder, asked: str | None) -> None:
    """Reject data written by an unknown server, unless the user specifies a binary.

    A backup copy made in a pod records no server, and any server that can read it may export it.

    Raises:
        DataError: `data.unknown_server`.
    """
    is_backup = (folder.path / POSITION_FILENAME).exists()
    if asked is None and not folder.is_fresh and folder.load_record() is None and not is_backup:
        raise DataError(
            "data.unknown_server",
            f"cannot determine which server wrote the data in {folder.path}",
            why=f"{RECORD_FILENAME} is missing or damaged, "
            "and a different server could rewrite the data "
            "irreversibly",
            do="specify the server binary that wrote the data:\n  "
            f"{_format_retry_command(folder.path)}",
        )


def _reject_unrelated_files(path: Path) -> None:
    """Reject a directory that has no Sturdis record and contains non-Redis files."""
    contents = inspect_folder(path)
    # If our own server holds the lock, `data.locked` is reported later.
    if not is_locked(path / LOCK_FILENAME):
        legacy_formats.ensure_no_running_server(contents, _format_retry_command(path))
    names = {item.name for item in path.iterdir() if not is_system_file(item.name)}
    redis_files = {
        AOF_FOLDER,
        guard.SNAPSHOT_FILENAME,
        guard.LEGACY_AOF_FILENAME,
        *guard.find_temp_files(names),
        *fnmatch.filter(names, "temp-*.rdb"),  # also a snapshot that the user has set aside
    }
    sturdis_files = {
        LOCK_FILENAME,
        UP_LOCK_FILENAME,
        CUT_FOLDER,
        guard.PRESYNC_BACKUPS_DIRNAME,
        TEMP_RECORD_FILENAME,
        POSITION_FILENAME,
    }
    if CONF_FILENAME in names and files.read_small(path / CONF_FILENAME).startswith(
        redis_conf.FILE_HEADER.encode()
    ):
        sturdis_files.add(CONF_FILENAME)  # Left by a start that was refused.
    if unexpected := sorted(names - redis_files - sturdis_files):
        raise _unrelated_files_error(path, unexpected)
    aof_folder = path / AOF_FOLDER
    if not aof_folder.exists():  # Otherwise the AOF guard checks it.
        legacy_formats.reject_legacy_formats(contents)


def is_system_file(name: str) -> bool:
    """Return whether a file name belongs to the OS or a tool, such as `lost+found`."""
    return _SYSTEM_FILE_PATTERN.fullmatch(name) is not None


def _invalid_path_error(path: Path) -> DataError:
    return DataError(
        "data.not_writable",
        f"cannot use the data directory {str(path)!r}",
        why="its path contains a line break, which Redis does not support",
        do=f"use another directory:\n  {suggest_again('up', '--data', 'DIR')}",
    )


def _wrong_owner_error(path: Path, owner: int) -> DataError:
    chown_command = shell_command("chown", "-R", str(os.geteuid()), str(path))
    return DataError(
        "data.not_writable",
        f"the data directory {path} belongs to another user",
        why=f"user {owner} could place symlinks in it that make the server overwrite your files",
        do="run the command as that user, use another directory, or take ownership of this "
        "one:\n"
        f"  {chown_command}",
    )


def _unrelated_files_error(path: Path, unexpected: Sequence[str]) -> DataError:
    return DataError(
        "data.foreign",
        f"{path} contains unrelated files",
        why=f"found {format_list(unexpected, MAX_NAMES_SHOWN)}",
        do=f"use a new or empty directory:\n  {suggest_again('up', '--data', 'DIR')}",
    )


def _read_lock_holder(path: Path) -> LockHolder | None:
    """Read the lock holder. Other users' lock files are ignored, as we signal the PID."""
    with contextlib.suppress(OSError):
        if (path / LOCK_FILENAME).lstat().st_uid == os.geteuid():
            return files.read_json(path / LOCK_FILENAME, LockHolder)
    return None


def _locked_error(path: Path, holder: LockHolder | None, *, up_is_gone: bool) -> DataError:
    if holder is not None and holder.server is not None and up_is_gone:
        return DataError(
            "data.locked",
            f"{path} is in use by a server that was left running when Sturdis was killed",
            why=f"process {holder.server} is still listening at {holder.address}",
            do=f"take over the running server:\n"
            f"  {DEFAULT_COMMANDS.sturdis('up', '--data', str(path), '--adopt')}\n"
            f"Or stop it, which saves its data first:\n  kill {holder.server}",
        )
    owner = f"process {holder.up} {holder.address}".strip() if holder else "another process"
    return DataError(
        "data.locked",
        f"{path} is in use",
        why=f"{owner} holds the lock {path / LOCK_FILENAME}",
        do="use the server that is already running, or start a second one with its own "
        "directory and ports:\n"
        "  "
        + DEFAULT_COMMANDS.sturdis(
            "up", "--data", "DIR", "--port", "6380", "--metrics-port", "9122"
        ),
    )


LOG_TAIL_BYTES = 1 << 20
"""Number of bytes read from the end of the log (about 10,000 lines)."""


def read_log_tail(folder: Path) -> str:
    """Return the end of the server log, or an empty string if it is missing or unreadable."""
    try:
        log = os.open(folder / LOG_FILENAME, os.O_RDONLY | system.NO_WAIT)  # it may be a pipe
        with os.fdopen(log, "rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - LOG_TAIL_BYTES))
            return redact_server_log(file.read().decode(errors="replace"))
    except OSError:
        return ""
