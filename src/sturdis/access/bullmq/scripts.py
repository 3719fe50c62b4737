"""Runs the Lua scripts that change queues, and turns their error replies into advice."""

import hashlib
import pkgutil
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Literal

from sturdis.access.redis.client import RedisConnection, RefusedError, ReplyTooLargeError
from sturdis.access.redis.cluster import ClusterLink
from sturdis.errors import TargetError
from sturdis.model.bullmq.dialects import FIRST_RELEASES
from sturdis.model.bullmq.keys import PART_TYPES, STATES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, ErrorReply, Reply, as_text
from sturdis.model.running_command import suggest
from sturdis.model.slots import extract_hash_tag

ScriptName = Literal[
    "change",
    "correct",
    "pause",
    "repair",
    "replay",
    "restore",
    "restore_merge",
    "restore_queue",
    "restore_remnants",
    "undo",
]


def _render_key_tables() -> bytes:
    """Return BullMQ's keys and versions as Lua tables, so that the scripts need no copy."""
    states = sorted(STATES, key=lambda state: state.precedence)
    tables = {
        "LIST_STATES": [f'"{state.part}"' for state in states if state.count == "LLEN"],
        "SORTED_STATES": [f'"{state.part}"' for state in states if state.count == "ZCARD"],
        "JOB_KEY_TYPES": [f'[":{name}"] = "{key_type}"' for name, key_type in PART_TYPES.items()],
        "FIRST_RELEASES": [
            f"{name} = {major}{minor:03}{patch:03}"
            for name, (major, minor, patch) in FIRST_RELEASES.items()
        ],
    }
    lines = (f"local {name} = {{{', '.join(items)}}}" for name, items in tables.items())
    return "\n".join(lines).encode()


def _load_script(*paths: str) -> bytes:
    files = (f"{path}.lua" for path in ("access/bullmq/queue", *paths))
    sources = (pkgutil.get_data("sturdis", file) or b"" for file in files)
    return b"\n".join((_render_key_tables(), *sources))


SCRIPTS: Mapping[ScriptName, bytes] = {
    "change": _load_script("queues/change"),
    "correct": _load_script("access/bullmq/restore/common", "data/restore/outdated/correct"),
    "pause": _load_script("access/bullmq/pause"),
    "repair": _load_script("queues/repair/common", "queues/repair/fix"),
    "replay": _load_script("data/history/replay"),
    "undo": _load_script(
        "access/bullmq/restore/common", "queues/repair/common", "queues/repair/undo"
    ),
    "restore": _load_script("access/bullmq/restore/common", "access/bullmq/restore/jobs"),
    "restore_merge": _load_script("access/bullmq/restore/common", "access/bullmq/restore/merge"),
    "restore_queue": _load_script("access/bullmq/restore/common", "access/bullmq/restore/settings"),
    "restore_remnants": _load_script(
        "access/bullmq/restore/common", "access/bullmq/restore/remnants"
    ),
}

ADVICE_BY_ERROR_CODE = {
    "BOTH": "run `{queues resume}` to merge the two lists, then pause the queue again",
    "BUSY": "wait for the other client's script to finish, then try again",
    "CLUSTERDOWN": "run `{doctor}` to find the missing master",
    "LOADING": "wait until the server has loaded its data, then try again",
    "MASTERDOWN": "connect to the master. This server is a replica that has lost its master",
    "MISCONF": "run `{doctor}` to find out why it cannot write to disk",
    "NOREPLICAS": "run `{doctor}` to find out why too few replicas are connected",
    "OOM": "free memory with `{queues clean}`, then try again",
    "PAUSED": "resume the queue first",
    "READONLY": "connect to the master instead of this replica. INFO replication shows its address",
    "RESET": "stop whatever deletes the queue, then run the command again",
    "TRYAGAIN": "try again after the queue's hash slot has moved to its new master",
    "WRONGTYPE": "run TYPE on the queue's keys to find the key that another program overwrote",
}
"""Advice for each error reply, keyed by its first word."""


def build_command(
    conn: RedisConnection,
    name: ScriptName,
    queue: Queue,
    release: int,
    *arguments: str | bytes | int,
) -> Command:
    """Return the EVALSHA for a script. If `is_unsupported` with its reply, use `run` instead."""
    # In a cluster, the declared keys route the script to the queue's master. The second key never
    # exists, so the server rejects the script during slot migration, when it could fail halfway.
    # Dragonfly with --lock_on_hashtags also uses these keys for locking.
    keys = (queue.key("meta"), queue.key("sturdis:spare")) if extract_hash_tag(queue.base) else ()
    if isinstance(conn, ClusterLink) and not keys:
        raise _missing_hash_tag_error(queue)
    return "EVALSHA", _compute_sha(name), len(keys), *keys, queue.key(""), release, *arguments


@cache
def _compute_sha(name: ScriptName) -> str:
    return hashlib.sha1(SCRIPTS[name], usedforsecurity=False).hexdigest()


def is_unsupported(reply: Reply) -> bool:
    """Return whether a script did not start, for a reason that `run` works around."""
    return isinstance(reply, ErrorReply) and bool(reply.requires_key or _needs_source(reply))


