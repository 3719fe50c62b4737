"""Builds and patches the Kubernetes Services used in a migration.

A temporary Service keeps pointing at the old server while clients are redirected. It also records
the original selector and ports of the clients' Service, so that a later run can find the old server
and roll back.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from sturdis.access.kubernetes import owners
from sturdis.errors import ClusterError, UsageError
from sturdis.model import formats
from sturdis.model.manifests import LAST_APPLIED, SERVICE, Manifest, Ref, selects_pod
from sturdis.model.render import metadata
from sturdis.text.units import format_list

TEMP_SERVICE_SUFFIX = "-before-move"
"""Name suffix of the temporary Service that points to the old server."""

MAX_NAME_LENGTH = 63
"""Maximum length of a Service name."""

ROUTING_ANNOTATION = "sturdis/former-service"
"""Annotation that stores the original selector and ports of the clients' Service as JSON."""

COMPONENT = "move"

CLOSED_PORT = 1
"""An unused port, so that connections are refused immediately.

A Service without endpoints only refuses some connections, because the kernel rate-limits
rejections."""

POD_NAME_LABEL = "statefulset.kubernetes.io/pod-name"
"""The label that identifies an individual pod in a StatefulSet."""


def parse_service_host(host: str, namespace: str) -> Ref:
    """Parse a hostname of the form NAME[.NAMESPACE[.svc[.DOMAIN]]] into a Service reference.

    Args:
        host: The hostname used by clients in the cluster.
        namespace: The default namespace if the hostname does not include one.

    Raises:
        UsageError: `usage.address` if the hostname is not a Service name.
    """
    name, *rest = host.split(".")
    if len(rest) > 1 and rest[1] != "svc":
        raise UsageError(
            "usage.address",
            f"{host} is not a Kubernetes Service name",
            why="with --context, --from must be the address that clients in the cluster use",
            do="pass the Service's address, as in --from redis://SERVICE.NAMESPACE:PORT",
        )
    return Ref(SERVICE, name, rest[0] if rest else namespace)


def get_temp_service_ref(service: Ref) -> Ref:
    """Return a reference to the temporary Service that points to the old server."""
    name = service.name[: MAX_NAME_LENGTH - len(TEMP_SERVICE_SUFFIX)].rstrip("-")
    return Ref(SERVICE, f"{name}{TEMP_SERVICE_SUFFIX}", service.namespace)


class ServiceRouting(Struct, frozen=True):
    """The routing of the clients' Service: its selector and ports."""

    selector: Mapping[str, str]
    ports: Sequence[Mapping[str, Any]]

    def port(self, number: int) -> Mapping[str, Any] | None:
        """Return the `ports` entry with this port number, or None if not found."""
        return next((port for port in self.ports if port["port"] == number), None)


def read_original_routing(service: Manifest, keeper: Manifest | None) -> ServiceRouting:
    """Return the original routing of the clients' Service, using the saved copy if any.

    Raises:
        FormatError: `format.newer`.
    """
    annotations = (keeper or {"metadata": {}})["metadata"].get("annotations") or {}
    if keeper is not None and ROUTING_ANNOTATION in annotations:
        name = f"the annotation {ROUTING_ANNOTATION} of the Service {keeper['metadata']['name']}"
        formats.require_readable(name, annotations[ROUTING_ANNOTATION])
    spec = (
        json.loads(annotations[ROUTING_ANNOTATION])
        if ROUTING_ANNOTATION in annotations
        else service["spec"]
    )
    return ServiceRouting(spec.get("selector") or {}, spec.get("ports") or ())


def build_temp_service(service: Ref, before: ServiceRouting, pod: Manifest, port: int) -> Manifest:
    """Build a temporary Service that routes to the old server's pod, even if not ready.

    Args:
        service: The clients' Service.
        before: Its original routing.
        pod: The old server's pod.
        port: The old server's container port.
    """
    ref = get_temp_service_ref(service)
    labels = pod["metadata"].get("labels") or {}
    pod_label = {POD_NAME_LABEL: labels[POD_NAME_LABEL]} if POD_NAME_LABEL in labels else {}
    original = {"format": formats.FIRST_VERSION, "selector": before.selector, "ports": before.ports}
    return SERVICE.build_manifest(
        metadata={
            "name": ref.name,
            "namespace": ref.namespace,
            "labels": {
                metadata.MANAGED_BY_LABEL: metadata.FIELD_MANAGER,
                metadata.COMPONENT_LABEL: COMPONENT,
            },
            "annotations": {ROUTING_ANNOTATION: json.dumps(original, sort_keys=True)},
        },
        spec={
            "type": "ClusterIP",
            "publishNotReadyAddresses": True,
            "selector": {**before.selector, **pod_label},
            "ports": [{"name": "redis", "protocol": "TCP", "port": port, "targetPort": port}],
        },
    )


