"""A `verify` target for a Redis server that is reached directly by address."""

import functools
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from uuid import uuid4

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.known_queues import KnownQueues, NodeQueueCache
from sturdis.access.local import machine
from sturdis.access.redis import budget, dragonfly, sentinels
from sturdis.access.redis import client as redis_client
from sturdis.access.redis.client import (
    MAX_CONNECTION_SECONDS,
    REPLY_TIMEOUT_SECONDS,
    RedisConnection,
    parse_info_reply,
)
from sturdis.errors import AccessError, SturdisError, TargetError
from sturdis.health.verify import key_sample, own_keys, server_state
from sturdis.health.verify.checks.bullmq import UNDECLARED_KEYS_FEATURE
from sturdis.health.verify.checks.server_errors import SKIPPED_DURING_PAUSE
from sturdis.health.verify.key_sample import SEARCH_SECONDS, read_keys
from sturdis.health.verify.memory_limit import add_hidden_limit
from sturdis.health.verify.neighbours import find_neighbours
from sturdis.health.verify.own_keys import VerifyRun
from sturdis.health.verify.read_config import build_config_commands, read_config
from sturdis.health.verify.restart import RestartPlan, restart_server, shut_down
from sturdis.health.verify.setting_changes import infer_changes
from sturdis.model import providers, servers
from sturdis.model.address import LOOPBACK_HOSTS, Address, Sentinels
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    FeatureSupport,
    HostFacts,
    JobRun,
    NotVisible,
    PingResult,
    RefusedAttempt,
    RestartTestResult,
    RoundTrip,
    ScrapeFailure,
    ScrapeResult,
    ServerFacts,
    SettingChanges,
    Unavailable,
)
from sturdis.model.liveness import MIN_START_TIMEOUT_SECONDS
from sturdis.model.replies import Command, ErrorReply, Reply, as_text
from sturdis.model.slots import SlotMap
from sturdis.model.slots import parse as parse_slots
from sturdis.model.spec import Spec

EXAMPLES = key_sample.MAX_EXAMPLES
NEVER = key_sample.PTTL_NO_EXPIRY
SAMPLE = MEASURED = key_sample.SAMPLE_SIZE
"""Aliases of names in `key_sample`, kept for compatibility."""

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


_WriteTests = tuple[
    RoundTrip | RefusedAttempt | Unavailable,
    FeatureSupport | Unavailable,
    JobRun | RefusedAttempt | Unavailable,
]


