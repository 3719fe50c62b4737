"""Inspects and reconfigures the source or target server of a migration."""

import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from sturdis.access.local import signals
from sturdis.access.redis import fallbacks
from sturdis.access.redis.client import RedisConnection, info
from sturdis.access.redis.dragonfly import emulates_cluster
from sturdis.data.migrate import inventory, preflight, server_state, trial_job
from sturdis.data.migrate.compatibility import Inventory
from sturdis.data.migrate.plan import MigrationMarker
from sturdis.data.migrate.restarts import RewriteOutcome
from sturdis.data.migrate.server_state import UNREACHABLE_MASTER, ServerState
from sturdis.data.shared import functions
from sturdis.errors import MigrateError, TargetError
from sturdis.model import formats, modules, servers
from sturdis.model.address import LOOPBACK_HOSTS, Address
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply, Reply, as_text, decode_strings, get_int_field

if TYPE_CHECKING:
    from sturdis.data.migrate.sentinels import SentinelGroup

MARKER_KEY = "sturdis:migrate"
"""Key of the migration marker, in database 0."""

CLIENT_NAME = "sturdis-migrate"
"""Connection name, used to detect concurrent migrations."""

LINGER_SECONDS = 5.0
"""How long a finished run's connection can linger behind a port forward."""

POLL_SECONDS = 0.2

REJOIN_TIMEOUT_SECONDS = 60.0
"""Maximum time to wait for replicas to reconnect after a promotion."""

REJOIN_POLL_SECONDS = 0.01

MAX_BACKLOG_BYTES = 64 << 20
"""Maximum replication backlog that the target keeps for a rollback (about 40,000 jobs)."""

MIGRATION_SETTINGS = {"repl-backlog-size": str(MAX_BACKLOG_BYTES), "repl-backlog-ttl": "0"}
"""Settings applied to the target for the duration of a migration."""

SWAPDB_SETTINGS = {"repl-diskless-load": "swapdb"}
"""Settings that make a replica keep its data until a full sync has loaded completely."""

SERVE_STALE_SETTING = "replica-serve-stale-data"
"""Lets a replica serve reads without a master, which the read-only former master needs."""

RDB_VERSION_CHECK_SETTING = "rdb-version-check"
"""Valkey 9 setting that allows loading RDB files from Redis 7.4 and 8.0."""


class PodRoute(Struct, frozen=True):
    """Connection details for a server in Kubernetes."""

    socket: str
    """Path of the local Unix socket that is forwarded to the server's pod."""
    endpoint: tuple[str, int]
    """In-cluster host and port that the other server connects to."""
    name: str
    """The host name to verify in the server's certificate, if it uses TLS."""


