"""Renders the `sturdis watch` Deployment. See docs/decisions/monitoring.md#watch-in-a-pod."""

from collections.abc import Iterator

from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.manifests import Manifest
from sturdis.model.render import archive, companions, metadata, network, workload
from sturdis.model.spec import Spec
from sturdis.text import units
from sturdis.text.invocation import COMMAND_ENV_VAR, POD_NAMESPACE_ENV_VAR

COMPONENT = "watch"

PORT = 9180
"""The dashboard port."""

STATE_DIR = "/var/lib/sturdis"
"""Folder for state and history. It exists in the image, so a new volume inherits its owner."""

# Requests and memory limit.
CPU_REQUEST = "10m"
MEMORY_REQUEST = "96Mi"
MEMORY_LIMIT = "256Mi"


def deployment_name(spec: Spec) -> str:
    """Return the name used for both the Deployment and the Compose service."""
    return f"{spec.name}-{COMPONENT}"


def build_args(spec: Spec, target: str, host: str) -> list[str]:
    """Build the `sturdis watch` arguments, with the dashboard listening on `host`."""
    interval = f"{units.parse_duration(spec.monitoring.watch.every):g}s"
    store = ("--archive", spec.archive.store) if spec.archive.store else ()
    ignore_args = (f"--ignore={rule}" for rule in spec.ignore)
    expect_args = (f"--expect={statement}" for statement in spec.expect)
    options = ("--every", interval, "--state", STATE_DIR, "--listen", f"{host}:{PORT}")
    watch = spec.monitoring.watch
    board = spec.monitoring.board
    labels = {"--name": watch.name, "--link": watch.url, "--board": board.url}
    label_args = (f"{option}={value}" for option, value in labels.items() if value)
    return ["watch", target, *options, *label_args, *store, *ignore_args, *expect_args]


def build_objects(spec: Spec) -> dict[str, Manifest]:
    """Return the `watch` manifests by file name, in apply order."""
    return {
        "watch-networkpolicy.yaml": _build_network_policy(spec),
        "watch.yaml": _build_deployment(spec),
    }


def _build_network_policy(spec: Spec) -> Manifest:
    """Return a NetworkPolicy that denies all ingress. Port forwarding is not affected."""
    meta = metadata.build_metadata(spec, deployment_name(spec), component=COMPONENT)
    return network.build_ingress_policy(meta, metadata.workload_selector(deployment_name(spec)))


def _build_deployment(spec: Spec) -> Manifest:
    """Return the Deployment. The old pod stops first, so that no message is sent twice."""
    annotations = workload.build_scanner_annotations(_iter_skipped_scanner_rules(spec))
    meta = metadata.build_metadata(
        spec, deployment_name(spec), component=COMPONENT, annotations=annotations
    )
    return companions.build_singleton_deployment(
        spec, meta, metadata.workload_selector(deployment_name(spec)), _build_pod_spec(spec)
    )


def build_container(spec: Spec) -> Manifest:
    """Return the container, which uses the same credentials as the backup process."""
    target = (
        archive.sentinel_url(spec) if metadata.is_replicated(spec) else archive.server_url(spec)
    )
    # Allocate a terminal, because commands that modify jobs prompt for confirmation.
    kubectl_args = ("exec", "-it", f"deployment/{deployment_name(spec)}", "--", "sturdis")
    command = DEFAULT_COMMANDS.kubectl(*kubectl_args, namespace=spec.namespace)
    advice = {COMMAND_ENV_VAR: command, POD_NAMESPACE_ENV_VAR: spec.namespace}
    variables = [{"name": key, "value": value} for key, value in advice.items()]
    access = archive.build_env_fields(spec)
    urls = {"secretRef": {"name": spec.monitoring.watch.secret}}
    return {
        "name": COMPONENT,
        "image": spec.tools.image,
        # The dashboard needs no password on loopback, where only `kubectl port-forward` can reach
        # it.
        "args": [arg.replace("$", "$$") for arg in build_args(spec, target, "127.0.0.1")],
        "env": [*access.get("env", ()), *variables],
        "envFrom": [*access.get("envFrom", ()), urls],
        "resources": {
            "requests": {"cpu": CPU_REQUEST, "memory": MEMORY_REQUEST},
            "limits": {"cpu": archive.CPU_LIMIT, "memory": MEMORY_LIMIT},
        },
        "securityContext": workload.restricted_security_context(),
        "volumeMounts": [{"name": "state", "mountPath": STATE_DIR}, *archive.secret_mounts(spec)],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _build_pod_spec(spec: Spec) -> Manifest:
    account = spec.archive.service_account
    return {
        **({"serviceAccountName": account} if account else {}),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.build_pod_security_context(archive.USER_ID, owns_volume=True),
        "containers": [build_container(spec)],
        "volumes": [{"name": "state", "emptyDir": {}}, *archive.secret_volumes(spec)],
        **companions.build_placement(spec),
    }


def _iter_skipped_scanner_rules(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield (rule, reason) for each checkov rule that the `watch` pod intentionally skips."""
    yield "CKV_K8S_8", "Its heartbeat shows from outside that it has stopped."
    yield "CKV_K8S_9", "No Service leads to it, so readiness means nothing."
    yield workload.PULL_POLICY_EXEMPTION
    if "@" not in (spec.tools.image or ""):
        yield "CKV_K8S_43", "Its tag is one release; tools.image accepts a digest."
    yield "CKV_K8S_35", "It reads its URLs and passwords there."
