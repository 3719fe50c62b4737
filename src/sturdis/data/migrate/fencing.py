"""Pauses the queues of a former master, so that its jobs cannot run even after a restart.

A read-only server keeps its replication offset, which lets a rollback resume from the backlog. The
pause therefore adds no event, and is undone exactly before the server replicates again.
"""

from collections.abc import Sequence
from itertools import groupby

from sturdis.access.bullmq import pausing
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RefusedError, execute_pipeline
from sturdis.data.migrate import contents
from sturdis.data.migrate.server import MigrationServer
from sturdis.errors import TargetError
from sturdis.model.bullmq.queues import PAUSE_FIELD, PauseRecord, QueueSnapshot, parse_pause
from sturdis.model.replies import Command, ErrorReply, as_array, get_int_field
from sturdis.queues import log

POLL_SECONDS = 0.1

_PAUSE_SCRIPT = """
local meta, wait, paused, bull_flag = unpack(KEYS)
local must_move = ARGV[4] == '1' and redis.call('EXISTS', wait) == 1
local moves = must_move and redis.call('RENAMENX', wait, paused) or 0
redis.call('HSET', meta, 'paused', 1, 'sturdis:migrated', moves, ARGV[1], ARGV[2])
if ARGV[3] == '1' then redis.call('SET', bull_flag, 1) end
"""

_RESUME_SCRIPT = """
local meta, wait, paused, bull_flag = unpack(KEYS)
local moved = redis.call('HGET', meta, 'sturdis:migrated')
if not moved then return end
if moved == '1' and redis.call('EXISTS', paused) == 1 then redis.call('RENAMENX', paused, wait) end
redis.call('HDEL', meta, 'paused', 'sturdis:migrated', ARGV[1])
redis.call('DEL', bull_flag)
"""


def pause_queues(server: MigrationServer, successor: MigrationServer) -> str:
    """Pause all running queues and save them. Return why that failed, or an empty string."""
    why = f"its jobs were migrated to {successor}"
    note = PauseRecord(
        log.get_username(), why, log.format_current_time(), migrated_to=str(successor)
    )
    try:
        queues = contents.find_queues(server.conn)
        running = [queue for queue in queues if not queue.is_paused]
        _run_on_queues(server, _PAUSE_SCRIPT, running, pausing.encode_note(note))
        return _save_snapshot(server) if queues else ""
    except (RefusedError, TargetError) as error:
        return str(error)


def resume_queues(server: MigrationServer) -> None:
    """Undo `pause_queues`. Raise `RefusedError` if the server does not allow that."""
    paused = [
        queue
        for queue in contents.find_queues(server.conn)
        if (note := parse_pause(queue.pause_note)) and note.migrated_to
    ]
    _run_on_queues(server, _RESUME_SCRIPT, paused, b"")


def _run_on_queues(
    server: MigrationServer, script: str, snapshots: Sequence[QueueSnapshot], note: bytes
) -> None:
    is_replica = not server.inspect().is_master
    for db, group in groupby(snapshots, key=lambda snapshot: snapshot.queue.db):
        commands: list[Command] = []
        for snapshot in group:
            keys = map(snapshot.queue.key, ("meta", "wait", "paused", "meta-paused"))
            has_paused_list = snapshot.is_bull or snapshot.major < pausing.IN_PLACE_PAUSE_VERSION
            flags = (int(snapshot.is_bull), int(has_paused_list))
            commands.append(("EVAL", script, 4, *keys, PAUSE_FIELD, note, *flags))
        with keyspace.using_database(server.conn, db):
            _execute_writes(server, commands, is_replica=is_replica)


def _execute_writes(
    server: MigrationServer, commands: Sequence[Command], *, is_replica: bool
) -> None:
    if not is_replica:
        execute_pipeline(server.conn, commands)
        return
    # In a transaction, no client can write while the replica is writable.
    setting = ("CONFIG", "SET", "replica-read-only")
    replies = server.conn.call_all(
        [("MULTI",), (*setting, "no"), *commands, (*setting, "yes"), ("EXEC",)]
    )
    for reply in (*replies, *as_array(replies[-1])):
        if isinstance(reply, ErrorReply):
            raise RefusedError(reply.text)


def _save_snapshot(server: MigrationServer) -> str:
    """Replace the snapshot that a server without an AOF would restart from.

    Replication can write one even if snapshots are disabled.
    """
    info = server.inspect().info
    if get_int_field(info, "aof_enabled") or "save" not in server.get_settings("save"):
        return ""
    _wait_for_children(server)
    if isinstance(reply := server.conn.call("BGSAVE"), ErrorReply):
        return f"BGSAVE failed: {reply.text}"
    _wait_for_children(server)
    is_saved = server.inspect().info.get("rdb_last_bgsave_status", "ok") == "ok"
    return "" if is_saved else "BGSAVE failed"


def _wait_for_children(server: MigrationServer) -> None:
    fields = ("rdb_bgsave_in_progress", "aof_rewrite_in_progress")
    while "1" in map(server.inspect().info.get, fields):
        clock.sleep(POLL_SECONDS)
