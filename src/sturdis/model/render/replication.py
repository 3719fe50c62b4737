"""Renders the extra objects and configuration needed for Sentinel deployments."""

import hashlib
from collections.abc import Iterator

from sturdis.errors import SpecError
from sturdis.model import spec as specs
from sturdis.model.manifests import DISRUPTION_BUDGET, Manifest
from sturdis.model.render import metadata, sentinel_conf
from sturdis.model.render.sentinel_conf import SentinelPeer, SentinelSetup
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec


def validate_sentinel_settings(spec: Spec) -> None:
    """Reject settings that are incompatible with Sentinel.

    Raises:
        SpecError: `spec.topology`.
    """
    if not metadata.is_replicated(spec):
        return
    problems = {
        "access.open": (
            spec.access.open,
            "without a password, anyone could take control of the servers through the sentinels",
        ),
        "access.tlsSecret": (
            spec.access.tls_secret and not metadata.has_proxy(spec),
            "the sentinels advertise the port without TLS, and there is no proxy",
        ),
        "storage.existingClaim": (spec.storage.existing_claim, "each server needs its own volume"),
        "monitoring.board.image": (
            spec.monitoring.board.image,
            "bull-board only supports a single server",
        ),
        "archive.maxLoss": (
            spec.archive.store and spec.archive.max_loss,
            "the master accepts writes as long as one replica responds, even if the backup lags",
        ),
    }
    for key, (is_set, why) in problems.items():
        if is_set:
            raise SpecError(
                "spec.topology",
                f"{key} cannot be used with topology: sentinel in Kubernetes",
                why=why,
                do=f"remove {key} from sturdis.yaml, or set topology: single",
            )


def build_env_vars(spec: Spec) -> list[Manifest]:
    """Return environment variables for the pod name and the per-pod Service addresses.

    The kubelet fills them in.
    """
    name = {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}
    pods = (metadata.pod_name(spec, number) for number in metadata.pod_numbers(spec))
    hosts = (f"$({pod.upper().replace('-', '_')}_SERVICE_HOST)" for pod in pods)
    return [{"name": "POD", "valueFrom": name}, {"name": "ADDRESSES", "value": " ".join(hosts)}]


def conf_name(number: int) -> str:
    """Return the file name of a Sentinel's initial configuration."""
    return f"sentinel-{number}.conf"


def render_sentinel_confs(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the file name and initial configuration of each Sentinel.

    The start script replaces the pod names in it with addresses. Leading comments record each
    pod's address, so that the script can replace one that has changed.
    """
    numbers = metadata.pod_numbers(spec)
    hosts = [metadata.pod_name(spec, number) for number in numbers]
    address_comments = "".join(f"# address {number} {hosts[number]}\n" for number in numbers)
    servers = [(host, REDIS_PORT) for host in hosts]
    peers = [
        (hosts[number], SentinelPeer(SENTINEL_PORT, derive_sentinel_id(spec, number)))
        for number in numbers
    ]
    for number in numbers:
        setup = SentinelSetup(
            folder=f"{metadata.DATA_FOLDER}/sentinel",
            bind="* -::*",
            me=peers[number][1],
            peers=[peer for peer in peers if peer != peers[number]],
            master_name=metadata.master_name(spec),
            master=servers[0],
            replicas=servers[1:],
            users=f"{metadata.RUN_FOLDER}/sentinel-users.acl",
            announced=hosts[number],
            longest_script=specs.max_script_seconds(spec),
        )
        yield conf_name(number), f"{address_comments}{sentinel_conf.render_sentinel_conf(setup)}"


def derive_sentinel_id(spec: Spec, number: int) -> str:
    """Return a stable Sentinel ID, so it is not counted twice after losing its volume."""
    text = f"{metadata.master_name(spec)}.{number}"
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def build_disruption_budget(spec: Spec) -> Manifest:
    """Return a PodDisruptionBudget that lets node drains evict only one pod at a time."""
    return DISRUPTION_BUDGET.build_manifest(
        metadata=metadata.build_metadata(spec, spec.name),
        spec={"maxUnavailable": 1, "selector": {"matchLabels": metadata.selector(spec)}},
    )


def build_anti_affinity(spec: Spec) -> Manifest:
    """Return an anti-affinity rule that spreads the pods across nodes when possible."""
    return metadata.anti_affinity((100, metadata.selector(spec)))
