"""Render sentinel.conf, with a comment explaining each directive.

A running Sentinel records the current master in this file, so nothing else may write to it. See
docs/decisions/sentinel.md#who-is-master.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from sturdis.model import spec as specs
from sturdis.model.render import redis_conf
from sturdis.model.render.redis_conf import Directive, ServerSetup
from sturdis.model.spec import Spec

DOWN_AFTER_MS = 2000
"""Base value of down-after-milliseconds, without the allowance for long scripts."""

SUSPENDED_DOWN_AFTER_MS = 1_000_000_000
"""Minimum down-after-milliseconds value indicating that `apply` or `migrate` has suspended
failover."""

REPL_TIMEOUT = 60
"""The server's default for `repl-timeout`, in seconds."""

FAILOVER_TIMEOUT_MS = 10_000
"""Milliseconds before a stalled failover is aborted and retried."""

PROMOTION_TIMEOUT_SECONDS = 15.0
"""Timeout for Sentinel to promote a replica, which usually takes about 4s."""

QUORUM = 2
"""Number of sentinels (out of three) that must agree that the master is down."""


class SentinelPeer(Struct, frozen=True):
    """The port and ID that identify a Sentinel to its peers."""

    port: int
    identity: str
    """The sentinel's `myid`: 40 hexadecimal digits."""


@dataclass(frozen=True)
class SentinelSetup:
    """Parameters for a sentinel's initial configuration."""

    folder: str
    bind: str
    """Addresses to listen on, separated by spaces."""
    me: SentinelPeer
    peers: Sequence[tuple[str, SentinelPeer]]
    """(host, peer) pairs for the other sentinels."""
    master_name: str
    master: tuple[str, int]
    """The master's host and port."""
    replicas: Sequence[tuple[str, int]]
    password: str | None = field(default=None, repr=False)
    """The server and sentinel password, or None if the pod's start script adds the credentials."""
    users: str = ""
    """Path to the ACL file, or an empty string if only `password` is used."""
    announced: str = ""
    """The `announce-ip` value, or an empty string to use the sentinel's own address."""
    longest_script: int = 0
    """Maximum time in seconds that a script can block the master."""


def compute_down_after_ms(longest_script: int) -> int:
    """Return a down-after-milliseconds value that allows for long-running scripts.

    `DOWN_AFTER_MS` is used instead once the master has exited. See
    docs/decisions/sentinel.md#long-scripts.
    """
    return DOWN_AFTER_MS + 1000 * longest_script


def render_server_conf(spec: Spec, setup: ServerSetup) -> str:
    """Return redis.conf. With Sentinel, its timeouts allow for the longest expected script."""
    text = redis_conf.render_redis_conf(spec, setup)
    if setup.replication is None:
        return text
    max_script_seconds = specs.max_script_seconds(spec)
    source = "docs/decisions/sentinel.md#long-scripts; spec failover.longestScriptSeconds"
    busy_reason = "Clients and the proxy's checks wait for a long script, instead of getting BUSY."
    limits = (
        make_directive(
            "busy-reply-threshold",
            f"{compute_down_after_ms(max_script_seconds)}",
            busy_reason,
            source,
        ),
        make_directive(
            "repl-timeout",
            f"{REPL_TIMEOUT + max_script_seconds}",
            "Replicas wait for it too.",
            source,
        ),
    )
    return "\n".join((text, *map(str, limits)))


def render_sentinel_conf(setup: SentinelSetup) -> str:
    """Render the initial sentinel.conf."""
    head = "# Written by sturdis once, and by the sentinel from then on. Do not edit it.\n"
    return "\n".join((head, *map(str, iter_directives(setup))))


def iter_directives(setup: SentinelSetup) -> Iterator[Directive]:
    """Yield the directives in the order they appear in the file."""
    yield from _iter_access_directives(setup)
    yield from _iter_failover_directives(setup)
    yield from _iter_topology_directives(setup)


