"""Renders the backup pod, which also restores lost volumes, and the nightly restore test.

The backup process runs in a separate pod so that its failures do not affect the server.
"""

import copy
from collections.abc import Iterator, Sequence

from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.bullmq import expectations
from sturdis.model.manifests import Manifest
from sturdis.model.render import companions, metadata, network, pod_scripts, replication, workload
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec

COMPONENT = "archive"

USER_ID = 65532
"""The UID used in the Sturdis image."""

# Requests and memory limit: docs/decisions/archive.md#in-a-cluster.
CPU_REQUEST = "20m"
MEMORY_REQUEST = "96Mi"
MEMORY_LIMIT = "256Mi"

CPU_LIMIT = "500m"
"""CPU limit for the backup process. Only applied if `pod.cpuLimit` is set, since quotas require a
limit on every container."""

RESTORE_TEST_SCHEDULE = "30 3 * * *"
"""The cron schedule of the daily restore test."""

FIRST_TEST_DELAY_SECONDS = 30
"""The delay before the first restore test, to let a new backup store its first snapshot."""

CLUSTER_CA_DIR = "/etc/cluster"
"""Mount path for the cluster CA certificate. The backup process uses the certificate to identify
the cluster, since it is unique and available in every namespace."""

STORE_CA_DIR = "/etc/store-ca"
"""Mount path for the object store's CA certificate."""

KEY_FOLDER = "/etc/archive-key"
KEY_FILE = f"{KEY_FOLDER}/key"
"""Path to the backup encryption key. Server pods do not have the key and restore through the backup
process."""


def selector(spec: Spec) -> dict[str, str]:
    """Return the backup pod's labels, which do not match the server's Service selectors."""
    return metadata.workload_selector(pod_scripts.archive_name(spec))


def render_objects(spec: Spec, store: str) -> dict[str, Manifest]:
    """Return the backup manifests by file name, in apply order."""
    by_file = {
        "archive.yaml": _build_deployment(spec, store),
        "archive-service.yaml": _build_service(spec),
        "archive-networkpolicy.yaml": _build_network_policy(spec),
    }
    return by_file | (
        {"archive-proof.yaml": _build_restore_test_cron_job(spec)} if spec.archive.prove else {}
    )


def _build_deployment(spec: Spec, store: str) -> Manifest:
    """Build the backup Deployment. The old pod stops first, since two would conflict."""
    meta = _build_metadata(spec, workload.build_scanner_annotations(_scanner_exceptions(spec)))
    return companions.build_singleton_deployment(
        spec, meta, selector(spec), _build_pod_spec(spec, store)
    )


def _build_service(spec: Spec) -> Manifest:
    """Build the Service that the server pod uses to reach the backup process."""
    return manifests.SERVICE.build_manifest(
        metadata=_build_metadata(spec),
        spec={
            "type": "ClusterIP",
            "selector": selector(spec),
            "ports": [network.build_service_port(COMPONENT, workload.ARCHIVE_PORT)],
        },
    )


def _build_network_policy(spec: Spec) -> Manifest:
    """Build a NetworkPolicy that limits backup pod access to servers and restore tests."""
    allowed_peers = [
        {"podSelector": {"matchLabels": labels}}
        for labels in (
            metadata.selector(spec),
            metadata.workload_selector(metadata.restore_test_name(spec)),
        )
    ]
    rule = {"from": allowed_peers, "ports": [{"protocol": "TCP", "port": COMPONENT}]}
    return network.build_ingress_policy(_build_metadata(spec), selector(spec), rule)