class RedisTarget:
    """A Redis server at a given address. In a Redis Cluster, this is a single node.

    Args:
        address: The server's address.
        commands: Builds the suggested commands for this server.
        metrics_url: The metrics endpoint, if known.
        guarded: Whether the startup AOF check runs before each start.
        read_only: Whether to skip the write tests.
        has_spec: Whether the server has a config file.
        start_seconds: How long to wait for the server after a restart.
        watched_by: The sentinels that monitor the server, if known.
        search_seconds: Time limit for the queue search.
        known: Results cached by `watch`, or None to read everything again.
        spec: The config file, which may state a memory limit that the server hides.
    """

    def __init__(
        self,
        address: Address,
        commands: Commands = DEFAULT_COMMANDS,
        *,
        metrics_url: str | None = None,
        guarded: bool = False,
        read_only: bool = False,
        has_spec: bool = True,
        start_seconds: float = MIN_START_TIMEOUT_SECONDS,
        watched_by: Sentinels | None = None,
        search_seconds: float = SEARCH_SECONDS,
        known: KnownQueues | None = None,
        spec: Spec | None = None,
    ) -> None:
        self._spec = spec
        self._search_seconds = search_seconds
        self._queue_cache = known
        self._address = address
        self._sentinels = watched_by
        self._commands = commands
        self._metrics_url = metrics_url
        self._guarded = guarded
        self._read_only = read_only
        self._has_spec = has_spec
        self._start_seconds = start_seconds

    def observe(self) -> ServerFacts:
        """Collect the facts about the server.

        Raises:
            TargetError: No Redis server is reachable at the address.
            AccessError: Authentication failed.
        """
        with _connect(self._address) as connection:
            address = connection.address
            cache = self._queue_cache.get_node_cache(connection) if self._queue_cache else None
            pong, command_stats, *settings, info_reply = connection.call_all(
                [("PING",), ("INFO", "commandstats"), *build_config_commands(cache), ("INFO",)]
            )
            ping = _parse_ping(pong, connection.round_trip_seconds)
            changes = infer_changes(parse_info_reply(command_stats))
            config = read_config(connection, cache, settings)
            info = dragonfly.add_persistence_info(connection, parse_info_reply(info_reply))
            if sentinels.is_sentinel(info):
                raise redis_client.unexpected_sentinel_error(self._address, self._commands)
            # Do this right after INFO, because the process is identified by its uptime.
            host = _inspect_machine(connection, info, config, changes=changes, cache=cache)
            fields = {} if isinstance(info, Unavailable) else info
            budget.record_info(connection, dict(fields))
            # Sample before this run writes any test keys.
            keys = read_keys(connection, self._search_seconds, self._queue_cache)
            slots = _read_slot_map(connection, fields)
            slot_map = None if isinstance(slots, Unavailable) else slots
            probe_key = own_keys.make_local_key(server_state.PAUSE_PROBE_KEY, slot_map)
            paused = server_state.are_writes_paused(connection, probe_key)
            round_trip, features, job = self._test_writes(connection, ping, slot_map, paused=paused)
            is_open = pong == b"PONG" and not (address.username or address.password)
            facts = ServerFacts(
                address=str(self._address),
                commands=self._commands,
                ping=ping,
                config=config,
                info=_add_maxclients(connection, info, config),
                guarded=self._guarded,
                machine=host,
                password_required=not is_open and is_password_required(address),
                round_trip=round_trip,
                scrape=self._scrape(),
                features=features,
                job=job,
                sample=keys.sample,
                queues=keys.queues,
                coverage=keys.coverage,
                changes=changes,
                has_spec=self._has_spec,
                slots=slots,
                sentinels=sentinels.query_all_sentinels(self._sentinels, address),
                writes_paused=paused,
                is_watched=server_state.has_sentinels(connection)
                if _uses_replication(fields)
                else None,
                needs_tags=servers.is_dragonfly(fields)
                and dragonfly.requires_hash_tags(connection),
                provider=providers.detect_provider(address, fields),
            )
        return add_hidden_limit(facts, self._spec, os.environ)

    def plan_restart(self) -> RestartPlan | NotVisible:
        """Return the restart plan, or the reason the server cannot be restarted."""
        if not self._guarded:
            return NotVisible("Sturdis does not run this server, so it could not start it again")
        how = "stop the server with SHUTDOWN. Sturdis then starts it again"
        confirm_command = self._commands.sturdis("verify", "--restart", "--yes")
        return RestartPlan(str(self._address), how, self._start_seconds, confirm_command)

    def restart(self) -> RestartTestResult | RefusedAttempt | Unavailable:
        """Restart the server and check whether a marker key survived.

        Raises:
            TargetError: The server is unreachable before the restart.
            AccessError: Authentication failed.
        """
        stop_server = functools.partial(shut_down, self._address)
        return restart_server(self._address, stop_server, self._start_seconds)

    def _test_writes(
        self,
        connection: RedisConnection,
        ping: PingResult | Unavailable,
        slot_map: SlotMap | None,
        *,
        paused: bool,
    ) -> _WriteTests:
        if self._read_only:
            return SKIPPED_WRITE_CHECK, SKIPPED_WRITE_CHECK, SKIPPED_WRITE_CHECK
        if paused:
            return SKIPPED_DURING_PAUSE, SKIPPED_DURING_PAUSE, SKIPPED_DURING_PAUSE
        address = connection.address
        with register_run(connection, slot_map) as key_prefix:
            return (
                run_round_trip(connection, f"{key_prefix}:roundtrip"),
                _run_feature_tests(address, connection, key_prefix),
                _run_test_job(address, ping, key_prefix),
            )

    def _scrape(self) -> ScrapeResult | ScrapeFailure | NotVisible:
        if self._metrics_url is None:
            return NotVisible("no metrics endpoint was specified for this server")
        from sturdis.access.metrics import http

        return http.fetch(self._metrics_url)


