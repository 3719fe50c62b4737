"""Looks at a data folder: which data is in it, how old that is, and which server runs on it.

Whoever gives advice about a folder looks through this function, so that all see the same.
"""

import contextlib
import os
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from sturdis import servers
from sturdis.aof.forms import FolderServer, FolderSurvey, StoredData, copy_names
from sturdis.aof.guard import SINGLE_FILE, SNAPSHOT
from sturdis.facts import OldSnapshot
from sturdis.local import ports, process

PROCESSES = Path("/proc")

COMMAND = re.compile(rb"\*[0-9]+\r\n\$|#TS:")
"""How an append-only file begins, unless with an RDB."""

SERVER = re.compile(r"(redis|valkey|keydb)\d*-server")

SENTINEL = re.compile(r"--sentinel\b|\[sentinel\]|\b(redis|valkey)-sentinel[\0 ]")
"""In the command line of a sentinel, which has no data; any path may have the word in it."""

LISTENS = b"0A"
"""The state of a socket in /proc/net/tcp that accepts connections."""


def survey(folder: Path) -> FolderSurvey:
    """Look at a folder; nothing is changed.

    Raises:
        OSError: It cannot be read.
    """
    names = frozenset(path.name for path in folder.iterdir())
    server, hidden = find_server(folder)
    copy = free_copy(str(folder.absolute()))
    return FolderSurvey(str(folder), names, stored(folder), server, hidden, copy)


def free_copy(path: str) -> str:
    """Name a free place beside a path for a copy of it."""
    return next(name for name in copy_names(path) if not os.path.lexists(name))


def old_snapshot(path: Path, parts: Path) -> OldSnapshot | None:
    """Return the snapshot at `path`, which the server's next one replaces; None: there is none.

    With `appendonly yes` a server loads no snapshot: it begins an empty file, and looks well.

    Args:
        path: Where the server writes its snapshots.
        parts: The folder of its append-only file.

    Raises:
        OSError: This user may not look.
    """
    try:
        with path.open("rb") as file:
            head = file.read(servers.HEAD_BYTES)
    except FileNotFoundError:
        return None
    began = _began_empty(parts)
    is_older = (servers.created(head) or 0) <= began
    keys = servers.count_keys(head) if servers.format_of(head) else 0
    is_left_out = bool(began) and is_older and keys != 0
    return OldSnapshot(str(path), free_copy(str(path)), keys, is_left_out)


def stored(folder: Path) -> tuple[StoredData, ...]:
    """Return the data in a folder, the newest first.

    Raises:
        OSError: It cannot be read.
    """
    newest_first = sorted(
        (*_files(folder), *_led(folder)),
        # at the same second a server may have written to the file after it began the snapshot
        key=lambda data: (
            -data.written,
            data.is_snapshot,
            data.name not in (SINGLE_FILE, SNAPSHOT),
        ),
    )
    return tuple(newest_first)


def _files(folder: Path) -> Iterator[StoredData]:
    """Yield data in one file, whatever its name."""
    names = {path.name for path in folder.iterdir()}
    for path in folder.iterdir():
        if path.name.startswith("temp-") or _is_copy(path.name, names) or not path.is_file():
            continue
        try:
            with path.open("rb") as file:
                head = file.read(servers.HEAD_BYTES)
        except PermissionError:  # whoever needs it says so
            continue
        if path.suffix == ".rdb" and (servers.format_of(head) or path.name == SNAPSHOT):
            yield StoredData(path.name, servers.created(head) or 0, servers.count_keys(head))
        elif path.name == SINGLE_FILE or COMMAND.match(head) or servers.format_of(head):
            yield StoredData(path.name, int(path.stat().st_mtime))


def _led(folder: Path) -> Iterator[StoredData]:
    """Yield append-only files in several parts, one level below, whichever names a server uses."""
    names = {path.name for path in folder.iterdir()}
    for path in folder.glob("*/*.manifest"):
        is_copy = _is_copy(path.parent.name, names)
        if path.name.startswith("temp-") or is_copy or not path.is_file():
            continue
        with contextlib.suppress(PermissionError):  # whoever needs it says so
            with path.open("rb") as file:
                is_manifest = file.read(5) == b"file "
            if is_manifest:
                times = [item.lstat().st_mtime for item in path.parent.iterdir()]
                name = str(path.relative_to(folder))
                yield StoredData(name, int(max(times)), began_empty=_began_empty(path.parent))


def _is_copy(name: str, names: Collection[str]) -> bool:
    """Return whether a name is that of a copy beside its original, such as dump.rdb.bak."""
    return any(name.startswith(f"{other}.") for other in names)


