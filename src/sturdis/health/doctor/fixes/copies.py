"""`doctor --copies`: finds data that exists only in a pre-sync backup.

See docs/repair.md#with-sentinels.

A pre-sync backup is a copy of a server's old AOF, saved before the server synced from a new master.
"""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access import temp_server
from sturdis.access.bullmq import restore_file
from sturdis.access.bullmq.restore import plan
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore.job_comparison import compare_with_server
from sturdis.access.bullmq.restore.targets import JobRestoreOptions, resolve_destinations
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import binaries, data_folder, members
from sturdis.access.redis import budget, client, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.deploy.up.snapshot import SERVER_ARGS
from sturdis.errors import SturdisError, UsageError
from sturdis.model.aof import guard, manifest, stamp
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Command, Reply, as_text
from sturdis.model.running_command import suggest
from sturdis.queues.export_run import export

JOB_STATE_KEYS = (
    "wait", "paused", "active", "delayed", "prioritized", "priority", "waiting-children", "stalled",
    "marker", "events", "id", "pc",
)  # fmt: skip
"""Queue keys that change as jobs are processed. The jobs themselves are compared instead."""

EXPIRING_KEY_SUFFIXES = (b":lock", b":stalled-check", b":limiter")
"""Suffixes of a queue's short-lived keys, which are not compared."""

FALLBACK_MAJOR_VERSION = 5
"""The BullMQ major version to assume if a queue records none. The value does not matter because
nothing is written."""

READ_COMMANDS_BY_TYPE: dict[str, Command] = {
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
}

BATCH_SIZE = 1000
"""Maximum number of elements per command. Must be even, because some elements come in pairs."""


class CopyComparison(Struct, frozen=True):
    """The result of comparing a pre-sync backup with the master."""

    path: Path
    jobs: Sequence[Conflict] = ()
    """Jobs that are missing from the master."""
    keys: Sequence[bytes] = ()
    """Keys containing data that is missing from the master, including the keys for `jobs`."""
    unknown: str = ""
    """The reason the comparison is incomplete, or an empty string if it is complete."""

    @property
    def is_redundant(self) -> bool:
        """Whether a complete comparison found all of the copy's data on the master."""
        return not (self.jobs or self.keys or self.unknown)


def find_copies(folder: Path) -> list[Path]:
    """Return the pre-sync backups in a data directory, or the directory if it is a backup.

    Raises:
        UsageError: `usage`: the path is not a Sentinel data directory or a pre-sync backup.
    """
    if data_folder.is_sentinel_dir(folder):
        return [*map(Path, members.list_backups(folder))]
    if not (folder / guard.AOF_DIRNAME).is_dir() or data_folder.has_running_server(folder):
        raise UsageError(
            "usage",
            (
                f"{folder} is neither a copy saved during a failover nor the data directory of a "
                "Sentinel deployment"
            ),
            why=f"a saved copy contains {guard.AOF_DIRNAME}/, and is not in use by a server",
            do=f"list the saved copies:\n  {suggest('doctor')}",
        )
    return [folder]


def is_owned_by_server(server: ConnectedServer, copy: Path) -> bool:
    """Return whether a copy belongs to this master's running local deployment."""
    group = data_folder.find_sentinel_dir(Path(server.running.at.data)) if server.running else None
    backup_dirs = (
        [group / name / guard.PRESYNC_BACKUPS_DIRNAME for name in members.SERVERS] if group else []
    )
    return any(copy.resolve().parent == backup_dir.resolve() for backup_dir in backup_dirs)


def remove_copy(copy: Path) -> None:
    """Delete a copy, renaming it first so that a partial deletion cannot look valid.

    Raises:
        DataError: `data.not_writable`.
    """
    with data_folder.translate_os_errors(copy):
        shutil.rmtree(copy.resolve().rename(copy.resolve().with_name(f"removed-{copy.name}")))


def compare_copy(copy: Path, master: RedisConnection, work: Path) -> CopyComparison:
    """Compare a saved copy with the master, using the empty directory `work` to load it."""
    reason = "no Redis or Valkey binary is installed"
    try:
        # A copy taken from a pod does not record which server version wrote it.
        for server in binaries.list_installed():
            try:
                return _load_and_compare(server.path, copy, master, work / "data")
            except temp_server.ServerExitedError as error:
                reason = str(error).strip().rpartition("\n")[2]
                shutil.rmtree(work / "data")
    except (SturdisError, RefusedError, OSError, ValueError) as error:
        return CopyComparison(copy, unknown=str(error))
    return CopyComparison(copy, unknown=f"no server on this machine can load the copy: {reason}")


def _load_and_compare(
    binary: str, copy: Path, master: RedisConnection, folder: Path
) -> CopyComparison:
    shutil.copytree(copy / guard.AOF_DIRNAME, folder / guard.AOF_DIRNAME)
    settings = ("--appendonly", "yes", "--aof-load-truncated", "no", *SERVER_ARGS)
    with temp_server.run_temporary_server(binary, folder, settings) as (conn, _address):
        exported = export(conn, folder / "export.jsonl")
        jobs, gaps = _find_missing_jobs(master, folder / "export.jsonl")
        keys = [*_find_missing_keys(conn, master, exported.queues)]
        return CopyComparison(
            copy, jobs, keys, ". ".join((*gaps, *_describe_skipped_parts(copy, conn)))
        )


