"""Inspects a data folder: which data files it holds, their age, and which server runs on it.

All commands base their advice about a directory on `inspect_folder`, which keeps them consistent.
"""

import contextlib
import os
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from sturdis.access.local import ports, process
from sturdis.model import servers
from sturdis.model.aof.guard import LEGACY_AOF_FILENAME, SNAPSHOT_FILENAME
from sturdis.model.aof.legacy_formats import FolderScan, FolderServer, StoredData, iter_copy_names
from sturdis.model.facts import OldSnapshot

PROC_DIR = Path("/proc")

AOF_START_PATTERN = re.compile(rb"\*[0-9]+\r\n\$|#TS:")
"""Matches the start of an append-only file that has no RDB preamble."""

SERVER_NAME_PATTERN = re.compile(r"(redis|valkey|keydb)\d*-server")

SENTINEL_CMDLINE_PATTERN = re.compile(r"--sentinel\b|\[sentinel\]|\b(redis|valkey)-sentinel[\0 ]")
"""Matches a sentinel's command line, but not a path that merely contains the word."""

TCP_LISTEN_STATE = b"0A"
"""The LISTEN state code in /proc/net/tcp."""


def inspect_folder(folder: Path) -> FolderScan:
    """Inspect a data folder without changing it.

    Raises:
        OSError: The directory cannot be read.
    """
    names = frozenset(path.name for path in folder.iterdir())
    server, hidden = find_server(folder)
    copy = find_unused_backup_path(str(folder.absolute()))
    return FolderScan(
        folder=str(folder),
        names=names,
        data=list_data_files(folder),
        server=server,
        hidden=hidden,
        copy=copy,
    )


def find_unused_backup_path(path: str) -> str:
    """Return an unused sibling path for backing up `path`."""
    return next(name for name in iter_copy_names(path) if not os.path.lexists(name))


def read_head(path: Path) -> bytes:
    """Return the first `RDB_HEADER_BYTES` of a file."""
    with path.open("rb") as file:
        return file.read(servers.RDB_HEADER_BYTES)


def inspect_snapshot(path: Path, parts: Path) -> OldSnapshot | None:
    """Describe the RDB file that the next save would overwrite, or return None if absent.

    With `appendonly yes`, the server ignores the snapshot, starts an empty AOF and appears healthy.

    Args:
        path: The server's snapshot path.
        parts: The AOF directory.

    Raises:
        OSError: Permission is denied.
    """
    try:
        head = read_head(path)
    except FileNotFoundError:
        return None
    created_at = _get_empty_base_time(parts)
    is_older = (servers.parse_rdb_creation_time(head) or 0) <= created_at
    keys = servers.count_keys(head) if servers.parse_rdb_format(head) else 0
    is_left_out = bool(created_at) and is_older and keys != 0
    return OldSnapshot(str(path), find_unused_backup_path(str(path)), keys, is_left_out)


def list_data_files(folder: Path) -> tuple[StoredData, ...]:
    """List the data files in a directory, newest first.

    Raises:
        OSError: The directory cannot be read.
    """
    newest_first = sorted(
        (*_iter_single_files(folder), *_multi_part_aofs(folder)),
        # Within the same second prefer the AOF, which may have writes from after the snapshot
        # began.
        key=lambda data: (
            -data.written,
            data.is_snapshot,
            data.name not in (LEGACY_AOF_FILENAME, SNAPSHOT_FILENAME),
        ),
    )
    return tuple(newest_first)


def _iter_single_files(folder: Path) -> Iterator[StoredData]:
    """Yield the RDB files and single-file AOFs in a folder, recognised by their content."""
    names = {path.name for path in folder.iterdir()}
    for path in folder.iterdir():
        if path.name.startswith("temp-") or _is_copy(path.name, names) or not path.is_file():
            continue
        try:
            head = read_head(path)
        except PermissionError:  # A caller that needs this file reports the error.
            continue
        if path.suffix == ".rdb" and (
            servers.parse_rdb_format(head) or path.name == SNAPSHOT_FILENAME
        ):
            yield StoredData(
                path.name, servers.parse_rdb_creation_time(head) or 0, servers.count_keys(head)
            )
        elif (
            path.name == LEGACY_AOF_FILENAME
            or AOF_START_PATTERN.match(head)
            or servers.parse_rdb_format(head)
        ):
            yield StoredData(path.name, int(path.stat().st_mtime))


def _multi_part_aofs(folder: Path) -> Iterator[StoredData]:
    """Yield the multi-part AOFs in any subdirectory, regardless of `appenddirname`."""
    names = {path.name for path in folder.iterdir()}
    for path in folder.glob("*/*.manifest"):
        is_copy = _is_copy(path.parent.name, names)
        if path.name.startswith("temp-") or is_copy or not path.is_file():
            continue
        # A caller that needs this file reports the error.
        with contextlib.suppress(PermissionError):
            with path.open("rb") as file:
                is_manifest = file.read(5) == b"file "
            if is_manifest:
                times = [item.lstat().st_mtime for item in path.parent.iterdir()]
                name = str(path.relative_to(folder))
                yield StoredData(
                    name, int(max(times)), began_empty=_get_empty_base_time(path.parent)
                )


def _is_copy(name: str, names: Collection[str]) -> bool:
    """Return whether `name` looks like a copy of a sibling file, such as dump.rdb.bak."""
    suffixes = (name.removeprefix(other) for other in names if name.startswith(f"{other}."))
    return any(suffix not in (".rdb", ".aof") for suffix in suffixes)


