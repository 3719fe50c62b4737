"""Connects to both servers of a migration inside a Kubernetes cluster.

The old server is behind a Service, and the new one is deployed from a config file. Sturdis connects
to both through port forwards. They replicate directly, using DNS names that stay valid when a pod
is replaced.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from sturdis.access.connect import sentinel_pods
from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster, connect
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis import client, connection_errors
from sturdis.data.migrate.cluster_environment import ClusterEnvironment
from sturdis.data.migrate.old_pod import OldServer, get_pod_ref
from sturdis.data.migrate.plan import ON_NEW_SERVER_HINT, ON_OLD_SERVER_HINT
from sturdis.data.migrate.sentinels import SentinelGroup
from sturdis.data.migrate.server import MigrationServer, PodRoute
from sturdis.data.migrate.suggestions import get_server_commands
from sturdis.errors import AccessError, ClusterError, MigrateError, TargetError
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.manifests import SERVICE, Ref
from sturdis.model.render import metadata, objects
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.running_command import get_commands_for
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, TLS_PORT
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest


@contextmanager
def connect_in_cluster(
    source: Address, target: ClusterRequest, spec: Spec, *, forwards: bool
) -> Iterator[ClusterEnvironment]:
    """Connect to the old and the new server in Kubernetes, through port forwards.

    Args:
        source: The address that clients in the cluster use, with credentials.
        target: The cluster and namespace of the target deployment.
        spec: The target deployment's config.
        forwards: Whether to point the clients' Service at the new server.

    Raises:
        ClusterError: A server is missing or unreachable, or the Service cannot be redirected.
    """
    with connect(target, spec) as (cluster, deployed_spec), ExitStack() as stack:
        old_pod = OldServer(cluster, source, deployed_spec.namespace)
        _validate_target(old_pod, deployed_spec, source)
        login = kubernetes_pod.read_password(cluster, deployed_spec, target.password)
        master = sentinel_pods.find_master_pod(cluster, deployed_spec, login).deployment
        old_socket = stack.enter_context(
            PortForward(cluster, get_pod_ref(old_pod.pod), old_pod.port)
        )
        new_socket = stack.enter_context(PortForward(cluster, master.pod, _choose_port(source)))
        with _translate_forward_errors(old_socket, source):
            old = stack.enter_context(_connect_old_server(old_pod, source, old_socket))
        new = _connect_new_server(
            cluster,
            spec=deployed_spec,
            deployment=master,
            password=target.password,
            source=source,
            socket=new_socket,
        )
        stack.enter_context(new)
        if metadata.is_replicated(deployed_spec):
            new.sentinels = _connect_sentinels(cluster, deployed_spec, new.usual, stack)
        with _translate_forward_errors(old_socket, old), _translate_forward_errors(new_socket, new):
            environment = ClusterEnvironment(
                cluster=cluster,
                spec=deployed_spec,
                found=old_pod,
                old=old,
                new=new,
                forwards=forwards,
                pod=master.pod,
            )
            if source.tls is not None:  # as in `verify`: redis-py has no TLS on Unix sockets
                plaintext_socket = stack.enter_context(PortForward(cluster, master.pod, REDIS_PORT))
                environment.job_address = replace(new.address, tls=None, path=plaintext_socket.path)
            try:
                yield environment
            except MigrateError as error:
                error.do = _adapt_advice_to_cluster(error.do, environment)
                raise


def _adapt_advice_to_cluster(advice: str, environment: ClusterEnvironment) -> str:
    """Rewrite the commands in an error hint to target servers in the cluster."""
    old = str(environment.old)
    new = str(environment.new)
    commands = environment.commands
    empty_target_commands = replace(commands, spec_file="EMPTY")
    list_pods_command = commands.kubectl("get", "pods", "-A", "-o", "wide", namespace="")
    replacements = {
        DEFAULT_COMMANDS.sturdis("migrate", "--from", old, "--to", new): commands.sturdis(
            "migrate", "--from", old
        ),
        DEFAULT_COMMANDS.sturdis(
            "migrate", "--from", new, "--to", "EMPTY"
        ): empty_target_commands.sturdis("migrate", "--from", new),
        get_commands_for(old).redis("client", "list"): list_pods_command,
        ON_OLD_SERVER_HINT: f"{ON_OLD_SERVER_HINT}. To open a Redis prompt in its pod:\n  "
        f"{environment.format_cli_command(environment.old)}",
        ON_NEW_SERVER_HINT: f"{ON_NEW_SERVER_HINT}. To open a Redis prompt in its pod:\n  "
        f"{environment.format_cli_command(environment.new)}",
    }
    for original, replacement in replacements.items():
        advice = advice.replace(original, replacement)
    return advice


def _validate_target(old_pod: OldServer, spec: Spec, source: Address) -> None:
    """Check that the target is not the old server, and has TLS if clients use it.

    Raises:
        MigrateError: `migrate.not_suited`.
    """
    new = objects.build_cluster_deployment(spec).pod
    is_same_service = old_pod.service == Ref(SERVICE, spec.name, spec.namespace)
    if is_same_service or get_pod_ref(old_pod.pod) in {
        objects.build_cluster_deployment(spec, number).pod for number in metadata.pod_numbers(spec)
    }:
        raise MigrateError(
            "migrate.not_suited",
            f"{old_pod.service} already points to the new server, {new}",
            why="clients already use that server. If you migrated to it, the migration has been "
            "confirmed",
            do="pass the Service of a different server to --from",
        )
    if source.tls is not None and spec.access.tls_secret is None:
        raise MigrateError(
            "migrate.not_suited",
            f"{source} uses TLS, but {new} does not",
            why="the config file does not specify a TLS certificate",
            do="set access.tlsSecret in the config file to a Secret that contains tls.crt, "
            "tls.key and ca.crt, then apply the change:\n"
            f"  {get_server_commands('--to').sturdis('apply')}",
        )


def _choose_port(source: Address) -> int:
    """Return the new server's TLS port if the old server uses TLS, else its plain port."""
    return REDIS_PORT if source.tls is None else TLS_PORT


