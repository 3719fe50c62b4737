"""Finds the master pod of a Kubernetes deployment by querying its sentinels."""

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis import sentinels
from sturdis.errors import ClusterError, suppress_codes
from sturdis.model.address import Address
from sturdis.model.facts import ReplicaView, SentinelFacts, SentinelView
from sturdis.model.manifests import POD, SERVICE, Ref
from sturdis.model.render import metadata, objects
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import SENTINEL_PORT
from sturdis.model.spec import Spec


@dataclass(frozen=True)
class MasterPod:
    """The pod that clients write to."""

    deployment: ClusterDeployment
    sentinels: SentinelFacts | None = None
    """None for a single-server deployment."""


def find_master_pod(cluster: Cluster, spec: Spec, login: str | ClusterError | None) -> MasterPod:
    """Return the master pod, or the first existing pod if no sentinel reports a master.

    Args:
        cluster: The cluster.
        spec: The deployment config.
        login: The `sturdis` user's password, or the error from reading it.

    Raises:
        ClusterError: The API server does not respond.
    """
    if not metadata.is_replicated(spec):
        return MasterPod(objects.build_cluster_deployment(spec))
    facts = _resolve_pod_names(
        _query_sentinels(cluster, spec, login), _map_service_ips_to_pods(cluster, spec)
    )
    pods = [metadata.pod_name(spec, number) for number in metadata.pod_numbers(spec)]
    master_pods = [name for name in pods if name == sentinels.get_reported_master(facts.sentinels)]
    existing = (
        name for name in (*master_pods, *pods) if cluster.get(Ref(POD, name, spec.namespace))
    )
    return MasterPod(
        objects.build_cluster_deployment(spec, pods.index(next(existing, pods[0]))), facts
    )


def _query_sentinels(
    cluster: Cluster, spec: Spec, login: str | ClusterError | None
) -> SentinelFacts:
    views: list[SentinelView] = []
    replicas: list[ReplicaView] = []
    name = metadata.master_name(spec)
    for number in metadata.pod_numbers(spec):
        pod = Ref(POD, metadata.pod_name(spec, number), spec.namespace)
        try:
            if isinstance(login, ClusterError):
                raise login
            with PortForward(cluster, pod, SENTINEL_PORT) as forward:
                forward.check_access()
                address = Address("", username=STURDIS_USER.name, password=login, path=forward.path)
                view, reported_replicas = sentinels.query_sentinel(
                    pod.name, address, name, retry_timeout=True
                )
        except ClusterError as error:
            view = SentinelView(pod.name, problem=error.why)
            reported_replicas = ()
        views.append(view)
        replicas += reported_replicas
    return SentinelFacts(name, tuple(views), sentinels.merge_replica_views(replicas))


def _map_service_ips_to_pods(cluster: Cluster, spec: Spec) -> Mapping[str, str]:
    """Map each Service IP to its pod name, or return an empty dict if access is denied."""
    with suppress_codes("cluster.forbidden"):
        pod_by_ip = {}
        for number in metadata.pod_numbers(spec):
            name = metadata.pod_name(spec, number)
            service = cluster.get(Ref(SERVICE, name, spec.namespace))
            if service is not None:
                pod_by_ip[str(service["spec"].get("clusterIP"))] = name
        return pod_by_ip
    return {}


def _resolve_pod_names(facts: SentinelFacts, names: Mapping[str, str]) -> SentinelFacts:
    """Return the facts with Service addresses replaced by pod names."""

    def name(location: str) -> str:
        host = location.removeprefix("redis://").rpartition(":")[0].strip("[]")
        return names.get(host, location)

    return replace(
        facts,
        sentinels=tuple(replace(view, master=name(view.master)) for view in facts.sentinels),
        replicas=tuple(replace(view, address=name(view.address)) for view in facts.replicas),
    )
