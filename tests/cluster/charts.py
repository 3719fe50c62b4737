"""Manifests that mimic popular Helm charts, using the test cluster's images.

The release is called `queue`.
"""

from typing import Any

from tests.cluster import pods
from tests.cluster.applying import REDIS

RELEASE = "queue"
VALKEY = "valkey/valkey:9.1.2"
DATA = {"name": "data", "mountPath": "/data"}
NO_VOLUME = [{"name": "data", "emptyDir": {}}]

Manifest = dict[str, Any]


def _build_labels(name: str, component: str = "") -> Manifest:
    """Return the labels that charts select by."""
    labels = {"app.kubernetes.io/name": name, "app.kubernetes.io/instance": RELEASE}
    return labels | ({"app.kubernetes.io/component": component} if component else {})


def _object(kind: str, name: str, labels: Manifest, **rest: Any) -> Manifest:
    version = "apps/v1" if kind in {"Deployment", "StatefulSet"} else "v1"
    notes = {"meta.helm.sh/release-name": RELEASE}
    managed = labels | {"app.kubernetes.io/managed-by": "Helm"}
    meta = {"name": name, "labels": managed, "annotations": notes}
    return {"apiVersion": version, "kind": kind, "metadata": meta, **rest}


def _service(name: str, labels: Manifest, port: str, target: str, **rest: Any) -> Manifest:
    ports = [{"name": port, "port": 6379, "targetPort": target}]
    return _object("Service", name, labels, spec={"selector": labels, "ports": ports, **rest})


def _workload(kind: str, name: str, labels: Manifest, pod: Manifest, **rest: Any) -> Manifest:
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template, **rest}
    return _object(kind, name, labels, spec=spec)


def valkey_helm() -> list[Manifest]:
    """Return valkey-helm's default manifests: a Deployment with no volume or password.

    Its configuration is written at each start, to a file that the server can change.
    """
    name = f"{RELEASE}-valkey"
    labels = _build_labels("valkey")
    write = "mkdir -p /data/conf && echo 'protected-mode no\ndir /data' > /data/conf/valkey.conf"
    ready = {"exec": {"command": ["sh", "-c", "valkey-cli ping"]}, "periodSeconds": 1}
    server = pods.container(
        name,
        VALKEY,
        "valkey-server",
        "/data/conf/valkey.conf",
        ports=[{"name": "tcp", "containerPort": 6379}],
        startupProbe=ready,
        volumeMounts=[DATA],
    )
    written = pods.container("init", VALKEY, "sh", "-c", write, volumeMounts=[DATA])
    pod = pods.spec(server, initContainers=[written], volumes=NO_VOLUME)
    return [
        _service(name, labels, "tcp", "tcp"),
        _workload("Deployment", name, labels, pod),
    ]


def bitnami(password: str, certificate: str) -> list[Manifest]:
    """Return manifests for a Bitnami master and replica with a password and TLS.

    `certificate` names the Secret with the chart's certificate.
    """
    name = f"{RELEASE}-redis"
    secret = {"redis-password": password}
    headless = f"{name}-headless"
    manifests = [
        _object("Secret", name, _build_labels("redis"), stringData=secret),
        _service(f"{name}-master", _build_labels("redis", "master"), "tcp-redis", "redis"),
        _service(headless, _build_labels("redis"), "tcp-redis", "redis", clusterIP="None"),
    ]
    for component, copies in (("master", ""), ("replica", f"--replicaof {name}-master 6379")):
        key = {"secretKeyRef": {"name": name, "key": "redis-password"}}
        options = (
            "--port 0 --tls-port 6379 --tls-replication yes --tls-auth-clients no"
            " --tls-cert-file /certs/tls.crt --tls-key-file /certs/tls.key"
            " --tls-ca-cert-file /certs/ca.crt --appendonly yes --dir /data --save ''"
            f' --requirepass "$REDIS_PASSWORD" --masterauth "$REDIS_PASSWORD" {copies}'
        )
        ping = 'redis-cli --tls --cacert /certs/ca.crt -a "$REDIS_PASSWORD" ping | grep PONG'
        server = pods.container(
            "redis", REDIS, "sh", "-c", f"exec redis-server {options}",
            env=[{"name": "REDIS_PASSWORD", "valueFrom": key}],
            ports=[{"name": "redis", "containerPort": 6379}],
            readinessProbe={"exec": {"command": ["sh", "-c", ping]}, "periodSeconds": 2},
            volumeMounts=[DATA, {"name": "certs", "mountPath": "/certs"}],
        )  # fmt: skip
        volumes = [*NO_VOLUME, {"name": "certs", "secret": {"secretName": certificate}}]
        labels = _build_labels("redis", component)
        of = f"{name}-{'master' if component == 'master' else 'replicas'}"
        pod = pods.spec(server, volumes=volumes)
        manifests.append(_workload("StatefulSet", of, labels, pod, serviceName=headless))
    return manifests


