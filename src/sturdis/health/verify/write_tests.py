"""The `verify` tests that write to a server, and the cleanup of their keys."""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from uuid import uuid4

from msgspec import Struct

from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.errors import SturdisError, TargetError
from sturdis.health.verify import own_keys
from sturdis.health.verify.checks.bullmq import UNDECLARED_KEYS_FEATURE
from sturdis.health.verify.own_keys import VerifyRun
from sturdis.model import providers
from sturdis.model.address import Address
from sturdis.model.facts import (
    FeatureSupport,
    JobRun,
    PingResult,
    RefusedAttempt,
    RoundTrip,
    Unavailable,
)
from sturdis.model.replies import Command, ErrorReply, Reply, as_text
from sturdis.model.slots import SlotMap

TEST_KEY_TTL_SECONDS = 60
"""Test keys expire so that an interrupted run leaves nothing behind."""

BZPOPMIN_TIMEOUT_SECONDS = "1.5"
"""Timeout for the BZPOPMIN test. Uses a fractional value, like BullMQ."""

UNTAGGED_KEY = f"{own_keys.VERIFY_KEY_PREFIX}:untagged"
"""A key without a hash tag, for testing cross-slot access from scripts. It is never written."""

UNKNOWN_SCRIPT_SHA = "f" * 40

WRITE_REJECTION_PREFIXES = (
    "OOM", "READONLY", "MISCONF", "LOADING", "NOREPLICAS", "BUSY", "MOVED", "CLUSTERDOWN",
    "MASTERDOWN",
)  # fmt: skip
"""Error prefixes that indicate temporarily rejected writes rather than a missing feature."""


def list_test_keys(mark: str) -> tuple[str, ...]:
    """Return every key that the write tests may leave under the prefix `mark`."""
    return (f"{mark}:roundtrip", *(f"{mark}:features:{part}" for part in _KEY_SUFFIXES))


def run_round_trip(
    connection: RedisConnection, key: str
) -> RoundTrip | RefusedAttempt | Unavailable:
    """Write a key, read it back, and delete it."""
    written = str(uuid4())
    replies = connection.call_all(
        [("SET", key, written, "EX", TEST_KEY_TTL_SECONDS), ("GET", key), ("DEL", key)]
    )
    for reply in replies:
        if isinstance(reply, ErrorReply):
            return (Unavailable if reply.is_command_unavailable else RefusedAttempt)(reply.text)
    _set, read, deleted = replies
    return RoundTrip(
        key,
        written,
        None if read is None else as_text(read),
        deleted if isinstance(deleted, int) else 0,
    )


class _FeatureTest(Struct, frozen=True):
    """The commands that test a feature, and a predicate for the last reply."""

    feature: str
    commands: Sequence[Command]
    works: Callable[[Reply], bool]


def probe_features(
    connection: RedisConnection, other: RedisConnection, mark: str
) -> FeatureSupport | Unavailable:
    """Test each server feature that BullMQ needs, then delete the test keys.

    All keys share the hash tag in the `mark` prefix, like a hash-tagged queue. CLIENT and HELLO are
    not tested because BullMQ works without CLIENT and ioredis works without HELLO.

    `other` is a second connection, for blocking commands.
    """
    tests = (*_build_script_tests(mark), *_build_collection_tests(mark))
    replies = iter(connection.call_all([command for test in tests for command in test.commands]))
    results = [(test, [next(replies) for _command in test.commands]) for test in tests]
    wake_up, is_late = _probe_blocking_pop(connection, other, f"{mark}:marker")
    _delete_keys(connection, [f"{mark}:{part}" for part in _KEY_SUFFIXES])
    for reply in (*(reply for _test, test_replies in results for reply in test_replies), wake_up):
        if isinstance(reply, ErrorReply) and _is_inconclusive(reply):
            return Unavailable(f"not tested: {reply.text}")
    if wake_up is None and is_late:
        return Unavailable("not tested: the server was too slow to test a blocking read")
    missing = {
        test.feature: as_text(test_replies[-1])
        for test, test_replies in results
        if not test.works(test_replies[-1])
    }
    if not isinstance(wake_up, tuple):
        missing[_BZPOPMIN_FEATURE] = (
            "the blocked client was not woken up" if wake_up is None else as_text(wake_up)
        )
    return FeatureSupport(
        missing,
        len(tests) + 1,
        needs_tags=UNDECLARED_KEYS_FEATURE not in missing and _needs_tags(connection, mark),
    )