def build_routing(
    before: ServiceRouting, selector: Mapping[str, str], port: int, target: str | int
) -> ServiceRouting:
    """Return the routing that points the clients' Service at the new server.

    Args:
        before: The original routing.
        selector: The labels of the new server's pod.
        port: The port that clients use.
        target: The new server's port, or `CLOSED_PORT`.
    """
    ports = [
        {**entry, "targetPort": target} if entry["port"] == port else entry
        for entry in before.ports
    ]
    return ServiceRouting(selector, ports)


def build_routing_patch(service: Manifest, wanted: ServiceRouting) -> Manifest | None:
    """Return a merge patch for the desired routing, or None if no change is needed."""
    spec = service["spec"]
    current = ServiceRouting(spec.get("selector") or {}, spec.get("ports") or ())
    if current == wanted:
        return None
    removed = dict.fromkeys(current.selector.keys() - wanted.selector.keys())
    return {
        "metadata": {"uid": service["metadata"]["uid"]},
        "spec": {"selector": {**removed, **wanted.selector}, "ports": list(wanted.ports)},
    }


def resolve_container_port(port: Mapping[str, Any], pod: Manifest) -> int:
    """Resolve a Service port to a container port number, or 0 if there is no match."""
    target = port.get("targetPort") or port["port"]
    if isinstance(target, int):
        return target
    numbers = (
        int(port_spec["containerPort"])
        for container in pod["spec"]["containers"]
        for port_spec in container.get("ports") or ()
        if port_spec.get("name") == target
    )
    return next(numbers, 0)


def require_redirectable(service: Manifest, ref: Ref, new: Ref) -> None:
    """Refuse `--forward` if the clients' Service cannot be repointed at the new server.

    Raises:
        ClusterError: `cluster.foreign`.
    """
    why = ""
    if ref.namespace != new.namespace:
        why = (
            f"the Service is in namespace {ref.namespace}, and can only select pods in that "
            "namespace"
        )
    elif not service["spec"].get("selector"):
        why = "the Service has no selector, so its endpoints are managed manually"
    elif service["spec"].get("clusterIP") == "None":
        why = (
            "the Service is headless, so clients would use the old pod's address until their DNS "
            "cache expires"
        )
    elif owner := owners.get_controller(service):
        why = f"the Service is managed by {owner}, which would revert the change"
    if why:
        raise ClusterError(
            "cluster.foreign",
            f"cannot point {ref} to {new}",
            why=why,
            do="run the command without --forward, and give your clients the new address when "
            "it asks you to stop them",
        )


def find_other_services(found: Iterable[Manifest], service: Ref, pod: Manifest) -> tuple[str, ...]:
    """Return the names of other Services that also select the old server's pod."""
    excluded = {service.name, get_temp_service_ref(service).name}
    names = (candidate["metadata"]["name"] for candidate in found if selects_pod(candidate, pod))
    return tuple(name for name in names if name not in excluded)


def iter_warnings(service: Manifest, ref: Ref, others: Sequence[str]) -> Iterator[str]:
    """Yield warnings about ways in which clients could still reach the read-only old server.

    Args:
        service: The clients' Service.
        ref: A reference to that Service.
        others: Names of other Services that route to the old server.
    """
    if others:
        yield (
            f"{format_list(others, 3)} will keep pointing to the old server, "
            "which will be read-only. "
            f"Before you migrate, switch the affected clients to {ref.name}"
        )
    revert_message = f"would point {ref} back to the read-only old server"
    if tool := owners.detect_gitops_tool(service, ()):
        yield f"{tool} {revert_message}. Turn off its automatic sync before you migrate"
    elif release := owners.get_helm_release(service):
        yield (
            f"the next upgrade of the Helm release {release} {revert_message}, "
            "and uninstalling the "
            "release deletes that Service. Give your clients the new address before you do either"
        )
    elif LAST_APPLIED in (service["metadata"].get("annotations") or {}):
        yield (
            f"if you reapply the manifest of {ref}, it will not point to any server. Give your "
            "clients the new address first"
        )