def _connect_old_server(
    old_pod: OldServer, source: Address, socket: PortForward
) -> MigrationServer:
    login = client.resolve_credentials(replace(source, path=socket.path))
    client_address = replace(login, host=_get_service_hostname(old_pod.service), path="")
    internal_endpoint = _get_service_hostname(old_pod.keeper), old_pod.port
    return MigrationServer(
        client_address, route=PodRoute(socket.path, internal_endpoint, source.host)
    )


def _connect_sentinels(
    cluster: Cluster, spec: Spec, login: Address, stack: ExitStack
) -> SentinelGroup:
    """Return a deployment's Sentinels, forwarding their ports until `stack` is closed."""
    addresses = {}
    for number in metadata.pod_numbers(spec):
        pod = objects.build_cluster_deployment(spec, number).pod
        socket = stack.enter_context(PortForward(cluster, pod, SENTINEL_PORT))
        addresses[f"in {pod}"] = replace(login, tls=None, path=socket.path)
    return SentinelGroup(metadata.master_name(spec), addresses)


def _connect_new_server(  # noqa: PLR0917  one caller
    cluster: Cluster,
    spec: Spec,
    deployment: ClusterDeployment,
    password: str | None,
    source: Address,
    socket: PortForward,
) -> MigrationServer:
    """Connect to a deployment's master, as the `sturdis` user if it requires a password."""
    pod = kubernetes_pod.find_pod(cluster, deployment)
    login = kubernetes_pod.read_password(cluster, spec, password)
    if isinstance(login, ClusterError):
        raise login
    user = STURDIS_USER.name if login else None
    port = _choose_port(source)
    host = _get_service_hostname(Ref(SERVICE, spec.name, spec.namespace))
    client_address = Address(host, port, username=user, password=login, tls=source.tls)
    internal_endpoint = (
        f"{metadata.first_pod_host(spec)}.{spec.namespace}.svc",
        port,
    )
    try:
        with _translate_forward_errors(socket, client_address):
            # Connect by the name that clients use, so that the certificate must be valid for it.
            return MigrationServer(
                client_address, route=PodRoute(socket.path, internal_endpoint, source.host)
            )
    except AccessError as error:
        has_password = password is not None
        raise kubernetes_pod.access_denied_error(
            deployment=deployment,
            pod=pod,
            spec=spec,
            why=error.why,
            commands=cluster.commands,
            given=has_password,
        ) from error


@contextmanager
def _translate_forward_errors(
    socket: PortForward, server: Address | MigrationServer
) -> Iterator[None]:
    """Replace the port forward's socket path in errors with the server's address.

    Raises:
        ClusterError: The server's port is unreachable.
    """
    try:
        yield
    except (TargetError, AccessError) as error:
        if error.address is None or error.address.path != socket.path:
            raise
        if socket.refusal is not None:
            raise socket.refusal from error
        if error.code == "access.denied":
            error.do = connection_errors.format_login_advice("redis://USER@HOST")
        error.what = error.what.replace(str(error.address), str(server))
        error.address = None
        raise


def _get_service_hostname(service: Ref) -> str:
    return f"{service.name}.{service.namespace}.svc"
