"""Repairs the original `dump.rdb` or Redis 6 AOF that a base file was copied from.

The user's server loads that file, not `appendonlydir`, and may be older than the one that tests the
repair. So the file keeps its format: docs/decisions/repair.md#the-original-file.
"""

import filecmp
import mmap
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from sturdis.access.local import files as local_files
from sturdis.access.local import root_privileges
from sturdis.access.local.aof_guard import iter_chunks
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.temp_server import ServerExitedError
from sturdis.data.repair import copies
from sturdis.data.repair.folder import RepairFolder, translate_read_errors, translate_write_errors
from sturdis.data.repair.repair_planner import VerifiedPlan
from sturdis.data.shared.job_states import CorrectiveCommand
from sturdis.data.shared.scratch_server import TemporaryWorkspace
from sturdis.model import servers
from sturdis.model.aof import guard
from sturdis.model.aof.manifest import Manifest
from sturdis.model.rdb import databases, salvage, writer
from sturdis.model.replies import as_byte_strings, as_text

BASE_FILENAMES = {
    guard.SNAPSHOT_FILENAME: f"{guard.LEGACY_AOF_FILENAME}.1.base.rdb",
    guard.LEGACY_AOF_FILENAME: f"{guard.LEGACY_AOF_FILENAME}.1.base.aof",
}
"""For each original file, the name of its copy in `appendonlydir` (see
`legacy_formats.build_conversion_command`)."""

READ_COMMANDS = {
    "string": ("MGET",),
    "list": ("LRANGE", 0, -1),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "hash": ("HGETALL",),
}
"""For each Redis type, the command and trailing arguments that read a whole key."""


def find_source_file(folder: Path) -> str:
    """Return the name of the file that the AOF base was copied from, or an empty string."""
    with translate_read_errors(folder), root_privileges.run_as_owner(folder):
        for name, base in BASE_FILENAMES.items():
            paths = folder / name, folder / guard.AOF_DIRNAME / base
            is_plain = all(path.is_file() and not path.is_symlink() for path in paths)
            if is_plain and filecmp.cmp(*paths, shallow=False):
                return name
    return ""


def rebuild(
    name: str, folder: RepairFolder, proven: VerifiedPlan, scratch: TemporaryWorkspace
) -> Path | None:
    """Build and test a repaired version of the original file `name`, and return its path.

    Return None if its format would change, or if it does not load with the planned data.

    Raises:
        DataError: `data.no_room`.
    """
    entries = proven.manifest.active_files
    if not entries:
        return None
    parts = [proven.new.get(entry.name, folder.get_file_path(entry.name)) for entry in entries]
    old_format, new_format = (_read_rdb_format(path) for path in (folder.path / name, parts[0]))
    if (name == guard.SNAPSHOT_FILENAME and new_format is None) or (
        new_format and old_format and new_format != old_format
    ):
        return None
    # The temporary server added an RDB preamble.
    if name == guard.LEGACY_AOF_FILENAME and new_format and not old_format:
        return None
    try:
        if name == guard.LEGACY_AOF_FILENAME:
            rebuilt = scratch.folder(
                Manifest(entries[:1]),
                {entries[0].name: lambda: chain.from_iterable(map(iter_chunks, parts))},
            )
        else:
            temp_folder = scratch.folder(
                proven.manifest,
                {file.name: part for file, part in zip(entries, parts, strict=True)},
            )
            with temp_folder.run_server() as server:
                changed_records = _read_changed_keys(server.conn, proven.plan.resolutions)
            content = {entries[0].name: lambda: _iter_patched_snapshot(parts[0], changed_records)}
            rebuilt = scratch.folder(Manifest(entries[:1]), content)
        # The server appends to a separate incremental file, so the tested file is unchanged.
        with rebuilt.run_server() as server:
            counts = server.scan_queues().count_jobs(), server.keys()
    except ServerExitedError:
        return None
    matches_plan = counts == (proven.plan.after, proven.plan.keys_after)
    return rebuilt.get_path(entries[0].name) if matches_plan else None


def _read_rdb_format(path: Path) -> servers.RdbFormat | None:
    with path.open("rb") as file:
        return servers.parse_rdb_format(file.read(servers.RDB_HEADER_BYTES))


ChangedRecords = dict[tuple[int, bytes], bytes]
"""New RDB records keyed by (database, name). Deleted keys have an empty record."""


def _read_changed_keys(
    conn: RedisConnection, resolutions: Sequence[CorrectiveCommand]
) -> ChangedRecords:
    """Read the keys modified by the repair."""
    changed_records: ChangedRecords = {}
    for db, key in dict.fromkeys((fix.db, fix.words[1]) for fix in resolutions):
        kind = as_text(execute_pipeline(conn, (("SELECT", db), ("TYPE", key)))[1])
        changed_records[db, key] = b""
        if kind in READ_COMMANDS:
            command, *args = READ_COMMANDS[kind]
            (items,) = execute_pipeline(conn, ((command, key, *args),), measure=False)
            changed_records[db, key] = writer.encode_record(kind, key, as_byte_strings(items))
    return changed_records


def _iter_patched_snapshot(base: Path, changed_records: ChangedRecords) -> Iterator[bytes]:
    """Yield the repaired RDB in chunks, replacing the records of changed keys."""
    if not changed_records:
        yield from iter_chunks(base)
        return
    with base.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        salvaged = salvage.salvage(data)
        stale_offsets = {
            record.start
            for run in salvaged.runs
            for record in databases.iter_key_records(data, run)
            if (run.database, record.key) in changed_records
        }
        runs, _dropped = databases.split_out_records(data, salvaged.runs, stale_offsets)
        new_records: dict[int, list[bytes]] = {}
        for (db, _key), record in changed_records.items():
            if record:
                new_records.setdefault(db, []).append(record)
        yield from writer.write(data, replace(salvaged, runs=tuple(runs)), new_records)


def restore_from_backup(backup: Path, folder: Path) -> None:
    """Restore the `dump.rdb` or single AOF from a backup, if the base was a copy of it."""
    if name := find_source_file(backup):
        replace_file(backup / name, folder / name)


def replace_file(source: Path, destination: Path) -> None:
    """Replace a file atomically, preserving its mode and mtime (the age of its data).

    Raises:
        DataError: `data.not_writable` or `data.changed`.
    """
    folder = destination.parent
    temporary = folder / f"temp-{destination.name}"
    with translate_write_errors(folder):
        with root_privileges.run_as_owner(source.parent):
            content = source.open("rb")
        with content, root_privileges.run_as_owner(folder):
            temporary.unlink(missing_ok=True)
            copies.copy_verified(content, temporary)
            if destination.exists():
                shutil.copystat(destination, temporary)
            copies.copy_ownership(folder, temporary)
            temporary.replace(destination)
            local_files.sync_folder(folder)
