"""Renders the StatefulSet and ConfigMap for the server and its exporter."""

import functools
import hashlib
import math
import posixpath
import re
from collections.abc import Iterable, Iterator

import msgspec

from sturdis.model import liveness, manifests
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import (
    hand_over,
    metadata,
    plain,
    pod_scripts,
    redis_conf,
    replication,
    sentinel_conf,
)
from sturdis.model.render.pod_scripts import (
    ArchiverEndpoint,
    render_probe_script,
    render_start_script,
)
from sturdis.model.render.redis_conf import ReplicationRole, ServerSetup
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, TLS_PORT
from sturdis.model.spec import Spec
from sturdis.model.spec.pod import Pod, Toleration
from sturdis.text import units


def _get_certificate_dir(spec: Spec) -> str:
    """Return the TLS certificate directory, or an empty string if TLS is disabled."""
    return metadata.TLS_FOLDER if spec.access.tls_secret else ""


def build_server_setup(spec: Spec) -> ServerSetup:
    """Return the server setup for a pod, listening on all IPv4 and available IPv6 addresses."""
    return ServerSetup(
        folder=metadata.DATA_FOLDER,
        bind="* -::*",
        port=REDIS_PORT,
        certificate=_get_certificate_dir(spec),
        replication=ReplicationRole() if metadata.is_replicated(spec) else None,
        archived=spec.archive.store is not None,
    )


CONFIG_FILENAME = "redis.conf"
START_SCRIPT_FILENAME = "start.sh"
PROBE_SCRIPT_FILENAME = "probe.sh"
SENTINEL_CONTAINER_NAME = "sentinel"
"""Name of the Sentinel container. Also the base name of its start script."""
RESTORE_SCRIPT_FILENAME = "restore.sh"

# The backup process's restore port, and the server's temporary port during a restore.
ARCHIVE_PORT = 6390
RESTORE_PORT = 6391


def config_map_name(spec: Spec) -> str:
    return spec.pod.config_map or f"{spec.name}-config"


def build_config_map(spec: Spec) -> Manifest:
    """Return the ConfigMap with the containers' scripts and configuration files.

    Raises:
        SpecError: `monitoring.queues` is too long.
    """
    files = {
        CONFIG_FILENAME: sentinel_conf.render_server_conf(spec, build_server_setup(spec)),
        START_SCRIPT_FILENAME: render_start_script(spec),
        PROBE_SCRIPT_FILENAME: render_probe_script(
            certificate=_get_certificate_dir(spec),
            master_name=metadata.master_name(spec) if metadata.is_replicated(spec) else "",
            longest_script=specs.max_script_seconds(spec),
        ),
        pod_scripts.ALL_QUEUES_SCRIPT_FILENAME: pod_scripts.load_all_queues_script(),
    }
    if metadata.is_replicated(spec):
        files[f"{SENTINEL_CONTAINER_NAME}.sh"] = pod_scripts.render_sentinel_script(spec)
        files[hand_over.PRE_STOP_SCRIPT_NAME] = hand_over.stop_script(spec)
        files |= replication.render_sentinel_confs(spec)
    if spec.archive.store:
        host = f"{pod_scripts.archive_name(spec)}.{spec.namespace}.svc"
        endpoint = ArchiverEndpoint(host, ARCHIVE_PORT, RESTORE_PORT)
        files[RESTORE_SCRIPT_FILENAME] = pod_scripts.render_restore_script(spec, endpoint)
    if spec.monitoring.queues:
        files[pod_scripts.QUEUE_SCRIPT_FILENAME] = pod_scripts.render_queue_script(spec)
    return manifests.CONFIG_MAP.build_manifest(
        metadata=metadata.build_metadata(spec, config_map_name(spec)), data=files
    )


COMMENT_PATTERNS = {
    ".sh": r"(?m)^ *(#.*)?\n| +# .*",
    # A queue's name may contain " -- ", but then a closing quote follows.
    ".lua": r'(?m)^ *(--.*)?\n| +-- [^"\n]*$',
    ".conf": r"(?m)^ *(#.*)?\n",
}
"""Regexes that match comments and blank lines, by file extension. Also used by the Helm chart."""


