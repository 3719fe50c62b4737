"""Preflight checks that block a migration or produce warnings."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.access.redis import backlog
from sturdis.data.migrate import compatibility, server_state
from sturdis.data.migrate.compatibility import DataTransfer, Inventory
from sturdis.data.migrate.server_state import ServerState
from sturdis.data.migrate.suggestions import get_server_commands
from sturdis.errors import MigrateError
from sturdis.model import modules, replies, servers
from sturdis.model.address import LOOPBACK_HOSTS
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.queues import QueueSnapshot
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.providers import RedisProvider
from sturdis.model.running_command import get_commands_for
from sturdis.model.servers import DEFAULT_DATABASE_COUNT
from sturdis.model.steps import render_steps
from sturdis.text.units import format_list, human_bytes, pluralize

MEMORY_HEADROOM_FACTOR = 1.1
"""Required ratio of target memory to source usage, since encodings vary by version."""

MIN_SOURCE_VERSION = (6, 2, 0)
"""The first Redis version that supports CLIENT PAUSE WRITE."""

ADMIN_COMMANDS = ("command", "config", "function", "role", "slowlog")
"""Commands that monitoring tools send, but producers and workers do not."""

MONITORING_COMMANDS = (*ADMIN_COMMANDS, "auth", "client", "hello", "info", "null", "ping")
"""Commands that identify monitoring clients, such as exporters, probes and redis-cli."""

HANDSHAKE_COMMANDS = ("auth", "client", "hello", "info")
"""Commands that client libraries send when connecting.

A connection that has been idle since its handshake belongs to an application that has not sent
anything yet, such as a FlowProducer.
"""

FSYNC_POLICIES = ("no", "everysec", "always")
"""`appendfsync` values, from least to most durable."""

SENTINEL_NAME_PREFIX = "sentinel-"
"""Connection name prefix used by Sentinel."""

IGNORED_CLIENT_FLAGS = ("M", "S", "O")
"""CLIENT LIST flags of masters, replicas and MONITOR."""


class ApplicationClient(Struct, frozen=True):
    """A connected client that may be a producer or worker."""

    address: str
    name: str


class PreflightFacts(Struct, frozen=True):
    """Facts about both servers and the source's clients, collected before a migration."""

    source: ServerState
    target: ServerState
    queues: tuple[QueueSnapshot, ...] = ()
    clients: tuple[ApplicationClient, ...] = ()
    databases: int = DEFAULT_DATABASE_COUNT
    """Number of databases on the target."""
    asked_to_copy: bool = False
    watched: tuple[str, ...] = ()
    """The servers monitored by Sentinel (`source`, `target` or both)."""
    saving: tuple[Mapping[str, str], Mapping[str, str]] = ({}, {})
    """The `save` and `appendfsync` settings of the source and target, if readable."""
    unknown_users: tuple[str, ...] = ()
    """Users that exist on the source but not on the target."""
    libraries: Mapping[bytes, bytes] | Unavailable = {}
    """The function libraries loaded on the source."""
    inventory: Inventory = Inventory()
    """Results of the source key scan, which only runs before a migration starts."""
    replicas: tuple[int, int] = (0, 0)
    """The target's online and total replica counts, according to Sentinel."""
    provider: RedisProvider | None = None
    """The managed service that runs the target, if any."""

    @property
    def transfer(self) -> DataTransfer:
        """The transfer from source to target, for the compatibility checks."""
        return DataTransfer(
            sender=self.source,
            receiver=self.target,
            copies=self.uses_copy,
            inventory=self.inventory,
            databases=self.databases,
            libraries=self.libraries,
        )

    @property
    def uses_copy(self) -> bool:
        """Whether keys are copied, either on request or because the RDBs are incompatible."""
        return self.asked_to_copy or not server_state.can_load(self.target, self.source)

    @property
    def jobs(self) -> int:
        """The total number of jobs on the source."""
        return sum(sum(snapshot.counts.values()) for snapshot in self.queues)

    @property
    def used_bytes(self) -> int:
        """The source's memory usage in bytes."""
        return replies.get_int_field(self.source.info, "used_memory")