def _needs_tags(connection: RedisConnection, key_prefix: str) -> bool:
    """Return whether scripts are limited to keys that share the declared keys' hash tag."""
    script = "return redis.call('EXISTS', ARGV[1])"
    reply = connection.call("EVAL", script, 1, key_prefix, UNTAGGED_KEY)
    return isinstance(reply, ErrorReply) and not _is_inconclusive(reply)


def _delete_keys(connection: RedisConnection, keys: Sequence[str]) -> None:
    if isinstance(connection.call("UNLINK", *keys), ErrorReply):  # denied or unsupported
        connection.call("DEL", *keys)


_KEY_SUFFIXES = ("string", "list", "moved", "stream", "marker")
"""The suffixes of the keys that the feature tests write."""

_BZPOPMIN_FEATURE = "BZPOPMIN with a fractional timeout, woken by a script"


def _is_inconclusive(reply: ErrorReply) -> bool:
    """Return whether an error is caused by permissions or by the server's state."""
    return (
        reply.is_forbidden
        or reply.text.startswith(WRITE_REJECTION_PREFIXES)
        or providers.STORAGE_QUOTA_MESSAGE in reply.text
    )


def _build_script_tests(key_prefix: str) -> tuple[_FeatureTest, ...]:
    pack = "return cjson.encode(cmsgpack.unpack(cmsgpack.pack({1, 2})))"
    undeclared = "redis.call('SET', ARGV[1], 'x', 'PX', ARGV[2]) return redis.call('GET', ARGV[1])"
    key = f"{key_prefix}:string"
    milliseconds = 1000 * TEST_KEY_TTL_SECONDS
    return (
        _FeatureTest(
            "EVALSHA, NOSCRIPT",
            [("EVALSHA", UNKNOWN_SCRIPT_SHA, 1, key)],
            lambda reply: isinstance(reply, ErrorReply) and reply.text.startswith("NOSCRIPT"),
        ),
        _FeatureTest(
            "SCRIPT EXISTS", [("SCRIPT", "EXISTS", UNKNOWN_SCRIPT_SHA)], lambda reply: reply == (0,)
        ),
        _FeatureTest(
            "cmsgpack and cjson", [("EVAL", pack, 1, key)], lambda reply: reply == b"[1,2]"
        ),
        _FeatureTest(
            UNDECLARED_KEYS_FEATURE,
            [("EVAL", undeclared, 1, f"{key_prefix}:marker", key, milliseconds)],
            lambda reply: reply == b"x",
        ),
        _FeatureTest(
            "expiry in milliseconds",
            [("PTTL", key)],
            lambda reply: isinstance(reply, int) and 0 < reply <= milliseconds,
        ),
        _FeatureTest(
            "MULTI", [("MULTI",), ("GET", key), ("EXEC",)], lambda reply: reply == (b"x",)
        ),
    )


def _build_collection_tests(key_prefix: str) -> tuple[_FeatureTest, ...]:
    key, moved, stream = (f"{key_prefix}:{part}" for part in ("list", "moved", "stream"))
    expire = ("EXPIRE", key, TEST_KEY_TTL_SECONDS)
    return (
        _FeatureTest(
            "LPOS", [("RPUSH", key, "a", "b"), expire, ("LPOS", key, "b")], lambda reply: reply == 1
        ),
        _FeatureTest("LSET", [("LSET", key, 1, "c")], lambda reply: reply == b"OK"),
        _FeatureTest("RPOPLPUSH", [("RPOPLPUSH", key, moved)], lambda reply: reply == b"c"),
        _FeatureTest(
            "XADD MAXLEN ~",
            [
                ("EXPIRE", moved, TEST_KEY_TTL_SECONDS),
                ("XADD", stream, "MAXLEN", "~", 10, "*", "a", "b"),
            ],
            lambda reply: isinstance(reply, bytes),
        ),
        _FeatureTest(
            "XREAD BLOCK",
            [
                ("EXPIRE", stream, TEST_KEY_TTL_SECONDS),
                ("XREAD", "BLOCK", 100, "STREAMS", stream, 0),
            ],
            lambda reply: isinstance(reply, tuple),
        ),
        _FeatureTest("XTRIM", [("XTRIM", stream, "MAXLEN", 0)], lambda reply: reply == 1),
    )