def _build_restore_test_cron_job(spec: Spec) -> Manifest:
    """Build the CronJob that restores the backup daily and compares it with the server."""
    config = workload.config_map_name(spec)
    volumes = workload.build_config_volumes(spec, config)
    pod = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "restartPolicy": "Never",
        "securityContext": workload.build_pod_security_context(
            workload.SERVER_UID, owns_volume=True
        ),
        "containers": [_build_restore_test_container(spec, volumes)],
        "volumes": volumes,
        **workload.build_placement(spec.pod),
    }
    labels = metadata.workload_selector(metadata.restore_test_name(spec)) | spec.labels
    job = {
        "backoffLimit": 1,
        "activeDeadlineSeconds": pod_scripts.RESTORE_TEST_TIMEOUT_SECONDS,
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    return manifests.CRON_JOB.build_manifest(
        metadata=metadata.build_metadata(
            spec,
            metadata.restore_test_name(spec),
            component=COMPONENT,
            annotations=workload.build_scanner_annotations(
                workload.iter_skipped_scanner_rules(spec)
            ),
        ),
        spec={
            "schedule": RESTORE_TEST_SCHEDULE,
            "startingDeadlineSeconds": pod_scripts.RESTORE_TEST_TIMEOUT_SECONDS,
            "concurrencyPolicy": "Forbid",
            "successfulJobsHistoryLimit": 1,
            "failedJobsHistoryLimit": 1,
            "jobTemplate": {"spec": job},
        },
    )


def build_first_restore_test(cron_job: Manifest) -> Manifest:
    """Build a one-off Job that runs the restore test ahead of the nightly schedule."""
    job = copy.deepcopy(cron_job["spec"]["jobTemplate"]["spec"])
    (container,) = job["template"]["spec"]["containers"]
    delay_script = f'sleep {FIRST_TEST_DELAY_SECONDS} && exec "$@"'
    container["command"] = ["sh", "-c", delay_script, "sh", *container["command"]]
    name = cron_job["metadata"]["name"]
    namespace = cron_job["metadata"]["namespace"]
    # Make the CronJob the controller so that it records the success and cleans up the Job.
    owner = {key: cron_job[key] for key in ("apiVersion", "kind")}
    owner |= {"name": name, "uid": cron_job["metadata"]["uid"], "controller": True}
    return manifests.JOB.build_manifest(
        metadata={"name": f"{name}-first", "namespace": namespace, "ownerReferences": [owner]},
        spec=job,
    )


def _build_restore_test_container(spec: Spec, volumes: Sequence[Manifest]) -> Manifest:
    volume_names = {volume["name"] for volume in volumes}
    container = workload.build_restore_container(spec)
    mounts = [mount for mount in container["volumeMounts"] if mount["name"] in volume_names]
    # The restore test is not part of a Sentinel group, and has no Service links to expand.
    sentinel_variables = {variable["name"] for variable in replication.build_env_vars(spec)}
    logins = [
        entry for entry in container.get("env", ()) if entry["name"] not in sentinel_variables
    ]
    address = {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
    return container | {
        "name": "proof",
        "command": [*container["command"], "prove"],
        "env": [*logins, address],
        "volumeMounts": mounts,
    }


def _build_metadata(spec: Spec, annotations: dict[str, str] | None = None) -> Manifest:
    name = pod_scripts.archive_name(spec)
    return metadata.build_metadata(spec, name, component=COMPONENT, annotations=annotations)


def _scanner_exceptions(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield (rule, reason) for each checkov rule that the backup pod intentionally skips."""
    yield "CKV_K8S_8", "It ends by itself when it cannot go on, and is started again."
    yield workload.PULL_POLICY_EXEMPTION
    if spec.pod.cpu_limit is None:
        yield "CKV_K8S_11", "An archiver that is throttled falls behind; it has a request instead."
    if "@" not in (spec.tools.image or ""):
        yield "CKV_K8S_43", "Its tag is one release; tools.image accepts a digest."
    if spec.access.password_secret or spec.archive.secret:
        yield "CKV_K8S_35", "Clients of Redis and of S3 read their credentials there."


def server_url(spec: Spec) -> str:
    """Return the first server's address, whether its pod is ready or not.

    The backup uses this address to identify the server, so it is the same with or without Sentinel.
    """
    return _build_url(spec, metadata.first_pod_host(spec), REDIS_PORT)


def sentinel_url(spec: Spec) -> str:
    """Return an address that resolves to every sentinel."""
    return _build_url(spec, metadata.headless_name(spec), SENTINEL_PORT)


def _build_url(spec: Spec, host: str, port: int) -> str:
    user = f"{STURDIS_USER.name}@" if spec.access.password_secret else ""
    return f"redis://{user}{host}.{spec.namespace}.svc:{port}"


def secret_volumes(spec: Spec) -> list[Manifest]:
    """Return the volumes for the bucket's CA certificate and the backup encryption key."""
    volumes: list[Manifest] = []
    if secret := spec.archive.ca_secret:
        # Only mount this key, since cert-manager Secrets also contain the private key.
        items = [{"key": "ca.crt", "path": "ca.crt"}]
        volumes.append({"name": "store-ca", "secret": {"secretName": secret, "items": items}})
    if secret := spec.archive.key_secret:
        items = [{"key": "key", "path": "key"}]
        volumes.append({"name": "key", "secret": {"secretName": secret, "items": items}})
    return volumes


def secret_mounts(spec: Spec) -> list[Manifest]:
    """Return the volume mounts for `secret_volumes`."""
    folders = {"store-ca": STORE_CA_DIR, "key": KEY_FOLDER}
    names = (volume["name"] for volume in secret_volumes(spec))
    return [{"name": name, "mountPath": folders[name], "readOnly": True} for name in names]


def _build_pod_spec(spec: Spec, store: str) -> Manifest:
    volumes = [
        {"name": "cluster", "configMap": {"name": "kube-root-ca.crt"}},
        *secret_volumes(spec),
    ]
    account = spec.archive.service_account
    return {
        # The provider's webhook projects a token of its own; the API server's is not needed.
        **({"serviceAccountName": account} if account else {}),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.build_pod_security_context(
            USER_ID, owns_volume=account is not None
        ),
        "containers": [_build_container(spec, store)],
        "volumes": volumes,
        **companions.build_placement(spec),
    }


def build_env_fields(spec: Spec) -> Manifest:
    """Build the container environment with the Redis and bucket credentials."""
    literals = {
        "AWS_REGION": spec.archive.region,
        "AWS_ENDPOINT_URL": spec.archive.endpoint,
        "AWS_CA_BUNDLE": spec.archive.ca_secret and f"{STORE_CA_DIR}/ca.crt",
        "STURDIS_KEY_FILE": spec.archive.key_secret and KEY_FILE,  # for `kubectl exec`
        "STURDIS_RECIPIENTS": ",".join(spec.archive.recipients),
    }
    variables: list[Manifest] = [
        {"name": name, "value": value} for name, value in literals.items() if value
    ]
    if secret := spec.access.password_secret:
        variables.append(
            workload.env_var_from_secret("REDISCLI_AUTH", secret, metadata.STURDIS_KEY)
        )
    fields: Manifest = {"env": variables} if variables else {}
    if spec.archive.secret:
        fields["envFrom"] = [{"secretRef": {"name": spec.archive.secret}}]
    return fields


def _build_container(spec: Spec, store: str) -> Manifest:
    mounts = [
        {"name": "cluster", "mountPath": CLUSTER_CA_DIR, "readOnly": True},
        *secret_mounts(spec),
    ]
    key_options: list[str] = []
    if spec.archive.key_secret:
        # Pass an option so that older images fail. They would ignore the variable and write an
        # unencrypted backup.
        key_options += ["--key-file", KEY_FILE]
        key_options += [
            arg for recipient in spec.archive.recipients for arg in ("--recipient", recipient)
        ]
    sentinel_option = ("--sentinel", sentinel_url(spec)) if metadata.is_replicated(spec) else ()
    keep_option = ("--keep", age) if (age := specs.format_backup_retention(spec)) else ()
    max_loss = specs.max_loss_seconds(spec)
    loss_option = () if max_loss is None else ("--max-loss", str(max_loss))
    drains = (f"--expect={rule}" for rule in expectations.filter_drain_rules(spec.expect))
    return {
        "name": COMPONENT,
        "image": spec.tools.image,
        "args": [
            "archive", "run", "--serve", str(workload.ARCHIVE_PORT),
            "--cluster-ca", f"{CLUSTER_CA_DIR}/ca.crt",
            *key_options, *keep_option, *loss_option, *sentinel_option,
            *(option.replace("$", "$$") for option in drains),
            server_url(spec), store,
        ],
        **build_env_fields(spec),
        "ports": [{"name": COMPONENT, "containerPort": workload.ARCHIVE_PORT}],
        "readinessProbe": {"tcpSocket": {"port": COMPONENT}, "periodSeconds": 2},
        "resources": {
            "requests": {"cpu": CPU_REQUEST, "memory": MEMORY_REQUEST},
            "limits": {**workload.cpu_limit(spec, CPU_LIMIT), "memory": MEMORY_LIMIT},
        },
        "securityContext": workload.restricted_security_context(),
        "volumeMounts": mounts,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }  # fmt: skip
