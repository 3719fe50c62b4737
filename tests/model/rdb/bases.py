"""RDBs as real servers write them: BullMQ's jobs, and every type of value in each encoding."""

import contextlib
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import redis

from sturdis.model.aof.guard import (
    AOF_DIRNAME,
    LEGACY_AOF_FILENAME,
    MANIFEST_FILENAME,
    SNAPSHOT_FILENAME,
)
from tests import matrix
from tests.data.repair import obeying, orders, serving
from tests.data.repair.serving import LoadedServer
from tests.support.servers import wait_until

RELEASES = [
    pytest.param(row.server, id=str(row), marks=pytest.mark.tier(row.tier))
    for row in matrix.ALL_ROWS
]
"""The server of every release."""

BASE = "appendonly.aof.1.base.rdb"
DAY = 86_400_000
DATABASES = (0, 1, 3)

NEWER_COMMANDS = (
    ("XADD", "log", "1-1", "a", 1), ("XADD", "log", "2-1", "a", 2), ("XADD", "log", "3-1", "a", 3),
    ("XADD", "log", "4-1", "a", 4), ("XGROUP", "CREATE", "log", "group", 0),
    ("XREADGROUP", "GROUP", "group", "consumer", "STREAMS", "log", ">"),
    ("XNACK", "log", "group", "FAIL", "IDS", 1, "1-1"), ("XDELEX", "log", "IDS", 1, "3-1"),
    ("XACKDEL", "log", "group", "IDS", 1, "4-1"), ("XCFGSET", "log", "IDMP-DURATION", 86_400),
    ("XIDMPRECORD", "log", "producer", b"\xfe\0digest", "2-1"),
    ("ARSET", "array", 0, "short", -5, 3.5, "longer than a pointer"),
    ("ARSET", "array", 70_000, "far"), ("ARDEL", "array", 1), ("ARINSERT", "inserted", 1, 2),
    ("ARRING", "ring", 2, "a", "b", "c"), ("INCREX", "counter", "BYINT", 2),
    ("SET", "third", 1), ("DEL", "third"), ("MSETEX", 3, "first", 1, "second", 2, "third", 3),
    ("HSETEX", "expiring", "PX", 10 * DAY, "FIELDS", 1, "a", 1), ("DELEX", "first"),
)  # fmt: skip
"""What writes the types and commands of recent releases; each server gets those that it knows."""

Key = tuple[int, bytes]
"""The database, and the name."""


@dataclass(frozen=True)
class Base:
    """An RDB, and what the server that wrote it says about its keys."""

    jobs: bytes
    """Written first, with nothing but what BullMQ and the cache beside it need."""
    data: bytes
    """Written next, with every type of value."""
    elements: Mapping[Key, list[bytes]]
    """Sorted; without streams and values of modules."""
    digests: Mapping[Key, bytes]
    """Of all keys, but for those that expire within minutes."""
    with_frequencies: bytes
    with_idle_times: bytes
    """The same keys, written with other eviction policies."""


@cache
def write(server: str) -> Base:
    """Let a server write its RDB. The same for each test, which must not change it."""
    with _serve(server, {}) as (instance, folder):
        for phase in range(2):
            obeying.execute_orders(instance.socket, orders.generate_phase(1, phase))
        jobs = _rewrite(instance, folder)
        for database in DATABASES:
            _fill(_client(instance, database), database)
        data = _rewrite(instance, folder)
        instance.conn.config_set("maxmemory-policy", "allkeys-lfu")
        with_frequencies = _rewrite(instance, folder)
        instance.conn.config_set("maxmemory-policy", "allkeys-lru")
        with_idle_times = _rewrite(instance, folder)
        return Base(
            jobs=jobs,
            data=data,
            elements=_elements(instance),
            digests=_digests(instance),
            with_frequencies=with_frequencies,
            with_idle_times=with_idle_times,
        )


def load(server: str, data: bytes) -> Mapping[Key, bytes]:
    """Start a server on an RDB, and return the digests of what it loads."""
    manifest = f"file {BASE} seq 1 type b\n".encode()
    with _serve(server, {MANIFEST_FILENAME: manifest, BASE: data}) as (instance, _folder):
        return _digests(instance)