def _probe_blocking_pop(
    connection: RedisConnection, other: RedisConnection, key: str
) -> tuple[Reply, bool]:
    """Block until a script writes a key. Return the reply, and whether the write came too late."""
    deadline = time.monotonic() + float(BZPOPMIN_TIMEOUT_SECONDS)
    # Once PING is answered, the server has read the whole packet and the client is blocked.
    other.send(("PING",), ("BZPOPMIN", key, BZPOPMIN_TIMEOUT_SECONDS))
    other.receive()
    write = "redis.call('ZADD', KEYS[1], 0, '0') return redis.call('EXPIRE', KEYS[1], ARGV[1])"
    written = connection.call("EVAL", write, 1, key, TEST_KEY_TTL_SECONDS)
    is_late = time.monotonic() >= deadline
    read = other.receive()
    return (written if isinstance(written, ErrorReply) else read), is_late


CLEANUP_BATCH_SIZE = 100
"""The HSCAN COUNT when cleaning up interrupted runs. Later runs handle the rest."""


@contextmanager
def register_run(connection: RedisConnection, slots: SlotMap | None = None) -> Iterator[str]:
    """Register a run and yield the key prefix to use for writes within the block.

    Keys left by interrupted runs are deleted on entry, and this run's keys on exit. `connection`
    must stay open so that other runs can see that this run is alive. If registration is rejected,
    the run continues and its checks report the error. In a Redis Cluster, `slots` is used to keep
    all keys on the connected node.
    """
    uuid = own_keys.new_uuid(slots)
    registry_key = own_keys.get_registry_key(slots)
    run = _new_run(connection, uuid)
    if run is None:
        yield own_keys.build_key_prefix(uuid)
        return
    _clean_up_stale_runs(connection, run, registry_key)
    connection.call("HSET", registry_key, run.uuid, run.entry)
    try:
        yield run.key_prefix
    finally:
        with suppress(SturdisError):
            _clean_up_run(connection, run, registry_key)


def _new_run(connection: RedisConnection, uuid: str) -> VerifyRun | None:
    client = connection.call("CLIENT", "ID")
    time = connection.call("TIME")
    if isinstance(client, int) and isinstance(time, Sequence) and isinstance(time[0], bytes):
        return VerifyRun(uuid, client, int(time[0]))
    return None


def _clean_up_stale_runs(
    connection: RedisConnection, this_run: VerifyRun, registry_key: str
) -> None:
    reply = connection.call("HSCAN", registry_key, 0, "COUNT", CLEANUP_BATCH_SIZE)
    if not isinstance(reply, tuple) or not reply[1]:
        return
    items = [word.decode(errors="replace") for word in reply[1] if isinstance(word, bytes)]
    runs = own_keys.parse_runs(zip(items[::2], items[1::2], strict=True))
    connected = _get_connected_ids(connection, runs)
    for run in own_keys.find_finished_runs(runs, now=this_run.began, connected=connected):
        _clean_up_run(connection, run, registry_key)


def _get_connected_ids(
    connection: RedisConnection, runs: Sequence[VerifyRun]
) -> frozenset[int] | None:
    """Return the client IDs of runs that are still connected, or None if CLIENT LIST fails."""
    client_list = connection.call("CLIENT", "LIST", "ID", *(run.client for run in runs))
    if not isinstance(client_list, bytes):
        return None
    return frozenset(int(number) for number in re.findall(rb"(?m)^id=(\d+) ", client_list))


def _clean_up_run(connection: RedisConnection, run: VerifyRun, registry_key: str) -> None:
    """Delete a run's keys by name, then remove the run from the registry."""
    for command in ("UNLINK", "DEL"):  # an ACL may allow only DEL
        if not isinstance(connection.call(command, *_list_run_keys(run)), ErrorReply):
            connection.call("HDEL", registry_key, run.uuid)
            return


def _list_run_keys(run: VerifyRun) -> tuple[str, ...]:
    # BullMQ is slow to import and only needed for the write tests.
    from sturdis.access.bullmq import bullmq_job

    return (*list_test_keys(run.key_prefix), *bullmq_job.list_probe_keys(run.key_prefix))


def run_feature_tests(
    address: Address, connection: RedisConnection, key_prefix: str
) -> FeatureSupport | Unavailable:
    try:
        with RedisConnection(address, life_seconds=MAX_CONNECTION_SECONDS) as other:
            return probe_features(connection, other, f"{key_prefix}:features")
    except TargetError as error:
        return Unavailable(error.why)


def run_test_job(
    address: Address, ping: PingResult | Unavailable, key_prefix: str
) -> JobRun | RefusedAttempt | Unavailable:
    if isinstance(ping, PingResult) and ping.text != "PONG":
        return Unavailable(f"not tested, because the server answered PING with {ping.text}")
    from sturdis.access.bullmq import bullmq_job

    return bullmq_job.run_probe_job(address, key_prefix)
