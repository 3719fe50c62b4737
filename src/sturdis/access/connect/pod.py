"""Connects to a Kubernetes deployment's server through a port forward."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Self

from sturdis.access.connect import sentinel_pods
from sturdis.access.connect.sentinel_pods import MasterPod
from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.model.address import Address
from sturdis.model.manifests import Ref
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec


class Container(NamedTuple):
    """Identifies the container that a server runs in."""

    cluster: Cluster
    pod: Ref
    name: str


class PodConnection:
    """A port forward to the master pod. Pass `serving` if the pod is already known.

    Raises:
        ClusterError: The pod is missing (`cluster.no_pod`) or access is denied.
    """

    def __init__(
        self,
        cluster: Cluster,
        spec: Spec,
        password: str | None,
        *,
        serving: MasterPod | None = None,
    ) -> None:
        self._cluster = cluster
        self._spec = spec
        self._login = kubernetes_pod.read_password(cluster, spec, password)
        self._serving = serving or sentinel_pods.find_master_pod(cluster, spec, self._login)
        self._deployment = deployment = self._serving.deployment
        self._pod = kubernetes_pod.find_pod(cluster, deployment)
        self._password_is_given = password is not None
        self._forward = PortForward(cluster, deployment.pod, REDIS_PORT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._forward.close()

    @property
    def address(self) -> Address:
        """The address of the forwarded local socket, including credentials.

        Raises:
            ClusterError: Access to the password is denied, or the port is unreachable.
        """
        if isinstance(self._login, ClusterError):
            raise self._login
        self._forward.check_access()
        return self._build_socket_address(self._login)

    @property
    def may_be_replica(self) -> bool:
        """Whether the pod is one of several. If no sentinel names the master, any pod is used."""
        return self._serving.sentinels is not None

    @property
    def container(self) -> Container:
        """The server's container, in which commands can be executed."""
        return Container(self._cluster, self._deployment.pod, self._deployment.container)

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Re-raise errors about the local socket as errors about the pod behind it.

        Raises:
            ClusterError: The port is unreachable.
            TargetError: The pod does not respond to Redis commands.
            AccessError: The server rejects the credentials.
        """
        try:
            yield
        except TargetError as error:
            raise (self._forward.refusal or self._to_pod_error(error)) from error
        except AccessError as error:
            commands, is_given = self._cluster.commands, self._password_is_given
            raise kubernetes_pod.access_denied_error(
                self._deployment,
                self._pod,
                self._spec,
                why=error.why,
                commands=commands,
                given=is_given,
            ) from error

    def __str__(self) -> str:
        """Return the pod's name, namespace and cluster, for messages."""
        pod = self._deployment.pod
        return f"{pod} in namespace {pod.namespace} of {self._cluster.name}"

    def _build_socket_address(self, password: str | None) -> Address:
        username = STURDIS_USER.name if password else None
        return Address("", username=username, password=password, path=self._forward.path)

    def _to_pod_error(self, error: TargetError) -> TargetError:
        socket = self._build_socket_address(self._login if isinstance(self._login, str) else None)
        pod = self._deployment.pod.name
        container = self._deployment.container
        logs = self._cluster.commands.kubectl("logs", pod, "-c", container)
        return TargetError(
            error.code,
            error.what.replace(str(socket), str(self)),
            why=error.why,
            do=f"check the pod's log:\n  {logs}",
            server_text=error.server_text,
        )
