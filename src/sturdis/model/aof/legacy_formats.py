"""Detects data files that Redis 7 would not load and explains how to convert them.

Any server still using the directory is handled first, since it may have unsaved data in memory.
"""

import itertools
from collections.abc import Iterator

from msgspec import Struct

from sturdis.errors import DataError
from sturdis.model.aof.guard import (
    AOF_DIRNAME,
    LEGACY_AOF_FILENAME,
    MANIFEST_FILENAME,
    SNAPSHOT_FILENAME,
)
from sturdis.model.commands import DEFAULT_COMMANDS, Commands, shell_command
from sturdis.text.units import pluralize

DEFAULT_MANIFEST_PATH = f"{AOF_DIRNAME}/{MANIFEST_FILENAME}"
"""Path of the manifest with the default appenddirname and appendfilename."""


class FolderServer(Struct, frozen=True):
    """A running server that is using a data directory."""

    pid: int
    address: str = ""
    """The server address, or an empty string if unknown."""
    is_contained: bool = False
    """Whether the server runs in a separate network namespace, such as a container."""
    has_file: bool = False
    """Whether the server has AOF enabled."""
    keys: int | None = None
    """Number of keys in the first database, or None if not reported."""


class StoredData(Struct, frozen=True):
    """A snapshot or an AOF found in a folder."""

    name: str
    """The path relative to the directory. For a multi-part AOF, this is the manifest path."""
    written: int
    """Unix time of the last write (the start time for a snapshot), or 0 if unknown."""
    keys: int | None = None
    """Number of keys in the snapshot's first database, or None if unknown."""
    began_empty: int = 0
    """Unix time when this AOF was created empty, or 0 if it started with data or has since been
    rewritten."""

    @property
    def is_snapshot(self) -> bool:
        """Whether this is an RDB snapshot."""
        return self.name.endswith(".rdb")

    @property
    def is_multi_part(self) -> bool:
        """Whether this is a multi-part AOF, with a manifest."""
        return self.name.endswith(".manifest")


class FolderScan(Struct, frozen=True):
    """The contents of a data directory and the server using it, if any."""

    folder: str
    """The directory path, used in messages."""
    names: frozenset[str]
    data: tuple[StoredData, ...]
    """The snapshots and AOFs in the folder, newest first."""
    server: FolderServer | None
    hidden: tuple[int, ...]
    """PIDs of servers owned by other users, whose data directories cannot be determined."""
    copy: str
    """An unused sibling path for backing up the directory."""

    @property
    def newest(self) -> StoredData | None:
        """The most recently written data, or None if there is no data."""
        return self.data[0] if self.data else None

    def find_unused_copy_path(self, name: str) -> str:
        """Return a free path in the folder for a copy of the file `name`."""
        free = next(copy for copy in iter_copy_names(name) if copy not in self.names)
        return f"{self.folder.rstrip('/')}/{free}"

    def find(self, name: str) -> StoredData | None:
        """Return the snapshot or AOF with the given name, or None if not found."""
        return next((item for item in self.data if item.name == name), None)


def iter_copy_names(path: str) -> Iterator[str]:
    """Yield an endless sequence of names for a copy next to `path`."""
    yield f"{path}.copy"
    yield from (f"{path}.copy-{number}" for number in itertools.count(2))


def ensure_no_running_server(found: FolderScan, again: str) -> None:
    """Fail if a server is using the directory. `again` is the retry command to suggest.

    Raises:
        DataError: `data.locked`.
    """
    if found.server is not None:
        raise DataError(
            "data.locked",
            f"{found.folder} is in use by a running server",
            why=f"{describe_server(found)}. "
            "Data that is only in memory will be lost when the server "
            "stops",
            do=f"{build_persist_advice(found)}\nAfter you stop the server, run:\n  {again}",
        )


def describe_server(found: FolderScan) -> str:
    """Describe the server using the directory, noting if the snapshot has more keys."""
    server = found.server
    snapshot = found.find(SNAPSHOT_FILENAME)
    if server is None:
        return ""
    where = f" at {server.address}" if server.address else ""
    description = f"a server (process {server.pid}){where} is using this directory"
    if server.has_file:
        return description
    description += " without an append-only file"
    if server.keys is None or snapshot is None or snapshot.keys is None:
        return description
    description += (
        f". It has {pluralize(server.keys, 'key')}, while {SNAPSHOT_FILENAME} has {snapshot.keys:,}"
    )
    return (
        f"{description}, so it may have started empty"
        if server.keys < snapshot.keys
        else description
    )


