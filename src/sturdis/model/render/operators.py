"""Render a deployment as custom resources for third-party operators.

Each result also lists the operator's drawbacks. See
docs/decisions/kubernetes.md#resources-for-operators.
"""

from collections.abc import Callable, Iterator, Mapping

from msgspec import Struct

from sturdis.errors import UsageError
from sturdis.model import liveness, manifests
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, network, passwords, workload
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.text import units

MAX_NAME_LENGTH = 40
"""Maximum deployment name length. Operators append up to 23 characters, and the limit is 63."""


class OperatorResources(Struct, frozen=True):
    """Objects for an operator, and the drawbacks (`costs`) to show before they are applied."""

    costs: tuple[str, ...]
    objects: tuple[Manifest, ...]


def _reject_unsupported_settings(spec: Spec, form: str) -> None:
    """Reject settings that the operator's custom resources do not support.

    Raises:
        UsageError: `usage`.
    """
    problems = {
        f"the name {spec.name} has more than {MAX_NAME_LENGTH} characters": len(spec.name)
        > MAX_NAME_LENGTH,
        "access.tlsSecret is not supported": spec.access.tls_secret is not None,
        "storage.existingClaim is not supported": spec.storage.existing_claim is not None,
        "access.networkPolicy is not supported": bool(spec.access.network_policy),
    }
    if reasons := [problem for problem, applies in problems.items() if applies]:
        raise UsageError(
            "usage",
            f"cannot render this config file with --as {form}",
            why="; ".join(reasons),
            do="change these settings, or pass another config file with --spec FILE",
        )


OPERATOR_LABELS = (
    "app",
    "role",
    "redis-role",
    "redis_setup_type",
    "app.kubernetes.io/instance",
    "app.kubernetes.io/part-of",
    "app.kubernetes.io/version",
)
"""Labels reserved for the operators. If the user sets one, redis-operator copies the value into
its selectors, and dragonfly-operator creates nothing."""


def _get_user_labels(spec: Spec) -> dict[str, str]:
    """Return the configured labels, excluding any that are reserved for the operators."""
    return {key: value for key, value in spec.labels.items() if key not in OPERATOR_LABELS}


def _iter_omission_warnings(spec: Spec) -> Iterator[str]:
    """Yield a warning for each part of the spec that is not rendered for an operator."""
    features = {
        "archive": spec.archive.store,
        "ServiceMonitor": spec.monitoring.service_monitor,
        "alerts": spec.monitoring.rules,
        "dashboard": spec.monitoring.dashboard,
        "board": spec.monitoring.board.image,
        "watch": spec.monitoring.watch.secret,
        "engine.settings": spec.engine.settings,
        "pod.labels": spec.pod.labels,
        "pod.annotations": spec.pod.annotations,
        "pod.serviceName": spec.pod.service_name,
    }
    if omitted := [name for name, is_enabled in features.items() if is_enabled]:
        yield f"not rendered for these servers: {', '.join(omitted)}"
    if dropped := [key for key in spec.labels if key in OPERATOR_LABELS]:
        yield f"labels that belong to the operator are left out: {', '.join(dropped)}"
    if spec.access.open:
        yield "access.open is ignored: these servers always have a password"


def _build_metadata(
    spec: Spec, name: str, annotations: Mapping[str, str] | None = None
) -> Manifest:
    """Build object metadata without the deployment's selector labels.

    redis-operator copies labels to its pods. If they included `metadata.selector`, the Service of a
    deployment in the same namespace would route clients to those pods.
    """
    labels = {
        "app.kubernetes.io/part-of": spec.name,
        metadata.MANAGED_BY_LABEL: metadata.FIELD_MANAGER,
    }
    fields = {"name": name, "namespace": spec.namespace, "labels": labels | _get_user_labels(spec)}
    all_annotations = {**spec.annotations, **(annotations or {})}
    return fields | ({"annotations": all_annotations} if all_annotations else {})


