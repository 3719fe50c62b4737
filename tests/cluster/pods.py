"""Minimal test manifests that satisfy the `restricted` Pod Security Standard."""

from typing import Any

CLIENT = "cluster.test/client:1"
STORAGE_CLASS = "longhorn-replicated"


def container(name: str, image: str, *command: str, **rest: Any) -> dict[str, Any]:
    """Return an unprivileged container with a read-only root file system."""
    security = {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "readOnlyRootFilesystem": True,
    }
    given = {"command": list(command)} if command else {}
    return {"name": name, "image": image, "securityContext": security, **given, **rest}


def pod(name: str, *containers: dict[str, Any], **rest: Any) -> dict[str, Any]:
    """Return a pod of user 999 that runs the containers."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": spec(*containers, **rest),
    }


def spec(*containers: dict[str, Any], **rest: Any) -> dict[str, Any]:
    """Return a pod spec for use in a pod or a template."""
    user = {
        "runAsNonRoot": True,
        "runAsUser": 999,
        "runAsGroup": 999,
        "fsGroup": 999,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    return {
        "automountServiceAccountToken": False,
        "containers": list(containers),
        "securityContext": user,
        "terminationGracePeriodSeconds": 5,
        **rest,
    }


def build_limit_range() -> dict[str, Any]:
    """Return a LimitRange with a default CPU request, so that pods are not starved."""
    return {
        "apiVersion": "v1",
        "kind": "LimitRange",
        "metadata": {"name": "fair-share"},
        "spec": {"limits": [{"type": "Container", "defaultRequest": {"cpu": "50m"}}]},
    }


def client(name: str = "client") -> dict[str, Any]:
    """Return a pod that waits for commands: a shell, redis-cli, curl, nslookup."""
    return pod(name, container("client", CLIENT, "sleep", "infinity"))


def claim(name: str, size: str) -> dict[str, Any]:
    """Return a PVC that uses the default deployment's storage class."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": size}},
            "storageClassName": STORAGE_CLASS,
        },
    }


def service(name: str, port: int) -> dict[str, Any]:
    """Return a service in front of the pods that are labelled with its name."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": port}]},
    }


def stateful_redis(name: str, image: str, size: str) -> dict[str, Any]:
    """Return a plain single-replica Redis StatefulSet with a persistent volume."""
    command = ("redis-server", "--dir", "/data", "--appendonly", "yes", "--protected-mode", "no")
    ready = {"exec": {"command": ["redis-cli", "ping"]}, "periodSeconds": 1}
    mounts = [{"name": "data", "mountPath": "/data"}]
    redis = container("redis", image, *command, readinessProbe=ready, volumeMounts=mounts)
    template = {"metadata": {"labels": {"app": name}}, "spec": spec(redis)}
    pvc = claim("data", size)
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name},
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": {"app": name}},
            "serviceName": name,
            "template": template,
            "volumeClaimTemplates": [{"metadata": pvc["metadata"], "spec": pvc["spec"]}],
        },
    }


def durable_set(key: str, value: str) -> list[str]:
    """Return a command that sets a key and waits for its fsync, which needs one connection."""
    return ["sh", "-c", f"(echo set {key} {value}; echo waitaof 1 0 0) | redis-cli"]
