"""Reads a server's data in a form that can be compared across versions."""

from sturdis.access.redis.client import RedisConnection
from sturdis.data.shared.key_copy import reply_to_dict
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, Server

DATABASES = range(3)
READS = {b"string": ("GET",), b"list": ("LRANGE", 0, -1), b"zset": ("ZRANGE", 0, -1, "WITHSCORES")}


def dump_keys(server: Server) -> dict[tuple[int, bytes], tuple[object, object]]:
    """Return the value and the expiry of each key, by database and name."""
    keys = {}
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        for db in DATABASES:
            conn.call("SELECT", db)
            for key in conn.call("KEYS", "*"):
                keys[db, key] = read_value(conn, key), conn.call("PEXPIRETIME", key)
    return keys


def read_value(conn: RedisConnection, key: bytes) -> object:
    """Return a value, with the expiries of its fields or the state of its consumer groups."""
    match conn.call("TYPE", key):
        case b"set":
            return sorted(conn.call("SMEMBERS", key))
        case b"hash":
            return {
                name: (value, conn.call("HPEXPIRETIME", key, "FIELDS", 1, name))
                for name, value in reply_to_dict(conn.call("HGETALL", key)).items()
            }
        case b"stream":
            return _read_stream(conn, key)
        case kind if kind in READS:
            command, *options = READS[kind]
            return conn.call(command, key, *options)
        case other:
            return other


def _read_stream(conn: RedisConnection, key: bytes) -> tuple[object, object]:
    """Return the entries and groups, without pending entries whose message was deleted."""
    entries = conn.call("XRANGE", key, "-", "+")
    groups = []
    ids = {entry_id for entry_id, _fields in entries}
    for group in map(reply_to_dict, conn.call("XINFO", "GROUPS", key)):
        pending = conn.call("XPENDING", key, group["name"], "-", "+", 1000)
        owners = [(entry, owner, count) for entry, owner, _idle, count in pending if entry in ids]
        groups.append((group["name"], group["last-delivered-id"], owners))
    return entries, groups
