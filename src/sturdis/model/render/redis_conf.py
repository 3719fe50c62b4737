"""Render a commented redis.conf and define the server's ACL users.

Local servers and Kubernetes deployments share this code and differ only in `ServerSetup`.
"""

import functools
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field

from msgspec import Struct, structs

from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.render import metadata
from sturdis.model.servers import TLS_PORT
from sturdis.text.units import format_quantity

SHUTDOWN_TIMEOUT = 10
"""Seconds to wait for lagging replicas on SIGTERM. Matches the Redis default."""

TCP_KEEPALIVE = 60
"""Seconds without traffic before the kernel probes a connection."""


COMMENT_WIDTH = 96
"""Maximum comment line length."""


MAX_REPLICA_LAG_SECONDS = 2
"""The `min-replicas-max-lag` value. Writes are rejected after this long without an ACK from any
replica."""

DEFAULT_REPLICA_PRIORITY = 100
"""The default `replica-priority` in Redis. A replica with priority 0 is never promoted."""


class ReplicationRole(Struct, frozen=True):
    """A server's role in a Sentinel group."""

    master: tuple[str, int] | None = None
    """The master's host and port, or None if this server is the master."""


@dataclass(frozen=True)
class ServerSetup:
    """Settings that depend on where the server runs."""

    folder: str
    bind: str
    """Addresses to listen on, separated by spaces."""
    port: int
    password: str | None = field(default=None, repr=False)
    socket: str = ""
    """Path of an additional Unix socket to listen on, or empty for none."""
    certificate: str = ""
    """Directory containing tls.crt and tls.key, or empty to disable TLS."""
    archived: bool = False
    """Whether a backup process replicates from the server."""
    replication: ReplicationRole | None = None
    """The server's role in a Sentinel group, or None for a standalone server."""


@functools.cache
def _wrap_comment(text: str) -> list[str]:
    return textwrap.wrap(text, COMMENT_WIDTH)


class Directive(Struct, frozen=True):
    """A setting in redis.conf, with its reason and source."""

    name: str
    arguments: tuple[str, ...]
    reason: str
    source: str

    def __str__(self) -> str:
        comment = [*_wrap_comment(self.reason), f"Source: {self.source}"]
        return "".join(f"# {text}\n" for text in comment) + f"{self.line}\n"

    @property
    def line(self) -> str:
        """The directive as a line of redis.conf, without its comment."""
        return " ".join((self.name, *map(quote_argument, self.arguments)))


FILE_HEADER = "# Written by sturdis from the spec; edit the spec, not this file.\n"


def render_redis_conf(spec: specs.Spec, setup: ServerSetup) -> str:
    return "\n".join((FILE_HEADER, *map(str, iter_directives(spec, setup))))


def iter_directives(spec: specs.Spec, setup: ServerSetup) -> Iterator[Directive]:
    """Yield the directives in the order they appear in the file."""
    yield from _iter_network_directives(setup)
    yield from _iter_aof_directives(spec, setup)
    yield from _iter_aof_format_directives()
    yield from _iter_save_shutdown_directives()
    yield from _iter_memory_directives(spec)
    yield from iter_extra_directives(spec)  # the directives below override them
    if setup.archived:
        yield from _iter_backup_directives(spec, is_replicated=setup.replication is not None)
    if setup.replication is not None:
        yield from _iter_replication_directives(setup.replication, setup.password)


def iter_extra_directives(spec: specs.Spec) -> Iterator[Directive]:
    """Yield the directives for `engine.settings`."""
    for name, value in spec.engine.settings.items():
        yield Directive(name, (str(value),), "Set in the config file.", "spec engine.settings")


def _iter_network_directives(setup: ServerSetup) -> Iterator[Directive]:
    yield Directive(
        "bind",
        tuple(setup.bind.split()),
        "Addresses to listen on: only those of this machine, unless the server runs in a pod.",
        "redis.conf of Redis 7.0, NETWORK",
    )
    yield Directive(
        "port",
        (str(setup.port),),
        "BullMQ's clients expect 6379.",
        "IANA, service redis",
    )
    yield Directive(
        "protected-mode",
        ("no",),
        "Without a password, protected mode would refuse all other pods. Access is controlled by "
        "bind, by a password, or by a NetworkPolicy.",
        "docs/decisions/clients.md#open-by-default",
    )
    if setup.password is not None:
        yield Directive(
            "requirepass",
            (setup.password,),
            "Clients must know the password, since other machines may reach the server.",
            "docs/decisions/clients.md#open-by-default",
        )
    if setup.socket:
        yield Directive(
            "unixsocket",
            (setup.socket,),
            "Sturdis gives the password here, where no other user can listen in its place.",
            "docs/decisions/clients.md#tls-and-passwords",
        )
    if setup.certificate:
        yield from _iter_tls_directives(setup.certificate)
    yield Directive(
        "timeout",
        ("0",),
        "BullMQ's workers block on BZPOPMIN, so idle connections are normal.",
        "BullMQ, Going to production",
    )
    yield Directive(
        "tcp-keepalive",
        (str(TCP_KEEPALIVE),),
        "Connections of workers on a lost node are closed after two minutes, not ten.",
        "docs/decisions/persistence.md#append-only-file",
    )


