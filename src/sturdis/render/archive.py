"""The pod that archives what the server writes, and gives it back when the volume is lost.

It is beside the server's pod, so that its trouble is its own.
"""

from collections.abc import Iterator

from sturdis import manifests
from sturdis import spec as specs
from sturdis.manifests import Manifest
from sturdis.render import metadata, network, pod_scripts, workload
from sturdis.render.redis_conf import STURDIS
from sturdis.servers import REDIS_PORT
from sturdis.spec import Spec

COMPONENT = "archive"

USER = 65532
"""User of the image of Sturdis."""

CPU, MEMORY, LIMIT = "20m", "96Mi", "256Mi"
"""Requests and memory limit: docs/decisions/archive.md#in-a-cluster."""

CPU_LIMIT = "500m"
"""Its CPU limit where the server has one, since a quota demands that of every container."""

PROOF_TIME = "30 3 * * *"
"""When the archive is proven daily."""

CLUSTER = "/etc/cluster"
"""Folder in the container with the certificate of the cluster's authority, which every namespace
has: no other cluster has the same."""


def selector(spec: Spec) -> dict[str, str]:
    """Return the labels that select its pod; the server's Services must not."""
    name = pod_scripts.archive_name(spec)
    return {"app.kubernetes.io/name": name, metadata.MANAGED_BY: metadata.MANAGER}


def objects(spec: Spec, store: str) -> dict[str, Manifest]:
    """Return the objects of the archive by file name, in the order in which they are applied."""
    found = {
        "archive.yaml": _archiver(spec, store),
        "archive-service.yaml": _service(spec),
        "archive-networkpolicy.yaml": _network_policy(spec),
    }
    return found | ({"archive-proof.yaml": _proof(spec)} if spec.archive.prove else {})


def _archiver(spec: Spec, store: str) -> Manifest:
    """Return the Deployment. Of two archivers one would end, so the old one goes first."""
    labels = selector(spec) | metadata.client_label(spec) | spec.labels
    notes = {"annotations": spec.annotations} if spec.annotations else {}
    return {
        "apiVersion": manifests.DEPLOYMENT.api_version,
        "kind": manifests.DEPLOYMENT.kind,
        "metadata": _meta(spec, workload.scanner_annotations(_broken(spec))),
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": selector(spec)},
            "strategy": {"type": "Recreate"},
            "template": {"metadata": {"labels": labels, **notes}, "spec": _pod(spec, store)},
        },
    }


def _service(spec: Spec) -> Manifest:
    """Return the Service by which the server's pod finds the archive."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": _meta(spec),
        "spec": {
            "type": "ClusterIP",
            "selector": selector(spec),
            "ports": [network.port(COMPONENT, workload.ARCHIVE_PORT)],
        },
    }


def _network_policy(spec: Spec) -> Manifest:
    """Return the NetworkPolicy: only the server's pod and the proof may ask for the data."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": _meta(spec),
        "spec": {
            "podSelector": {"matchLabels": selector(spec)},
            "policyTypes": ["Ingress"],
            "ingress": [
                {
                    "from": [
                        {"podSelector": {"matchLabels": labels}}
                        for labels in (metadata.selector(spec), _proof_selector(spec))
                    ],
                    "ports": [{"protocol": "TCP", "port": COMPONENT}],
                }
            ],
        },
    }


