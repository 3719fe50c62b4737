"""Renders the HAProxy Deployment or DaemonSet. See docs/decisions/proxy.md."""

from collections.abc import Iterator

from msgspec.structs import replace

from sturdis.model import manifests
from sturdis.model.manifests import Manifest, Ref
from sturdis.model.render import companions, haproxy_conf, metadata, network, workload
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.spec import Spec

CONTAINER_NAME = "haproxy"
CONFIG_DIR = "/etc/haproxy"
CONFIG_FILENAME = "haproxy.cfg"

PROXY_UID = 65532
"""A UID that is unlikely to match any account on the node. The proxy does not own any files."""

CPU_REQUEST = "50m"
CPU_LIMIT = "1"
MEMORY_REQUEST = "32Mi"
MEMORY_LIMIT = "256Mi"


IGNORED_KUBE_SCORE_RULES = (
    "container-ephemeral-storage-request-and-limit",
    "container-image-pull-policy",
    "container-resources",
    "pod-networkpolicy",
)
"""These kube-score rules are ignored for the same reasons as on the server pod."""

PRUNE_LAST_ANNOTATION = {"argocd.argoproj.io/sync-options": "PruneLast=true"}
"""Annotation that makes Argo CD keep the old proxies until the new ones are ready when
`proxy.everyNode` changes."""

name = metadata.proxy_name
selector = metadata.proxy_selector


def workload_ref(spec: Spec) -> Ref:
    """Return a reference to the proxy's Deployment or DaemonSet."""
    kind = manifests.DAEMON_SET if spec.proxy.every_node else manifests.DEPLOYMENT
    return Ref(kind, name(spec), spec.namespace)


def build_objects(spec: Spec) -> dict[str, Manifest]:
    """Return the proxy manifests by file name, in apply order."""
    config = _build_object(
        spec, manifests.CONFIG_MAP, data={CONFIG_FILENAME: haproxy_conf.haproxy_conf(spec)}
    )
    by_file = {"proxy-configmap.yaml": config}
    if not spec.proxy.every_node:  # draining a node does not evict DaemonSet pods
        # Not maxUnavailable: Kubernetes cannot compute that while a former DaemonSet has pods,
        # and Argo CD would then never remove the DaemonSet.
        min_available = spec.proxy.replicas - 1
        budget = {"minAvailable": min_available, "selector": {"matchLabels": selector(spec)}}
        by_file["proxy-poddisruptionbudget.yaml"] = _build_object(
            spec, manifests.DISRUPTION_BUDGET, spec=budget
        )
    if spec.access.network_policy:
        by_file["proxy-networkpolicy.yaml"] = _build_network_policy(spec)
    return by_file | {
        f"proxy-{workload_ref(spec).kind.kind.lower()}.yaml": _build_workload(spec, config)
    }


def _build_object(spec: Spec, kind: manifests.ResourceKind, /, **fields: Manifest) -> Manifest:
    return kind.build_manifest(metadata=metadata.build_metadata(spec, name(spec))) | fields


def _build_network_policy(spec: Spec) -> Manifest:
    """Build a NetworkPolicy that allows the servers' clients to reach the proxy."""
    servers = {"podSelector": {"matchLabels": metadata.selector(spec)}}
    ports = [{"protocol": "TCP", "port": port["name"]} for port in network.client_ports(spec)]
    rule = {"from": [*network.build_client_peers(spec), servers], "ports": ports}
    return network.build_ingress_policy(
        metadata.build_metadata(spec, name(spec)), selector(spec), rule
    )


def _build_workload(spec: Spec, config: Manifest) -> Manifest:
    digest = {workload.CONFIG_DIGEST_ANNOTATION: workload.config_digest(config)}
    pods: Manifest = {"replicas": spec.proxy.replicas}
    if spec.proxy.every_node:
        # Keep each node's old proxy until the new one is ready, and don't let a failed node block
        # the rollout.
        surge = {"maxSurge": "100%", "maxUnavailable": 0}
        pods = {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": surge}}
    annotations = PRUNE_LAST_ANNOTATION | _build_scanner_annotations(spec)
    return _build_object(
        spec,
        workload_ref(spec).kind,
        metadata=metadata.build_metadata(spec, name(spec), annotations=annotations),
        spec={
            **pods,
            "selector": {"matchLabels": selector(spec)},
            "template": {
                "metadata": {
                    "labels": selector(spec) | metadata.client_label(spec) | spec.labels,
                    "annotations": digest | spec.annotations,
                },
                "spec": _build_pod_spec(spec),
            },
        },
    )


def _build_pod_spec(spec: Spec) -> Manifest:
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": True,
        "securityContext": workload.build_pod_security_context(PROXY_UID),
        "containers": [_build_container(spec)],
        "volumes": [{"name": "config", "configMap": {"name": name(spec)}}],
        **_build_placement(spec),
    }


