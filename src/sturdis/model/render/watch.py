"""`sturdis watch` as a Deployment: docs/decisions/monitoring.md#watch-in-a-pod."""

from collections.abc import Iterator

from sturdis.model.commands import PLAIN
from sturdis.model.manifests import Manifest
from sturdis.model.render import archive, companions, metadata, network, workload
from sturdis.model.spec import Spec
from sturdis.text import units
from sturdis.text.invocation import COMMAND, POD_NAMESPACE

COMPONENT = "watch"

PORT = 9180
"""Port of the status page."""

STATE = "/var/lib/sturdis"
"""Folder for state and history. It exists in the image, so a new volume inherits its owner."""

CPU, MEMORY, LIMIT = "10m", "96Mi", "256Mi"
"""Requests and memory limit."""


def name(spec: Spec) -> str:
    """Return the name of the Deployment, and of the Compose service."""
    return f"{spec.name}-{COMPONENT}"


def arguments(spec: Spec, target: str, host: str) -> list[str]:
    """Return the arguments of `sturdis watch`, with the status page listening on `host`."""
    interval = f"{units.parse_duration(spec.monitoring.watch.every):g}s"
    store = ("--archive", spec.archive.store) if spec.archive.store else ()
    ignore_args = (f"--ignore={rule}" for rule in spec.ignore)
    expect_args = (f"--expect={statement}" for statement in spec.expect)
    options = ("--every", interval, "--state", STATE, "--listen", f"{host}:{PORT}")
    watch, board = spec.monitoring.watch, spec.monitoring.board
    labels = {"--name": watch.name, "--link": watch.url, "--board": board.url}
    label_args = (f"{option}={value}" for option, value in labels.items() if value)
    return ["watch", target, *options, *label_args, *store, *ignore_args, *expect_args]


def objects(spec: Spec) -> dict[str, Manifest]:
    """Return the objects by file name, in the order in which they are applied."""
    return {"watch-networkpolicy.yaml": _network_policy(spec), "watch.yaml": _deployment(spec)}


def _network_policy(spec: Spec) -> Manifest:
    """Return a NetworkPolicy that denies all ingress. Port forwarding is not affected."""
    meta = metadata.meta(spec, name(spec), component=COMPONENT)
    return network.ingress_policy(meta, metadata.selector_of(name(spec)))


def _deployment(spec: Spec) -> Manifest:
    """Return the Deployment. The old pod stops first, so that no message is sent twice."""
    annotations = workload.scanner_annotations(_scanner_exceptions(spec))
    meta = metadata.meta(spec, name(spec), component=COMPONENT, annotations=annotations)
    return companions.one_pod(spec, meta, metadata.selector_of(name(spec)), _pod(spec))


def container(spec: Spec) -> Manifest:
    """Return the container, which uses the same credentials as the backup process."""
    target = archive.sentinels(spec) if metadata.is_replicated(spec) else archive.server(spec)
    # Allocate a terminal, because commands that modify jobs prompt for confirmation.
    kubectl_args = ("exec", "-it", f"deployment/{name(spec)}", "--", "sturdis")
    command = PLAIN.kubectl(*kubectl_args, namespace=spec.namespace)
    advice = {COMMAND: command, POD_NAMESPACE: spec.namespace}
    variables = [{"name": key, "value": value} for key, value in advice.items()]
    access = archive.environment(spec)
    urls = {"secretRef": {"name": spec.monitoring.watch.secret}}
    return {
        "name": COMPONENT,
        "image": spec.tools.image,
        # The dashboard needs no password on loopback, where only `kubectl port-forward` can reach
        # it.
        "args": [arg.replace("$", "$$") for arg in arguments(spec, target, "127.0.0.1")],
        "env": [*access.get("env", ()), *variables],
        "envFrom": [*access.get("envFrom", ()), urls],
        "resources": {
            "requests": {"cpu": CPU, "memory": MEMORY},
            "limits": {"cpu": archive.CPU_LIMIT, "memory": LIMIT},
        },
        "securityContext": workload.confined(),
        "volumeMounts": [{"name": "state", "mountPath": STATE}, *archive.secret_mounts(spec)],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _pod(spec: Spec) -> Manifest:
    account = spec.archive.service_account
    return {
        **({"serviceAccountName": account} if account else {}),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.run_as(archive.USER, owns_volume=True),
        "containers": [container(spec)],
        "volumes": [{"name": "state", "emptyDir": {}}, *archive.secret_volumes(spec)],
        **companions.placement(spec),
    }


def _scanner_exceptions(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the checkov rules that the watcher's pod breaks on purpose, with the reasons."""
    yield "CKV_K8S_8", "Its heartbeat shows from outside that it has stopped."
    yield "CKV_K8S_9", "No Service leads to it, so readiness means nothing."
    yield workload.PULLED_ONCE
    if "@" not in (spec.tools.image or ""):
        yield "CKV_K8S_43", "Its tag is one release; tools.image accepts a digest."
    yield "CKV_K8S_35", "It reads its URLs and passwords there."
