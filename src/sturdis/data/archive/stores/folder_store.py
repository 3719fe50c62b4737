"""Directory storage. Each object is a file that is fsynced, then moved into place."""

import contextlib
import os
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from stat import S_ISREG

from sturdis.access import system
from sturdis.access.local.files import sync_folder
from sturdis.access.timing import TimedRequest
from sturdis.data.archive.stores import failures, key_periods, store
from sturdis.data.archive.stores.store import ExistsError
from sturdis.text.logs import Logger

logger = Logger(__name__)

CHUNK_SIZE = 1 << 20
TEMP_FILE_PREFIX = ".part-"
"""Prefix for temporary files, which can be left behind if a writer is killed."""
ABANDONED_AFTER_SECONDS = 86_400
"""A temporary file that has not been written to for this long no longer has a writer."""
SWEEP_INTERVAL_SECONDS = 3600


def _may_hold(folder: str, after: str, below: str) -> bool:
    is_below = folder.startswith(below) or below.startswith(folder)
    return is_below and (folder > after or after.startswith(folder))


def _hides_newest_data(folder: str, listing: Iterable[tuple[str, int]]) -> bool:
    """Return whether skipping a directory would make older data look like the latest."""
    if key_periods.has_time(folder):
        return not any(name[0].isdigit() and name > folder for name, _size in listing)
    return folder in ("exports", "journal")


def _give_to(owner: os.stat_result, descriptor: int) -> None:
    with contextlib.suppress(PermissionError):  # a container or a network share may forbid it
        os.fchown(descriptor, owner.st_uid, owner.st_gid)


def _give_folder_to(owner: os.stat_result, folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        _give_to(owner, descriptor)
    finally:
        os.close(descriptor)


class FolderStore:
    """A `Store` backed by a directory, which is created on the first write."""

    def __init__(self, path: str) -> None:
        self._root = Path(path)
        self._has_existed = False
        self._last_sweep: tuple[Path, float] | None = None

    def __str__(self) -> str:
        return self._root.as_uri()

    def create(self, name: str, content: bytes) -> None:
        """See `Store.create`."""
        path = self._root / name
        with self._request("create", name), self._temporary_file(path, (content,)) as temp_path:
            try:
                os.link(temp_path, path)
            except FileExistsError:
                if path.read_bytes() != content:
                    raise ExistsError(name) from None
            sync_folder(path.parent)

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        path = self._root / name
        with self._request("upload", name), self._temporary_file(path, chunks) as temp_path:
            temp_path.replace(path)
            sync_folder(path.parent)

    def read(self, name: str) -> Iterator[bytes]:
        """See `Store.read`."""
        with self._request("read", name), (self._root / name).open("rb") as file:
            while chunk := file.read(CHUNK_SIZE):
                yield chunk

    def exists(self, name: str) -> bool:
        """Return whether an object exists."""
        with self._request("look up", name):
            self._require_root()
            return (self._root / name).exists()

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """See `Store.objects`."""
        return self.objects_after("", below)

    def objects_after(self, after: str, below: str = "") -> list[tuple[str, int]]:
        """See `list_after`."""
        listing: list[tuple[str, int]] = []
        errors: list[OSError] = []
        with self._request("list", below):
            if self._root.exists():
                next(self._root.iterdir(), None)  # walk() hides an unreadable folder
            for folder, folders, files in os.walk(self._root, onerror=errors.append):
                prefix = "".join(f"{part}/" for part in Path(folder).relative_to(self._root).parts)
                folders[:] = [sub for sub in folders if _may_hold(f"{prefix}{sub}/", after, below)]
                for file in files:
                    name = prefix + file
                    is_wanted = name > after and name.startswith(below)
                    if is_wanted and not file.startswith(TEMP_FILE_PREFIX):
                        with contextlib.suppress(FileNotFoundError):  # removed meanwhile
                            listing.append((name, Path(folder, file).stat().st_size))
            for error in errors:
                is_removed = isinstance(error, FileNotFoundError)
                if not is_removed and _hides_newest_data(Path(error.filename).name, listing):
                    raise error
        return sorted(listing)

    def remove(self, name: str) -> None:
        """See `Store.remove`."""
        path = self._root / name
        with self._request("remove", name):
            path.unlink(missing_ok=True)
            self._remove_abandoned_files(path.parent)
            if path.parent != self._root:
                with contextlib.suppress(OSError):  # not empty
                    path.parent.rmdir()

    def _remove_abandoned_files(self, folder: Path) -> None:
        """Delete what killed writers left behind. It is never listed, so pruning misses it."""
        now = time.time()
        sweep = (folder, now // SWEEP_INTERVAL_SECONDS)
        if sweep == self._last_sweep:  # pruning removes thousands of objects from one directory
            return
        self._last_sweep = sweep
        with contextlib.suppress(OSError):
            for path in folder.glob(f"{TEMP_FILE_PREFIX}*"):
                if now - path.stat().st_mtime > ABANDONED_AFTER_SECONDS:
                    path.unlink()

    @contextlib.contextmanager
    def _temporary_file(self, path: Path, chunks: Iterable[bytes]) -> Iterator[Path]:
        """Write and sync a temporary file beside `path`, and remove it after the block."""
        self._require_root()
        owner = self._find_other_owner()
        if not path.parent.is_dir():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if owner:
                _give_folder_to(owner, path.parent)
            sync_folder(path.parent.parent)
        descriptor, temp_path = tempfile.mkstemp(
            prefix=TEMP_FILE_PREFIX, dir=path.parent
        )  # mode 0600
        try:
            with os.fdopen(descriptor, "wb") as file:
                if owner:
                    _give_to(owner, descriptor)
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            self._has_existed = True
            yield Path(temp_path)
        finally:
            Path(temp_path).unlink(missing_ok=True)

    def _find_other_owner(self) -> os.stat_result | None:
        """If root writes to another user's backup, return that user, who must be able to read."""
        if system.user_id() != 0 or not self._root.is_dir():
            return None
        owner = self._root.stat()
        # Owning the directory alone does not entitle a user to a backup that root writes there.
        with contextlib.suppress(FileNotFoundError):
            files = (path.lstat() for path in self._root.iterdir() if owner.st_uid)
            if any(S_ISREG(file.st_mode) and file.st_uid == owner.st_uid for file in files):
                return owner
        return None

    def _require_root(self) -> None:
        # Never recreate a root that has vanished: its disk may have been unmounted.
        if self._has_existed and not self._root.is_dir():
            raise store.unavailable_error(
                str(self),
                f"{self._root} no longer exists",
                "mount its disk, or put the directory back",
            )

    @contextlib.contextmanager
    def _request(self, action: str, name: str) -> Iterator[None]:
        with TimedRequest(logger, action, name or self), self._translate_errors(name):
            yield

    @contextlib.contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            self._require_root()
            raise store.missing_object_error(str(self), name) from error
        except OSError as error:
            raise store.unavailable_error(
                str(self), *failures.explain_disk_error(error, str(self._root))
            ) from error
