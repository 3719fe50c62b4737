"""The Services of a move in a cluster: the one that clients use, and one for the old server.

The second is made for the move. It keeps the old server's address while clients are led elsewhere,
and notes how the first one was: so the next run finds the old server, and the way back is known.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from sturdis import formats
from sturdis.errors import ClusterError, UsageError
from sturdis.kubernetes import owners
from sturdis.manifests import SERVICE, Manifest, Ref, selects
from sturdis.render import metadata
from sturdis.units import listed

SUFFIX = "-before-move"
"""Of the name of the old server's Service."""

LONGEST = 63
"""Characters that the name of a Service may have."""

FORMER = "sturdis/former-service"
"""Annotation of that Service: selector and ports of the other one, as JSON."""

COMPONENT = "move"

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
"""Annotation of what `kubectl apply` has made."""

CLOSED = 1
"""A port at which no server listens, so that connections are refused at once. A Service without a
pod refuses only some of them: the kernel limits how often it says so."""

POD_NAME = "statefulset.kubernetes.io/pod-name"
"""Label by which a StatefulSet's pods differ."""


def ref_of_host(host: str, namespace: str) -> Ref:
    """Return the Service that a host's name stands for: NAME[.NAMESPACE[.svc[.DOMAIN]]].

    Args:
        host: The name, as clients in the cluster use it.
        namespace: That of a name without one.

    Raises:
        UsageError: `usage.address`: it can be no Service's.
    """
    name, *rest = host.split(".")
    if len(rest) > 1 and rest[1] != "svc":
        raise UsageError(
            "usage.address",
            f"{host} is not the name of a Service",
            why="with --context, --from is the address that clients in that cluster use",
            do="--from redis://SERVICE.NAMESPACE:PORT",
        )
    return Ref(SERVICE, name, rest[0] if rest else namespace)


def keeper_ref(service: Ref) -> Ref:
    """Return the name of the old server's own Service."""
    name = service.name[: LONGEST - len(SUFFIX)].rstrip("-")
    return Ref(SERVICE, f"{name}{SUFFIX}", service.namespace)


class Former(Struct, frozen=True):
    """How the clients' Service leads to the old server."""

    selector: Mapping[str, str]
    ports: Sequence[Mapping[str, Any]]

    def port(self, number: int) -> Mapping[str, Any] | None:
        """Return the port that clients use; None: it has none of that number."""
        return next((port for port in self.ports if port["port"] == number), None)


def former(service: Manifest, keeper: Manifest | None) -> Former:
    """Return how the clients' Service leads to the old server, or did before the move.

    Raises:
        FormatError: `format.newer`.
    """
    noted = (keeper or {"metadata": {}})["metadata"].get("annotations") or {}
    if keeper is not None and FORMER in noted:
        name = f"the annotation {FORMER} of the Service {keeper['metadata']['name']}"
        formats.require_readable(name, noted[FORMER])
    spec = json.loads(noted[FORMER]) if FORMER in noted else service["spec"]
    return Former(spec.get("selector") or {}, spec.get("ports") or ())


def keeper(service: Ref, before: Former, pod: Manifest, port: int) -> Manifest:
    """Return the old server's own Service, which leads to its pod even if that is not ready.

    Args:
        service: The clients' Service.
        before: How that one leads to the old server.
        pod: The old server's pod.
        port: The server's port in it.
    """
    ref, labels = keeper_ref(service), pod["metadata"].get("labels") or {}
    only = {POD_NAME: labels[POD_NAME]} if POD_NAME in labels else {}
    noted = {"format": formats.FIRST, "selector": before.selector, "ports": before.ports}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": ref.name,
            "namespace": ref.namespace,
            "labels": {metadata.MANAGED_BY: metadata.MANAGER, metadata.COMPONENT: COMPONENT},
            "annotations": {FORMER: json.dumps(noted, sort_keys=True)},
        },
        "spec": {
            "type": "ClusterIP",
            "publishNotReadyAddresses": True,
            "selector": {**before.selector, **only},
            "ports": [{"name": "redis", "protocol": "TCP", "port": port, "targetPort": port}],
        },
    }


def led_to(before: Former, selector: Mapping[str, str], port: int, target: str | int) -> Former:
    """Return how the clients' Service leads to the new server.

    Args:
        before: How it leads to the old one.
        selector: The labels of the new server's pod.
        port: The port that clients use.
        target: The new server's port, or `CLOSED`.
    """
    ports = [{**one, "targetPort": target} if one["port"] == port else one for one in before.ports]
    return Former(selector, ports)


def change(service: Manifest, wanted: Former) -> Manifest | None:
    """Return what to merge into a Service so that it leads as wanted; None: it does."""
    spec = service["spec"]
    now = Former(spec.get("selector") or {}, spec.get("ports") or ())
    if now == wanted:
        return None
    gone = dict.fromkeys(now.selector.keys() - wanted.selector.keys())
    return {
        "metadata": {"uid": service["metadata"]["uid"]},
        "spec": {"selector": {**gone, **wanted.selector}, "ports": list(wanted.ports)},
    }


def container_port(port: Mapping[str, Any], pod: Manifest) -> int:
    """Return the number of the pod's port that a Service's port leads to; 0: there is none."""
    target = port.get("targetPort") or port["port"]
    if isinstance(target, int):
        return target
    named = (
        int(one["containerPort"])
        for container in pod["spec"]["containers"]
        for one in container.get("ports") or ()
        if one.get("name") == target
    )
    return next(named, 0)


def refuse_unmovable(service: Manifest, ref: Ref, new: Ref) -> None:
    """Refuse to lead clients by a Service that cannot lead to the new server.

    Raises:
        ClusterError: `cluster.foreign`.
    """
    why = ""
    if ref.namespace != new.namespace:
        why = f"it is in namespace {ref.namespace}, and leads only to pods there"
    elif not service["spec"].get("selector"):
        why = "it has no selector: its endpoints are set by hand"
    elif service["spec"].get("clusterIP") == "None":
        why = "it is headless: clients keep the address of the old pod for as long as DNS does"
    elif owner := owners.controller(service):
        why = f"it belongs to {owner}, which would revert that"
    if why:
        raise ClusterError(
            "cluster.foreign",
            f"{ref} cannot lead clients to {new}",
            why=why,
            do="leave out --forward, and give the clients the new address when migrate says so",
        )


def others(found: Iterable[Manifest], service: Ref, pod: Manifest) -> tuple[str, ...]:
    """Return the names of other Services that lead to the old server, too."""
    own = {service.name, keeper_ref(service).name}
    names = (one["metadata"]["name"] for one in found if selects(one, pod))
    return tuple(name for name in names if name not in own)


def warnings(service: Manifest, ref: Ref, others: Sequence[str]) -> Iterator[str]:
    """Yield who would be led to the old server, which refuses writes then.

    Args:
        service: The clients' Service.
        ref: Its name.
        others: Names of other Services that lead to the old server.
    """
    if others:
        yield (
            f"{listed(others, 3)} will go on leading to the old server, which refuses writes then: "
            f"give the clients that use it the address {ref.name} before"
        )
    undone = f"would lead {ref} back, to a server that refuses writes"
    if tool := owners.git_keeper(service, ()):
        yield f"{tool} {undone}: switch its automatic sync off before"
    elif release := owners.helm_release(service):
        yield (
            f"the next upgrade of the Helm release {release} {undone}, and uninstalling it removes "
            "that Service: give clients the new address before either"
        )
    elif LAST_APPLIED in (service["metadata"].get("annotations") or {}):
        yield (
            f"if its manifest is applied again, {ref} leads to no server: give clients the new "
            "address before"
        )