def _get_secret_name(spec: Spec) -> str:
    """Return the password Secret name. Operator deployments always use a password."""
    return spec.access.password_secret or f"{spec.name}-auth"


def _format_secret_advice(spec: Spec) -> str:
    return passwords.format_secret_advice(spec, _get_secret_name(spec), [metadata.PASSWORD_KEY])


def _build_claim_spec(spec: Spec) -> Manifest:
    class_name = specs.storage_class(spec)
    return {
        "accessModes": ["ReadWriteOnce"],
        **({"storageClassName": class_name} if class_name else {}),
        "resources": {"requests": {"storage": units.canonical_bytes(specs.storage_size(spec))}},
    }


def _build_resources(spec: Spec) -> Manifest:
    memory = units.canonical_bytes(specs.memory_limit(spec))
    cpu = f"{specs.to_millicores(spec.pod.cpu)}m"
    limits = {**workload.cpu_limit(spec, spec.pod.cpu_limit), "memory": memory}
    return {"requests": {"cpu": cpu, "memory": memory}, "limits": limits}


def _build_security_context() -> Manifest:
    """Return an unprivileged container security context.

    The root filesystem stays writable because the images modify their own files.
    """
    return {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


REDIS_OPERATOR_API_VERSION = "redis.redis.opstreelabs.in/v1beta2"
SERVER_IMAGE = "quay.io/opstree/redis:v7.0.15"
SENTINEL_IMAGE = "quay.io/opstree/redis-sentinel:v7.0.15"
"""The operator's own images. Other images ignore its configuration, so they would start without a
password or an append-only file."""

CLUSTER_SIZE = 3
"""Number of servers and Sentinels to deploy."""

MAX_REPLICA_LAG_SECONDS = 10
"""How long a master keeps accepting writes after losing its replicas."""

CONFIG_KEY = "redis-additional.conf"
"""The ConfigMap key from which the operator reads additional Redis settings."""

OPERATOR_UID = 1000
"""The user ID that owns the configuration files in the operator's images."""

DOWN_AFTER_SECONDS = 5
FAILOVER_SECONDS = 10
"""Sentinel timeouts for an unresponsive master and for a failover."""

MIN_READY_SECONDS = 60
"""How long a new pod must be ready before an update replaces the next.

A new pod starts as a standalone master. The operator makes it a replica within 30s. Within another
15s it has either synced or become unready, which resets this timer. The Sentinels need up to 10s
more to discover it."""

_AUTH_PREFIX = 'export REDISCLI_AUTH="$REDIS_PASSWORD"; '
"""Uses REDIS_PASSWORD, the only password variable set by redis-operator 0.25 and 0.26."""

LIVENESS_SCRIPT = '[ -n "$(redis-cli -h 127.0.0.1 ping)" ]'
"""Liveness probe that accepts any reply, including LOADING and NOAUTH. The operator's default probe
repeatedly kills a server that takes more than 30s to load."""

READINESS_SCRIPT = _AUTH_PREFIX + (
    '[ "$(redis-cli -h 127.0.0.1 ping)" = PONG ] || exit 1; '
    "set -- $(redis-cli -h 127.0.0.1 role); "
    'case "$1 $4" in master*|"slave connected") exit 0;; slave*) ;; *) exit 1;; esac; '
    '[ "$(timeout 2 redis-cli -h "$2" -p "$3" role | head -n 1)" != master ]'
)
"""Server readiness probe. A replica is not ready until it has synced, which pauses a rollout.

A replica whose master is gone counts as ready. An unready pod would keep redis-operator 0.26 from
repairing replication, and the StatefulSet from recreating pods with higher ordinals.
"""

SENTINEL_READINESS_SCRIPT = _AUTH_PREFIX + (
    'set -- $(redis-cli -h 127.0.0.1 -p "$SENTINEL_PORT" '
    'sentinel get-master-addr-by-name "$MASTER_GROUP_NAME"); '
    '[ "$2" = "$PORT" ] && [ "$1" != 0.0.0.0 ]'
)
"""Sentinel readiness probe. Blocks clients and rollouts until the master is known.

A new Sentinel reports 0.0.0.0 until the operator configures it. The operator does that only while
all servers are ready.
"""

SENTINEL_LIVENESS_SCRIPT = '[ -n "$(redis-cli -h 127.0.0.1 -p "$SENTINEL_PORT" ping)" ]'
"""Sentinel liveness probe. The operator's default probe times out after only 1s and passes the
password on the command line."""

RESUME_KEY = "resume-sentinel.sh"
RESUME_SCRIPT = """\
# The image's entry script appends to sentinel.conf, which outlives the container. With its master
# listed twice a Sentinel never starts again, so a restarted one skips that script.
if [ $$ = 1 ] && grep -qs '^sentinel monitor ' /etc/redis/sentinel.conf; then
  exec redis-sentinel /etc/redis/sentinel.conf
fi
"""
"""Sourced through BASH_ENV before the entrypoint, because the custom resource cannot override the
command."""

CONFIG_FOLDER = "/etc/redis/external.conf.d"
"""Where the operator mounts the ConfigMap."""


def render_additional_config(spec: Spec) -> str:
    """Return the Redis settings that BullMQ needs on top of the operator's defaults."""
    return "\n".join(
        (
            f"maxmemory {specs.maxmemory(spec)}",
            "maxmemory-policy noeviction",
            "appendonly yes",
            f"appendfsync {spec.persistence.fsync}",
            'save ""',
            "min-replicas-to-write 1",
            f"min-replicas-max-lag {MAX_REPLICA_LAG_SECONDS}",
            "",
        )
    )


def render_redis_operator(spec: Spec) -> OperatorResources:
    """Render RedisReplication and RedisSentinel resources for the OT-CONTAINER-KIT operator.

    Raises:
        UsageError: A setting is not supported by the operator (`usage`).
    """
    _reject_unsupported_settings(spec, "operator")
    name = f"{spec.name}-replication"
    config = manifests.CONFIG_MAP.build_manifest(
        metadata=_build_metadata(spec, f"{name}-config"),
        data={CONFIG_KEY: render_additional_config(spec), RESUME_KEY: RESUME_SCRIPT},
    )
    return OperatorResources(
        costs=_list_operator_drawbacks(spec),
        objects=(
            config,
            _build_redis_replication(spec, name, config),
            _build_redis_sentinel(spec, name, config),
        ),
    )


def _list_operator_drawbacks(spec: Spec) -> tuple[str, ...]:
    sentinels = f"{spec.name}-sentinel.{spec.namespace}.svc.cluster.local"
    return (
        (
            "needs redis-operator 0.25 or newer: after a fail-over, older ones may leave no "
            "master. Prefer 0.26: 0.25 may link a new pod only after an update has moved on"
        ),
        f"it runs {SERVER_IMAGE}, which cannot read the data of Redis 8 or Valkey 9",
        (
            "a fail-over loses what no replica has: "
            f"up to {MAX_REPLICA_LAG_SECONDS} s of jobs if the "
            "master was cut off. Without any replica, all writes are refused"
        ),
        (
            "pods start one by one: the first start, and one after all three were deleted, "
            "take about 5 minutes without service. A change restarts the master too"
        ),
        (
            "without a fail-over by Sentinel, the operator picks the master whatever data it "
            "has, and the other two copy it: after an empty one, all jobs are lost"
        ),
        (
            f"clients must ask Sentinel: sentinels: [{{host: '{sentinels}', port: 26379}}], "
            f"name: '{spec.name}', and sentinelPassword as the password"
        ),
        *_iter_omission_warnings(spec),
        f"the {metadata.PASSWORD_KEY} in the Secret must not contain spaces or quotes",
        _format_secret_advice(spec),
    )


def _build_redis_replication(spec: Spec, name: str, config: Manifest) -> Manifest:
    # The operator copies annotations to the pods, so a config change triggers a rollout.
    digest = {workload.CONFIG_DIGEST_ANNOTATION: workload.config_digest(config)}
    return {
        "apiVersion": REDIS_OPERATOR_API_VERSION,
        "kind": "RedisReplication",
        "metadata": _build_metadata(spec, name, digest),
        "spec": {
            "clusterSize": CLUSTER_SIZE,
            "kubernetesConfig": _build_kubernetes_config(spec, SERVER_IMAGE, _build_resources(spec))
            | {
                "persistentVolumeClaimRetentionPolicy": {
                    "whenDeleted": "Retain",
                    "whenScaled": "Retain",
                },
                # With OnDelete, currentRevision never advances, and the operator waits for that.
                # Pods stay OrderedReady: older Kubernetes ignores minReadySeconds with Parallel.
                "updateStrategy": {"type": "RollingUpdate"},
                "minReadySeconds": MIN_READY_SECONDS,
            },
            "redisConfig": {"additionalRedisConfig": config["metadata"]["name"]},
            "storage": {
                "keepAfterDelete": True,
                "volumeClaimTemplate": {"spec": _build_claim_spec(spec)},
            },
            "redisExporter": _build_exporter(spec),
            "livenessProbe": _build_probe(LIVENESS_SCRIPT, liveness.PROBE_FAILURE_THRESHOLD),
            # Give Sentinel time to fail over first. redis-operator 0.26 points the replicas at the
            # master's replacement pod as soon as it is ready, even if its volume is empty.
            "readinessProbe": _build_probe(READINESS_SCRIPT, 3)
            | {"initialDelaySeconds": DOWN_AFTER_SECONDS + FAILOVER_SECONDS},
            "terminationGracePeriodSeconds": round(liveness.STOP_GRACE_SECONDS),
            **_build_pod_settings(spec, name),
        },
    }


def _build_exporter(spec: Spec) -> Manifest:
    """Return the exporter settings.

    The port stays at 9121, because the operator would only change it in the Services.
    """
    limits = workload.cpu_limit(spec, workload.EXPORTER_CPU_LIMIT)
    return {
        "enabled": True,
        "image": spec.monitoring.exporter.image,
        # /scrape?target= would send the password to any requested target
        "env": [
            {"name": "REDIS_EXPORTER_DISABLE_SCRAPE_ENDPOINT", "value": "true"},
            {"name": "REDIS_EXPORTER_DISABLE_EXPORTING_KEY_VALUES", "value": "true"},
        ],
        "resources": {
            "requests": {"cpu": workload.EXPORTER_CPU, "memory": workload.EXPORTER_MEMORY},
            "limits": {**limits, "memory": workload.EXPORTER_MEMORY_LIMIT},
        },
        "securityContext": workload.restricted_security_context(),
    }


def _build_redis_sentinel(spec: Spec, replication: str, config: Manifest) -> Manifest:
    resources = {
        "requests": {"cpu": "50m", "memory": "64Mi"},
        "limits": {**workload.cpu_limit(spec, "500m"), "memory": "128Mi"},
    }
    return {
        "apiVersion": REDIS_OPERATOR_API_VERSION,
        "kind": "RedisSentinel",
        "metadata": _build_metadata(spec, spec.name),
        "spec": {
            "clusterSize": CLUSTER_SIZE,
            "kubernetesConfig": _build_kubernetes_config(spec, SENTINEL_IMAGE, resources),
            "redisSentinelConfig": {
                "redisReplicationName": replication,
                "redisReplicationPassword": {
                    "secretKeyRef": {"name": _get_secret_name(spec), "key": metadata.PASSWORD_KEY}
                },
                "additionalSentinelConfig": config["metadata"]["name"],
                # The default name, `myMaster`, would collide with other deployments.
                "masterGroupName": spec.name,
                "redisPort": str(REDIS_PORT),
                "quorum": str(CLUSTER_SIZE // 2 + 1),
                "parallelSyncs": "1",
                "downAfterMilliseconds": str(DOWN_AFTER_SECONDS * 1000),
                "failoverTimeout": str(FAILOVER_SECONDS * 1000),
                # With hostnames enabled, Sentinels announce 0.0.0.0
                "resolveHostnames": "no",
                "announceHostnames": "no",
            },
            "env": [{"name": "BASH_ENV", "value": f"{CONFIG_FOLDER}/{RESUME_KEY}"}],
            "livenessProbe": _build_probe(
                SENTINEL_LIVENESS_SCRIPT, liveness.PROBE_FAILURE_THRESHOLD
            ),
            "readinessProbe": _build_probe(SENTINEL_READINESS_SCRIPT, 3),
            **_build_pod_settings(spec, f"{spec.name}-sentinel"),
        },
    }


def _build_kubernetes_config(spec: Spec, image: str, resources: Manifest) -> Manifest:
    secrets = workload.build_placement(spec.pod).get("imagePullSecrets")
    return {
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        **({"imagePullSecrets": secrets} if secrets else {}),
        "redisSecret": {"name": _get_secret_name(spec), "key": metadata.PASSWORD_KEY},
        "resources": resources,
    }


def _build_pod_settings(spec: Spec, app: str) -> Manifest:
    """Return the scheduling and security settings of the pods with the label `app`."""
    placement = workload.build_placement(spec.pod)
    placement.pop("imagePullSecrets", None)  # part of kubernetesConfig
    return placement | {
        "pdb": {"enabled": True, "maxUnavailable": 1},
        "affinity": metadata.anti_affinity((100, {"app": app})) | spec.pod.affinity,
        "podSecurityContext": workload.build_pod_security_context(OPERATOR_UID, owns_volume=True),
        "securityContext": _build_security_context(),
    }


def _build_probe(script: str, failures: int) -> Manifest:
    seconds = round(liveness.PROBE_SECONDS)
    return {
        "exec": {"command": ["sh", "-c", script]},
        "periodSeconds": seconds,
        "timeoutSeconds": seconds,
        "failureThreshold": failures,
    }


DRAGONFLY_IMAGE = "docker.dragonflydb.io/dragonflydb/dragonfly:v1.40.1"
"""The version that was benchmarked. See docs/move-or-scale.md#alternatives."""

MIN_DRAGONFLY_MEMORY_BYTES = 256 * 2**20
"""The minimum maxmemory that Dragonfly requires per thread."""

DRAGONFLY_UID = 999
"""The ID of the image's `dfly` user. The image starts as root unless the pod sets a user."""

DRAGONFLY_LIVENESS_SCRIPT = """\
#!/bin/sh
# Any reply will do, also LOADING: a server that loads its data must not be killed.
[ -n "$(redis-cli -h localhost -p "${HEALTHCHECK_PORT:-9999}" ping)" ]
"""


def _validate_dragonfly_settings(spec: Spec, name: str) -> None:
    """Reject settings that would make Dragonfly exit on startup.

    Raises:
        UsageError: `usage`.
    """
    if specs.maxmemory(spec) < MIN_DRAGONFLY_MEMORY_BYTES:
        raise UsageError(
            "usage",
            "the memory limit is too low for Dragonfly",
            why="Dragonfly does not start with a maxmemory below "
            f"{units.format_quantity(MIN_DRAGONFLY_MEMORY_BYTES)}",
            do="set memory: {limit: 512Mi} or more in sturdis.yaml",
        )
    if name.startswith("dfly-"):
        raise UsageError(
            "usage",
            f"Dragonfly cannot run under the name {spec.name}",
            why="Kubernetes would set DFLY_* environment variables for a Service with this name, "
            "which make Dragonfly exit",
            do="set a name in sturdis.yaml that does not start with dfly",
        )


def render_dragonfly(spec: Spec) -> OperatorResources:
    """Return the resources for the official Dragonfly operator.

    Raises:
        UsageError: A setting is not supported by Dragonfly (`usage`).
    """
    _reject_unsupported_settings(spec, "dragonfly")
    name = f"{spec.name}-dragonfly"
    _validate_dragonfly_settings(spec, name)
    probes = {"name": f"{name}-answers"}
    return OperatorResources(
        costs=(
            (
                "there is no append-only file: a pod that is killed loses every job since the last "
                "snapshot, up to a minute of them. So does one that needs more than 30 s to save"
            ),
            "it is not faster for BullMQ on 2 cores: 0.6 to 1.4 times the jobs of Redis 7",
            "with ioredis 6, QueueEvents need `protocol: 2` in their connection",
            "Redis cannot follow it: the way back is a snapshot, with all writes paused",
            "rules on redis_up or other metrics of redis_exporter stay silent",
            (
                "its admin port, 9999, has no password: where NetworkPolicies are not enforced, "
                "every pod may read and delete all jobs"
            ),
            f"clients connect to {name}.{spec.namespace}.svc.cluster.local:{REDIS_PORT}",
            *_iter_omission_warnings(spec),
            _format_secret_advice(spec),
        ),
        objects=(
            manifests.CONFIG_MAP.build_manifest(
                metadata=_build_metadata(spec, probes["name"]),
                data={"liveness-check.sh": DRAGONFLY_LIVENESS_SCRIPT},
            ),
            _build_client_policy(spec, name),
            _build_dragonfly_resource(spec, name, probes),
        ),
    )


def _build_client_policy(spec: Spec, name: str) -> Manifest:
    """Build a NetworkPolicy that allows clients from all namespaces.

    The operator's policy only allows its own namespace, but is still needed to protect the admin
    port.
    """
    pods = {"app": name, "app.kubernetes.io/name": "dragonfly"}
    rule = {"ports": [{"protocol": "TCP", "port": REDIS_PORT}]}
    return network.build_ingress_policy(_build_metadata(spec, f"{name}-clients"), pods, rule)


def _build_dragonfly_resource(spec: Spec, name: str, probes: Mapping[str, str]) -> Manifest:
    inherited = {"labels": _get_user_labels(spec), "annotations": spec.annotations}
    inherited = {key: value for key, value in inherited.items() if value}
    return {
        "apiVersion": "dragonflydb.io/v1alpha1",
        "kind": "Dragonfly",
        "metadata": _build_metadata(spec, name),
        "spec": {
            # With more replicas, an empty one may become the master after a restart
            "replicas": 1,
            "image": DRAGONFLY_IMAGE,
            "imagePullPolicy": "IfNotPresent",
            "args": [
                # BullMQ's scripts use undeclared keys. With this flag, each script blocks all
                # threads.
                "--default_lua_flags=allow-undeclared-keys",
                "--proactor_threads=1",
                f"--maxmemory={specs.maxmemory(spec)}",
                "--cache_mode=false",
                "--dbfilename=dump",  # the default adds new files until the volume is full
                "--version_check=false",
            ],
            "resources": _build_resources(spec),
            "authentication": {
                "passwordFromSecret": {"name": _get_secret_name(spec), "key": metadata.PASSWORD_KEY}
            },
            "snapshot": {"cron": "* * * * *", "persistentVolumeClaimSpec": _build_claim_spec(spec)},
            # The operator also uses this script as startup probe, which then accepts LOADING.
            "customLivenessProbeConfigMap": dict(probes),
            "podSecurityContext": workload.build_pod_security_context(
                DRAGONFLY_UID, owns_volume=True
            ),
            "containerSecurityContext": _build_security_context(),
            **workload.build_placement(spec.pod),
            **({"podMetadata": inherited, "ownedObjectsMetadata": inherited} if inherited else {}),
        },
    }


RENDERERS: Mapping[str, Callable[[Spec], OperatorResources]] = {
    "operator": render_redis_operator,
    "dragonfly": render_dragonfly,
}
"""The rendering function for each value of `render --as`."""