@functools.lru_cache(maxsize=32)  # a chart is rendered in hundreds of variants
def strip_comments(file_name: str, text: str) -> str:
    """Strip comments and blank lines. Files with an unknown extension are left unchanged."""
    pattern = COMMENT_PATTERNS.get(posixpath.splitext(file_name)[1])
    return re.sub(pattern, "", text) if pattern else text


def config_digest(config: Manifest) -> str:
    """Hash a ConfigMap, ignoring comments. The pod is replaced when the digest changes."""
    text = ""
    for file_name, content in sorted(config["data"].items()):
        text += f"{file_name}\0{strip_comments(file_name, content)}\0"
    return hashlib.sha256(text.encode()).hexdigest()


IGNORED_KUBE_SCORE_RULES = (
    "container-ephemeral-storage-request-and-limit",
    "container-image-pull-policy",
    "container-resources",
    "container-security-context-user-group-id",
    "pod-networkpolicy",
)
"""Ignored kube-score rules. The annotation cannot include reasons, so see
`iter_skipped_scanner_rules`."""


def build_scanner_annotations(broken: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Build scanner skip annotations from (rule, reason) pairs."""
    checkov = {
        f"checkov.io/skip{number}": f"{rule}={reason}"
        for number, (rule, reason) in enumerate(broken, 1)
    }
    return checkov | {
        "kube-score/ignore": ",".join(IGNORED_KUBE_SCORE_RULES),
        "sturdis/kube-score": "As for checkov; and only the volume and the log are written.",
    }


PULL_POLICY_EXEMPTION = (
    "CKV_K8S_15",
    "Tags are fixed, and the pod must start even if the registry is down.",
)
"""The (rule, reason) exemption from checkov's requirement to always pull images."""


def iter_skipped_scanner_rules(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield (rule, reason) for each scanner rule that the server pod intentionally violates."""
    if spec.pod.cpu_limit is None:
        yield "CKV_K8S_11", "A CPU limit would throttle the server; it has a request instead."
    yield PULL_POLICY_EXEMPTION
    yield "CKV_K8S_40", "999 is the user redis of the official images, and owns existing data."
    images = (specs.engine_image(spec), spec.monitoring.exporter.image)
    if any("@" not in image for image in images):
        yield "CKV_K8S_43", "Each tag is one release; engine.image accepts a digest."
    if spec.access.password_secret:
        yield (
            "CKV_K8S_35",
            "redis-cli in the container reads REDISCLI_AUTH; the server does not keep it.",
        )
    if not spec.access.network_policy:
        yield "CKV2_K8S_6", "Set access.networkPolicy to restrict access; verify warns about it."


SERVER_UID = 999
"""UID and GID that own the server's files (`redis` in the Debian-based Redis and Valkey images)."""

# Requests and memory limit of the exporter: docs/decisions/kubernetes.md#pod.
EXPORTER_CPU = "10m"
EXPORTER_MEMORY = "32Mi"
EXPORTER_MEMORY_LIMIT = "128Mi"

EXPORTER_CPU_LIMIT = "200m"
"""CPU limit for the exporter. Only applied if `pod.cpuLimit` is set, since quotas require a limit
on every container."""

STARTUP_PROBE_PERIOD_SECONDS = 1
"""Startup probe interval in seconds."""

READINESS_FAILURE_THRESHOLD = 3
"""Consecutive probe failures before the pod is marked unready. This is more than 1 because `apply`
replaces unready pods."""

EXPORTER_DEFAULT_PORT = 9121
"""The exporter port used in a pod when the configured port is 0 (any free port), which only works
for local servers."""

MIN_READY_SECONDS = 12
"""`minReadySeconds` with Sentinel. Sentinels discover replicas every 10 s, so a replaced pod can be
promoted before the rollout takes down the next one."""

CONFIG_DIGEST_ANNOTATION = "sturdis/config-digest"
STARTUP_BUDGET_ANNOTATION = "sturdis/startup-budget"
"""Annotation keys for the pod's config digest and its startup timeout calculation."""


def build_stateful_set(spec: Spec, config: Manifest | None) -> Manifest:
    """Return the StatefulSet.

    Args:
        spec: The deployment configuration.
        config: The ConfigMap, or None for the plain profile. Changing it replaces
            the pod.
    """
    annotations: dict[str, str] = {}
    pod_annotations = spec.annotations | spec.pod.annotations
    if config is not None:
        annotations = {
            STARTUP_BUDGET_ANNOTATION: _describe_startup_timeout(spec)
        } | build_scanner_annotations(iter_skipped_scanner_rules(spec))
        if not metadata.is_replicated(spec):  # it does not know the label that the Service selects
            annotations["kube-score/ignore"] += ",statefulset-has-servicename"
        pod_annotations = {CONFIG_DIGEST_ANNOTATION: config_digest(config)} | pod_annotations
    return manifests.STATEFUL_SET.build_manifest(
        metadata=metadata.build_metadata(spec, spec.name, annotations=annotations),
        spec={
            "replicas": len(metadata.pod_numbers(spec)),
            **({"minReadySeconds": MIN_READY_SECONDS} if metadata.is_replicated(spec) else {}),
            "serviceName": metadata.service_name(spec),
            "selector": {"matchLabels": metadata.selector(spec)},
            # with OrderedReady, a pod that cannot start would block the change that repairs it
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "RollingUpdate"},
            "persistentVolumeClaimRetentionPolicy": {
                "whenDeleted": "Retain",
                "whenScaled": "Retain",
            },
            "template": {
                "metadata": {
                    "labels": metadata.build_labels(spec) | spec.labels | spec.pod.labels,
                    **({"annotations": pod_annotations} if pod_annotations else {}),
                },
                "spec": _build_pod_spec(spec, config),
            },
            **({} if spec.storage.existing_claim else _build_claim_templates(spec)),
        },
    )


def has_start_script(manifest: Manifest) -> bool:
    """Return whether a pod or StatefulSet uses the full profile's start script."""
    script = f"{metadata.CONFIG_FOLDER}/{START_SCRIPT_FILENAME}"
    return any(script in arg for arg in _iter_command_args(manifest))


def has_aof_preload_step(manifest: Manifest) -> bool:
    """Return whether a pod or StatefulSet preloads a truncated AOF before accepting clients."""
    return any(plain.SOCKET_PATH in arg for arg in _iter_command_args(manifest))


def can_survive_torn_write(manifest: Manifest) -> bool:
    """Return whether a pod or StatefulSet recovers safely from a partly written transaction."""
    return has_aof_preload_step(manifest) or has_start_script(manifest)


def _iter_command_args(manifest: Manifest) -> Iterator[str]:
    for container in manifest["spec"].get("template", manifest)["spec"]["containers"]:
        yield from container.get("command") or ()


def exporter_port(spec: Spec) -> int:
    """Return the pod's metrics port."""
    return spec.monitoring.exporter.port or EXPORTER_DEFAULT_PORT


def _build_pod_spec(spec: Spec, config: Manifest | None) -> Manifest:
    volumes = [] if config is None else build_config_volumes(spec, config["metadata"]["name"])
    if secret := spec.access.tls_secret:
        volumes.append({"name": "tls", "secret": {"secretName": secret, "defaultMode": 0o440}})
    if claim := spec.storage.existing_claim:
        volumes.append({"name": "data", "persistentVolumeClaim": {"claimName": claim}})
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": metadata.is_replicated(spec),
        "terminationGracePeriodSeconds": round(liveness.STOP_GRACE_SECONDS),
        "securityContext": build_pod_security_context(SERVER_UID, owns_volume=True),
        **({"initContainers": [build_restore_container(spec)]} if spec.archive.store else {}),
        "containers": [
            _build_redis_container(spec),
            *([_build_sentinel_container(spec)] if metadata.is_replicated(spec) else []),
            _build_exporter_container(spec),
        ],
        **({"volumes": volumes} if volumes else {}),
        **(
            {"affinity": replication.build_anti_affinity(spec)}
            if metadata.is_replicated(spec)
            else {}
        ),
        **build_placement(spec.pod, lost_node_seconds=spec.pod.lost_node_seconds),
    }


