"""Find the server behind the clients' Kubernetes Service."""

from collections.abc import Mapping
from dataclasses import replace

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate import services
from sturdis.errors import ClusterError
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import POD, Manifest, Ref


class OldServer:
    """The pod that the clients' Service pointed to before the migration.

    Raises:
        ClusterError: The Service or pod does not exist, or access is denied.
    """

    def __init__(self, cluster: Cluster, address: Address, namespace: str) -> None:
        self._cluster = cluster
        self.service = services.parse_service_host(address.host, namespace)
        self.keeper = services.get_temp_service_ref(self.service)
        service, old_server_service = self.get_services()
        self.before = services.read_original_routing(service, old_server_service)
        port = self.before.port(address.port)
        if port is None or not self.before.selector:
            raise self._not_found_error(
                f"{self.service} does not point to any pod on port {address.port}",
                "the Service has no selector" if port else "the Service does not define that port",
            )
        labels = (
            self.before.selector
            if old_server_service is None
            else old_server_service["spec"]["selector"]
        )
        pods = [
            pod
            for pod in cluster.list(POD, self.service.namespace, labels=labels)
            if _is_running(pod)
        ]
        if len(pods) > 1:
            pods = [pod for pod in pods if self._is_master(pod, port, address)]
        if len(pods) != 1:
            raise self._not_found_error(
                f"{self.service} points to {len(pods) or 'no'} servers that accept writes",
                "a migration needs exactly one writable server",
            )
        self.pod = pods[0]
        self.port = services.resolve_container_port(port, self.pod)

    def get_services(self) -> tuple[Manifest, Manifest | None]:
        """Return the clients' Service, and the old server's `-before-move` Service if it exists."""
        service = self._cluster.get(self.service)
        old_server_service = self._cluster.get(self.keeper)
        if service is None:
            raise self._not_found_error(
                f"{self.service} does not exist in namespace {self.service.namespace}",
                "--from must be the address that clients in the cluster use",
            )
        if old_server_service is not None and not owners.is_managed_by_sturdis(old_server_service):
            raise ClusterError(
                "cluster.foreign",
                f"{self.keeper} already exists",
                why="the migration needs to create a Service with that name for the old server",
                do="rename or delete that Service, then run the same command again",
            )
        return service, old_server_service

    def _is_master(self, pod: Manifest, port: Mapping[str, object], address: Address) -> bool:
        number = services.resolve_container_port(port, pod)
        with (
            PortForward(self._cluster, get_pod_ref(pod), number) as forward,
            RedisConnection(
                client.resolve_credentials(replace(address, path=forward.path))
            ) as conn,
        ):
            fields = client.info(conn, "replication")
        return not isinstance(fields, Unavailable) and fields.get("role") == "master"

    def _not_found_error(self, what: str, why: str) -> ClusterError:
        list_command = self._cluster.commands.kubectl(
            "get", "services,endpoints", namespace=self.service.namespace
        )
        return ClusterError(
            "cluster.not_found",
            what,
            why=why,
            do=f"list the Services and their endpoints:\n  {list_command}",
        )


def get_pod_ref(pod: Manifest) -> Ref:
    return Ref(POD, pod["metadata"]["name"], pod["metadata"]["namespace"])


def _is_running(pod: Manifest) -> bool:
    status = pod.get("status") or {}
    return status.get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]