def _build_placement(spec: Spec) -> Manifest:
    if not spec.proxy.every_node:
        return companions.build_placement(
            spec, (100, selector(spec)), (20, metadata.selector(spec))
        )
    # The DaemonSet must run on every node where a client may run, tainted or not.
    pod_without_affinity = replace(spec.pod, affinity={})
    linux = {"kubernetes.io/os": "linux"}
    return workload.build_placement(pod_without_affinity) | {
        "nodeSelector": linux,
        "tolerations": [{"operator": "Exists"}],
    }


def _build_container(spec: Spec) -> Manifest:
    ports = [
        {"name": port["name"], "containerPort": port["port"]} for port in network.client_ports(spec)
    ]
    return {
        "name": CONTAINER_NAME,
        "image": spec.proxy.image,
        "command": ["haproxy", "-db", "-f", f"{CONFIG_DIR}/{CONFIG_FILENAME}"],
        "env": list(_iter_env_vars(spec)),
        "ports": [*ports, {"name": "health", "containerPort": haproxy_conf.HEALTH_PORT}],
        "resources": {
            "requests": {"cpu": CPU_REQUEST, "memory": MEMORY_REQUEST},
            "limits": {**workload.cpu_limit(spec, CPU_LIMIT), "memory": MEMORY_LIMIT},
        },
        "securityContext": workload.restricted_security_context(),
        "readinessProbe": _build_probe(haproxy_conf.READY_PATH, period=1),
        "livenessProbe": _build_probe(haproxy_conf.ALIVE_PATH, period=2)
        | {"initialDelaySeconds": 10},
        "volumeMounts": [{"name": "config", "mountPath": CONFIG_DIR, "readOnly": True}],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _build_probe(path: str, *, period: int) -> Manifest:
    request = {"path": path, "port": "health"}
    return {"httpGet": request, "periodSeconds": period, "timeoutSeconds": 5}


def _iter_env_vars(spec: Spec) -> Iterator[Manifest]:
    """Yield the environment variables for the addresses and the password.

    The kubelet fills in the addresses, so the proxy does not depend on DNS.
    """
    pod_ip = {"fieldRef": {"apiVersion": "v1", "fieldPath": "status.podIP"}}
    yield {"name": haproxy_conf.POD_IP_ENV_VAR, "valueFrom": pod_ip}
    for number in metadata.pod_numbers(spec):
        service = metadata.pod_name(spec, number).upper().replace("-", "_")
        yield {"name": haproxy_conf.address_variable(number), "value": f"$({service}_SERVICE_HOST)"}
    if metadata.is_replicated(spec):
        secret = spec.access.password_secret or metadata.secret_name(spec)
        yield workload.env_var_from_secret(STURDIS_USER.variable, secret, metadata.STURDIS_KEY)


def _build_scanner_annotations(spec: Spec) -> dict[str, str]:
    skipped_rules = [workload.PULL_POLICY_EXEMPTION]
    if metadata.is_replicated(spec):
        skipped_rules.append(
            ("CKV_K8S_35", "HAProxy's checks can take a password only from the environment.")
        )
    if spec.pod.cpu_limit is None:
        skipped_rules.append(("CKV_K8S_11", "A CPU limit would throttle every client."))
    if "@" not in (spec.proxy.image or ""):
        skipped_rules.append(
            ("CKV_K8S_43", "Each tag is one release; proxy.image accepts a digest.")
        )
    if not spec.access.network_policy:
        skipped_rules.append(("CKV2_K8S_6", "Set access.networkPolicy to restrict access."))
    return workload.build_scanner_annotations(skipped_rules) | {
        "kube-score/ignore": ",".join(IGNORED_KUBE_SCORE_RULES)
    }