def _get_empty_base_time(parts: Path) -> int:
    """Return the creation time of the AOF's sole base file if it is empty, otherwise 0.

    Raises:
        OSError: Permission is denied.
    """
    try:
        bases = [path for path in parts.iterdir() if path.name.endswith(".base.rdb")]
    except FileNotFoundError:
        return 0
    if len(bases) != 1:
        return 0
    head = read_head(bases[0])
    return (servers.parse_rdb_creation_time(head) or 0) if servers.is_empty_rdb(head) else 0


def find_server(folder: Path) -> tuple[FolderServer | None, tuple[int, ...]]:
    """Return the server using a directory, and the PIDs of servers that cannot be inspected."""
    pids, hidden = find_server_pids(folder)
    return (describe(pids[0]), ()) if pids else (None, hidden)


def iter_server_pids() -> Iterator[int]:
    """Yield the pids of all Redis, Valkey and KeyDB servers, recognised by process name."""
    for path in PROC_DIR.glob("[0-9]*"):
        pid = int(path.name)
        if SERVER_NAME_PATTERN.search(_read(pid, "comm")) and not SENTINEL_CMDLINE_PATTERN.search(
            _read(pid, "cmdline")
        ):
            yield pid


def find_server_pids(folder: Path) -> tuple[Sequence[int], tuple[int, ...]]:
    """Return the PIDs of servers using a directory, and of servers that cannot be inspected.

    A server makes its data directory its working directory at startup, even in a container.
    """
    pids = []
    hidden = []
    if not PROC_DIR.is_dir():
        return (), ()
    dir_stat = folder.stat()
    names = os.listdir(PROC_DIR)  # noqa: PTH208  there may be thousands
    for pid in sorted(int(name) for name in names if name.isdecimal()):
        try:
            working_directory = os.stat(f"{PROC_DIR}/{pid}/cwd")  # noqa: PTH116  as above
            if os.path.samestat(working_directory, dir_stat) and _is_server(pid):
                pids.append(pid)
        except PermissionError:
            if SERVER_NAME_PATTERN.search(_read(pid, "comm")):
                hidden.append(pid)
        except OSError:  # the process exited
            continue
    # Leave out children that a server forked to save.
    return [pid for pid in pids if _get_parent_pid(pid) not in pids], tuple(hidden)


def _get_parent_pid(pid: int) -> int:
    """Return the parent PID, or 0 if the process has exited."""
    fields = _read(pid, "stat").rpartition(")")[2].split()
    return int(fields[1]) if fields else 0


def _is_server(pid: int) -> bool:
    """Check whether a process is a data server, based on its name or threads."""
    if SENTINEL_CMDLINE_PATTERN.search(_read(pid, "cmdline")):
        return False
    if SERVER_NAME_PATTERN.search(_read(pid, "comm")):
        return True
    threads = (PROC_DIR / str(pid) / "task").glob("*/comm")
    return any(thread.read_text().startswith(process.FSYNC_THREAD_PREFIX) for thread in threads)


def _read(pid: int, name: str) -> str:
    with contextlib.suppress(OSError):
        return (PROC_DIR / str(pid) / name).read_text(errors="replace")
    return ""


def describe(pid: int, *, with_keys: bool = True) -> FolderServer:
    """Describe a server process: its address, whether it is in a container, and its data.

    Only counting the keys connects to the server.

    Raises:
        OSError: The process has exited or belongs to another user.
    """
    open_files = _list_open_files(pid)
    port = min(_get_listening_ports(pid, open_files, "tcp"), default=None)
    in_container = _get_network_namespace(pid) != _get_network_namespace(os.getpid())
    return FolderServer(
        pid=pid,
        address=f"redis://{ports.LOOPBACK}:{port}" if port else "",
        is_contained=in_container,
        has_file=any(name.endswith(".aof") for name in open_files),
        keys=ports.count_keys(port) if with_keys and port and not in_container else None,
    )


def _get_network_namespace(pid: int) -> str:
    return str((PROC_DIR / str(pid) / "ns/net").readlink())


def is_listening(pid: int, port: int) -> bool:
    """Return whether a process is listening on `port`.

    Returns False if the process has exited or belongs to another user. The check only works on
    Linux. Other systems have no PID namespaces, so it always returns True there.
    """
    if sys.platform != "linux":
        return True
    try:
        open_files = _list_open_files(pid)
    except OSError:
        return False
    return any(port in _get_listening_ports(pid, open_files, table) for table in ("tcp", "tcp6"))


def _list_open_files(pid: int) -> set[str]:
    """Return the files and sockets that a process has open."""
    open_files = set()
    for path in (PROC_DIR / str(pid) / "fd").iterdir():
        with contextlib.suppress(OSError):
            open_files.add(str(path.readlink()))
    return open_files


def _get_listening_ports(pid: int, open_files: Collection[str], table: str) -> list[int]:
    """Return the ports that a process listens on."""
    listening = []
    with contextlib.suppress(OSError), (PROC_DIR / str(pid) / "net" / table).open("rb") as lines:
        for line in lines:
            _slot, local, _remote, state, *rest = line.split()
            if state == TCP_LISTEN_STATE and f"socket:[{int(rest[5])}]" in open_files:
                listening.append(int(local.rpartition(b":")[2], 16))
            # Listeners come first, and thousands of connections may follow.
            elif listening and state != TCP_LISTEN_STATE:
                break
    return listening