class MigrationServer(AbstractContextManager["MigrationServer"]):
    """A connection to the source or target server of a migration.

    Args:
        address: The server's address. Without `route`, the other server also connects to it.
        port: The temporary port if the relay has taken over the usual one, otherwise 0.
        route: Connection details in Kubernetes, or None outside Kubernetes.

    Raises:
        TargetError: The server is unreachable or is not Redis. Any method may raise this.
        AccessError: Authentication failed.
    """

    def __init__(self, address: Address, port: int = 0, route: PodRoute | None = None) -> None:
        self.usual = address.with_db(0)
        self.port = port or address.port
        self._route = route
        self._linger_seconds = 0.0 if route is None else LINGER_SECONDS
        self.conn = RedisConnection(self.address)
        self._original_auth_settings: Mapping[str, str] = {}
        self._modules: Mapping[str, int] | None = None
        self._inventory: Inventory | None = None
        self._pause_milliseconds = 0
        self.sentinels: SentinelGroup | None = None
        """The Sentinels monitoring this server. Only set for the new server."""

    def __exit__(self, *_error: object) -> None:
        self.conn.close()

    def __str__(self) -> str:
        return self.usual.stored_name

    @property
    def address(self) -> Address:
        """The address that Sturdis currently uses to connect to this server."""
        if self._route is not None:
            return replace(self.usual, host=self._route.name, path=self._route.socket)
        return replace(self.usual, port=self.port)

    def inspect(self) -> ServerState:
        """Return a snapshot of the server's INFO, marker and modules.

        Raises:
            FormatError: `format.newer` if a newer version of Sturdis started the migration.
        """
        fields = info(self.conn)
        if isinstance(fields, Unavailable):
            raise self._not_allowed_error("INFO", fields.reason)
        marker = self.conn.call("GET", MARKER_KEY)
        if isinstance(marker, bytes):
            formats.require_readable(f"the migration marker {MARKER_KEY} on {self}", marker)
        usual_endpoint = self._get_endpoint(fields)
        endpoint = (
            usual_endpoint if self.port == self.usual.port else (usual_endpoint[0], self.port)
        )
        if self._modules is None and fields.get("loading") != "1":
            self._modules = inventory.read_module_versions(self.conn)
        observation = ServerState(
            endpoint,
            usual_endpoint,
            fields,
            _parse_marker(marker),
            is_pod=self._route is not None,
            modules=self._modules or {},
            has_search_data=self._has_search_data(),
            has_expiry_encoding=bool(self._inventory and self._inventory.has_expiry_encoding),
            is_watched=self.sentinels is not None,
            emulates_cluster=fields.get("cluster_enabled") == "1" and emulates_cluster(self.conn),
        )
        if observation.note is None and 0 < observation.key_counts.get(0, 0) <= len(
            trial_job.TEST_JOB_KEYS
        ):
            observation = msgspec.structs.replace(
                observation, trial_keys=trial_job.count_leftover_keys(self.conn)
            )
        if not observation.is_empty:
            return observation
        libraries = functions.read_libraries(self.conn)  # a full sync would delete them
        return msgspec.structs.replace(
            observation, has_functions=not isinstance(libraries, Unavailable) and bool(libraries)
        )

    def take_inventory(self, on_progress: Callable[[str], None] = lambda _text: None) -> Inventory:
        """Scan the keys for incompatible data. The result is cached, and `inspect` uses it."""
        if self._inventory is None:
            self._inventory = inventory.scan_key_types(self.conn, self.inspect(), on_progress)
        return self._inventory

    def _has_search_data(self) -> bool:
        return "search" in (self._modules or {}) and self.conn.call("FT._LIST") != ()

    def execute(self, *words: str | int) -> Reply:
        """Send a command, and return its reply.

        Raises:
            TargetError: `target.not_allowed` if the server rejects the command.
        """
        reply = self.conn.call(*words)
        if isinstance(reply, ErrorReply):
            raise self._not_allowed_error(" ".join(map(str, words[:2])), reply.text)
        return reply

    def list_clients(self) -> str:
        """Return CLIENT LIST output, or one placeholder line per client in INFO if denied."""
        reply = self.conn.call("CLIENT", "LIST")
        if not isinstance(reply, ErrorReply):
            return as_text(reply)
        if (
            not reply.is_command_unavailable
            or (other_count := fallbacks.count_other_connections(self.conn)) is None
        ):
            raise self._not_allowed_error("CLIENT LIST", reply.text)
        return f"addr={preflight.UNKNOWN_ADDRESS} cmd=unknown\n" * other_count

    def list_users(self) -> frozenset[str]:
        """Return the names of all ACL users, or an empty set if access is denied."""
        return frozenset(decode_strings(self.conn.call("ACL", "USERS")))

    def reject_concurrent_run(self) -> None:
        """Raise an error if another migration is connected to this server.

        If two migrations start simultaneously, at least one detects the other.

        Raises:
            MigrateError: `migrate.running`.
        """
        if fallbacks.is_command_unavailable(self.conn.call("CLIENT", "SETNAME", CLIENT_NAME)):
            return  # a concurrent run is then treated like any other client
        deadline = time.monotonic() + self._linger_seconds
        pause = threading.Event()
        while len(runs := self._list_migration_clients()) > 1:
            if time.monotonic() >= deadline:
                addr_field = next(word for word in runs[0].split() if word.startswith("addr="))
                raise MigrateError(
                    "migrate.running",
                    f"another migration to or from {self} is running",
                    why=f"it is connected from {addr_field.removeprefix('addr=')}",
                    do="wait for it to finish or stop it with Ctrl-C, then run the same command "
                    "again",
                )
            pause.wait(POLL_SECONDS)

    def _list_migration_clients(self) -> list[str]:
        """Return the CLIENT LIST lines of all `sturdis migrate` processes, including this one."""
        return [
            line for line in self.list_clients().splitlines() if f" name={CLIENT_NAME} " in line
        ]

    def require_permissions(self, *, replicates: bool) -> None:
        """Check permissions by running the migration's commands as no-ops, on a master.

        Raises:
            TargetError: `target.not_allowed`.
            MigrateError: `migrate.not_suited`.
        """
        self.execute(
            "EVAL" if self.inspect().release.is_too_old else "EVAL_RO", "return 1", 1, MARKER_KEY
        )
        if self.get_settings(SERVE_STALE_SETTING).get(SERVE_STALE_SETTING) == "no":
            raise MigrateError(
                "migrate.not_suited",
                f"{self} would reject reads once it is made read-only",
                why=f"{SERVE_STALE_SETTING} is set to no",
                do=f"run `CONFIG SET {SERVE_STALE_SETTING} yes` on that server, "
                "and keep the setting until "
                "you confirm the migration",
            )
        if not replicates:
            return
        if self.sentinels is not None:
            self.sentinels.require_configurable()
        self.execute("REPLICAOF", "NO", "ONE")
        self.execute("CLIENT", "PAUSE", 0, "WRITE")
        for name, value in self.get_settings(*MIGRATION_SETTINGS).items():
            self.execute("CONFIG", "SET", name, value)

    def get_replication_auth(self) -> dict[str, str]:
        """Return the settings that a replica needs to connect to this server."""
        return {
            "masteruser": self.usual.username or "",
            "masterauth": self.usual.current_password or "",
            "tls-replication": "no" if self.usual.tls is None else "yes",
        }

    def restore_replication_auth(self, other: "MigrationServer") -> None:
        """Reset the credentials for replicating from `other`, even if an earlier run set them."""
        if self._original_auth_settings:
            self.configure(self._original_auth_settings)
            self._original_auth_settings = {}
            return
        auth_settings = other.get_replication_auth()
        local_auth = self.get_replication_auth()
        del auth_settings["tls-replication"]
        if auth_settings.items() <= local_auth.items():
            return  # These are also its own credentials, which it may need after a failover.
        if self.get_settings(*auth_settings) == auth_settings:
            # After a failover it replicates within its own group, using the same credentials.
            self.configure(
                {name: local_auth[name] if self.sentinels else "" for name in auth_settings}
            )

    def replicate_from(self, other: "MigrationServer") -> None:
        """Start replicating from the other server, unless that would lose data.

        Stale data is kept until the new data has loaded completely.

        Raises:
            MigrateError: `migrate.not_empty`.
        """
        auth_settings = other.get_replication_auth()
        leader = other.inspect()
        observation = self.inspect()
        if server_state.can_replace(observation, leader):
            auth_settings |= SWAPDB_SETTINGS
        self._original_auth_settings = self.get_settings(*auth_settings)
        self.configure(auth_settings)
        if not servers.can_replicate(observation.release, leader.release):
            self.configure({RDB_VERSION_CHECK_SETTING: "relaxed"})
        observation = self.inspect()
        can_follow = server_state.can_resume(observation, leader) or server_state.can_replace(
            observation, leader
        )
        if not (observation.is_empty or can_follow):
            raise self._unexpected_data_error("replicating from another server")
        if self.sentinels is not None:
            self.sentinels.suspend()
        self.execute("REPLICAOF", *leader.endpoint)

    def close(self) -> None:
        """Make the server read-only, keeping all its data.

        This is not possible on managed servers, on Dragonfly, or when Sentinel would restore the
        role. In those cases, the marker only records that clients have left.
        """
        observation = self.inspect()
        marker = observation.note
        stays_master = observation.is_watched or servers.is_dragonfly(observation.info)
        if stays_master or (
            marker is not None and preflight.has_sentinel_client(self.list_clients())
        ):
            self._stop_replicating(observation)
            if (marker := self.inspect().note) is not None:
                self.write_marker(msgspec.structs.replace(marker, is_left=True))
            return
        reply = self.conn.call("REPLICAOF", *UNREACHABLE_MASTER)
        if isinstance(reply, ErrorReply):
            if marker is None or not reply.is_command_unavailable:
                raise self._not_allowed_error("REPLICAOF", reply.text)
            self.write_marker(msgspec.structs.replace(marker, is_left=True))
            return
        if self.inspect().info.get("slave_read_only") != "1":
            self.execute("REPLICAOF", "NO", "ONE")
            raise self._not_allowed_error("to become read-only", "replica-read-only is set to no")

    def promote(self) -> None:
        """Promote the server to master so that it accepts writes."""
        observation = self.inspect()
        self._stop_replicating(observation)
        if observation.note is not None and observation.note.is_left:
            self.write_marker(msgspec.structs.replace(observation.note, is_left=False))

    @contextmanager
    def accept_writes_temporarily(self) -> Iterator[None]:
        """Promote a read-only server for the duration of the block."""
        self.promote()
        try:
            yield
        finally:
            with signals.defer_signals():
                self.close()

    def _stop_replicating(self, observation: ServerState) -> None:
        """Become a master, and wait for the replicas that `min-replicas-to-write` requires."""
        if observation.is_master:
            return
        self.execute("REPLICAOF", "NO", "ONE")
        min_replicas = get_int_field(
            self.get_settings("min-replicas-to-write"), "min-replicas-to-write"
        )
        deadline = time.monotonic() + REJOIN_TIMEOUT_SECONDS
        pause = threading.Event()
        while min_replicas and observation.is_watched and time.monotonic() < deadline:
            if get_int_field(self.inspect().info, "min_slaves_good_slaves") >= min_replicas:
                return
            pause.wait(REJOIN_POLL_SECONDS)

    def discard_old_copy(self, other: "MigrationServer") -> None:
        """Delete all data if it is only a stale copy of the other server's data.

        Raises:
            MigrateError: `migrate.not_empty`.
        """
        if not server_state.can_replace(self.inspect(), other.inspect()):
            raise self._unexpected_data_error("copying keys from another server")
        self.promote()
        self.execute("FLUSHALL", "ASYNC")
        self.conn.call("FUNCTION", "FLUSH")  # not supported by Redis 6.2

    def _unexpected_data_error(self, what: str) -> MigrateError:
        return MigrateError(
            "migrate.not_empty",
            f"new data was just written to {self}",
            why=f"{what} would delete that data",
            do="find out which client is writing to it, then run the same command again",
        )

    def pause_and_disconnect(self, seconds: float, grace: float) -> None:
        """Pause writes for at most `seconds`, and disconnect all clients.

        All commands are paused during the grace period, so that clients can read the replies
        already sent: a lost reply means a job added twice. The write pause and CLIENT KILL are
        pipelined, so they run first afterwards; docs/decisions/migrate.md#cut.
        """
        kill_command = ("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        self._pause_milliseconds = int(seconds * 1000)
        pause_command = ("CLIENT", "PAUSE", self._pause_milliseconds, "WRITE")
        replies = self.conn.call_all(
            [("CLIENT", "PAUSE", int(grace * 1000), "ALL"), pause_command, kill_command]
        )
        for reply in replies:
            if isinstance(reply, ErrorReply):
                raise self._not_allowed_error("CLIENT PAUSE or KILL", reply.text)

    def renew_pause(self) -> None:
        """Extend the write pause, if this run has paused the server."""
        if self._pause_milliseconds:
            self.conn.call("CLIENT", "PAUSE", self._pause_milliseconds, "WRITE")

    def resume(self) -> None:
        """Unpause clients, if they are paused."""
        self._pause_milliseconds = 0
        self.conn.call("CLIENT", "UNPAUSE")

    def disconnect_clients(self) -> None:
        """Disconnect all other clients, if the server allows it."""
        reply = self.conn.call("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        if (
            isinstance(reply, ErrorReply) and not reply.is_command_unavailable
        ):  # Dragonfly lacks TYPE
            clients = preflight.parse_clients(self.list_clients(), CLIENT_NAME)
            self.conn.call_all([("CLIENT", "KILL", "ADDR", client.address) for client in clients])

    def write_marker(self, note: MigrationMarker | None) -> None:
        """Write the migration marker, or delete it if `note` is None."""
        if note is None:
            self.execute("DEL", MARKER_KEY)
        else:
            self.execute("SET", MARKER_KEY, msgspec.json.encode(note).decode())

    def get_settings(self, *names: str) -> dict[str, str]:
        """Return the values of the named settings, omitting those that the server lacks."""
        values = {}
        for name in names:
            reply = self.conn.call("CONFIG", "GET", name)
            if isinstance(reply, tuple) and len(reply) > 1:
                values[name] = as_text(reply[1])
        return values

    def configure(self, settings: Mapping[str, str]) -> None:
        """Apply settings with CONFIG SET. They last until the server restarts."""
        for name, value in settings.items():
            if self.get_settings(name).get(name, value) != value:
                self.execute("CONFIG", "SET", name, value)

    def get_bind_addresses(self) -> list[str]:
        """Return the local addresses on which the server accepts clients."""
        settings = self.get_settings("bind", "protected-mode")
        bind_addresses = settings.get("bind", "").split() or ["*", "-::*"]
        wildcards = {"*": "0.0.0.0", "::*": "::"}  # noqa: S104  as it does
        hosts = [wildcards.get(host.lstrip("-"), host.lstrip("-")) for host in bind_addresses]
        is_protected = settings.get("protected-mode") == "yes" and not self.usual.current_password
        # Before Redis 7.0, any `bind` setting turns protected mode off.
        if is_protected and not (settings.get("bind") and self.inspect().release.is_too_old):
            loopbacks = {wildcards["*"]: "127.0.0.1", wildcards["::*"]: "::1"}
            hosts = [loopbacks.get(host, host) for host in hosts]
            hosts = [host for host in hosts if host in LOOPBACK_HOSTS] or [self.usual.host]
        return [host for host in hosts if ":" not in host or socket.has_dualstack_ipv6()]

    @property
    def port_setting(self) -> str:
        """The name of the setting for the port that clients use."""
        return "port" if self.usual.tls is None else "tls-port"

    def change_port(self, port: int) -> None:
        """Move the server to another port. Existing connections stay open."""
        if self.port != port:
            self.execute("CONFIG", "SET", self.port_setting, port)
            self.port = port

    def restore_port(self) -> None:
        """Move the server back to its original port."""
        self.change_port(self.usual.port)

    def persist_role(self) -> bool:
        """Save the role to the config file if that is safe, and return whether it was saved."""
        return self.rewrite_config() is RewriteOutcome.SAVED

    def rewrite_config(self) -> RewriteOutcome:
        """Send CONFIG REWRITE, unless it could make the server unable to start."""
        if self.inspect().info.get("config_file") == "":
            return RewriteOutcome.NO_FILE
        loaded = inventory.list_modules(self.conn)
        if not modules.is_config_rewrite_safe(loaded):
            is_unknown = isinstance(loaded, Unavailable)
            return RewriteOutcome.UNKNOWN_MODULES if is_unknown else RewriteOutcome.HAS_MODULES
        reply = self.conn.call("CONFIG", "REWRITE")
        return RewriteOutcome.REFUSED if isinstance(reply, ErrorReply) else RewriteOutcome.SAVED

    def _get_endpoint(self, fields: Mapping[str, str]) -> tuple[str, int]:
        if self._route is not None:
            return self._route.endpoint
        if self.address.path:
            return "127.0.0.1", int(fields.get("tcp_port", "0"))
        return self.usual.host, self.usual.port

    def _not_allowed_error(self, what: str, why: str) -> TargetError:
        return TargetError(
            "target.not_allowed",
            f"{self} refused {what}",
            why=why,
            do="connect as a user with permission to run this command (redis://USER@HOST:PORT). "
            "If this is a managed server that does not allow it at all, add --copy",
        )


def _parse_marker(reply: Reply) -> MigrationMarker | None:
    try:
        return (
            msgspec.json.decode(reply, type=MigrationMarker) if isinstance(reply, bytes) else None
        )
    except msgspec.MsgspecError:
        return None