UNKNOWN_ADDRESS = "unknown"
"""Placeholder client address for servers that block CLIENT LIST."""


def parse_clients(listed_clients: str, own_name: str) -> tuple[ApplicationClient, ...]:
    """Parse CLIENT LIST output, and return the possible producers and workers."""
    return tuple(
        ApplicationClient(fields.get("addr", ""), fields.get("name", ""))
        for fields in iter_connections(listed_clients, own_name)
        if not _is_monitoring_client(fields)
    )


def iter_connections(listed_clients: str, own_name: str) -> Iterator[Mapping[str, str]]:
    """Yield the fields of each connection, except for replication, Sentinel and this process."""
    lines = listed_clients.splitlines()
    connections = [dict(word.partition("=")[::2] for word in line.split(" ")) for line in lines]
    data_ports = {
        _get_local_port(connection)
        for connection in connections
        if connection.get("name") == own_name
    }
    for fields in connections:
        # Dragonfly omits the last command. Its operator and metrics use another port or HTTP.
        uses_other_port = (
            "cmd" not in fields and data_ports and _get_local_port(fields) not in data_ports
        )
        if (
            fields.get("name") != own_name
            and not (uses_other_port or "http" in fields)
            and not fields.get("name", "").startswith(SENTINEL_NAME_PREFIX)
            and not set(fields.get("flags", "")).intersection(IGNORED_CLIENT_FLAGS)
        ):
            yield fields


def get_last_command(fields: Mapping[str, str]) -> str:
    """Return a connection's last command in lower case, without its subcommand."""
    return fields.get("cmd", "").partition("|")[0].lower()


def _get_local_port(fields: Mapping[str, str]) -> str:
    return fields.get("laddr", "").rpartition(":")[2]


def _is_monitoring_client(fields: Mapping[str, str]) -> bool:
    command = get_last_command(fields)
    age, idle = (replies.get_int_field(fields, name) for name in ("age", "idle"))
    is_idle_since_handshake = command in HANDSHAKE_COMMANDS and idle > 0 and age - idle <= 1
    is_ours = fields.get("name") == replies.CLIENT_NAME
    return command in MONITORING_COMMANDS and (is_ours or not is_idle_since_handshake)


def has_sentinel_client(listed_clients: str) -> bool:
    """Return whether CLIENT LIST output includes a Sentinel."""
    return f" name={SENTINEL_NAME_PREFIX}" in listed_clients


def validate_migration(survey: PreflightFacts) -> None:
    """Reject a migration that would fail, lose data or reduce durability.

    Raises:
        MigrateError: `migrate.not_suited`, with all reasons.
    """
    if problems := tuple(_find_blockers(survey)):
        raise MigrateError(
            "migrate.not_suited",
            "cannot migrate between these servers, so nothing was changed",
            why="\n".join(why for why, _advice in problems),
            do=compatibility.join_advice(advice for _why, advice in problems),
        )


def _find_blockers(facts: PreflightFacts) -> Iterator[tuple[str, str]]:
    """Yield (problem, fix) for each problem that blocks the migration."""
    source = facts.source
    target = facts.target
    if source.is_cluster_node or target.is_cluster_node:
        yield (
            "a server in cluster mode cannot replicate from another server",
            "use servers that are not in cluster mode",
        )
    is_local = [server.endpoint[0] in LOOPBACK_HOSTS for server in (source, target)]
    if is_local[0] != is_local[1] and not facts.uses_copy:
        yield (
            "one address is a loopback address, so the other server would connect to itself",
            "use addresses at which the two servers can reach each other",
        )
    for name in facts.watched:
        if facts.asked_to_copy if name == "source" else target.is_watched:
            continue  # its role is unchanged, or failover will be suspended
        sentinel_advice = "pass one of its Sentinels to --to, so that failovers can be suspended"
        copy_advice = "add --copy, which does not change the old server's role"
        yield (
            (
                f"Sentinel monitors the {'old' if name == 'source' else 'new'} server, and would "
                "promote a replica when its role changes"
            ),
            copy_advice if name == "source" else sentinel_advice,
        )
    if source.release.version < MIN_SOURCE_VERSION:
        yield (
            f"{source.release} is too old to migrate from",
            "upgrade the old server in place to Redis 6.2 first",
        )
    if target.release.is_too_old:
        yield (
            f"{target.release} is too old to migrate to",
            "use a new server that runs Redis 7.0 or later",
        )
    if facts.replicas[1] and not facts.replicas[0]:
        yield (
            "all replicas of the new server are down",
            (
                "start the replicas. To find out why they are down:\n"
                f"  {get_server_commands('--to').sturdis('doctor')}"
            ),
        )
    if not facts.uses_copy and (shortfall := backlog.check_backlog_memory(source.info)):
        yield (
            f"the old server does not have enough free memory for replication: {shortfall.why}",
            f"add --copy, or on the old server, {shortfall.fix}",
        )
    yield from _check_target(facts)
    yield from compatibility.find_incompatibilities(facts.transfer)


