"""Resolves a request to a server, logs in, and detects its topology."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from sturdis.access.connect import login, sentinel
from sturdis.access.connect.connected_server import ConnectedServer, Kind
from sturdis.access.connect.login import LoginResult
from sturdis.access.local import dotenv, passwords
from sturdis.access.local.server_registry import resolve
from sturdis.access.redis import client
from sturdis.errors import AccessError, TargetError, UsageError
from sturdis.model import providers, running_command
from sturdis.model.address import APP_PASSWORD_ENV_VAR, PASSWORD_ENV_VAR, URL_ENV_VAR
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import (
    APPLICATION_ENV_VARS,
    ClusterRequest,
    ResolvedTarget,
    TargetRequest,
    resolve_target,
)
from sturdis.text.logs import Logger

logger = Logger(__name__)


def locate(
    target: TargetRequest | str | None, *, reads_only: bool = False, redis_url: bool = False
) -> ResolvedTarget:
    """Resolve a target request to an address, without connecting.

    Args:
        target: A request or an address. Defaults to STURDIS_TARGET, then to the
            local server.
        reads_only: The caller is read-only, so REDIS_URL, REDIS_HOST and `.env` are
            also used as fallbacks.
        redis_url: Fall back to REDIS_URL even though the caller modifies data. The
            caller must report this to the user.

    Raises:
        UsageError: The address is invalid.
        TargetError: `target.none` or `target.ambiguous`.
    """
    request = target if isinstance(target, TargetRequest) else TargetRequest(target)
    fallbacks = APPLICATION_ENV_VARS if reads_only else (URL_ENV_VAR,) if redis_url else ()
    request = replace(request, fallbacks=fallbacks)
    try:
        resolved = resolve(request)
    except TargetError as error:
        may_fall_back = reads_only and error.code == "target.none"
        if not (may_fall_back and request.dotenv and request.on_dotenv):
            raise
        resolved = _from_dotenv(request, Path(request.dotenv))
        request.on_dotenv(f"Using {resolved.address} from {resolved.origin}")
    logger.debug("address: %s, from %s", resolved.address.without_login(), resolved.origin)
    if resolved.is_selected:
        running_command.note_server(resolved.address, resolved.commands)
    tls = resolved.address.tls
    if tls and tls.insecure and not request.tls.insecure and request.on_insecure_env:
        request.on_insecure_env()
    if resolved.password_file:
        password = passwords.load_rotating_password(resolved.password_file)
        address = replace(resolved.address, password=password, password_offered=False)
        return structs.replace(resolved, address=address)
    if resolved.running and resolved.running.at.password_file and resolved.address.password is None:
        with suppress(AccessError):  # the login then asks for the password
            password = passwords.read_password(resolved.running.at.password_file).password
            return structs.replace(resolved, address=replace(resolved.address, password=password))
    return resolved


def _from_dotenv(request: TargetRequest, path: Path) -> ResolvedTarget:
    variables = dotenv.read_server_variables(path.absolute())
    cli_password_file = request.commands.password_file
    has_password = request.password or os.environ.get(PASSWORD_ENV_VAR)
    if variables[APP_PASSWORD_ENV_VAR] and not has_password:
        # Suggested commands that change data do not read the file, so they ask for the password.
        request = replace(request, commands=replace(request.commands, password_file="-"))  # noqa: S106
    try:
        resolved = resolve_target(
            replace(request, dotenv=None), {**os.environ, **variables}, (), is_dotenv=True
        )
    except UsageError as error:
        error.what = f"{path}: {error.what}"
        raise
    commands = resolved.commands
    # Alerts are read on other machines, so their commands need the address.
    if request.verb[0] != "watch":
        cli_commands = replace(commands, address=None, password_file=cli_password_file)
        commands = replace(commands, implied=(commands.address, cli_commands))
    return structs.replace(resolved, commands=commands, origin=f"{resolved.origin} in {path}")


def connect_resolved(found: ResolvedTarget, identity: LoginResult | None = None) -> ConnectedServer:
    """Log in to a resolved target, or to its master if the target is a sentinel.

    Call this again after a failover to find the new master. Pass `identity` to reuse an earlier
    login.

    Raises:
        TargetError: Redis is unreachable, or the master cannot be determined
            (`target.sentinel`).
        AccessError: The server rejects the credentials.
    """
    identity = identity or login.identify(found.address)
    commands = found.commands
    running = found.running
    group = running.at.sentinels if running else None
    monitored = None
    if identity.mode == "sentinel":
        identity, monitored = sentinel.connect_to_master(found, identity.address)
        group = monitored.group
    address = identity.address
    provider = providers.detect_provider(address)
    if found.on_billed and provider and provider.bills_commands:
        found.on_billed(provider.name, identity.keys)
    if found.on_eviction_risk:
        found.on_eviction_risk(identity.eviction_risk)
    requested_address = replace(
        address, host=found.address.host, port=found.address.port, path=found.address.path
    )
    # Only logging in reveals whether a single value before the @ is a username or a password.
    if found.address.lone_user and commands.address:
        is_password = address.username is None and not address.username_offered
        password_file = "-" if is_password and not found.has_env_login else commands.password_file
        commands = replace(commands, address=str(requested_address), password_file=password_file)
    if found.address.username_offered and commands.address:  # the user may have been dropped
        commands = replace(commands, address=str(requested_address))
    if requested_address != address:  # suggest the sentinel's address, which survives a failover
        commands = replace(
            commands,
            address=str(requested_address),
            master_of=(str(requested_address), str(address)),
        )
    if found.is_selected:
        running_command.note_server(found.address, commands)
    kind: Kind = "replica" if identity.is_replica else "sentinel" if group else "single"
    server = ConnectedServer(
        address=address,
        name=str(address),
        commands=commands,
        kind=kind,
        origin=found.origin,
        masters=(address,),
        replica_of=identity.master,
        sentinels=group,
        running=running,
        is_discovered=monitored is not None,
        foreign_sentinels=monitored.foreign_peers if monitored else (),
    )
    logger.debug(
        "using %s (%s, %s), database %d", address.without_login(), identity.mode, kind, address.db
    )
    if identity.mode != "cluster":
        return server
    from sturdis.access.redis import topology

    masters, unreached, slots = topology.find_masters(address)
    return replace(server, kind="cluster", masters=masters, unreached=unreached, slots=slots)


def at_address(
    target: TargetRequest | str | None,
    *,
    reads_only: bool = False,
    redis_url: bool = False,
) -> ConnectedServer:
    """Locate and log in to a non-Kubernetes server. See `locate` for the arguments.

    Raises:
        SturdisError: Same as `locate` and `connect_resolved`.
    """
    return connect_resolved(locate(target, reads_only=reads_only, redis_url=redis_url))


@contextmanager
def open_server(
    target: TargetRequest | ClusterRequest | str | None,
    spec: Spec | None,
    *,
    reads_only: bool = False,
    redis_url: bool = False,
) -> Iterator[ConnectedServer]:
    """Connect to a server by address or in a pod, closing any port forward on exit.

    Raises:
        SturdisError: Same as `at_address`.
        ClusterError: The cluster or pod does not exist, or port forwarding is denied.
    """
    if not isinstance(target, ClusterRequest):
        yield at_address(target, reads_only=reads_only, redis_url=redis_url)
        return
    from sturdis.access.connect.pod import PodConnection
    from sturdis.access.kubernetes.api import connect

    with (
        connect(target, spec or load_spec()) as (cluster, resolved_spec),
        PodConnection(cluster, resolved_spec, target.password) as pod,
        pod.translate_errors(),
    ):
        address = client.resolve_credentials(pod.address)
        origin = "the current context" if target.context is None else "--context"
        yield ConnectedServer(
            address=address,
            name=str(pod),
            commands=cluster.commands,
            kind="pod",
            origin=origin,
            masters=(address,),
            replica_of=login.identify(address).master if pod.may_be_replica else "",
            container=pod.container,
        )