def _needs_source(reply: ErrorReply) -> bool:
    return reply.is_command_unavailable or reply.text.startswith("NOSCRIPT")


def run(
    conn: RedisConnection,
    name: ScriptName,
    queue: Queue,
    release: int,
    *arguments: str | bytes | int,
) -> Reply:
    """Run a script and return its reply, which may be an error.

    Args:
        conn: The connection, with the queue's database selected.
        name: The script name.
        queue: The queue.
        release: The queue's BullMQ major version, 2 for Bull 3, or 0 if unknown.
        arguments: Script-specific arguments.
    """
    reply = _evaluate(conn, name, *build_command(conn, name, queue, release, *arguments)[2:])
    if isinstance(reply, ErrorReply) and reply.requires_key:
        reply = _evaluate(conn, name, 1, queue.key("meta"), queue.key(""), release, *arguments)
    return reply


def _evaluate(conn: RedisConnection, name: ScriptName, *rest: str | bytes | int) -> Reply:
    reply = conn.call("EVALSHA", _compute_sha(name), *rest)
    if isinstance(reply, ErrorReply) and _needs_source(reply):
        reply = conn.call("EVAL", SCRIPTS[name], *rest)
    return reply


def run_repair_script(
    conn: RedisConnection,
    name: ScriptName,
    queue: Queue,
    release: int,
    *arguments: str | bytes | int,
) -> list[bool]:
    """Run a `queues repair` script and return whether each fix was applied.

    Raises:
        TargetError: `target.not_allowed` if the server rejects a fix. Earlier fixes
            remain applied.
    """
    match reply := run(conn, name, queue, release, *arguments):
        case (tuple(outcomes),):
            return [outcome == 1 for outcome in outcomes]
        case (_outcomes, error):
            reply = error
    action = f"repair {queue}" if name == "repair" else f"undo the repair of {queue}"
    raise script_rejected_error(conn, action, queue, reply)


def _missing_hash_tag_error(queue: Queue) -> TargetError:
    return TargetError(
        "target.cluster",
        f"cannot change {queue} in a Redis Cluster",
        why="the queue name has no hash tag, so its keys are spread across the masters",
        do="connect to a standalone server. In a Redis Cluster, BullMQ requires a hash tag, "
        "such as {mails}",
    )


def script_rejected_error(
    conn: RedisConnection, what: str, queue: Queue, error: Reply
) -> TargetError:
    """Return the error for a refused script. `what` is the action, such as `pause bull:mails`."""
    why = as_text(error)
    return TargetError(
        "target.not_allowed",
        f"the server refused to {what}",
        why=why,
        do=get_error_advice(why, conn.user, f" ~{queue.key('*')}"),
    )


@contextmanager
def translate_redis_errors(conn: RedisConnection, what: str) -> Iterator[None]:
    """Turn a `RefusedError` in the block into a `TargetError` with advice.

    Raises:
        TargetError: `target.not_allowed`, with `what` as its headline, or `target.no_room`.
    """
    try:
        yield
    except ReplyTooLargeError as error:
        raise TargetError(
            "target.no_room",
            str(error),
            why="replies count toward maxmemory, so a large reply could evict jobs or make "
            "writes fail. The server or your provider may also limit the reply size",
            do="increase maxmemory until the free memory is three times the size of the key "
            "(see MEMORY USAGE). Also increase maxmemory-clients, if it is set.\n"
            "If you do not need to save completed jobs, you can free memory by running "
            f"`{suggest('queues clean', '--no-export')}`",
        ) from error
    except RefusedError as error:
        why = str(error)
        advice = get_error_advice(why, conn.user)
        raise TargetError("target.not_allowed", what, why=why, do=advice) from error


def get_error_advice(error: str, user: str, keys: str = "") -> str:
    """Return advice for an error reply.

    Args:
        error: The reply's text.
        user: The ACL user that sent the command.
        keys: An ACL key pattern to mention, with a leading space.
    """
    if ErrorReply(error).is_forbidden:
        _before, _lacks, permissions = error.partition(" lacks ")
        if not permissions:  # the server's own message mentions at most one command
            command_names = re.findall(r"'([a-z|]+)' command", error)
            if not command_names:
                return f"log in as a user with read and write access to the queue's keys{keys}"
            # Do not guess key patterns. Redis rejects additional patterns for a user with `~*`.
            permissions = " ".join(f"+{name}" for name in command_names)
        return (
            "log in as a user with these permissions, such as your application's user, or ask an "
            "administrator to grant them:\n"
            f"  ACL SETUSER {user} {permissions}"
        )
    # Dragonfly's wording.
    error_codes = {*re.findall(r"[A-Z]+", error.replace("Out of memory", "OOM"))}
    remedies = (remedy for code, remedy in ADVICE_BY_ERROR_CODE.items() if code in error_codes)
    remedy = next(remedies, "run `{doctor}` to check the server's health")
    return re.sub(r"\{(.+?)\}", lambda verb: suggest(verb[1]), remedy)
