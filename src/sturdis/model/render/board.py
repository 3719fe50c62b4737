"""Renders the bull-board Deployment. See docs/board.md#in-a-cluster."""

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

SCRIPT_FILENAME = "board.mjs"

SCRIPT_DIR = "/etc/board"
PASSWORDS_DIR = "/etc/board-passwords"
"""Mount paths for the script and for the bull-board and Redis password files."""

# The Service port and the container port.
SERVICE_PORT = 80
CONTAINER_PORT = 3000

USER_ID = 65532
"""A UID that is unlikely to match any account on the node. bull-board does not own any files."""

# Requests and limits. bull-board uses 85 MB, and at most 500 MB with 5,000 queues.
CPU_REQUEST = "10m"
CPU_LIMIT = "1"
MEMORY_REQUEST = "96Mi"
MEMORY_LIMIT = "768Mi"

IGNORED_KUBE_SCORE_RULES = (
    "container-ephemeral-storage-request-and-limit",
    "container-image-pull-policy",
    "pod-networkpolicy",
)
"""Ignored kube-score rules. bull-board does not write files, and the other exemptions match the
Redis pod."""


def resource_name(spec: Spec) -> str:
    """Return the name of bull-board's Kubernetes objects."""
    return f"{spec.name}-board"


def render_objects(spec: Spec, image: str) -> dict[str, Manifest]:
    """Return the bull-board manifests by file name, in apply order."""
    config = _build_config_map(spec)
    by_file = {"board-configmap.yaml": config, "board-service.yaml": _build_service(spec)}
    if spec.access.network_policy:
        by_file["board-networkpolicy.yaml"] = _build_network_policy(spec)
    return by_file | {"board-deployment.yaml": _build_deployment(spec, image, config)}


def _build_selector(spec: Spec) -> dict[str, str]:
    """Return the bull-board pod labels, which do not match the server's Service selectors."""
    return metadata.workload_selector(resource_name(spec))


def _build_config_map(spec: Spec) -> Manifest:
    script = (pkgutil.get_data("sturdis.model.render.scripts", SCRIPT_FILENAME) or b"").decode()
    return manifests.CONFIG_MAP.build_manifest(
        metadata=metadata.build_metadata(spec, resource_name(spec)),
        data={SCRIPT_FILENAME: script},
    )


def _build_service(spec: Spec) -> Manifest:
    port = network.build_service_port("http", SERVICE_PORT)
    return manifests.SERVICE.build_manifest(
        metadata=metadata.build_metadata(spec, resource_name(spec)),
        spec={"type": "ClusterIP", "selector": _build_selector(spec), "ports": [port]},
    )


def _build_network_policy(spec: Spec) -> Manifest:
    """Build a NetworkPolicy that allows the server's clients to reach bull-board."""
    ports = [{"protocol": "TCP", "port": "http"}]
    rule = {"from": network.build_client_peers(spec), "ports": ports}
    return network.build_ingress_policy(
        metadata.build_metadata(spec, resource_name(spec)), _build_selector(spec), rule
    )


def _build_deployment(spec: Spec, image: str, config: Manifest) -> Manifest:
    digest = hashlib.sha256(config["data"][SCRIPT_FILENAME].encode()).hexdigest()
    labels = _build_selector(spec) | metadata.client_label(spec) | spec.labels
    return manifests.DEPLOYMENT.build_manifest(
        metadata=metadata.build_metadata(
            spec, resource_name(spec), annotations=dict(_iter_scanner_exceptions(image))
        ),
        spec={
            "replicas": 1,
            "selector": {"matchLabels": _build_selector(spec)},
            "template": {
                "metadata": {
                    "labels": labels,
                    "annotations": {workload.CONFIG_DIGEST_ANNOTATION: digest} | spec.annotations,
                },
                "spec": _build_pod_spec(spec, image),
            },
        },
    )


def _build_pod_spec(spec: Spec, image: str) -> Manifest:
    pod_settings = replace(spec.pod, affinity={}, priority_class=None)  # only for the server
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.build_pod_security_context(USER_ID),
        "containers": [_build_container(spec, image)],
        "volumes": [
            {"name": "script", "configMap": {"name": resource_name(spec)}},
            {"name": "passwords", "projected": {"sources": [*_iter_password_sources(spec)]}},
        ],
        **workload.build_placement(pod_settings),
    }


def _build_container(spec: Spec, image: str) -> Manifest:
    board = spec.monitoring.board
    redis = {
        "host": spec.name,
        "port": REDIS_PORT,
        "hasPassword": bool(spec.access.password_secret),
    }
    path = urlsplit(board.url or "").path.rstrip("/")
    settings = {
        "redis": redis,
        "port": CONTAINER_PORT,
        "path": path,
        "writes": board.write,
        "passwords": PASSWORDS_DIR,
    }
    return {
        "name": "board",
        "image": image,
        # The packages are in the image's working directory.
        "command": ["node", f"{SCRIPT_DIR}/{SCRIPT_FILENAME}", "."],
        "env": [{"name": "STURDIS_BOARD", "value": msgspec.json.encode(settings).decode()}],
        "ports": [{"name": "http", "containerPort": CONTAINER_PORT}],
        "resources": {
            "requests": {"cpu": CPU_REQUEST, "memory": MEMORY_REQUEST},
            "limits": {"cpu": CPU_LIMIT, "memory": MEMORY_LIMIT},
        },
        "securityContext": workload.restricted_security_context(),
        "readinessProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 5},
        "livenessProbe": {
            "httpGet": {"path": "/healthz", "port": "http"},
            "periodSeconds": 20,
            "timeoutSeconds": 10,
            "failureThreshold": 6,
        },
        "volumeMounts": [
            {"name": "script", "mountPath": SCRIPT_DIR, "readOnly": True},
            {"name": "passwords", "mountPath": PASSWORDS_DIR, "readOnly": True},
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _iter_password_sources(spec: Spec) -> Iterator[Manifest]:
    """Yield projected volume sources for the bull-board and (optional) Redis passwords."""
    secrets = {"page": spec.monitoring.board.password_secret, "redis": spec.access.password_secret}
    for file, secret in secrets.items():
        if secret:
            items = [{"key": metadata.PASSWORD_KEY, "path": file}]
            yield {"secret": {"name": secret, "items": items}}


def _iter_scanner_exceptions(image: str) -> Iterator[tuple[str, str]]:
    """Yield the annotations that make scanners skip rules, with the reasons."""
    yield (
        "checkov.io/skip1",
        "CKV_K8S_15=Tags are fixed, and the page must start without a registry.",
    )
    if "@" not in image:
        yield "checkov.io/skip2", "CKV_K8S_43=The image is yours; a digest is accepted."
    yield "kube-score/ignore", ",".join(IGNORED_KUBE_SCORE_RULES)
