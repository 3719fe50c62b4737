"""Temporary Redis servers for testing a repair. They listen only on a Unix socket."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Self

from sturdis.access import temp_server
from sturdis.access.bullmq import events, queues
from sturdis.access.bullmq.queues import JobIds
from sturdis.access.redis import client, rewrite
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.access.temp_server import ServerExitedError
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import CorrectiveCommand, InferredJobState, QueueJobs, QueueScan
from sturdis.errors import DataError
from sturdis.model import replies as infos
from sturdis.model.aof import guard
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.manifest import Manifest
from sturdis.model.aof.scan import MAX_NAME_BYTES
from sturdis.model.bullmq import dialects, layout
from sturdis.model.bullmq.keys import QUEUE_KEYS
from sturdis.model.bullmq.queues import Queue, QueueSnapshot, queue_from_base
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, ErrorReply, Reply, as_array, as_int, as_text
from sturdis.model.running_command import find_command_line, suggest_again
from sturdis.model.servers import ServerBinary

_WRITE_FLAGS = {b"write", b"may_replicate"}
"""COMMAND flags that identify commands which can appear in an AOF."""

# Field indexes within a COMMAND reply entry.
_FLAGS_INDEX = 2
_SUBCOMMANDS_INDEX = 9


def get_write_command_arities(conn: RedisConnection) -> dict[bytes, int]:
    """Return the arity of each write command, keyed by uppercase name.

    The arity counts the command name and its arguments. A negative value is a minimum.
    """
    arities: dict[bytes, int] = {}
    for command in as_array(conn.call("COMMAND")):
        name, arity, *_rest = as_array(command) or (None, None)
        if isinstance(name, bytes) and isinstance(arity, int) and _is_write_command(command):
            arities[name.upper()[:MAX_NAME_BYTES]] = arity
    return arities


def _is_write_command(command: Reply) -> bool:
    parts = as_array(command)
    if len(parts) > _FLAGS_INDEX and _WRITE_FLAGS & {*as_array(parts[_FLAGS_INDEX])}:
        return True
    return len(parts) > _SUBCOMMANDS_INDEX and any(
        map(_is_write_command, as_array(parts[_SUBCOMMANDS_INDEX]))
    )


def scan_all_queues(conn: RedisConnection) -> QueueScan:
    """Read the queues in every database. Jobs must not change state during the scan."""
    sizes = _count_keys(conn)
    all_queues: list[QueueJobs] = []
    for db in sorted(sizes):
        execute_pipeline(conn, [("SELECT", db)])
        all_queues.extend(_read_queues(conn, db))
    return QueueScan(tuple(all_queues), sizes)


def _count_keys(conn: RedisConnection) -> dict[int, int]:
    """Return the key count for each database."""
    info = client.info(conn, "keyspace")
    fields = {} if isinstance(info, Unavailable) else info
    return {
        int(name.removeprefix("db")): infos.get_int_field(infos.parse_subfields(value), "keys")
        for name, value in fields.items()
        if name.startswith("db")
    }


def _find_queue_names(conn: RedisConnection) -> list[Queue]:
    """Return the names that have a queue's key, as opposed to a job or scheduler named like one."""
    keys = [
        key
        for keys in client.scan_batches(conn)
        for key in keys
        if job_states.split_queue_key(key)[1] in QUEUE_KEYS
    ]
    replies = execute_batches(conn, ((("TYPE", key), ("HEXISTS", key, "name")) for key in keys))
    bases = set()
    for key, (kind, has_name) in zip(keys, replies, strict=True):
        base, part = job_states.split_queue_key(key)
        if as_text(kind) == QUEUE_KEYS[part].type and has_name != 1:
            bases.add(base)
    return [queue for queue in map(queue_from_base, sorted(bases)) if queue]


