"""Reads memory, disk and kernel information from /proc for servers running locally."""

import contextlib
import ipaddress
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from sturdis.access import system
from sturdis.access.local import server_conf
from sturdis.access.local.folder_scan import TCP_LISTEN_STATE, inspect_snapshot
from sturdis.model import replies, servers
from sturdis.model.aof.guard import AOF_DIRNAME, SNAPSHOT_FILENAME
from sturdis.model.facts import (
    HostFacts,
    NotVisible,
    OldSnapshot,
    Unavailable,
    compute_commit_headroom,
    meminfo_sum,
)

UPTIME_TOLERANCE_SECONDS = 10.0
"""Allowed difference between a server's uptime and the age of its process.

Uptime starts once the configuration is read, which may take seconds on a busy machine.
"""

HOST_NOT_VISIBLE = NotVisible("the server's host cannot be inspected from here")

OTHER_MOUNT_NAMESPACE = NotVisible(
    "the server runs in its own mount namespace, where this path is a different directory"
)

BYTES_PER_KIB = 1024

START_TIME_FIELD = 19
"""Index of the start time in /proc/PID/stat, counted after the command name. See proc(5)."""

ROOT = Path("/")


def inspect_server_host(
    info: Mapping[str, str], config: Mapping[str, str], root: Path = ROOT
) -> HostFacts | NotVisible:
    """Inspect the host of the server that reported `info`, if it runs on this machine.

    Args:
        info: The server's INFO fields.
        config: The server's settings, or an empty mapping if unknown.
        root: The directory containing /proc and /sys.

    The process is matched by PID and age, because the PID of a server behind a forwarded port or in
    a container may refer to an unrelated local process, or to none.
    """
    pid = info.get("process_id", "")
    age = _get_process_age(root, pid) if pid.isdecimal() and system.IS_POSIX else None
    uptime = info.get("uptime_in_seconds", "")
    if age is None or not uptime.isdecimal() or abs(age - int(uptime)) > UPTIME_TOLERANCE_SECONDS:
        return HOST_NOT_VISIBLE
    hidden_reason = _check_dir_visibility(root / "proc" / pid / "cwd", config.get("dir"))
    memory = _read_meminfo(root)
    limit, limited_by = _memory_limit(root, pid, memory)
    return HostFacts(
        memory_limit=limit,
        limited_by=limited_by,
        available=meminfo_sum(memory, "MemAvailable", "SwapFree"),
        commit_room=compute_commit_headroom(memory),
        overcommit=_read(root / "proc/sys/vm/overcommit_memory"),
        huge_pages=_read_huge_pages_mode(root),
        disk_free=hidden_reason
        if hidden_reason == OTHER_MOUNT_NAMESPACE
        else _get_free_disk_bytes(config.get("dir")),
        old_snapshot=hidden_reason or _find_old_snapshot(config),
        unloaded_file="" if hidden_reason else _find_unloaded_aof(info, config),
        saved=_read_saved_config(root / "proc" / pid / "root", info.get("config_file", "")),
        listening=(*_iter_listen_addresses(root / "proc" / pid / "net", info),),
    )


def _iter_listen_addresses(tables: Path, info: Mapping[str, str]) -> Iterator[str]:
    """Yield the addresses that a Dragonfly server listens on. See proc_net(5)."""
    port = f":{replies.get_int_field(info, 'tcp_port'):04X}"
    for name in ("tcp", "tcp6") if servers.is_dragonfly(info) else ():
        table = _read(tables / name)
        for line in [] if isinstance(table, Unavailable) else table.splitlines():
            _slot, local, _remote, state, *_rest = line.split()
            if local.endswith(port) and state.encode() == TCP_LISTEN_STATE:
                words = (
                    int(local[offset : offset + 8], 16) for offset in range(0, local.index(":"), 8)
                )
                packed = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
                yield str(ipaddress.ip_address(packed))


def _check_dir_visibility(actual_dir: Path, configured_dir: str | None) -> NotVisible | None:
    """Return why the server's `dir` cannot be inspected from here, or None if it can."""
    if configured_dir is None:
        return NotVisible("the server rejected CONFIG GET dir")
    try:
        return None if actual_dir.samefile(configured_dir) else OTHER_MOUNT_NAMESPACE
    except OSError as error:
        return NotVisible(f"cannot access {configured_dir}: {error.strerror}")


