"""Routes a user-supplied Redis command to the right server."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from sturdis.access.connect import login
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import connect_resolved, locate, open_server
from sturdis.model.replies import Reply
from sturdis.model.spec import Spec
from sturdis.model.target import MUTATING_COMMANDS, ClusterRequest, TargetRequest

SENTINEL_COMMANDS = frozenset(
    {"acl", "auth", "client", "command", "info", "ping", "publish", "role", "sentinel", "shutdown"}
)
"""Commands that are sent to a sentinel itself and never to its master, such as SHUTDOWN."""


@contextmanager
def connect_for_command(
    name: str,
    target: TargetRequest | ClusterRequest | str | None,
    spec: Spec | None,
    *,
    redis_url: bool = False,
) -> Iterator[ConnectedServer]:
    """Yield the server for the command `name`: the target, or a sentinel's master.

    Raises:
        SturdisError: Same as `open_server`.
    """
    if isinstance(target, ClusterRequest):
        with open_server(target, spec) as server:
            yield server
        return
    resolved = locate(target, redis_url=redis_url)
    identity = login.identify(resolved.address)
    if identity.mode == "sentinel" and name.lower() in SENTINEL_COMMANDS:
        address = identity.address
        yield ConnectedServer(
            address=address,
            name=str(address),
            commands=resolved.commands,
            kind="sentinel itself",
            origin=resolved.origin,
            masters=(),
        )
    else:
        yield connect_resolved(resolved, identity)


def call(
    words: Sequence[str | bytes],
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    db: int | None = None,
) -> Reply:
    """Run one Redis command on the target with no timeout and return the reply.

    Args:
        words: The command and its arguments.
        target: An address or a Kubernetes deployment. Defaults to the local server,
            then to REDIS_URL.
        spec: The config for a Kubernetes deployment. Defaults to `load_spec()`.
        db: The database number. Defaults to the database in the address.

    Raises:
        UsageError: The address is invalid, or a TLS file cannot be used.
        TargetError: The target is missing, ambiguous or not a reachable Redis server.
        AccessError: The server rejects the credentials.
        ClusterError: The cluster or pod does not exist, or port forwarding is denied.
    """
    name = words[0] if isinstance(words[0], str) else words[0].decode(errors="replace")
    with (
        connect_for_command(name, target, spec, redis_url=_can_use_redis_url(target)) as server,
        server.link(server.address.with_db(db), reply_seconds=None) as conn,
    ):
        return conn.call(*words)


def _can_use_redis_url(target: TargetRequest | ClusterRequest | str | None) -> bool:
    return not isinstance(target, TargetRequest) or target.verb[0] not in MUTATING_COMMANDS
