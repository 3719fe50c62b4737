"""Renders the backup pod, which also restores lost volumes, and the nightly restore test.

The archiver has a pod of its own, so that its failures do not affect the server.
"""

import copy
from collections.abc import Iterator, Sequence

from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.bullmq import expectations
from sturdis.model.manifests import Manifest
from sturdis.model.render import companions, metadata, network, pod_scripts, replication, workload
from sturdis.model.render.redis_conf import STURDIS
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec

COMPONENT = "archive"

USER = 65532
"""User id in the Sturdis image."""

CPU, MEMORY, LIMIT = "20m", "96Mi", "256Mi"
"""Requests and memory limit: docs/decisions/archive.md#in-a-cluster."""

CPU_LIMIT = "500m"
"""The archiver's CPU limit. Set only with `pod.cpuLimit`: a quota needs one on every container."""

PROOF_TIME = "30 3 * * *"
"""The cron schedule of the daily restore test."""

FIRST_PROOF_SECONDS = 30
"""The delay before the first restore test, to let a new backup store its first snapshot."""

CLUSTER = "/etc/cluster"
"""Mount path of the cluster's CA certificate. The archiver identifies the cluster by it, since it
is unique and present in every namespace."""

STORE_CA = "/etc/store-ca"
"""Folder in the container with the certificate authority of the bucket's server."""

KEY_FOLDER = "/etc/archive-key"
KEY_FILE = f"{KEY_FOLDER}/key"
"""The key of an encrypted archive. Servers lack it; they get their data from the archiver."""


def selector(spec: Spec) -> dict[str, str]:
    """Return the labels of the archiver's pod, which the server's Services do not match."""
    return metadata.selector_of(pod_scripts.archive_name(spec))


def objects(spec: Spec, store: str) -> dict[str, Manifest]:
    """Return the objects of the archive by file name, in the order in which they are applied."""
    by_file = {
        "archive.yaml": _archiver(spec, store),
        "archive-service.yaml": _service(spec),
        "archive-networkpolicy.yaml": _network_policy(spec),
    }
    return by_file | ({"archive-proof.yaml": _proof(spec)} if spec.archive.prove else {})


def _archiver(spec: Spec, store: str) -> Manifest:
    """Return the Deployment. Two archivers would conflict, so the old one stops first."""
    meta = _meta(spec, workload.scanner_annotations(_scanner_exceptions(spec)))
    return companions.one_pod(spec, meta, selector(spec), _pod(spec, store))


def _service(spec: Spec) -> Manifest:
    """Return the Service by which the server's pod finds the archive."""
    return manifests.SERVICE.build_manifest(
        metadata=_meta(spec),
        spec={
            "type": "ClusterIP",
            "selector": selector(spec),
            "ports": [network.port(COMPONENT, workload.ARCHIVE_PORT)],
        },
    )


def _network_policy(spec: Spec) -> Manifest:
    """Return the NetworkPolicy that admits only servers and the test restore to the archiver."""
    allowed_peers = [
        {"podSelector": {"matchLabels": labels}}
        for labels in (metadata.selector(spec), metadata.selector_of(metadata.proof_name(spec)))
    ]
    rule = {"from": allowed_peers, "ports": [{"protocol": "TCP", "port": COMPONENT}]}
    return network.ingress_policy(_meta(spec), selector(spec), rule)