def _read_queues(conn: RedisConnection, db: int) -> Iterator[QueueJobs]:
    """Read all queues in the selected database using pipelined queries."""
    names = _find_queue_names(conn)
    ids = dict(zip(names, queues.read_jobs(conn, names), strict=True))
    snapshots = queues.snapshot_queues(
        conn, names, jobs={name: job_ids.hashes for name, job_ids in ids.items()}
    )
    hashed_jobs = [
        (snapshot.queue, job)
        for snapshot in snapshots
        for job in sorted(ids[snapshot.queue].hashes)
    ]
    data = execute_pipeline(
        conn, (("HEXISTS", queue.key(job), "data") for queue, job in hashed_jobs)
    )
    without_data: dict[Queue, set[bytes]] = {snapshot.queue: set() for snapshot in snapshots}
    for (queue, job), has_data in zip(hashed_jobs, data, strict=True):
        if not has_data:
            without_data[queue].add(job)
    for snapshot in snapshots:
        job_ids = ids[snapshot.queue]
        yield QueueJobs(
            db=db,
            base=snapshot.queue.base.encode(),
            states={part.encode(): members for part, members in job_ids.states.items()},
            hashes=job_ids.hashes,
            without_data=frozenset(without_data[snapshot.queue]),
            by_hash=dict(_infer_orphan_states(conn, snapshot.queue, job_ids)),
            counter=snapshot.counter,
            waiting_list=_select_waiting_list(snapshot),
        )


def _select_waiting_list(snapshot: QueueSnapshot) -> bytes:
    if not snapshot.is_paused:
        return b"wait"
    # BullMQ 6 merges both lists when it resumes a queue, so `paused` suits an unknown version.
    pauses_in_place = snapshot.major and dialects.has_behavior(snapshot.major, "pause_in_place")
    return b"" if pauses_in_place else b"paused"


def _infer_orphan_states(
    conn: RedisConnection, queue: Queue, ids: JobIds
) -> Iterator[tuple[bytes, InferredJobState]]:
    """Yield each orphaned job's state according to its hash and its last event."""
    if not (orphans := sorted(ids.hashes.difference(*ids.states.values()))):
        return
    last_states = events.read_last_states(conn, queue)
    bullmq_keys = map(queue.key, ("meta", "events", "marker"))
    has_priorities, bullmq_key_count = execute_pipeline(
        conn, [("EXISTS", queue.key("pc")), ("EXISTS", *bullmq_keys)]
    )
    parts = [b":" + part.encode() for part in layout.FINISHED_CHILD_SUFFIXES]
    batches: Iterator[Sequence[Command]] = (
        (
            ("HMGET", queue.key(job), *job_states.HASH_FIELDS),
            ("SCARD", queue.key(job + b":dependencies")),
            ("EXISTS", *(queue.key(job + part) for part in parts)),
            ("HEXISTS", queue.key("limiter:index"), job),
        )
        for job in orphans
    )
    for job, replies in zip(orphans, execute_batches(conn, batches), strict=True):
        fields, pending, finished, is_limited = replies
        values = [value if isinstance(value, bytes) else None for value in as_array(fields)]
        if values[0] is None:  # not a job hash, since every job has a timestamp
            continue
        state = job_states.infer_state_from_hash(
            values,
            waits=as_int(pending) > 0,
            has_priorities=has_priorities == 1,
            event=last_states.get(job, ""),
            has_finished_children=as_int(finished) > 0,
            is_rate_limited=is_limited == 1,
            has_bullmq_keys=as_int(bullmq_key_count) > 0,
        )
        yield job, state


TEST_KEY = "sturdis:repair:mark"
"""Key written to a temporary server to check that appended writes are loaded."""

SERVER_ARGS = (
    "--save", "", "--appendonly", "yes", "--appendfsync", "no", "--aof-load-truncated", "no",
    "--auto-aof-rewrite-percentage", "0", "--maxmemory", "0", "--databases", "1024",
    "--rename-command", "MODULE", "",
)  # fmt: skip
"""Command-line arguments for the temporary server.

MODULE is disabled because the AOF is untrusted, and could make the server load any library.
"""