def _iter_tls_directives(folder: str) -> Iterator[Directive]:
    source = "docs/decisions/clients.md#tls-in-a-cluster; spec access.tlsSecret"
    yield Directive(
        "tls-port",
        (str(TLS_PORT),),
        "Clients may encrypt their connections. Probes and the exporter, in the same pod, do not.",
        source,
    )
    yield Directive("tls-cert-file", (f"{folder}/tls.crt",), "Shows clients who answers.", source)
    yield Directive("tls-key-file", (f"{folder}/tls.key",), "Its private key.", source)
    yield Directive(
        "tls-auth-clients", ("no",), "Clients are known by password, not by certificate.", source
    )


def _iter_aof_directives(spec: specs.Spec, setup: ServerSetup) -> Iterator[Directive]:
    yield Directive(
        "dir",
        (setup.folder,),
        "Contains appendonlydir/, with the parts of the append-only file and their manifest.",
        "Redis persistence guide, Append-only file",
    )
    yield Directive(
        "appendonly",
        ("yes",),
        "Every acknowledged write is in the append-only file: a kill loses nothing unless an fsync "
        "is running.",
        "docs/decisions/persistence.md#append-only-file, docs/decisions/drills.md#excused-losses",
    )
    yield Directive(
        "appendfsync",
        (spec.persistence.fsync,),
        _describe_fsync_policy(spec.persistence.fsync),
        "docs/decisions/persistence.md#append-only-file; spec persistence.fsync",
    )
    yield Directive(
        "no-appendfsync-on-rewrite",
        ("no",),
        "Yes would stop fsyncs during a rewrite, and a power cut would lose more writes.",
        "redis.conf of Redis 7.0, APPEND ONLY MODE",
    )
    yield Directive(
        "rename-command",
        ("MODULE", ""),
        "A server executes whatever its append-only file says, also what it refuses to clients: a "
        "folder from somebody else could load a library, and so run any program.",
        "aof.c of Redis 7.0, loadSingleAppendOnlyFile",
    )


def _iter_aof_format_directives() -> Iterator[Directive]:
    yield Directive(
        "aof-use-rdb-preamble",
        ("yes",),
        "The base is an RDB: checksummed, compact, and fast to load.",
        "docs/decisions/persistence.md#append-only-file",
    )
    yield Directive(
        "aof-timestamp-enabled",
        ("yes",),
        "Records the time of writes once a second, for people who examine the file.",
        "docs/decisions/persistence.md#append-only-file",
    )


def _iter_save_shutdown_directives() -> Iterator[Directive]:
    yield Directive(
        "save",
        ("",),
        "No RDB snapshots in addition to the append-only file: each would fork and write all data "
        "again, and a failed one would stop all writes.",
        "docs/decisions/persistence.md#append-only-file",
    )
    yield Directive(
        "shutdown-timeout",
        (str(SHUTDOWN_TIMEOUT),),
        "Seconds that a SIGTERM waits for lagging replicas; SIGKILL follows later.",
        "redis.conf of Redis 7.0, GENERAL",
    )


def _iter_memory_directives(spec: specs.Spec) -> Iterator[Directive]:
    max_bytes = specs.maxmemory(spec)
    limit = specs.memory_limit(spec)
    yield Directive(
        "maxmemory",
        (str(max_bytes),),
        f"{format_quantity(max_bytes)} of data in a limit of {format_quantity(limit)}: the rest is "
        "for copy-on-write during a rewrite. Without maxmemory the server would grow until the "
        "kernel kills it.",
        "docs/decisions/persistence.md#memory-limit; spec memory.limit, memory.maxmemory",
    )
    yield Directive(
        "maxmemory-policy",
        ("noeviction",),
        "BullMQ's keys must never be evicted: at the limit, writes are refused instead.",
        "BullMQ, Going to production; docs/decisions/persistence.md#append-only-file",
    )