def _check_target(facts: PreflightFacts) -> Iterator[tuple[str, str]]:
    """Yield a problem if the target evicts keys, is less durable, or is too small."""
    source = facts.source.info
    target = facts.target.info
    provider = facts.provider
    policy = target.get("maxmemory_policy", "")
    limit = replies.get_int_field(target, "maxmemory")
    if policy not in {"noeviction", ""}:
        yield (
            (
                "the new server would evict jobs when its memory is full (maxmemory-policy is "
                f"{policy})"
            ),
            render_steps(provider.eviction_steps)
            if provider
            else "set `maxmemory-policy noeviction` in the new server's configuration",
        )
    loses_aof = source.get("aof_enabled") == "1" and target.get("aof_enabled") != "1"
    can_have_aof = provider.persistence == "file" if provider else not servers.is_dragonfly(target)
    if loses_aof and can_have_aof:  # otherwise it is a warning
        yield (
            (
                "the new server has no append-only file, so a crash would lose jobs that the old "
                "server would keep"
            ),
            provider.durability
            if provider
            else "set `appendonly yes` in the new server's configuration",
        )
    yield from _check_persistence(facts)
    capacity = limit or replies.get_int_field(target, "total_system_memory")
    if capacity and facts.used_bytes * MEMORY_HEADROOM_FACTOR > capacity:
        yield (
            (
                f"the old server uses {human_bytes(facts.used_bytes)} of memory, "
                "and the new server has "
                f"only {human_bytes(capacity)}"
            ),
            "give the new server more memory",
        )


def _check_persistence(facts: PreflightFacts) -> Iterator[tuple[str, str]]:
    """Yield a problem if the target's persistence settings are weaker than the source's."""
    source_settings, target_settings = facts.saving
    has_aof = [server.info.get("aof_enabled") == "1" for server in (facts.source, facts.target)]
    if source_settings.get("save") and target_settings.get("save") == "" and not any(has_aof):
        yield (
            (
                "the old server saves snapshots, but the new server has no persistence, so a "
                "restart would lose all jobs"
            ),
            "set `appendonly yes` in the new server's configuration",
        )
    policies = [settings.get("appendfsync", "") for settings in (source_settings, target_settings)]
    if all(has_aof) and {*policies} <= {*FSYNC_POLICIES}:
        source_safety, target_safety = map(FSYNC_POLICIES.index, policies)
        if target_safety < source_safety:
            source_policy = policies[0]
            yield (
                (
                    f"the old server uses appendfsync {source_policy}, "
                    "so a power failure would lose more "
                    "data on the new server"
                ),
                f"set `appendfsync {source_policy}` in the new server's configuration",
            )