HA_SCRIPT_PREFIX = """\
index=${HOSTNAME##*-}
address() { eval "echo \\$QUEUE_REDIS_HA_ANNOUNCE_${1}_SERVICE_HOST"; }
mine=$(address "$index")
"""
"""The shared preamble of the redis-ha container scripts."""

HA_SERVER_SCRIPT = """\
set -- --replica-announce-ip "$mine" --min-replicas-to-write 1 --min-replicas-max-lag 5
[ "$index" = 0 ] || set -- "$@" --replicaof "$(address 0)" 6379
exec redis-server --protected-mode no --dir /data --maxmemory-policy volatile-lru "$@"
"""

HA_SENTINEL_SCRIPT = """\
for number in 0 1 2; do
  until redis-cli -h "$(address "$number")" ping > /dev/null; do sleep 1; done
done
cat > /data/sentinel.conf <<END
port 26379
protected-mode no
sentinel monitor mymaster $(address 0) 6379 2
sentinel down-after-milliseconds mymaster 10000
sentinel announce-ip $mine
END
exec redis-sentinel /data/sentinel.conf
"""
"""Waits for all servers, because a refused connection can make Sentinel spin forever."""

HA_SPLIT_BRAIN_SCRIPT = """\
while sleep 2; do
  master=$(redis-cli -p 26379 sentinel get-master-addr-by-name mymaster | head -n 1)
  [ "$master" != "$mine" ] || redis-cli role | grep -q master || redis-cli shutdown
done
"""
"""Stops a master that was made a replica, so that it starts as a master again."""


def redis_ha() -> list[Manifest]:
    """Return redis-ha's default three servers and sentinels, without persistent volumes.

    Clients ask the sentinels for the master.
    """
    name = f"{RELEASE}-redis-ha"
    labels = {"app": "redis-ha", "release": RELEASE}
    ports = [
        {"name": "tcp-server", "port": 6379, "targetPort": "redis"},
        {"name": "tcp-sentinel", "port": 26379, "targetPort": "sentinel"},
    ]
    spec = {"selector": labels, "ports": ports}
    manifests = [_object("Service", name, labels, spec=spec | {"clusterIP": "None"})]
    for number in range(3):
        only = labels | {"statefulset.kubernetes.io/pod-name": f"{name}-server-{number}"}
        own = {"selector": only, "ports": ports, "publishNotReadyAddresses": True}
        manifests.append(_object("Service", f"{name}-announce-{number}", labels, spec=own))
    containers = [
        pods.container(
            part, REDIS, "sh", "-c", HA_SCRIPT_PREFIX + script,
            ports=[{"name": part, "containerPort": port}] if port else [], volumeMounts=[DATA],
        )
        for part, script, port in (
            ("redis", HA_SERVER_SCRIPT, 6379),
            ("sentinel", HA_SENTINEL_SCRIPT, 26379),
            ("split-brain-fix", HA_SPLIT_BRAIN_SCRIPT, 0),
        )
    ]  # fmt: skip
    pod = pods.spec(*containers, volumes=NO_VOLUME)
    rest = {"replicas": 3, "serviceName": name, "podManagementPolicy": "Parallel"}
    return [*manifests, _workload("StatefulSet", f"{name}-server", labels, pod, **rest)]