def _began_empty(parts: Path) -> int:
    """Return when the only base in a folder was written, if it is one without a key; else 0.

    Raises:
        OSError: This user may not look.
    """
    try:
        bases = [path for path in parts.iterdir() if path.name.endswith(".base.rdb")]
    except FileNotFoundError:
        return 0
    if len(bases) != 1:
        return 0
    with bases[0].open("rb") as file:
        head = file.read(servers.HEAD_BYTES)
    return (servers.created(head) or 0) if servers.is_empty(head) else 0


def find_server(folder: Path) -> tuple[FolderServer | None, tuple[int, ...]]:
    """Return the server that runs on a folder, and those whose folder this user may not see."""
    found, hidden = servers_on(folder)
    return (describe(found[0]), ()) if found else (None, hidden)


def all_servers() -> Iterator[int]:
    """Yield the servers of this machine that show it by their name."""
    for path in PROCESSES.glob("[0-9]*"):
        pid = int(path.name)
        if SERVER.search(_read(pid, "comm")) and not SENTINEL.search(_read(pid, "cmdline")):
            yield pid


def servers_on(folder: Path) -> tuple[Sequence[int], tuple[int, ...]]:
    """Return the servers that run on a folder, and those whose folder this user may not see.

    A server changes into its data folder at its start, in a container too.
    """
    found, hidden = [], []
    if not PROCESSES.is_dir():
        return (), ()
    wanted = folder.stat()
    names = os.listdir(PROCESSES)  # noqa: PTH208  there may be thousands
    for pid in sorted(int(name) for name in names if name.isdecimal()):
        try:
            place = os.stat(f"{PROCESSES}/{pid}/cwd")  # noqa: PTH116  as above
            if os.path.samestat(place, wanted) and _is_server(pid):
                found.append(pid)
        except PermissionError:
            if SERVER.search(_read(pid, "comm")):
                hidden.append(pid)
        except OSError:  # it ended
            continue
    # a server forks to save
    return [pid for pid in found if _parent(pid) not in found], tuple(hidden)


def _parent(pid: int) -> int:
    """Return the process that started this one; 0: it ended."""
    fields = _read(pid, "stat").rpartition(")")[2].split()
    return int(fields[1]) if fields else 0


def owner(pid: int) -> int | None:
    """Return the user of a process; None: it ended."""
    with contextlib.suppress(OSError):
        return (PROCESSES / str(pid)).stat().st_uid
    return None


def _is_server(pid: int) -> bool:
    """Return whether a process is a server with data, by its name or its threads."""
    if SENTINEL.search(_read(pid, "cmdline")):
        return False
    if SERVER.search(_read(pid, "comm")):
        return True
    threads = (PROCESSES / str(pid) / "task").glob("*/comm")
    return any(thread.read_text().startswith(process.NAME) for thread in threads)


def _read(pid: int, name: str) -> str:
    with contextlib.suppress(OSError):
        return (PROCESSES / str(pid) / name).read_text(errors="replace")
    return ""


def describe(pid: int) -> FolderServer:
    """Return what a server's process shows.

    Raises:
        OSError: It has ended, or is another user's.
    """
    opened = _opened(pid)
    port = min(_ports(pid, opened, "tcp"), default=None)
    is_contained = _network(pid) != _network(os.getpid())
    return FolderServer(
        pid,
        f"redis://{ports.LOOPBACK}:{port}" if port else "",
        is_contained,
        any(name.endswith(".aof") for name in opened),
        ports.count_keys(port) if port and not is_contained else None,
    )


def _network(pid: int) -> str:
    return str((PROCESSES / str(pid) / "ns/net").readlink())


def listens(pid: int, port: int) -> bool:
    """Return whether a process listens on `port`; False if it has ended, or is another user's.

    Only Linux shows that; elsewhere a process has one pid in the whole machine, and this is True.
    """
    if sys.platform != "linux":
        return True
    try:
        opened = _opened(pid)
    except OSError:
        return False
    return any(port in _ports(pid, opened, table) for table in ("tcp", "tcp6"))


def _opened(pid: int) -> set[str]:
    """Return the files and sockets that a process has open."""
    opened = set()
    for path in (PROCESSES / str(pid) / "fd").iterdir():
        with contextlib.suppress(OSError):
            opened.add(str(path.readlink()))
    return opened


def _ports(pid: int, opened: Collection[str], table: str) -> list[int]:
    """Return the ports that a process listens on."""
    found = []
    with contextlib.suppress(OSError), (PROCESSES / str(pid) / "net" / table).open("rb") as lines:
        for line in lines:
            _slot, local, _remote, state, *rest = line.split()
            if state == LISTENS and f"socket:[{int(rest[5])}]" in opened:
                found.append(int(local.rpartition(b":")[2], 16))
            elif found and state != LISTENS:  # Linux lists thousands of connections behind them
                break
    return found