MAX_BACKLOG_BYTES = 64 << 20
"""Upper limit of `repl-backlog-size`, in bytes. BullMQ writes at most about 8 MB a second."""


def _iter_backup_directives(spec: specs.Spec, *, is_replicated: bool) -> Iterator[Directive]:
    yield Directive(
        "repl-backlog-size",
        (str(min(specs.maxmemory(spec) // 10, MAX_BACKLOG_BYTES)),),
        "An archiver that was away gets what it missed from here; else it needs all data again.",
        "docs/decisions/archive.md#following",
    )
    if not is_replicated:  # else `_iter_replication_directives` sets it
        yield Directive(
            "repl-diskless-sync-delay",
            ("0",),
            "The archive's snapshot begins at once: there are no other replicas to wait for.",
            "docs/decisions/archive.md#following",
        )
    yield Directive(
        "client-output-buffer-limit",
        ("replica", "256mb", "0", "0"),
        "What is written while the archive's snapshot is on its way may wait for as long as that "
        "takes. By default 64 MB may wait for a minute; then the snapshot begins anew.",
        "docs/decisions/archive.md#following",
    )
    if is_replicated or (max_loss := specs.max_loss_seconds(spec)) is None:
        return
    source = "docs/decisions/archive.md#bounded-loss; spec archive.maxLoss"
    yield Directive(
        "min-replicas-to-write",
        ("1",),
        "Writes are refused while the archiver is silent: what is written would not be archived.",
        source,
    )
    yield Directive(
        "min-replicas-max-lag",
        (str(liveness.compute_max_replica_lag(max_loss)),),
        "Seconds after which it counts as silent. It is silent early enough for the bound.",
        source,
    )


def _iter_replication_directives(
    replication: ReplicationRole, password: str | None
) -> Iterator[Directive]:
    source = "docs/decisions/sentinel.md#lost-jobs"
    if replication.master is not None:
        host, port = replication.master
        yield Directive(
            "replicaof",
            (host, str(port)),
            "The master when this server was started. Sentinels change it.",
            "docs/decisions/sentinel.md#who-is-master",
        )
    if password is not None:
        yield Directive(
            "masterauth",
            (password,),
            "Any of the servers may have to copy another.",
            "docs/decisions/sentinel.md#passwords-and-names",
        )
    yield Directive(
        "min-replicas-to-write",
        ("1",),
        "A master that no replica follows refuses writes: they would be lost when another server "
        "is promoted.",
        source,
    )
    yield Directive(
        "min-replicas-max-lag",
        (str(MAX_REPLICA_LAG_SECONDS),),
        "Seconds after which a silent replica no longer counts.",
        source,
    )
    yield Directive(
        "replica-priority",
        ("0",),
        "Never promoted, until it has all data: Sturdis then sets it to 100.",
        "docs/decisions/sentinel.md#who-is-master",
    )
    yield Directive(
        "repl-diskless-sync-delay",
        ("0",),
        "A copy begins at once: until it is complete, there is one server less to promote.",
        "redis.conf of Redis 7.0, REPLICATION",
    )


def _describe_fsync_policy(fsync: str) -> str:
    if fsync == "always":
        return "Every write waits for the disk: a power cut loses only what the disk itself loses."
    return "A power cut loses at most 2 s of writes, or the longest fsync plus 1 s if that is more."


def quote_argument(argument: str) -> str:
    """Quote an argument for redis.conf, if necessary."""
    plain = argument and all(char.isalnum() or char in "./_:*-" for char in argument)
    if plain and argument.isascii():
        return argument
    escapes = {"\\": r"\\", '"': r"\"", "\n": r"\n", "\r": r"\r", "\t": r"\t"}
    return '"' + "".join(escapes.get(char, char) for char in argument) + '"'


class AclUser(Struct, frozen=True):
    """A Redis ACL user."""

    name: str
    variable: str
    """The environment variable that holds the password in the `redis` container."""
    rules: tuple[str, ...]
    previous: str = ""
    """Environment variable for the previous password during a rotation. Empty if rotation is not
    supported."""


APPLICATION_ACL_RESTRICTIONS: tuple[tuple[str, str], ...] = (
    ("-flushall", "empties the server"),
    ("-flushdb", "empties the queues' database"),
    ("-swapdb", "puts another database in the queues' place"),
    ("-debug", "can crash the server, and replace its data"),
    ("-shutdown", "stops it; `nosave` and `force` beside"),
    ("-replicaof", "replaces its data by another server's"),
    ("-slaveof", "its older name"),
    ("-failover", "hands the role to a replica"),
    ("-migrate", "moves keys to another server"),
    ("-sync", "a replica forks the server for a full copy"),
    ("-psync", "the same"),
    ("-save", "blocks until a snapshot is written that nothing here reads"),
    ("-bgsave", "forks for it, beside the append-only file"),
    ("-keys", "blocks for as long as all keys take; SCAN does not"),
    ("-client|pause", "holds back all clients"),
    ("-client|kill", "ends the connections of others"),
    ("-monitor", "shows what all others send, and slows the server"),
    ("-function|flush", "removes the functions of others"),
    ("-slowlog|reset", "removes what tells why the server was slow"),
    ("-module", "loads code into the server"),
    ("-config", "would undo maxmemory, fsync and the rest of redis.conf"),
    ("+config|get", "reading it is what clients and checks do"),
    ("-acl", "would undo these rules"),
    ("+acl|whoami", "says only who asks"),
)
"""ACL rules that restrict the application's user, with their reasons. The order matters."""

EXPORTER_ACL_RULES: tuple[str, ...] = (
    "+ping", "+info", "+config|get", "+slowlog|get", "+slowlog|len", "+latency|latest",
    "+latency|histogram", "+client|setname", "+client|list", "+cluster|info",
    "+select", "+scan", "+type", "+strlen", "+pfcount", "+llen", "+scard", "+zcard", "+hlen",
    "+xlen", "+memory|usage", "+eval", "+evalsha", "+dbsize", "+exists", "+hexists", "+time",
    "+zcount", "+zrange", "+srandmember", "+command|info",
)  # fmt: skip
"""The only commands that redis_exporter and its scripts may run. They can read set members, which
are IDs, but not hashes, strings, lists or streams, which hold job data."""

COMMANDLOG_RULE = """\
# Only Valkey 8.1 and later have COMMANDLOG. A rule for an unknown command stops the server's start.
commandlog_rule() {
  case $("$1" --version) in
    *' v=7.'* | *' v=8.0.'*) ;;
    *Valkey*) echo ' +commandlog|len' ;;
  esac
}
"""
"""A shell function that prints an extra ACL rule for the exporter if the server binary `$1`
supports it. The check runs in the pod because an image tag or digest may not reveal the version."""

APPLICATION_USER = AclUser(
    "default",
    "REDISCLI_AUTH",
    ("~*", "&*", "+@all", *(rule for rule, _reason in APPLICATION_ACL_RESTRICTIONS)),
    previous="PREVIOUS_PASSWORD",
)
"""The user for clients that do not specify a username. BullMQ needs access to all keys and
channels."""

EXPORTER_USER = AclUser(
    "exporter", "EXPORTER_PASSWORD", ("%R~*", "resetchannels", *EXPORTER_ACL_RULES)
)

STURDIS_USER = AclUser("sturdis", "STURDIS_PASSWORD", ("~*", "&*", "+@all"))
"""The ACL user that Sturdis connects as."""

SECRET_KEY_OWNERS = {
    metadata.PASSWORD_KEY: APPLICATION_USER,
    metadata.EXPORTER_KEY: EXPORTER_USER,
    metadata.STURDIS_KEY: STURDIS_USER,
}
"""Maps each key in the `access.passwordSecret` Secret to the corresponding user."""

USERS = tuple(SECRET_KEY_OWNERS.values())

SENTINEL_ACL_RESTRICTIONS = (
    "-sentinel|config", "-sentinel|debug", "-sentinel|failover", "-sentinel|flushconfig",
    "-sentinel|monitor", "-sentinel|remove", "-sentinel|reset", "-sentinel|set",
    "-sentinel|simulate-failure", "-shutdown", "-acl", "+acl|whoami",
)  # fmt: skip
"""ACL rules that let an application query a sentinel, but not reconfigure it or force a
failover."""

SENTINEL_USERS = (
    structs.replace(APPLICATION_USER, rules=("~*", "&*", "+@all", *SENTINEL_ACL_RESTRICTIONS)),
    STURDIS_USER,
)
"""Sentinel ACL users. Servers and sentinels authenticate to each other as `sturdis`."""