FileContent = Callable[[], Iterator[bytes]] | Path
"""The source of a file's content: a chunk generator, or the path of a file to read."""


class TemporaryWorkspace:
    """A context manager that creates temporary data directories and deletes them on exit.

    Raises:
        DataError: `data.no_room`.
    """

    def __init__(self, server: ServerBinary) -> None:
        self.server = server
        self._root = Path()
        self._folder_count = 0

    def __enter__(self) -> Self:
        self._root = Path(tempfile.mkdtemp(prefix="sturdis-repair-"))
        return self

    def __exit__(self, *_error: object) -> None:
        shutil.rmtree(self._root, ignore_errors=True)

    def folder(
        self, manifest: Manifest, contents: Mapping[bytes, FileContent]
    ) -> "TemporaryDataDir":
        """Create a data directory. The last file is always copied, and others may be symlinked.

        Raises:
            DataError: `data.no_room`.
        """
        self._folder_count += 1
        folder = TemporaryDataDir(self._root / str(self._folder_count), self.server, manifest)
        with _translate_disk_errors(self._root):
            folder.write(contents)
        return folder

    def read_command_arities(self) -> dict[bytes, int]:
        """Start an empty server and query its write command arities.

        The result is empty if the server fails to start. The error is reported later, when a
        candidate repair is loaded.
        """
        self._folder_count += 1
        folder = TemporaryDataDir(self._root / str(self._folder_count), self.server, Manifest(()))
        with _translate_disk_errors(self._root):
            folder.path.mkdir()
        with contextlib.suppress(ServerExitedError), folder.run_server() as server:
            return server.read_command_arities()
        return {}


class TemporaryDataDir:
    """A private, temporary data directory."""

    def __init__(self, path: Path, server: ServerBinary, manifest: Manifest) -> None:
        self.path = path
        self._server = server
        self._manifest = manifest
        self._aof_dir = path / guard.AOF_DIRNAME

    def write(self, contents: Mapping[bytes, FileContent]) -> None:
        """Write the manifest, and the files that it lists."""
        self._aof_dir.mkdir(parents=True)
        last = self._manifest.active_files[-1].name if self._manifest.active_files else b""
        for entry in self._manifest.active_files:
            path = self._aof_dir / os.fsdecode(entry.name)
            content = contents[entry.name]
            if isinstance(content, Path) and entry.name != last:
                path.symlink_to(content.absolute())
            elif isinstance(content, Path):
                shutil.copyfile(content, path)
            else:
                with path.open("wb") as file:
                    file.writelines(content())
        (self._aof_dir / guard.MANIFEST_FILENAME).write_bytes(self._manifest.write())

    def get_path(self, name: bytes) -> Path:
        """Return the path of a file in `appendonlydir`."""
        return self._aof_dir / os.fsdecode(name)

    @property
    def last_file(self) -> Path:
        """The file that the server appends to."""
        return self.get_path(self._manifest.active_files[-1].name)

    def read_manifest(self) -> Manifest:
        """Read the current manifest from disk."""
        return manifests.parse((self._aof_dir / guard.MANIFEST_FILENAME).read_bytes())

    def truncate_last_file(self, size: int) -> None:
        """Truncate the last file to `size` bytes."""
        os.truncate(self.last_file, size)

    def remove(self) -> None:
        """Delete the directory early to free disk space."""
        shutil.rmtree(self.path, ignore_errors=True)

    @contextlib.contextmanager
    def run_server(
        self, *settings: str, meanwhile: Callable[[], None] = lambda: None
    ) -> Iterator["LoadedTempServer"]:
        """Start a server on this directory, wait for it to load, and kill it on exit.

        Args:
            settings: Additional server arguments.
            meanwhile: Called while the server loads. An exception stops the server.

        Raises:
            ServerExitedError: The server exited while loading, or during the block.
            DataError: `data.no_room`.
        """
        arguments = (*SERVER_ARGS, *settings)
        with (
            _translate_disk_errors(self.path),
            temp_server.run_temporary_server(
                self._server.path, self.path, arguments, meanwhile
            ) as (
                conn,
                _address,
            ),
        ):
            yield LoadedTempServer(conn, self)