def _describe_skipped_parts(copy: Path, conn: RedisConnection) -> Iterator[str]:
    """Describe any extra files and functions in a copy that were not compared."""
    aof_dir = copy / guard.AOF_DIRNAME
    entries = manifest.parse((aof_dir / guard.MANIFEST_FILENAME).read_bytes()).active_files
    expected_paths = {
        aof_dir,
        copy / data_folder.POSITION_FILENAME,
        copy / data_folder.RECORD_FILENAME,
        aof_dir / guard.MANIFEST_FILENAME,
    }
    expected_paths |= {aof_dir / os.fsdecode(entry.name) for entry in entries}
    for path in sorted({*copy.iterdir(), *aof_dir.iterdir()} - expected_paths):
        yield f"{path.relative_to(copy)} was not compared"
    if conn.call("FUNCTION", "LIST") != conn.call(
        "FUNCTION", "LIST", "LIBRARYNAME", stamp.LIBRARY_NAME
    ):
        yield "Function libraries were not compared"


def _find_missing_jobs(master: RedisConnection, file: Path) -> tuple[list[Conflict], list[str]]:
    """Return the exported jobs missing from the master, and any gaps in the export."""
    export_info = restore_file.read_summary(file)
    options = JobRestoreOptions(
        release=0 if all(export_info.releases.values()) else FALLBACK_MAJOR_VERSION
    )
    with Masters(master) as masters:
        by_queue = resolve_destinations(masters, export_info, options)
        dry_run = {queue: replace(target, is_plan=True) for queue, target in by_queue.items()}
        with compare_with_server(file, export_info, dry_run) as job_index:
            plan.build_job_plan(job_index, options)
            jobs = [
                Conflict.from_job(job_index.read_job(offset))
                for offset in job_index.select_offsets("verdict != 'present'")
            ]
    return jobs, [*export_info.gaps, *export_info.causes.values()]


def _find_missing_keys(
    copy: RedisConnection, master: RedisConnection, copy_queues: Sequence[Queue]
) -> Iterator[bytes]:
    """Yield the keys in a copy that contain data missing from the master."""
    (keyspace_info,) = client.execute_pipeline(copy, [("INFO", "keyspace")])
    for db in map(int, re.findall(r"^db(\d+):", as_text(keyspace_info), re.MULTILINE)):
        db_queues = [queue for queue in copy_queues if (queue.db or 0) == db]
        state_keys = {to_bytes(queue.key(name)) for queue in db_queues for name in JOB_STATE_KEYS}
        prefixes = tuple(to_bytes(queue.key("")) for queue in db_queues)
        with keyspace.using_database(copy, db), keyspace.using_database(master, db):
            for page in client.scan_batches(copy):
                ttls = client.execute_pipeline(copy, (("PTTL", key) for key in page))
                locks = {
                    key
                    for key, ttl in zip(page, ttls, strict=True)
                    if ttl != -1
                    and key.startswith(prefixes)
                    and key.endswith(EXPIRING_KEY_SUFFIXES)
                }
                yield from _find_differing_keys(copy, master, sorted({*page} - state_keys - locks))


def _find_differing_keys(
    copy: RedisConnection, master: RedisConnection, keys: Sequence[bytes]
) -> Iterator[bytes]:
    kinds = dict(
        zip(keys, client.execute_pipeline(copy, (("TYPE", key) for key in keys)), strict=True)
    )
    reads = {
        key: READ_COMMANDS_BY_TYPE[as_text(kind)]
        for key, kind in kinds.items()
        if as_text(kind) in READ_COMMANDS_BY_TYPE
    }
    yield from (key for key in keys if key not in reads)
    values = client.execute_pipeline(
        copy, ((read[0], key, *read[1:]) for key, read in reads.items()), measure=False
    )
    checks = [
        (key, command, expected)
        for key, value in zip(reads, values, strict=True)
        for command, expected in _build_value_checks(key, kinds[key], value)
    ]
    replies = budget.call_all(master, [command for _key, command, _expected in checks])
    results = zip(checks, replies, strict=True)
    yield from dict.fromkeys(
        key for (key, _command, expected), reply in results if reply != expected
    )


def _build_value_checks(key: bytes, kind: Reply, value: Reply) -> Iterator[tuple[Command, object]]:
    """Yield (command, expected reply) pairs that check whether the master has this value."""
    if isinstance(value, bytes) or not isinstance(value, Sequence):
        yield ("GET", key), value
        return
    for start in range(0, len(value), BATCH_SIZE):
        part = tuple(item for item in value[start : start + BATCH_SIZE] if isinstance(item, bytes))
        if kind == b"list":
            yield ("LRANGE", key, start, start + len(part) - 1), part
        elif kind == b"set":
            yield ("SMISMEMBER", key, *part), (1,) * len(part)
        else:
            yield ("HMGET" if kind == b"hash" else "ZMSCORE", key, *part[::2]), part[1::2]