def iter_warnings(survey: PreflightFacts) -> Iterator[str]:
    """Yield warnings about side effects during and after the migration."""
    limits = [
        replies.get_int_field(server.info, "maxmemory") for server in (survey.source, survey.target)
    ]
    if 0 < limits[1] < limits[0]:
        source_limit, target_limit = map(human_bytes, limits)
        yield (
            f"the new server has a lower memory limit ({target_limit}) than the old server "
            f"({source_limit})"
        )
    if replica_count := len(survey.source.replicas):
        yield (
            f"the old server has {pluralize(replica_count, 'replica')} that will not be migrated "
            "and will need a new master"
        )
    if survey.unknown_users:
        yield (
            "ACL users are not migrated, and these are missing on the new server: "
            f"{format_list(survey.unknown_users, 5)}. Create them before clients connect to it"
        )
    yield from compatibility.iter_warnings(survey.transfer)
    yield from _iter_target_warnings(survey)
    has_functions = not (
        survey.source.release.is_too_old or servers.is_dragonfly(survey.source.info)
    )
    if survey.uses_copy and has_functions and isinstance(survey.libraries, Unavailable):
        yield (
            f"cannot check whether the old server has functions ({survey.libraries.reason}). If "
            "it does, they will not be copied"
        )
    queues_by_bug: dict[str, list[str]] = {}
    for snapshot in survey.queues:
        for bug in bullmq_versions.find_worker_hang_bugs(snapshot.release, by_sentinels=False):
            text = f"with BullMQ {snapshot.release}, {bug.what} ({bug.reference})"
            queues_by_bug.setdefault(text, []).append(str(snapshot.queue))
    for text, queues in queues_by_bug.items():
        yield f"{text}. Restart the workers for {format_list(queues, 3)} after the migration"
    if not survey.source.info.get("config_file"):
        event = (
            "its pod is replaced. A rollback with --abort would then need an empty server"
            if survey.source.is_pod
            else "it restarts. Do not restart it after the migration"
        )
        yield f"the old server has no configuration file, so it will accept writes again if {event}"
    elif not modules.is_config_rewrite_safe(survey.source.modules):
        yield (
            "the old server loads modules, so its configuration file cannot be updated safely. It "
            "will accept writes again if it restarts"
        )


def _iter_target_warnings(facts: PreflightFacts) -> Iterator[str]:
    source = facts.source
    target = facts.target
    if servers.is_dragonfly(target.info):
        yield (
            "Dragonfly has no append-only file, so a crash loses all jobs added since its last "
            "snapshot"
        )
        if not facts.uses_copy:
            yield (
                "if a Kubernetes operator manages Dragonfly, add --copy, because the operator "
                "would stop the replication"
            )
    provider = facts.provider
    has_aof = source.info.get("aof_enabled") == "1"
    if has_aof and provider and provider.persistence == "replicas":
        yield (
            f"{provider.name} has no append-only file, so jobs survive a node failure only if "
            f"there is a replica. If you have none, {provider.durability}"
        )
    online, total = facts.replicas
    if online < total:
        yield (
            f"{total - online} of the new server's {total} replicas "
            f"{'is' if total - online == 1 else 'are'} down. The migration only waits for replicas "
            "that are up"
        )
    if facts.uses_copy or target.is_watched or servers.is_dragonfly(target.info):
        yield "to roll back, you will have to stop your clients while all keys are copied"
    elif source.release.version[:2] < target.release.version[:2]:
        yield (
            f"once clients use commands that {source.product} does not support, a rollback has to "
            "copy all keys. It is refused if the old server's version cannot store the data"
        )


def clients_connected_error(address: str, found: Sequence[ApplicationClient]) -> MigrateError:
    """Build the error for clients that did not disconnect in time."""
    if found[0].address == UNKNOWN_ADDRESS:
        return MigrateError(
            "migrate.clients",
            f"{pluralize(len(found), 'client is', 'clients are')} still connected to {address}",
            why="INFO reports these connections, but the server does not allow CLIENT LIST to "
            "identify them",
            do="stop your clients, then run the same command again. If only your provider's "
            "connections remain, move the jobs with "
            f"`{DEFAULT_COMMANDS.sturdis('queues export')}` and "
            f"`{DEFAULT_COMMANDS.sturdis('queues restore', '--no-pause')}`",
        )
    addresses = format_list([client.address for client in found], 5)
    return MigrateError(
        "migrate.clients",
        f"{pluralize(len(found), 'client is', 'clients are')} still connected to {address}",
        why=f"the connections come from {addresses}. No client was disconnected, and replication "
        "continues",
        do="find the remaining clients:\n"
        f"  {get_commands_for(address).redis('client', 'list')}\n"
        "Stop them, then run the same command again",
    )
