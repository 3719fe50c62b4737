"""The command and probes of `profile: plain`: docs/decisions/kubernetes.md#plain-profile."""

from msgspec import structs

from sturdis import liveness
from sturdis.commands import Commands
from sturdis.render import redis_conf
from sturdis.render.redis_conf import APPLICATION, EXPORTER, STURDIS, ServerSetup, User
from sturdis.spec import Spec

SETTINGS = (
    "appendonly", "appendfsync", "maxmemory-policy", "maxmemory", "save", "dir", "protected-mode",
    "tcp-keepalive", "aof-timestamp-enabled",
    "tls-port", "tls-cert-file", "tls-key-file", "tls-auth-clients",
)  # fmt: skip
"""The settings of redis.conf that become arguments. The others keep the server's defaults.

Redis 6 rejects aof-timestamp-enabled. Otherwise it would start empty beside the files of Redis 7.
"""

ALERTS = ("RedisDown", "RedisMemoryHigh", "RedisConnectionsHigh")

SCRIPT_REMOVED = (
    "profile: plain removes the check of the data before each start, and most alerts "
    "(docs/kubernetes.md#choose-a-profile)"
)

_REWRITTEN = "aof_rewrite_in_progress:0 and aof_last_bgrewrite_status:ok"

_MAY_REFUSE = "profile: full may refuse to start on a file whose torn end a plain server has cut"

SCRIPT_ADDED = (
    f"{_MAY_REFUSE}. Before you deploy it, send BGREWRITEAOF to the server, and wait for its end "
    "(docs/kubernetes.md#choose-a-profile)"
)

NO_TOPOLOGY_CHANGE = "profile: plain lacks the start script that makes a change of topology safe"
CHANGE_IN_TWO_STEPS = "first deploy profile: full with topology: single, and wait until it serves"

USERS = (
    # A server that loads a transaction skips what the default user may not run, and no start
    # script corrects that: docs/decisions/persistence.md#transactions-at-a-restart.
    structs.replace(APPLICATION, rules=STURDIS.rules),
    STURDIS,
    structs.replace(
        EXPORTER,
        rules=(
            "+ping", "+info", "+config|get", "+client|setname", "+slowlog|get", "+slowlog|len",
            "+latency|latest", "+latency|histogram",
        ),
    ),
)  # fmt: skip
"""The same users as in the full profile, so that both work with the same Secret."""


def command(spec: Spec, setup: ServerSetup) -> list[str]:
    """Return the command of the server's container, with its settings."""
    server = f"{spec.engine.kind}-server"
    lines = {directive.name: directive.line for directive in redis_conf.directives(spec, setup)}
    settings = [f"--{lines[name]}" for name in SETTINGS if name in lines]
    if spec.access.password_secret is None:
        return [server, *settings]
    return ["sh", "-c", _with_users(server), server, *settings]


def _with_users(server: str) -> str:
    """Return shell commands that start the server, and give it its users on standard input.

    Digests need no quoting, whatever a password contains.
    """
    required = " ".join(f'"${{{user.variable}:?}}"' for user in USERS)
    return (
        "# Passwords go to standard input, where ps does not show them. None may be empty.\n"
        f": {required}\n"
        """digest() { printf %s "$1" | sha256sum | cut -c 1-64; }\n"""
        f'exec {server} - "$@" <<EOF\n'
        f"{''.join(map(_user_line, USERS))}"
        "EOF\n"
    )


def _user_line(user: User) -> str:
    passwords = f'#$(digest "${user.variable}")'
    if user.previous:
        passwords += f' ${{{user.previous}:+#$(digest "${user.previous}")}}'
    return f"user {user.name} on {passwords} {' '.join(user.rules)}\n"


def probe(spec: Spec, what: str) -> list[str]:
    """Return the command that asks whether the server is `alive` or `ready`.

    The client exits with 0 on any reply, so a server that is loading its data is alive.
    """
    cli = f"{spec.engine.kind}-cli"
    if what == "alive" and spec.access.password_secret:
        # At maxclients the server hangs up after AUTH. The client then fails, but the server lives.
        return ["sh", "-c", f"{cli} ping 2>&1 | grep -v 'Could not connect'"]
    if what == "alive":
        return [cli, "ping"]
    replies = "|".join(reply.lstrip("+-") for reply in liveness.READY)
    return ["sh", "-c", f"{cli} ping | grep -E '{replies}'"]


def rewrite_first(commands: Commands) -> str:
    """Return the steps that replace a file in which a torn write has left a transaction open."""
    return (
        f"{commands.redis('bgrewriteaof')}    before any restart\n"
        f"{commands.redis('info', 'persistence')}    until it shows {_REWRITTEN}"
    )


def script_added(commands: Commands) -> str:
    """Return the warning for a change to the full profile."""
    return (
        f"{_MAY_REFUSE}. Before you apply it, run `{commands.redis('bgrewriteaof')}`, and wait "
        f"until `{commands.redis('info', 'persistence')}` shows {_REWRITTEN}"
    )