def build_config_volumes(spec: Spec, config: str) -> list[Manifest]:
    """Return the volumes for the server's ConfigMap and, if needed, for its runtime files."""
    volumes: list[Manifest] = [{"name": "config", "configMap": {"name": config}}]
    if spec.access.password_secret or spec.access.tls_secret:
        # kept in memory because it contains password hashes
        volumes.append({"name": "run", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}})
    return volumes


def build_pod_security_context(user: int, *, owns_volume: bool = False) -> Manifest:
    """Return a pod security context that meets the `restricted` Pod Security standard."""
    # OnRootMismatch would skip files that another user wrote into a volume of the right group.
    # The volume has only a few files, so visiting them all costs nothing.
    owner = {"fsGroup": user, "fsGroupChangePolicy": "Always"} if owns_volume else {}
    return {
        "runAsNonRoot": True,
        "runAsUser": user,
        "runAsGroup": user,
        **owner,
        "seccompProfile": {"type": "RuntimeDefault"},
    }


def build_placement(pod: Pod, *, lost_node_seconds: int | None = None) -> Manifest:
    """Return a pod's scheduling fields, omitting any that are empty."""
    # If several tolerations match a taint, the first one wins.
    tolerations = (*_iter_lost_node_tolerations(lost_node_seconds), *pod.tolerations)
    fields = {
        "nodeSelector": pod.node_selector,
        "tolerations": [msgspec.to_builtins(toleration) for toleration in tolerations],
        "affinity": pod.affinity,
        "priorityClassName": pod.priority_class,
        "imagePullSecrets": [{"name": secret} for secret in pod.pull_secrets],
    }
    return {key: value for key, value in fields.items() if value}