def build_persist_advice(found: FolderScan) -> str:
    """Return the commands that make the server persist all its data, without losing a file.

    With SAVE, a server that started empty would overwrite a good snapshot. Enabling the AOF keeps
    the snapshot but replaces an older AOF, so the folder is copied first.
    """
    server = found.server
    if server is None:
        return ""
    commands = Commands(address=server.address or "ADDRESS")
    if not server.has_file and not server.is_contained:
        enable_command = commands.sturdis("doctor", "--append-only")
        return (
            "before you stop the server, have it write all its data to the directory:\n"
            f"  {enable_command}"
        )
    nsenter_prefix = f"nsenter -t {server.pid} -n " if server.is_contained else ""
    check = f"{nsenter_prefix}{commands.redis('info', 'persistence')}"
    if server.has_file:
        write = f"{nsenter_prefix}{commands.redis('bgrewriteaof')}"
    else:  # -L: the targets of symlinks would be replaced too
        copy = shell_command("cp", "-aL", found.folder, found.copy)
        write = f"{copy} && {nsenter_prefix}{commands.redis('config', 'set', 'appendonly', 'yes')}"
    return (
        "have the server write all its data to the directory:\n"
        f"  {write}\n"
        "Do not stop the server until this command shows aof_rewrite_in_progress:0:\n"
        f"  {check}"
    )


def reject_legacy_formats(found: FolderScan, then: str = "") -> None:
    """Reject data in a format that a server would ignore or convert on startup.

    Only call this if there is no manifest at `DEFAULT_MANIFEST_PATH`, since other formats are
    ignored when one exists. `then` is the command to suggest after the conversion, and defaults to
    `up`.

    Raises:
        DataError: `data.single_file` or `data.rdb_only` for a legacy format, or
            `data.manifest` if the AOF uses custom file names.
    """
    newest = found.newest
    if newest is None or not found.names & {LEGACY_AOF_FILENAME, SNAPSHOT_FILENAME}:
        return
    if newest.is_multi_part:
        raise _custom_name_error(found, newest)
    then = then or DEFAULT_COMMANDS.sturdis("up", "--data", found.folder, "--server", "PATH")
    steps = f"{build_conversion_command(found.folder, newest)} && {then}"
    advice = (
        f"{build_server_check_advice(found)}\n  {steps}\nThe converted data "
        "requires Redis 7 or later"
    )
    if newest.name == SNAPSHOT_FILENAME and LEGACY_AOF_FILENAME not in found.names:
        raise DataError(
            "data.rdb_only",
            f"{found.folder} contains a snapshot but no append-only file",
            why=f"with appendonly yes, a server ignores {SNAPSHOT_FILENAME} and would start empty",
            do=advice,
        )
    older = ", ".join(
        sorted(found.names & {LEGACY_AOF_FILENAME, SNAPSHOT_FILENAME} - {newest.name})
    )
    raise DataError(
        "data.single_file",
        f"{found.folder} contains an append-only file in the format used before Redis 7.0",
        why=f"{LEGACY_AOF_FILENAME} is a single file, "
        "but Redis 7.0 and later use several files and a "
        "manifest"
        + (f". Based on modification times, {newest.name} is newer than {older}" if older else ""),
        do=advice,
    )


def _custom_name_error(scan: FolderScan, newest: StoredData) -> DataError:
    folder = scan.folder.rstrip("/")
    aof_directory, _, name = newest.name.partition("/")
    copy = shell_command("cp", "-a", f"{folder}/{aof_directory}", f"{folder}/{AOF_DIRNAME}")
    if name != MANIFEST_FILENAME:
        rename_command = shell_command(
            "mv", f"{folder}/{AOF_DIRNAME}/{name}", f"{folder}/{DEFAULT_MANIFEST_PATH}"
        )
        copy = f"{copy} && {rename_command}"
    return DataError(
        "data.manifest",
        f"the append-only file in {scan.folder} has a custom name",
        why=f"{newest.name} is newer than "
        f"{SNAPSHOT_FILENAME if SNAPSHOT_FILENAME in scan.names else LEGACY_AOF_FILENAME}, "
        "and was written by a "
        "server with a custom appenddirname or appendfilename",
        do=f"{build_server_check_advice(scan, 'copy the append-only file to the default name')}\n"
        f"  {copy}\n"
        "Then run this command again",
    )