class LoadedTempServer:
    """A temporary server that has finished loading."""

    def __init__(self, conn: RedisConnection, folder: TemporaryDataDir) -> None:
        self.conn = conn
        self._folder = folder

    def scan_queues(self) -> QueueScan:
        """Scan the queues in all databases."""
        return scan_all_queues(self.conn)

    def keys(self) -> dict[int, int]:
        """Return the number of keys in each non-empty database."""
        return _count_keys(self.conn)

    def filter_existing_keys(self, db: int, keys: Sequence[bytes]) -> frozenset[bytes]:
        """Return the subset of `keys` that exist in database `db`."""
        _selected, count = execute_pipeline(self.conn, (("SELECT", db), ("EXISTS", *keys)))
        if count == len(keys):
            return frozenset(keys)
        replies = execute_pipeline(self.conn, (("EXISTS", key) for key in keys)) if count else []
        return frozenset(key for key, exists in zip(keys, replies, strict=False) if exists)

    def read_command_arities(self) -> dict[bytes, int]:
        """Return the arity of each command that can appear in an AOF, for the AOF scanner."""
        return get_write_command_arities(self.conn)

    def read_load_errors(self) -> tuple[str, ...]:
        """Return the log messages for commands that the server rejected while loading."""
        lines = temp_server.read_log_tail(self._folder.path).splitlines()
        return tuple(line.partition(" == ")[2] for line in lines if "== CRITICAL ==" in line)

    def apply(self, resolutions: Sequence[CorrectiveCommand]) -> int:
        """Apply fixes in one transaction per database, and return the last AOF file's size.

        Raises:
            DataError: `data.not_proven` if the server rejected a command.
        """
        for db in sorted({resolution.db for resolution in resolutions}):
            commands = [
                tuple(resolution.words) for resolution in resolutions if resolution.db == db
            ]
            replies = self.conn.call_all([("SELECT", db), ("MULTI",), *commands, ("EXEC",)])
            last = replies[-1]
            results = last if isinstance(last, tuple) else (last,)
            error = next((result for result in results if isinstance(result, ErrorReply)), None)
            if error:
                raise DataError(
                    "data.not_proven",
                    "the temporary Redis server rejected one of the repair's commands",
                    why=error.text,
                    do="try a different server version:\n"
                    f"  {suggest_again('repair', 'DIR', '--server', 'PATH')}",
                )
        return self._folder.last_file.stat().st_size

    def rewrite(self) -> Manifest | None:
        """Rewrite the AOF and return the new manifest, or None on failure."""

        def read_info() -> dict[str, str]:
            return infos.parse(as_text(self.conn.call("INFO", "persistence")))

        failed = rewrite.rewrite_and_wait(self.conn, read_info) or rewrite.get_rewrite_error(
            read_info()
        )
        return None if failed else self._folder.read_manifest()

    def write_test_key(self) -> None:
        """Write a test key to verify that newly appended data can be loaded."""
        self.conn.call_all([("SELECT", 0), ("SET", TEST_KEY, "1")])

    def delete_test_key(self) -> bool:
        """Delete the test key, and return whether it existed."""
        return self.conn.call_all([("SELECT", 0), ("DEL", TEST_KEY)])[-1] == 1


@contextlib.contextmanager
def _translate_disk_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(
            "data.no_room",
            f"cannot test the result in {path}",
            why=error.strerror or str(error),
            do="use a temporary directory with free space for twice the size of the append-only "
            "file:\n"
            f"  TMPDIR=OTHER {_suggest_same_command()}",
        ) from error


def _suggest_same_command() -> str:
    line = find_command_line()
    return line.render() if line else DEFAULT_COMMANDS.sturdis("repair", "DIR")