def _connect(address: Address) -> RedisConnection:
    """Connect with credentials that the server accepts, which callers have usually resolved."""
    if not address.lone_user:
        try:
            return RedisConnection(address, life_seconds=MAX_CONNECTION_SECONDS)
        except AccessError:
            if not (address.username_offered or address.password_offered):
                raise
    address = redis_client.resolve_credentials(address)
    return RedisConnection(address, life_seconds=MAX_CONNECTION_SECONDS)


def _run_feature_tests(
    address: Address, connection: RedisConnection, key_prefix: str
) -> FeatureSupport | Unavailable:
    try:
        with RedisConnection(address, life_seconds=MAX_CONNECTION_SECONDS) as other:
            return probe_features(connection, other, f"{key_prefix}:features")
    except TargetError as error:
        return Unavailable(error.why)


def _run_test_job(
    address: Address, ping: PingResult | Unavailable, key_prefix: str
) -> JobRun | RefusedAttempt | Unavailable:
    if isinstance(ping, PingResult) and ping.text != "PONG":
        return Unavailable(f"not tested, because the server answered PING with {ping.text}")
    from sturdis.access.bullmq import bullmq_job

    return bullmq_job.run_probe_job(address, key_prefix)


def is_password_required(address: Address) -> bool | Unavailable:
    """Return whether the server refuses clients without a password."""
    try:
        with RedisConnection(
            address.without_login(), life_seconds=REPLY_TIMEOUT_SECONDS
        ) as connection:
            reply = connection.call("PING")
            return Unavailable(as_text(reply)) if _is_command_denied(reply) else False
    except AccessError:
        return True
    except TargetError as error:
        return Unavailable(error.why)


def _parse_ping(reply: Reply, seconds: float) -> PingResult | Unavailable:
    return (
        Unavailable(as_text(reply))
        if _is_command_denied(reply)
        else PingResult(as_text(reply), 1000 * seconds)
    )


def _add_maxclients(
    connection: RedisConnection,
    info: Mapping[str, str] | Unavailable,
    config: Mapping[str, str] | NotVisible | Unavailable,
) -> Mapping[str, str] | Unavailable:
    """Return INFO with `maxclients` added from CONFIG GET if it is missing, as on Redis 6.0."""
    if isinstance(info, Unavailable) or "maxclients" in info or servers.is_dragonfly(info):
        return info
    if not isinstance(config, Mapping):  # CONFIG GET would be refused again
        return info
    match connection.call("CONFIG", "GET", "maxclients"):
        case (_name, bytes() as limit):
            return {**info, "maxclients": as_text(limit)}
    return info


def _uses_replication(info: Mapping[str, str]) -> bool:
    """Return whether the server is a replica or requires replicas to accept writes."""
    return "master_host" in info or "min_slaves_good_slaves" in info


def _read_slot_map(
    connection: RedisConnection, info: Mapping[str, str]
) -> SlotMap | Unavailable | None:
    """Return the Redis Cluster slot map, or None if the server is not a cluster node."""
    if info.get("cluster_enabled") != "1" or dragonfly.emulates_cluster(connection):
        return None
    reply = connection.call("CLUSTER", "NODES")
    if isinstance(reply, ErrorReply):
        return Unavailable(f"CLUSTER NODES is refused: {reply.text}")
    return parse_slots(as_text(reply))


def _inspect_machine(
    connection: RedisConnection,
    info: Mapping[str, str] | Unavailable,
    config: Mapping[str, str] | NotVisible | Unavailable,
    changes: SettingChanges,
    cache: NodeQueueCache | None,
) -> HostFacts | NotVisible | Unavailable:
    address = connection.address
    if not (address.path or address.host in LOOPBACK_HOSTS):
        return machine.HOST_NOT_VISIBLE
    if isinstance(info, Unavailable):
        return info
    if not isinstance(config, Mapping) or "dir" not in config:
        return machine.inspect_server_host(info, {})
    host = machine.inspect_server_host(info, config)
    if isinstance(host, NotVisible):
        return host
    config_file = info.get("config_file", "") if changes.made else ""
    server = int(info["process_id"]), config_file
    by_server = cache.neighbours if cache else {}
    if server not in by_server:
        by_server[server] = find_neighbours(server[0], config, config_file)
    return replace(host, neighbours=by_server[server])


def _is_command_denied(reply: Reply) -> bool:
    return isinstance(reply, ErrorReply) and reply.is_command_unavailable