def build_server_check_advice(found: FolderScan, action: str = "convert the data") -> str:
    """Suggest checking for an undetected server. The caller appends the `action` command."""
    processes = ", ".join(map(str, found.hidden))
    other_user = f", or as another user (process {processes})" if found.hidden else ""
    return (
        "first make sure that no server is using this directory. None was detected, but one may "
        f"be running in a container or on another machine{other_user}.\n"
        "If so, it may have newer data in memory. Copy the directory, then run CONFIG SET "
        "appendonly yes on that server. Stop it once INFO shows aof_rewrite_in_progress:0, and "
        "run this command again.\n"
        f"If no server is running, {action}:"
    )


def build_conversion_command(folder: str, data: StoredData) -> str:
    """Return the command that converts a snapshot or single-file AOF, and keeps the original."""
    folder = folder.rstrip("/")
    base = f"{LEGACY_AOF_FILENAME}.1.base.{'rdb' if data.is_snapshot else 'aof'}"
    copy = shell_command("cp", f"{folder}/{data.name}", f"{folder}/{AOF_DIRNAME}/{base}")
    line = f"echo 'file {base} seq 1 type b' > {shell_command(f'{folder}/{DEFAULT_MANIFEST_PATH}')}"
    return f"{shell_command('mkdir', f'{folder}/{AOF_DIRNAME}')} && {copy} && {line}"


def describe_conflicting_data(found: FolderScan) -> str:
    """Return a warning if other data is newer than the AOF or has its own manifest, else "".

    With both AOF and RDB enabled, the server writes a snapshot at shutdown that matches the AOF.
    """
    newest = found.newest
    if newest is None or found.find(DEFAULT_MANIFEST_PATH) is None:
        return ""
    if newest.name == DEFAULT_MANIFEST_PATH:
        manifests = (
            item.name
            for item in found.data
            if item.is_multi_part and item.name != DEFAULT_MANIFEST_PATH
        )
        other_manifest = next(manifests, "")
        return other_manifest and (
            f"{other_manifest} lists other data files, written by a server with a different "
            "appendfilename"
        )
    return (
        f"{newest.name} is newer than {AOF_DIRNAME}. "
        "If the last server to use this directory wrote "
        f"both, they contain the same data. If it ran with appendonly no, only {newest.name} has "
        "the latest writes"
    )


def find_ignored_snapshot(found: FolderScan) -> StoredData | None:
    """Return the snapshot that was ignored at startup because of `appendonly yes`, if any."""
    file = found.find(DEFAULT_MANIFEST_PATH)
    snapshot = found.find(SNAPSHOT_FILENAME)
    if file is None or snapshot is None or not snapshot.keys:
        return None
    return snapshot if 0 < snapshot.written < file.began_empty else None


def build_use_snapshot_command(found: FolderScan, snapshot: StoredData) -> str:
    """Return the command that replaces the AOF with a snapshot, and keeps the old AOF.

    The directory must not be in use by a server.
    """
    move_command = shell_command("mv", f"{found.folder.rstrip('/')}/{AOF_DIRNAME}", found.copy)
    return f"{move_command} && {build_conversion_command(found.folder, snapshot)}"


def newer_snapshot_error(found: FolderScan, snapshot: StoredData) -> DataError:
    """Build the error for a snapshot newer than the AOF, with commands to keep either one."""
    move_command = shell_command("mv", f"{found.folder.rstrip('/')}/{snapshot.name}", found.copy)
    return DataError(
        "data.newer_snapshot",
        f"{found.folder} contains two different versions of the data",
        why=f"{snapshot.name} is newer than {AOF_DIRNAME} and contains different data, because a "
        "server has since run with appendonly no. A server with appendonly yes would load "
        "the older data",
        do="choose one version, then run this command again. The other is kept as "
        f"{found.copy}.\n"
        "To use the newer snapshot:\n"
        f"  {build_use_snapshot_command(found, snapshot)}\n"
        "To use the older append-only file:\n"
        f"  {move_command}",
    )