UNREACHABLE_TAINT = "node.kubernetes.io/unreachable"
"""The taint that Kubernetes applies to an unreachable node."""


def _iter_lost_node_tolerations(seconds: int | None) -> Iterator[Toleration]:
    if seconds is not None:
        for taint in ("node.kubernetes.io/not-ready", UNREACHABLE_TAINT):
            yield Toleration(taint, "Exists", effect="NoExecute", toleration_seconds=seconds)


def _format_cpu_quantity(quantity: str | float) -> str:
    """Format a CPU quantity the way the API server does, to avoid false drift."""
    cores, rest = divmod(specs.to_millicores(quantity), 1000)
    return f"{specs.to_millicores(quantity)}m" if rest else str(cores)


def cpu_limit(spec: Spec, cores: str | float | None) -> Manifest:
    """Return a container's CPU limit, or an empty dict unless `pod.cpuLimit` is set."""
    return (
        {} if spec.pod.cpu_limit is None or cores is None else {"cpu": _format_cpu_quantity(cores)}
    )


def _build_redis_container(spec: Spec) -> Manifest:
    limit = units.canonical_bytes(specs.memory_limit(spec))
    mounts: list[Manifest] = [{"name": "data", "mountPath": metadata.DATA_FOLDER}]
    is_plain = metadata.is_plain(spec)
    if is_plain:
        command = plain.build_command(spec, build_server_setup(spec))
    else:
        command = ["sh", f"{metadata.CONFIG_FOLDER}/{START_SCRIPT_FILENAME}"]
        mounts.append(_build_config_mount())
    ports = [{"name": "redis", "containerPort": REDIS_PORT}]
    if spec.access.tls_secret:
        mounts.append({"name": "tls", "mountPath": metadata.TLS_FOLDER, "readOnly": True})
        ports.append({"name": "redis-tls", "containerPort": TLS_PORT})
    if not is_plain and (spec.access.password_secret or spec.access.tls_secret):
        mounts.append({"name": "run", "mountPath": metadata.RUN_FOLDER})
    variables = _build_password_env_vars(spec)
    hooks: Manifest = {}
    if metadata.is_replicated(spec):
        variables += replication.build_env_vars(spec)
        stop = ["sh", f"{metadata.CONFIG_FOLDER}/{hand_over.PRE_STOP_SCRIPT_NAME}"]
        hooks = {"lifecycle": {"preStop": {"exec": {"command": stop}}}}
    return {
        "name": "redis",
        "image": specs.engine_image(spec),
        "command": command,
        **({"env": variables} if variables else {}),
        "ports": ports,
        "resources": {
            "requests": {"cpu": _format_cpu_quantity(spec.pod.cpu), "memory": limit},
            "limits": {**cpu_limit(spec, spec.pod.cpu_limit), "memory": limit},
        },
        "securityContext": restricted_security_context(),
        **_build_probes(spec),
        **hooks,
        "volumeMounts": mounts,
        # so that `kubectl describe` shows why a start was refused
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _build_password_env_vars(spec: Spec) -> list[Manifest]:
    secret = spec.access.password_secret
    if secret is None:
        return []
    return [
        *(
            env_var_from_secret(user.variable, secret, key)
            for key, user in redis_conf.SECRET_KEY_OWNERS.items()
        ),
        env_var_from_secret(
            "PREVIOUS_PASSWORD", secret, metadata.PREVIOUS_PASSWORD_KEY, optional=True
        ),
    ]


def _build_sentinel_container(spec: Spec) -> Manifest:
    """Build the Sentinel container, which stores its config on the server's volume."""
    period = round(liveness.PROBE_SECONDS)
    probes = {
        what: {
            "exec": {"command": [*_build_probe(spec, what)["exec"]["command"], f"{SENTINEL_PORT}"]}
        }
        for what in ("alive", "ready")
    }
    return {
        "name": SENTINEL_CONTAINER_NAME,
        "image": specs.engine_image(spec),
        "command": ["sh", f"{metadata.CONFIG_FOLDER}/{SENTINEL_CONTAINER_NAME}.sh"],
        "env": [*_build_password_env_vars(spec), *replication.build_env_vars(spec)],
        "ports": [{"name": "sentinel", "containerPort": SENTINEL_PORT}],
        "resources": {
            "requests": {"cpu": EXPORTER_CPU, "memory": EXPORTER_MEMORY},
            "limits": {**cpu_limit(spec, EXPORTER_CPU_LIMIT), "memory": EXPORTER_MEMORY_LIMIT},
        },
        "securityContext": restricted_security_context(),
        "readinessProbe": probes["ready"] | {"periodSeconds": 2, "timeoutSeconds": period},
        "livenessProbe": probes["alive"]
        | {"periodSeconds": period, "timeoutSeconds": period}
        | {"failureThreshold": liveness.PROBE_FAILURE_THRESHOLD},
        "volumeMounts": [
            {"name": "data", "mountPath": metadata.DATA_FOLDER},
            _build_config_mount(),
            {"name": "run", "mountPath": metadata.RUN_FOLDER},
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def build_restore_container(spec: Spec) -> Manifest:
    """Build the init container that restores an empty volume from the backup."""
    inherited = ("image", "env", "resources", "securityContext", "volumeMounts")
    server = {key: value for key, value in _build_redis_container(spec).items() if key in inherited}
    return {
        "name": metadata.RESTORE_CONTAINER_NAME,
        "command": ["sh", f"{metadata.CONFIG_FOLDER}/{RESTORE_SCRIPT_FILENAME}"],
        **server,
        "ports": [{"name": "restore", "containerPort": RESTORE_PORT}],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _build_probes(spec: Spec) -> Manifest:
    """Return the startup, liveness and readiness probes, which check the server's reply.

    See docs/decisions/supervision.md#probes.
    """
    period = round(liveness.PROBE_SECONDS)
    timeout = {"timeoutSeconds": period}
    attempts = math.ceil(_get_startup_timeout(spec) / STARTUP_PROBE_PERIOD_SECONDS)
    liveness_failures = liveness.compute_failure_threshold(specs.max_script_seconds(spec))
    # A replica counts as started even while it has no master to sync from.
    startup_check, readiness_period = (
        ("alive", 2) if metadata.is_replicated(spec) else ("ready", period)
    )
    return {
        "startupProbe": _build_probe(spec, startup_check)
        | {"periodSeconds": STARTUP_PROBE_PERIOD_SECONDS, **timeout, "failureThreshold": attempts},
        "livenessProbe": _build_probe(spec, "alive")
        | {"periodSeconds": period, **timeout, "failureThreshold": liveness_failures},
        "readinessProbe": _build_probe(spec, "ready")
        | {
            "periodSeconds": readiness_period,
            **timeout,
            "failureThreshold": READINESS_FAILURE_THRESHOLD,
        },
    }


def _build_probe(spec: Spec, check: str) -> Manifest:
    if metadata.is_plain(spec):
        return {"exec": {"command": plain.build_probe_command(spec, check)}}
    script = f"{metadata.CONFIG_FOLDER}/{PROBE_SCRIPT_FILENAME}"
    return {"exec": {"command": ["sh", script, check]}}


def _get_startup_timeout(spec: Spec) -> float:
    return liveness.compute_start_timeout(specs.maxmemory(spec))


def _describe_startup_timeout(spec: Spec) -> str:
    return (
        f"max({liveness.MIN_START_TIMEOUT_SECONDS:.0f} s, "
        f"{liveness.LOAD_TIME_SAFETY_FACTOR} x maxmemory "
        f"{specs.maxmemory(spec)} B / "
        f"{liveness.LOAD_BYTES_PER_SECOND} B/s) = {math.ceil(_get_startup_timeout(spec))} s"
    )


def _build_exporter_container(spec: Spec) -> Manifest:
    port = exporter_port(spec)
    port_name = spec.monitoring.exporter.port_name
    variables: list[Manifest] = [
        {"name": "REDIS_ADDR", "value": f"redis://localhost:{REDIS_PORT}"},
        {"name": "REDIS_EXPORTER_WEB_LISTEN_ADDRESS", "value": f":{port}"},
        # /scrape?target= would leak the password to any caller. Versions before 1.83 always expose
        # it.
        {"name": "REDIS_EXPORTER_DISABLE_SCRAPE_ENDPOINT", "value": "true"},
    ]
    has_scripts = not metadata.is_plain(spec)
    if has_scripts:
        scripts = [
            pod_scripts.ALL_QUEUES_SCRIPT_FILENAME,
            *([pod_scripts.QUEUE_SCRIPT_FILENAME] if spec.monitoring.queues else []),
        ]
        paths = ",".join(f"{metadata.CONFIG_FOLDER}/{script}" for script in scripts)
        variables.append({"name": "REDIS_EXPORTER_DISABLE_EXPORTING_KEY_VALUES", "value": "true"})
        variables.append({"name": "REDIS_EXPORTER_SCRIPT", "value": paths})
    if secret := spec.access.password_secret:
        variables.append({"name": "REDIS_USER", "value": "exporter"})
        variables.append(env_var_from_secret("REDIS_PASSWORD", secret, metadata.EXPORTER_KEY))
    return {
        "name": "redis-exporter",
        "image": spec.monitoring.exporter.image,
        "env": variables,
        "ports": [{"name": port_name, "containerPort": port}],
        "resources": {
            "requests": {"cpu": EXPORTER_CPU, "memory": EXPORTER_MEMORY},
            "limits": {**cpu_limit(spec, EXPORTER_CPU_LIMIT), "memory": EXPORTER_MEMORY_LIMIT},
        },
        "securityContext": restricted_security_context(),
        **({"volumeMounts": [_build_config_mount()]} if has_scripts else {}),
        # Only checks that it listens: an exporter that hangs must not make the pod unready.
        "readinessProbe": {"tcpSocket": {"port": port_name}, "periodSeconds": 2},
        "livenessProbe": {
            "httpGet": {"path": "/health", "port": port_name},
            "periodSeconds": 10,
            "timeoutSeconds": 5,
            "failureThreshold": 6,
        },
    }


def restricted_security_context() -> Manifest:
    """Return a container's security context: no privileges, and a read-only root file system."""
    return {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


def _build_config_mount() -> Manifest:
    return {"name": "config", "mountPath": metadata.CONFIG_FOLDER, "readOnly": True}


def env_var_from_secret(
    variable: str, secret: str, key: str, *, optional: bool = False
) -> Manifest:
    """Return an environment variable that takes its value from a Secret key."""
    source = {"name": secret, "key": key} | ({"optional": True} if optional else {})
    return {"name": variable, "valueFrom": {"secretKeyRef": source}}


def _build_claim_templates(spec: Spec) -> Manifest:
    """Build the PVC template, including defaults that Argo CD would otherwise see as drift."""
    class_name = specs.storage_class(spec)
    template = manifests.CLAIM.build_manifest(
        metadata={"name": "data", "labels": metadata.selector(spec)},
        spec={
            "accessModes": ["ReadWriteOnce"],
            **({"storageClassName": class_name} if class_name else {}),
            "volumeMode": "Filesystem",
            "resources": {"requests": {"storage": units.canonical_bytes(specs.storage_size(spec))}},
        },
    )
    return {"volumeClaimTemplates": [template]}
