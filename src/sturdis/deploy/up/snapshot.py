"""Detect an RDB snapshot that is newer than the AOF and contains different data.

A server with both enabled writes a snapshot at shutdown, and the two agree. But a later run with
`appendonly no` leaves the AOF stale, and starting from that would rerun finished jobs.
"""

import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.access.local.data_folder import DataFolder
from sturdis.access.local.folder_scan import inspect_folder
from sturdis.model.aof import guard, legacy_formats
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Reply
from sturdis.model.servers import ServerBinary

if TYPE_CHECKING:
    from sturdis.access.redis.client import RedisConnection

SERVER_ARGS = (
    "--save", "", "--appendfsync", "no", "--maxmemory", "0", "--auto-aof-rewrite-percentage", "0",
    "--databases", "1024", "--enable-debug-command", "yes", "--rename-command", "MODULE", "",
)  # fmt: skip


def check_for_newer_data(folder: DataFolder, server: ServerBinary) -> str:
    """Return a note about any data newer than the validated AOF, or an empty string.

    The AOF and the snapshot are loaded in turn by temporary servers, which do not modify them.

    Raises:
        DataError: `data.newer_snapshot` if a newer snapshot contains different data.
    """
    if folder.ephemeral or folder.is_fresh:
        return ""
    contents = inspect_folder(folder.path)
    if unloaded := legacy_formats.find_ignored_snapshot(contents):
        doctor_command = DEFAULT_COMMANDS.sturdis("doctor", "--data", contents.folder)
        return (
            f"a server was previously started without loading the data in {unloaded.name}. "
            "Inspect it:\n"
            f"  {doctor_command}"
        )
    note = legacy_formats.describe_conflicting_data(contents)
    if not note or contents.newest is None or not contents.newest.is_snapshot:
        return note
    try:
        with tempfile.TemporaryDirectory(prefix="sturdis-") as temp_dir:
            aof_digest = _compute_digest(
                server, _link_aof(folder.path, Path(temp_dir, "file")), "yes"
            )
            snapshot = folder.path / contents.newest.name
            snapshot_digest = _compute_digest(
                server, _link_snapshot(snapshot, Path(temp_dir, "rdb")), "no"
            )
    except OSError:
        return note
    if aof_digest is None or snapshot_digest is None:
        return note
    if aof_digest != snapshot_digest:
        raise legacy_formats.newer_snapshot_error(contents, contents.newest)
    return ""


def _link_aof(folder: Path, copy: Path) -> Path:
    """Symlink the AOF into a new directory, and add an incremental file for new writes."""
    parts = copy / guard.AOF_DIRNAME
    parts.mkdir(parents=True)
    loaded = manifests.parse(
        (folder / guard.AOF_DIRNAME / guard.MANIFEST_FILENAME).read_bytes()
    ).active_files
    for entry in loaded:
        name = os.fsdecode(entry.name)
        (parts / name).symlink_to(folder.absolute() / guard.AOF_DIRNAME / name)
    last = max((entry.sequence for entry in loaded), default=0)
    scratch_entry = ManifestEntry(b"own.incr.aof", last + 1, FileKind.INCREMENT)
    (parts / "own.incr.aof").touch()
    (parts / guard.MANIFEST_FILENAME).write_bytes(Manifest((*loaded, scratch_entry)).write())
    return copy


def _link_snapshot(snapshot: Path, copy: Path) -> Path:
    copy.mkdir()
    (copy / guard.SNAPSHOT_FILENAME).symlink_to(snapshot.absolute())
    return copy


def _compute_digest(server: ServerBinary, folder: Path, appendonly: str) -> Reply:
    """Load a data directory and return a digest of its keys without TTLs, or None on error."""
    from sturdis.access import temp_server

    settings = ("--appendonly", appendonly, *SERVER_ARGS)
    with (
        suppress(temp_server.ServerExitedError),
        temp_server.run_temporary_server(server.path, folder, settings) as (conn, _at),
    ):
        _remove_expiring(conn)
        digest = conn.call("DEBUG", "DIGEST")
        return digest if isinstance(digest, bytes) else None
    return None


def _remove_expiring(conn: "RedisConnection") -> None:
    """Delete keys with a TTL, such as locks, which might expire between the two digests."""
    from sturdis.access.redis import client

    info = client.info(conn, "keyspace")
    for name in {} if isinstance(info, Unavailable) else info:
        if name.startswith("db"):
            client.execute_pipeline(conn, [("SELECT", name.removeprefix("db"))])
            for keys in client.scan_batches(conn):
                ttls = client.execute_pipeline(conn, (("PTTL", key) for key in keys))
                expiring = [key for key, ttl in zip(keys, ttls, strict=True) if ttl != _NO_EXPIRY]
                client.execute_pipeline(conn, (("DEL", key) for key in expiring))


_NO_EXPIRY = -1
"""PTTL's reply for a key without an expiry."""
