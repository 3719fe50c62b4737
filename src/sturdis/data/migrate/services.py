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
from sturdis.model.manifests import LAST_APPLIED, SERVICE, Manifest, Ref, selects
from sturdis.model.render import metadata
from sturdis.text.units import listed

SUFFIX = "-before-move"
"""Name suffix of the temporary Service that points to the old server."""

LONGEST = 63
"""Maximum length of a Service name."""

FORMER = "sturdis/former-service"
"""Annotation that stores the original selector and ports of the clients' Service as JSON."""

COMPONENT = "move"

CLOSED = 1
"""A port on which nothing listens, so that connections are refused at once.

A Service without endpoints refuses only some, because the kernel rate-limits its rejections.
"""

POD_NAME = "statefulset.kubernetes.io/pod-name"
"""The label that identifies an individual pod in a StatefulSet."""


def ref_of_host(host: str, namespace: str) -> Ref:
    """Parse a hostname of the form NAME[.NAMESPACE[.svc[.DOMAIN]]] into a Service reference.

    Args:
        host: The name, as clients in the cluster use it.
        namespace: The default for a name that has no namespace.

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


def keeper_ref(service: Ref) -> Ref:
    """Return a reference to the temporary Service that points to the old server."""
    name = service.name[: LONGEST - len(SUFFIX)].rstrip("-")
    return Ref(SERVICE, f"{name}{SUFFIX}", service.namespace)


class Former(Struct, frozen=True):
    """The routing of the clients' Service: its selector and ports."""

    selector: Mapping[str, str]
    ports: Sequence[Mapping[str, Any]]

    def port(self, number: int) -> Mapping[str, Any] | None:
        """Return the Service's entry in `ports` with this port number; None if there is none."""
        return next((port for port in self.ports if port["port"] == number), None)


def former(service: Manifest, keeper: Manifest | None) -> Former:
    """Return the original routing of the clients' Service, using the saved copy if any.

    Raises:
        FormatError: `format.newer`.
    """
    annotations = (keeper or {"metadata": {}})["metadata"].get("annotations") or {}
    if keeper is not None and FORMER in annotations:
        name = f"the annotation {FORMER} of the Service {keeper['metadata']['name']}"
        formats.require_readable(name, annotations[FORMER])
    spec = json.loads(annotations[FORMER]) if FORMER in annotations else service["spec"]
    return Former(spec.get("selector") or {}, spec.get("ports") or ())


def keeper(service: Ref, before: Former, pod: Manifest, port: int) -> Manifest:
    """Build a temporary Service that routes to the old server's pod, even if not ready.

    Args:
        service: The clients' Service.
        before: Its original routing.
        pod: The old server's pod.
        port: The old server's container port.
    """
    ref, labels = keeper_ref(service), pod["metadata"].get("labels") or {}
    pod_label = {POD_NAME: labels[POD_NAME]} if POD_NAME in labels else {}
    original = {"format": formats.FIRST, "selector": before.selector, "ports": before.ports}
    return SERVICE.build_manifest(
        metadata={
            "name": ref.name,
            "namespace": ref.namespace,
            "labels": {metadata.MANAGED_BY: metadata.MANAGER, metadata.COMPONENT: COMPONENT},
            "annotations": {FORMER: json.dumps(original, sort_keys=True)},
        },
        spec={
            "type": "ClusterIP",
            "publishNotReadyAddresses": True,
            "selector": {**before.selector, **pod_label},
            "ports": [{"name": "redis", "protocol": "TCP", "port": port, "targetPort": port}],
        },
    )


def led_to(before: Former, selector: Mapping[str, str], port: int, target: str | int) -> Former:
    """Return the routing that points the clients' Service at the new server.

    Args:
        before: The original routing.
        selector: The labels of the new server's pod.
        port: The port that clients use.
        target: The new server's port, or `CLOSED`.
    """
    ports = [
        {**entry, "targetPort": target} if entry["port"] == port else entry
        for entry in before.ports
    ]
    return Former(selector, ports)


def change(service: Manifest, wanted: Former) -> Manifest | None:
    """Return a merge patch for the desired routing, or None if no change is needed."""
    spec = service["spec"]
    current = Former(spec.get("selector") or {}, spec.get("ports") or ())
    if current == wanted:
        return None
    removed = dict.fromkeys(current.selector.keys() - wanted.selector.keys())
    return {
        "metadata": {"uid": service["metadata"]["uid"]},
        "spec": {"selector": {**removed, **wanted.selector}, "ports": list(wanted.ports)},
    }


def container_port(port: Mapping[str, Any], pod: Manifest) -> int:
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


def refuse_unmovable(service: Manifest, ref: Ref, new: Ref) -> None:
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
    elif owner := owners.controller(service):
        why = f"the Service is managed by {owner}, which would revert the change"
    if why:
        raise ClusterError(
            "cluster.foreign",
            f"cannot point {ref} to {new}",
            why=why,
            do="run the command without --forward, and give your clients the new address when "
            "it asks you to stop them",
        )


def others(found: Iterable[Manifest], service: Ref, pod: Manifest) -> tuple[str, ...]:
    """Return the names of other Services that also select the old server's pod."""
    excluded = {service.name, keeper_ref(service).name}
    names = (candidate["metadata"]["name"] for candidate in found if selects(candidate, pod))
    return tuple(name for name in names if name not in excluded)


def warnings(service: Manifest, ref: Ref, others: Sequence[str]) -> Iterator[str]:
    """Yield warnings about ways in which clients could still reach the read-only old server.

    Args:
        service: The clients' Service.
        ref: Its name.
        others: Names of other Services that lead to the old server.
    """
    if others:
        yield (
            f"{listed(others, 3)} will keep pointing to the old server, which will be read-only. "
            f"Before you migrate, switch the affected clients to {ref.name}"
        )
    revert_message = f"would point {ref} back to the read-only old server"
    if tool := owners.git_keeper(service, ()):
        yield f"{tool} {revert_message}. Turn off its automatic sync before you migrate"
    elif release := owners.helm_release(service):
        yield (
            f"the next upgrade of the Helm release {release} {revert_message}, and uninstalling the "
            "release deletes that Service. Give your clients the new address before you do either"
        )
    elif LAST_APPLIED in (service["metadata"].get("annotations") or {}):
        yield (
            f"if you reapply the manifest of {ref}, it will not point to any server. Give your "
            "clients the new address first"
        )