@contextlib.contextmanager
def _serve(server: str, files: Mapping[str, bytes]) -> Iterator[tuple[LoadedServer, Path]]:
    with tempfile.TemporaryDirectory(prefix="rdb-", dir="/tmp") as home:
        folder = Path(home) / AOF_DIRNAME
        folder.mkdir()
        settings = ("--enable-debug-command", "yes")
        if serving.is_before_7(server):
            (Path(home) / LEGACY_AOF_FILENAME).write_bytes(files.get(BASE, b""))
            settings = ()
        for name, content in files.items():
            (folder / name).write_bytes(content)
        with serving.serve_directory(server, Path(home), *settings) as instance:
            assert isinstance(instance, LoadedServer), instance
            yield instance, folder


def _client(instance: LoadedServer, database: int) -> Any:
    return redis.Redis(unix_socket_path=instance.socket, db=database)


def _rewrite(instance: LoadedServer, folder: Path) -> bytes:
    if (folder.parent / LEGACY_AOF_FILENAME).exists():
        instance.conn.save()
        return (folder.parent / SNAPSHOT_FILENAME).read_bytes()
    before = set(folder.glob("*.rdb"))
    instance.conn.bgrewriteaof()
    wait_until(lambda: bool(set(folder.glob("*.rdb")) - before), "a new base")
    (path,) = set(folder.glob("*.rdb")) - before
    return path.read_bytes()


def _fill(client: Any, database: int) -> None:
    """Write each type of value, small and large."""
    client.set("bull:mails:id", 70_000 + database)
    client.set("text", "the same again and again " * 40, px=10 * DAY)
    client.set("binary", bytes(range(256)) * 2 + bytes(20))
    for name, count in (("few", 5), ("many", 700)):
        texts = [f"{name}-{number:x}" for number in range(count)]
        client.rpush(f"list:{name}", *texts, -7, 130, 5_000, -70_000, 2**31, 2**62)
        client.sadd(f"set:{name}", *texts)
        client.sadd(f"numbers:{name}", *(number * 1_000 for number in range(count)))
        client.zadd(f"sorted:{name}", {text: index / 2 for index, text in enumerate(texts)})
        client.hset(f"hash:{name}", mapping=dict.fromkeys(texts, "{}"))
    client.sadd("numbers:wide", 1, 2**40, -(2**50))
    client.zadd("sorted:many", {"first": "-inf", "last": "inf"})
    client.rpush("list:long", "a", "xyz" * 5_000, "b" * 200, "c" * 5_000)
    client.xadd("stream", {"event": "added"}, id="1-1")
    client.xadd("stream", {"event": "active", "jobId": "7"}, id="2-1")
    client.xgroup_create("stream", "group", id="0")
    client.xreadgroup("group", "consumer", {"stream": ">"}, count=1)
    commands = {name.upper() for name in client.command()}
    if "HPEXPIRE" in commands:
        for name in ("hash:few", "hash:many"):
            client.execute_command("HPEXPIRE", name, 10 * DAY, "FIELDS", 1, f"{name[5:]}-1")
    if "VADD" in commands:
        client.execute_command("VADD", "vectors", "VALUES", 2, 0.5, 1.5, "element")
    for args in NEWER_COMMANDS:
        if args[0] in commands:
            client.execute_command(*args)
    if database == 0 and "FUNCTION" in commands:
        code = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"
        client.execute_command("FUNCTION", "LOAD", code)


def _keys(client: Any) -> list[bytes]:
    """Return the keys that do not expire during the tests."""
    left = {key: client.pttl(key) for key in sorted(client.keys())}  # -2: it has just expired
    return [key for key in left if left[key] == -1 or left[key] >= DAY]


def _digests(instance: LoadedServer) -> dict[Key, bytes]:
    digests = {}
    for database in DATABASES:
        client = _client(instance, database)
        for key in _keys(client):
            (digests[database, key],) = client.execute_command("DEBUG", "DIGEST-VALUE", key)
    return digests


def _elements(instance: LoadedServer) -> dict[Key, list[bytes]]:
    elements = {}
    for database in DATABASES:
        client = _client(instance, database)
        read = {
            b"string": lambda key: [client.get(key)],  # noqa: B023  called in this turn
            b"list": lambda key: client.lrange(key, 0, -1),  # noqa: B023
            b"set": client.smembers,
            b"zset": lambda key: client.zrange(key, 0, -1),  # noqa: B023
            b"hash": lambda key: [part for pair in client.hgetall(key).items() for part in pair],  # noqa: B023
        }
        for key in _keys(client):
            if reader := read.get(client.type(key)):
                elements[database, key] = sorted(reader(key))
    return elements