def _read_saved_config(process_root: Path, file: str) -> Mapping[str, str] | NotVisible:
    if not file:
        return NotVisible("the server was started without a config file")
    try:
        if (process_root / file.lstrip("/")).samefile(file):
            return server_conf.read(Path(file))
    except OSError as error:
        return NotVisible(f"{file}: {error.strerror}")
    return OTHER_MOUNT_NAMESPACE


def _find_unloaded_aof(info: Mapping[str, str], config: Mapping[str, str]) -> str:
    if info.get("aof_enabled") != "0" or "appendfilename" not in config:
        return ""
    name = config["appendfilename"]
    parts = config.get("appenddirname")
    path = Path(config["dir"], *((parts, f"{name}.manifest") if parts else (name,)))
    with contextlib.suppress(OSError):
        return str(path.parent if parts else path) if path.stat().st_size else ""
    return ""


def _find_old_snapshot(config: Mapping[str, str]) -> OldSnapshot | NotVisible | None:
    folder = Path(config["dir"])
    try:
        return inspect_snapshot(
            folder / config.get("dbfilename", SNAPSHOT_FILENAME),
            folder / config.get("appenddirname", AOF_DIRNAME),
        )
    except OSError as error:
        return NotVisible(f"cannot access {folder}: {error.strerror}")


def _get_process_age(root: Path, pid: str) -> float | None:
    """Return the age of a process in seconds, or None if it does not exist."""
    stat = _read(root / "proc" / pid / "stat")
    uptime = _read(root / "proc/uptime")
    if isinstance(stat, Unavailable) or isinstance(uptime, Unavailable):
        return None
    ticks = int(stat.rpartition(")")[2].split()[START_TIME_FIELD])
    return float(uptime.split()[0]) - ticks / os.sysconf("SC_CLK_TCK")


def _read_meminfo(root: Path) -> Mapping[str, int] | Unavailable:
    text = _read(root / "proc/meminfo")
    if isinstance(text, Unavailable):
        return text
    lines = (line.split() for line in text.splitlines())
    return {
        words[0].rstrip(":"): int(words[1]) * BYTES_PER_KIB for words in lines if len(words) > 1
    }


def _memory_limit(
    root: Path, pid: str, memory: Mapping[str, int] | Unavailable
) -> tuple[int | Unavailable, str]:
    """Return the effective memory limit (physical memory or cgroup) and its description."""
    total = meminfo_sum(memory, "MemTotal")
    limits = read_cgroup_limits(root, pid).values()
    if isinstance(total, Unavailable) or (limits and min(limits) < total):
        return (min(limits), "its cgroup") if limits else (total, "the host's total memory")
    return total, "the host's total memory"


def read_cgroup_limits(root: Path, pid: str) -> dict[Path, int]:
    """Return the memory limits of a process's cgroup and its ancestors, for cgroup v1 or v2."""
    cgroups = _read(root / "proc" / pid / "cgroup")
    all_limits = {}
    for line in [] if isinstance(cgroups, Unavailable) else cgroups.splitlines():
        _number, controllers, path = line.split(":", 2)
        if controllers == "":
            top = root / "sys/fs/cgroup"
            name = "memory.max"
        elif "memory" in controllers.split(","):
            top = root / "sys/fs/cgroup/memory"
            name = "memory.limit_in_bytes"
        else:
            continue
        inner = top / path.lstrip("/")
        ancestors = [folder for folder in (inner, *inner.parents) if folder.is_relative_to(top)]
        for folder in ancestors:
            if isinstance(limit := _read(folder / name), str) and limit.isdecimal():
                all_limits[folder] = int(limit)
    return all_limits


def _read_huge_pages_mode(root: Path) -> str | Unavailable | NotVisible:
    if not (root / "sys/kernel").exists():  # a chroot, or a container without it
        return NotVisible("/sys does not exist")
    text = _read(root / "sys/kernel/mm/transparent_hugepage/enabled")
    if isinstance(text, Unavailable):
        return text
    return text.partition("[")[2].partition("]")[0] or Unavailable(f"unexpected content: {text}")


def _get_free_disk_bytes(folder: str | None) -> int | NotVisible | Unavailable:
    if folder is None:
        return NotVisible("the server rejected CONFIG GET dir")
    try:
        disk = os.statvfs(folder)
    except OSError as error:
        return Unavailable(f"{folder}: {error.strerror}")
    return disk.f_bavail * disk.f_frsize


def _read(path: Path) -> str | Unavailable:
    try:
        return path.read_text().strip()
    except OSError as error:
        return Unavailable(f"{path}: {error.strerror}")
