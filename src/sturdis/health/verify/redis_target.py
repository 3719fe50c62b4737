"""A `verify` target for a Redis server that is reached directly by address."""

import functools
import os
from collections.abc import Mapping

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
from sturdis.errors import AccessError, TargetError
from sturdis.health.verify import own_keys, server_state, write_tests
from sturdis.health.verify.checks.check import SKIPPED_DURING_PAUSE
from sturdis.health.verify.key_sample import SEARCH_SECONDS, read_keys
from sturdis.health.verify.memory_limit import add_hidden_limit
from sturdis.health.verify.neighbours import find_neighbours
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
from sturdis.model.replies import ErrorReply, Reply, as_text
from sturdis.model.slots import SlotMap
from sturdis.model.slots import parse as parse_slots
from sturdis.model.spec import Spec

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
        method = "stop the server with SHUTDOWN. Sturdis then starts it again"
        confirm_command = self._commands.sturdis("verify", "--restart", "--yes")
        return RestartPlan(str(self._address), method, self._start_seconds, confirm_command)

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
        with write_tests.register_run(connection, slot_map) as key_prefix:
            return (
                write_tests.run_round_trip(connection, f"{key_prefix}:roundtrip"),
                write_tests.run_feature_tests(address, connection, key_prefix),
                write_tests.run_test_job(address, ping, key_prefix),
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