def _proof(spec: Spec) -> Manifest:
    """Return the CronJob that restores the archive daily, and compares it with the server."""
    config = workload.name(spec)
    volumes = workload.own_volumes(spec, config)
    pod = {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "restartPolicy": "Never",
        "securityContext": workload.run_as(workload.USER, owns_volume=True),
        "containers": [_proof_container(spec, volumes)],
        "volumes": volumes,
        **workload.placement(spec.pod),
    }
    labels = metadata.selector_of(metadata.proof_name(spec)) | spec.labels
    job = {
        "backoffLimit": 1,
        "activeDeadlineSeconds": pod_scripts.PROOF_SECONDS,
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    return manifests.CRON_JOB.build_manifest(
        metadata=metadata.meta(
            spec,
            metadata.proof_name(spec),
            component=COMPONENT,
            annotations=workload.scanner_annotations(workload.broken_rules(spec)),
        ),
        spec={
            "schedule": PROOF_TIME,
            "startingDeadlineSeconds": pod_scripts.PROOF_SECONDS,
            "concurrencyPolicy": "Forbid",
            "successfulJobsHistoryLimit": 1,
            "failedJobsHistoryLimit": 1,
            "jobTemplate": {"spec": job},
        },
    )


def first_proof(cron_job: Manifest) -> Manifest:
    """Return a Job that runs the CronJob's test restore once, without waiting for the night."""
    job = copy.deepcopy(cron_job["spec"]["jobTemplate"]["spec"])
    (container,) = job["template"]["spec"]["containers"]
    delay_script = f'sleep {FIRST_PROOF_SECONDS} && exec "$@"'
    container["command"] = ["sh", "-c", delay_script, "sh", *container["command"]]
    name, namespace = cron_job["metadata"]["name"], cron_job["metadata"]["namespace"]
    # As its controller, the CronJob records the success, and removes the Job in due time.
    owner = {key: cron_job[key] for key in ("apiVersion", "kind")}
    owner |= {"name": name, "uid": cron_job["metadata"]["uid"], "controller": True}
    return manifests.JOB.build_manifest(
        metadata={"name": f"{name}-first", "namespace": namespace, "ownerReferences": [owner]},
        spec=job,
    )


def _proof_container(spec: Spec, volumes: Sequence[Manifest]) -> Manifest:
    volume_names = {volume["name"] for volume in volumes}
    container = workload.restore_container(spec)
    mounts = [mount for mount in container["volumeMounts"] if mount["name"] in volume_names]
    # The restore test is not part of a Sentinel group, and has no Service links to expand.
    sentinel_variables = {variable["name"] for variable in replication.variables(spec)}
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


def _meta(spec: Spec, annotations: dict[str, str] | None = None) -> Manifest:
    name = pod_scripts.archive_name(spec)
    return metadata.meta(spec, name, component=COMPONENT, annotations=annotations)


def _scanner_exceptions(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the checkov rules that the archiver's pod breaks on purpose, with the reasons."""
    yield "CKV_K8S_8", "It ends by itself when it cannot go on, and is started again."
    yield workload.PULLED_ONCE
    if spec.pod.cpu_limit is None:
        yield "CKV_K8S_11", "An archiver that is throttled falls behind; it has a request instead."
    if "@" not in (spec.tools.image or ""):
        yield "CKV_K8S_43", "Its tag is one release; tools.image accepts a digest."
    if spec.access.password_secret or spec.archive.secret:
        yield "CKV_K8S_35", "Clients of Redis and of S3 read their credentials there."


def server(spec: Spec) -> str:
    """Return the first server's address, whether its pod is ready or not.

    The archive identifies its server by this address, so it is the same with and without Sentinel.
    """
    return _address(spec, f"{metadata.pod_name(spec)}.{metadata.headless_name(spec)}", REDIS_PORT)


def sentinels(spec: Spec) -> str:
    """Return an address that resolves to every sentinel."""
    return _address(spec, metadata.headless_name(spec), SENTINEL_PORT)


def _address(spec: Spec, host: str, port: int) -> str:
    user = f"{STURDIS.name}@" if spec.access.password_secret else ""
    return f"redis://{user}{host}.{spec.namespace}.svc:{port}"


def secret_volumes(spec: Spec) -> list[Manifest]:
    """Return the volumes with the bucket's certificate authority and the archive's key."""
    volumes: list[Manifest] = []
    if secret := spec.archive.ca_secret:
        # only this key: a Secret of cert-manager has the private key too
        items = [{"key": "ca.crt", "path": "ca.crt"}]
        volumes.append({"name": "store-ca", "secret": {"secretName": secret, "items": items}})
    if secret := spec.archive.key_secret:
        items = [{"key": "key", "path": "key"}]
        volumes.append({"name": "key", "secret": {"secretName": secret, "items": items}})
    return volumes


def secret_mounts(spec: Spec) -> list[Manifest]:
    """Return the volume mounts for `secret_volumes`."""
    folders = {"store-ca": STORE_CA, "key": KEY_FOLDER}
    names = (volume["name"] for volume in secret_volumes(spec))
    return [{"name": name, "mountPath": folders[name], "readOnly": True} for name in names]


def _pod(spec: Spec, store: str) -> Manifest:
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
        "securityContext": workload.run_as(USER, owns_volume=account is not None),
        "containers": [_container(spec, store)],
        "volumes": volumes,
        **companions.placement(spec),
    }


def environment(spec: Spec) -> Manifest:
    """Return the fields of a container that give it the server's login and access to the bucket."""
    literals = {
        "AWS_REGION": spec.archive.region,
        "AWS_ENDPOINT_URL": spec.archive.endpoint,
        "AWS_CA_BUNDLE": spec.archive.ca_secret and f"{STORE_CA}/ca.crt",
        "STURDIS_KEY_FILE": spec.archive.key_secret and KEY_FILE,  # for `kubectl exec`
        "STURDIS_RECIPIENTS": ",".join(spec.archive.recipients),
    }
    variables: list[Manifest] = [
        {"name": name, "value": value} for name, value in literals.items() if value
    ]
    if secret := spec.access.password_secret:
        variables.append(workload.from_secret("REDISCLI_AUTH", secret, metadata.STURDIS_KEY))
    fields: Manifest = {"env": variables} if variables else {}
    if spec.archive.secret:
        fields["envFrom"] = [{"secretRef": {"name": spec.archive.secret}}]
    return fields


def _container(spec: Spec, store: str) -> Manifest:
    mounts = [{"name": "cluster", "mountPath": CLUSTER, "readOnly": True}, *secret_mounts(spec)]
    key_options: list[str] = []
    if spec.archive.key_secret:
        # An older image refuses the option. It would ignore the variable, and archive in the clear.
        key_options += ["--key-file", KEY_FILE]
        key_options += [
            arg for recipient in spec.archive.recipients for arg in ("--recipient", recipient)
        ]
    sentinel_option = ("--sentinel", sentinels(spec)) if metadata.is_replicated(spec) else ()
    keep_option = ("--keep", age) if (age := specs.archive_keep(spec)) else ()
    max_loss = specs.max_loss(spec)
    loss_option = () if max_loss is None else ("--max-loss", str(max_loss))
    drains = (f"--expect={rule}" for rule in expectations.of_drains(spec.expect))
    return {
        "name": COMPONENT,
        "image": spec.tools.image,
        "args": [
            "archive", "run", "--serve", str(workload.ARCHIVE_PORT),
            "--cluster-ca", f"{CLUSTER}/ca.crt",
            *key_options, *keep_option, *loss_option, *sentinel_option,
            *(option.replace("$", "$$") for option in drains),
            server(spec), store,
        ],
        **environment(spec),
        "ports": [{"name": COMPONENT, "containerPort": workload.ARCHIVE_PORT}],
        "readinessProbe": {"tcpSocket": {"port": COMPONENT}, "periodSeconds": 2},
        "resources": {
            "requests": {"cpu": CPU, "memory": MEMORY},
            "limits": {**workload.cpu_limit(spec, CPU_LIMIT), "memory": LIMIT},
        },
        "securityContext": workload.confined(),
        "volumeMounts": mounts,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }  # fmt: skip