def _iter_access_directives(setup: SentinelSetup) -> Iterator[Directive]:
    source = "docs/decisions/sentinel.md#passwords-and-names"
    isolation = "Deployments with a password of their own can never take each other's servers."
    reason = "Where the clients and the other sentinels reach it."
    yield Directive("bind", tuple(setup.bind.split()), reason, "sentinel.conf")
    yield make_directive(
        "port", f"{setup.me.port}", "Clients ask here who is master.", "sentinel.conf"
    )
    yield make_directive(
        "dir", setup.folder, "A place to write, as the server demands.", "sentinel.conf"
    )
    yield make_directive("protected-mode", "no", "The password decides who may connect.", source)
    if setup.users:
        yield make_directive(
            "aclfile", setup.users, "Applications may ask, and order nothing.", source
        )
    if setup.announced:
        reason = "An address that stays when the pod is replaced."
        yield make_directive("sentinel announce-ip", setup.announced, reason, "sentinel.conf")
        yield make_directive("sentinel announce-port", f"{setup.me.port}", reason, "sentinel.conf")
    if setup.password is not None:
        yield make_directive("requirepass", setup.password, isolation, source)
        yield make_directive("sentinel sentinel-pass", setup.password, isolation, source)


def _iter_failover_directives(setup: SentinelSetup) -> Iterator[Directive]:
    name = setup.master_name
    source = "docs/decisions/sentinel.md#failover-time"
    host, port = setup.master
    yield Directive(
        "sentinel monitor",
        (name, host, str(port), str(QUORUM)),
        "The master, and how many sentinels must agree that it is down. The name is this "
        "deployment's alone.",
        "docs/decisions/sentinel.md#passwords-and-names",
    )
    if setup.password is not None:
        login = (name, setup.password)
        yield Directive("sentinel auth-pass", login, "The servers' password.", source)
    settings = {
        "down-after-milliseconds": (
            f"{compute_down_after_ms(setup.longest_script)}",
            "A shorter silence may be a script. Sturdis lowers this when the master has ended.",
        ),
        "failover-timeout": (f"{FAILOVER_TIMEOUT_MS}", "A failover that hangs is tried again."),
        "parallel-syncs": ("1", "One replica at a time copies the new master."),
    }
    for setting, (value, reason) in settings.items():
        yield Directive(f"sentinel {setting}", (name, value), reason, source)


def _iter_topology_directives(setup: SentinelSetup) -> Iterator[Directive]:
    """Yield the sentinel's ID, replicas and peers, which it cannot discover without a master."""
    name = setup.master_name
    source = "docs/decisions/sentinel.md#who-is-master"
    yield make_directive(
        "sentinel myid", setup.me.identity, "Its name among the sentinels.", source
    )
    for host, port in setup.replicas:
        replica = (name, host, str(port))
        yield Directive("sentinel known-replica", replica, "May be promoted.", source)
    for host, peer in setup.peers:
        sentinel = (name, host, str(peer.port), peer.identity)
        yield Directive("sentinel known-sentinel", sentinel, "Has a vote too.", source)


def make_directive(name: str, value: str, reason: str, source: str) -> Directive:
    return Directive(name, (value,), reason, source)


class KnownMaster(Struct, frozen=True, order=True):
    """A master recorded in sentinel.conf. The record with the highest epoch is current."""

    epoch: int
    """Sentinel's config-epoch, which grows with each failover."""
    port: int


def parse_known_master(text: str, name: str) -> KnownMaster | None:
    """Return the master recorded in a sentinel.conf, or None if there is none."""
    escaped_name = re.escape(name)
    monitor = re.search(rf"^sentinel monitor \"?{escaped_name}\"? \S+ (\d+) ", text, re.MULTILINE)
    epoch = re.search(rf"^sentinel config-epoch \"?{escaped_name}\"? (\d+)", text, re.MULTILINE)
    if monitor is None:
        return None
    return KnownMaster(int(epoch[1]) if epoch else 0, int(monitor[1]))


REQUIRED_LINE_PATTERNS = ("^bind ", "^port ", "^sentinel monitor ", "^sentinel current-epoch ")
"""Patterns that a fully rewritten sentinel.conf must match. Sentinel writes the last line after the
credentials, so a match means they are present too."""


def is_intact(text: str) -> bool:
    """Return whether a sentinel.conf is neither empty nor truncated."""
    return "\0" not in text and all(
        re.search(line, text, re.MULTILINE) for line in REQUIRED_LINE_PATTERNS
    )


_PASSWORD_LINE_PATTERN = re.compile(r"(?m)^(sentinel (?:auth-pass \S+|sentinel-pass)) .*")


def requote_passwords(text: str, password: str) -> str:
    """Make a sentinel.conf loadable again. Sentinel drops the quotes when it rewrites the file."""
    quoted = redis_conf.quote_argument(password)
    return _PASSWORD_LINE_PATTERN.sub(lambda line: f"{line[1]} {quoted}", text)
