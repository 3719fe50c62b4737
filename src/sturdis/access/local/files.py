"""Safe file access: durable writes, atomic replacement, and bounded reads."""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from sturdis.access import system
from sturdis.errors import OutputError

Value = TypeVar("Value")


def write_durably(path: Path, content: bytes, *, private: bool = False) -> None:
    """Write and fsync a file. Call `sync_folder` afterwards to persist its directory entry.

    Args:
        path: The file to write.
        content: The complete file contents.
        private: Restrict access to the current user. Otherwise the umask applies.

    Raises:
        OSError: The write failed, or `path` is a symlink.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | system.NO_FOLLOW
    fd = os.open(path, flags, 0o600 if private else 0o666)
    with os.fdopen(fd, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def replace_durably(
    path: Path, content: bytes, *, private: bool = False, temp_name: str = ""
) -> None:
    """Like `write_durably`, but a crash or a full disk leaves the previous content in place.

    Writers that hold no lock must pass distinct names for the temporary file.
    """
    temporary = path.with_name(temp_name or f"{path.name}.new")
    try:
        write_durably(temporary, content, private=private)
        temporary.replace(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise


MAX_SMALL_FILE_BYTES = 1 << 20
"""Size limit in bytes for `read_small`."""


def read_small(path: Path, *, follow: bool = True) -> bytes:
    """Read a small, possibly untrusted file, such as a manifest.

    Args:
        path: The file to read.
        follow: Whether to follow symlinks.

    Raises:
        OSError: The file is unreadable, is a pipe or device, or is larger than
            `MAX_SMALL_FILE_BYTES`.
    """
    # without O_NONBLOCK, opening a pipe would block until it has a writer
    fd = os.open(path, os.O_RDONLY | system.NO_WAIT | (0 if follow else system.NO_FOLLOW))
    with os.fdopen(fd, "rb") as file:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        text = file.read(MAX_SMALL_FILE_BYTES + 1)
    if len(text) > MAX_SMALL_FILE_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), str(path))
    return text


def is_private(folder: Path) -> bool:
    """Return whether a directory is owned by this user and inaccessible to others.

    Raises:
        OSError: The directory does not exist.
    """
    status = folder.lstat()
    is_ours = stat.S_ISDIR(status.st_mode) and status.st_uid == system.user_id()
    return is_ours and not status.st_mode & 0o077


def read_json(path: Path, kind: type[Value]) -> Value | None:
    """Decode a JSON file, or return None if it is missing, corrupt, unreadable or a symlink."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(read_small(path, follow=False), type=kind)
    return None


def sync_folder(path: Path) -> None:
    """Fsync a file or directory.

    Raises:
        OSError: The path could not be opened or synced.
    """
    if not system.IS_POSIX and path.is_dir():
        return  # Windows cannot open directories; NTFS flushes entries with the file
    fd = os.open(path, os.O_RDONLY if system.IS_POSIX else os.O_RDWR)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some file systems return EINVAL for any directory.
            raise
    finally:
        os.close(fd)


def write_atomically(path: str, text: str) -> None:
    """Write `text` to `path` atomically as UTF-8, preserving line endings.

    Anything but a regular file, such as a pipe or /dev/stdout, is written to directly.

    Raises:
        OutputError: `output.file`.
    """
    try:
        file_path = Path(path)
        if path.startswith("/dev/") or (file_path.exists() and not file_path.is_file()):
            file_path.write_text(text, encoding="utf-8")
        else:
            # Let the kernel check the link: it may refuse another user's link in /tmp.
            if file_path.is_symlink():
                os.close(os.open(file_path, os.O_WRONLY | os.O_CREAT, 0o666))
            _replace(Path(os.path.realpath(path)), text)  # preserve symlinks
    except (OSError, ValueError) as error:
        raise OutputError(
            "output.file",
            f"cannot write the file {path!r}",
            why=getattr(error, "strerror", None) or str(error),
            do="pass a path in a directory that exists and that you can write to",
        ) from error


def _replace(destination: Path, text: str) -> None:
    temporary = destination.with_name(f".{destination.name}.{os.getpid()}.new")
    try:
        temporary.unlink(missing_ok=True)
        mode = destination.stat().st_mode & 0o666 if destination.exists() else 0o666
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)  # follows no symlink
        with os.fdopen(fd, "w", encoding="utf-8", newline="") as file:
            file.write(text)
        temporary.replace(destination)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise
