"""bull-board as a Deployment beside the server: docs/board.md#in-a-cluster."""

import hashlib
import pkgutil
from collections.abc import Iterator
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from sturdis.model import manifests
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, network, workload
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec

SCRIPT = "board.mjs"

FOLDER = "/etc/board"
PASSWORDS = "/etc/board-passwords"
"""Mount paths of the script, and of the files with bull-board's and Redis' passwords."""

PORT, PAGE_PORT = 80, 3000
"""The Service's port, and the container's."""

USER = 65532
"""A user id that no account on a node is likely to have. bull-board owns no files."""

CPU, CPU_LIMIT, MEMORY, MEMORY_LIMIT = "10m", "1", "96Mi", "768Mi"
"""Requests and limits. bull-board uses 85 MB, and at most 500 MB with 5,000 queues."""

KUBE_SCORE = (
    "container-ephemeral-storage-request-and-limit",
    "container-image-pull-policy",
    "pod-networkpolicy",
)
"""Ignored kube-score rules. bull-board writes no files; the other reasons are as for Redis."""


def name(spec: Spec) -> str:
    """Return the name of bull-board's Kubernetes objects."""
    return f"{spec.name}-board"


def objects(spec: Spec, image: str) -> dict[str, Manifest]:
    """Return bull-board's objects by file name, in the order in which they are applied."""
    config = _config_map(spec)
    by_file = {"board-configmap.yaml": config, "board-service.yaml": _service(spec)}
    if spec.access.network_policy:
        by_file["board-networkpolicy.yaml"] = _network_policy(spec)
    return by_file | {"board-deployment.yaml": _deployment(spec, image, config)}


def _selector(spec: Spec) -> dict[str, str]:
    """Return the labels of bull-board's pods, which the server's Services do not match."""
    return metadata.selector_of(name(spec))


def _config_map(spec: Spec) -> Manifest:
    script = (pkgutil.get_data("sturdis.model.render.scripts", SCRIPT) or b"").decode()
    return manifests.CONFIG_MAP.build_manifest(
        metadata=metadata.meta(spec, name(spec)),
        data={SCRIPT: script},
    )


def _service(spec: Spec) -> Manifest:
    port = network.port("http", PORT)
    return manifests.SERVICE.build_manifest(
        metadata=metadata.meta(spec, name(spec)),
        spec={"type": "ClusterIP", "selector": _selector(spec), "ports": [port]},
    )


def _network_policy(spec: Spec) -> Manifest:
    """Return the NetworkPolicy that admits the same clients to bull-board as to the server."""
    ports = [{"protocol": "TCP", "port": "http"}]
    rule = {"from": network.clients(spec), "ports": ports}
    return network.ingress_policy(metadata.meta(spec, name(spec)), _selector(spec), rule)


def _deployment(spec: Spec, image: str, config: Manifest) -> Manifest:
    digest = hashlib.sha256(config["data"][SCRIPT].encode()).hexdigest()
    labels = _selector(spec) | metadata.client_label(spec) | spec.labels
    return manifests.DEPLOYMENT.build_manifest(
        metadata=metadata.meta(spec, name(spec), annotations=dict(_broken_rules(image))),
        spec={
            "replicas": 1,
            "selector": {"matchLabels": _selector(spec)},
            "template": {
                "metadata": {
                    "labels": labels,
                    "annotations": {workload.CONFIG_DIGEST: digest} | spec.annotations,
                },
                "spec": _pod(spec, image),
            },
        },
    )


def _pod(spec: Spec, image: str) -> Manifest:
    pod_settings = replace(spec.pod, affinity={}, priority_class=None)  # only for the server
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.run_as(USER),
        "containers": [_container(spec, image)],
        "volumes": [
            {"name": "script", "configMap": {"name": name(spec)}},
            {"name": "passwords", "projected": {"sources": [*_passwords(spec)]}},
        ],
        **workload.placement(pod_settings),
    }


def _container(spec: Spec, image: str) -> Manifest:
    board = spec.monitoring.board
    redis = {
        "host": spec.name,
        "port": REDIS_PORT,
        "hasPassword": bool(spec.access.password_secret),
    }
    path = urlsplit(board.url or "").path.rstrip("/")
    settings = {
        "redis": redis, "port": PAGE_PORT, "path": path, "writes": board.write,
        "passwords": PASSWORDS,
    }  # fmt: skip
    return {
        "name": "board",
        "image": image,
        # The image's working folder has the packages.
        "command": ["node", f"{FOLDER}/{SCRIPT}", "."],
        "env": [{"name": "STURDIS_BOARD", "value": msgspec.json.encode(settings).decode()}],
        "ports": [{"name": "http", "containerPort": PAGE_PORT}],
        "resources": {
            "requests": {"cpu": CPU, "memory": MEMORY},
            "limits": {"cpu": CPU_LIMIT, "memory": MEMORY_LIMIT},
        },
        "securityContext": workload.confined(),
        "readinessProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 5},
        "livenessProbe": {
            "httpGet": {"path": "/healthz", "port": "http"},
            "periodSeconds": 20,
            "timeoutSeconds": 10,
            "failureThreshold": 6,
        },
        "volumeMounts": [
            {"name": "script", "mountPath": FOLDER, "readOnly": True},
            {"name": "passwords", "mountPath": PASSWORDS, "readOnly": True},
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _passwords(spec: Spec) -> Iterator[Manifest]:
    """Yield the projected-volume sources for bull-board's password, and for the server's if any."""
    secrets = {"page": spec.monitoring.board.password_secret, "redis": spec.access.password_secret}
    for file, secret in secrets.items():
        if secret:
            items = [{"key": metadata.PASSWORD_KEY, "path": file}]
            yield {"secret": {"name": secret, "items": items}}


def _broken_rules(image: str) -> Iterator[tuple[str, str]]:
    """Yield the annotations that make scanners skip rules, with the reasons."""
    yield (
        "checkov.io/skip1",
        "CKV_K8S_15=Tags are fixed, and the page must start without a registry.",
    )
    if "@" not in image:
        yield "checkov.io/skip2", "CKV_K8S_43=The image is yours; a digest is accepted."
    yield "kube-score/ignore", ",".join(KUBE_SCORE)