def _proof(spec: Spec) -> Manifest:
    """Return the CronJob that restores the archive daily, and compares it with the server."""
    config = workload.name(spec)
    volumes = workload.own_volumes(spec, config)
    kept = {volume["name"] for volume in volumes}
    container = workload.restore_container(spec)
    mounts = [mount for mount in container["volumeMounts"] if mount["name"] in kept]
    address = {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
    trial = container | {
        "name": "proof",
        "command": [*container["command"], "prove"],
        "env": [*container.get("env", ()), address],
        "volumeMounts": mounts,
    }
    pod = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "restartPolicy": "Never",
        "securityContext": workload.run_as(workload.USER, owns_volume=True),
        "containers": [trial],
        "volumes": volumes,
        **workload.placement(spec.pod),
    }
    labels = _proof_selector(spec) | spec.labels
    job = {
        "backoffLimit": 1,
        "activeDeadlineSeconds": pod_scripts.PROOF_SECONDS,
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    return {
        "apiVersion": manifests.CRON_JOB.api_version,
        "kind": manifests.CRON_JOB.kind,
        "metadata": metadata.meta(
            spec,
            metadata.proof_name(spec),
            component=COMPONENT,
            annotations=workload.scanner_annotations(workload.broken_rules(spec)),
        ),
        "spec": {
            "schedule": PROOF_TIME,
            "startingDeadlineSeconds": pod_scripts.PROOF_SECONDS,
            "concurrencyPolicy": "Forbid",
            "successfulJobsHistoryLimit": 1,
            "failedJobsHistoryLimit": 1,
            "jobTemplate": {"spec": job},
        },
    }


def _proof_selector(spec: Spec) -> dict[str, str]:
    name = metadata.proof_name(spec)
    return {"app.kubernetes.io/name": name, metadata.MANAGED_BY: metadata.MANAGER}


def _meta(spec: Spec, annotations: dict[str, str] | None = None) -> Manifest:
    name = pod_scripts.archive_name(spec)
    return metadata.meta(spec, name, component=COMPONENT, annotations=annotations)


def _broken(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the rules of scanners that it breaks on purpose, with the reasons."""
    yield "CKV_K8S_8", "It ends by itself when it cannot go on, and is started again."
    yield workload.PULLED_ONCE
    if spec.pod.cpu_limit is None:
        yield "CKV_K8S_11", "An archiver that is throttled falls behind; it has a request instead."
    if "@" not in (spec.tools.image or ""):
        yield "CKV_K8S_43", "Its tag is one release; tools.image accepts a digest."
    if spec.access.password_secret or spec.archive.secret:
        yield "CKV_K8S_35", "Clients of Redis and of S3 read their credentials there."


def _server(spec: Spec) -> str:
    """Return the server's address for the archiver, whether the pod is ready or not."""
    host = f"{metadata.pod_name(spec)}.{metadata.headless_name(spec)}.{spec.namespace}.svc"
    user = f"{STURDIS.name}@" if spec.access.password_secret else ""
    return f"redis://{user}{host}:{REDIS_PORT}"


def _pod(spec: Spec, store: str) -> Manifest:
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.run_as(USER),
        "containers": [_container(spec, store)],
        "volumes": [{"name": "cluster", "configMap": {"name": "kube-root-ca.crt"}}],
        **workload.placement(spec.pod),
    }


def _container(spec: Spec, store: str) -> Manifest:
    variables = []
    if secret := spec.access.password_secret:
        variables.append(workload.from_secret("REDISCLI_AUTH", secret, metadata.STURDIS_KEY))
    given: Manifest = {"env": variables} if variables else {}
    if spec.archive.secret:
        given["envFrom"] = [{"secretRef": {"name": spec.archive.secret}}]
    keep = ("--keep", age) if (age := specs.archive_keep(spec)) else ()
    max_loss = specs.max_loss(spec)
    bound = () if max_loss is None else ("--max-loss", str(max_loss))
    return {
        "name": COMPONENT,
        "image": spec.tools.image,
        "args": [
            "archive", "run", "--serve", str(workload.ARCHIVE_PORT),
            "--cluster-ca", f"{CLUSTER}/ca.crt", *keep, *bound, _server(spec), store,
        ],
        **given,
        "ports": [{"name": COMPONENT, "containerPort": workload.ARCHIVE_PORT}],
        "readinessProbe": {"tcpSocket": {"port": COMPONENT}, "periodSeconds": 2},
        "resources": {
            "requests": {"cpu": CPU, "memory": MEMORY},
            "limits": {**workload.cpu_limit(spec, CPU_LIMIT), "memory": LIMIT},
        },
        "securityContext": workload.confined(),
        "volumeMounts": [{"name": "cluster", "mountPath": CLUSTER, "readOnly": True}],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }  # fmt: skip
