"""Master, topology and ownership change helpers for `apply`, `render` and topology.sh."""

from collections.abc import Iterable

from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, pod_scripts
from sturdis.model.render.redis_conf import DEFAULT_REPLICA_PRIORITY, STURDIS_USER
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec
from sturdis.text.units import capitalize

SUSPENDED_DOWN_AFTER_MS = 2_000_000_000
"""A down-after-milliseconds value that effectively disables failover (23 days, which fits in a C
int)."""

HANDOVER_MARKER_PATH = f"{metadata.DATA_FOLDER}/handed-over"
"""Marker file written to each volume once pod 0 is the master and ready to run standalone."""

MEMBER_VOLUME_MESSAGE = "that of one of several servers"
"""Substring of the error raised when a standalone server finds a Sentinel pod's volume that was not
prepared for scaling in."""


PREFERRED_REPLICA_PRIORITY = 1
"""The replica-priority value for the preferred failover target."""

CATCH_UP_MS = 5000
"""The maximum time that a master pauses writes while its successor catches up."""

LINGER_SECONDS = 6
"""How long a demoted master keeps running, so that the proxies learn of the new master from the
sentinels before they see this server disappear."""

PRE_STOP_SCRIPT_NAME = "stop.sh"
"""The name of the preStop script for server pods in a Sentinel deployment."""


def step_down_script() -> str:
    """Return shell commands that make a master switch roles with a replica.

    They run in the master's container, and need the shell variables `master_name` and `successors`.
    They exit with 1 if the server stays master.
    """
    return (
        f"server_port={REDIS_PORT} sentinel_port={SENTINEL_PORT}\n"
        f"preferred={PREFERRED_REPLICA_PRIORITY} promotable={DEFAULT_REPLICA_PRIORITY} "
        f"catch_up={CATCH_UP_MS}\n"
        f"{pod_scripts.load_script_part('step_down.sh')}"
    )


def stop_script(spec: Spec) -> str:
    """Return the preStop script that hands over the master role, preferably to the next pod.

    A rollout begins with the last pod, so the next one has been replaced already.
    """
    return f"""\
# Written by sturdis; edit the spec, not this file.
# Before its pod stops, a master hands over: docs/decisions/sentinel.md#hand-over
[ ! -e {HANDOVER_MARKER_PATH} ] || exit 0 # it is about to become the only server
master_name={metadata.master_name(spec)}
successors=$(echo "$ADDRESSES $ADDRESSES" | cut -d ' ' -f "$((${{POD##*-}} + 2))-")
{step_down_script()}sleep {LINGER_SECONDS}
"""


def _get_containers(stateful_set: Manifest) -> list[Manifest]:
    return list(stateful_set["spec"]["template"]["spec"]["containers"])


def has_sentinels(stateful_set: Manifest) -> bool:
    """Return whether the pods of a StatefulSet run sentinels."""
    return any(container["name"] == "sentinel" for container in _get_containers(stateful_set))


def has_pre_stop_hook(pod: Manifest) -> bool:
    """Return whether a pod has a preStop hook. Pods from earlier versions do not."""
    return any(
        "preStop" in container.get("lifecycle", ()) for container in pod["spec"]["containers"]
    )


def get_password_secret(stateful_set: Manifest) -> str | None:
    """Return the name of the Secret with a StatefulSet's replication password, if any."""
    for container in _get_containers(stateful_set):
        for variable in container.get("env") or ():
            if variable["name"] == STURDIS_USER.variable:
                source = variable.get("valueFrom") or {}
                reference: dict[str, str] = source.get("secretKeyRef") or {}
                return reference.get("name")
    return None


def takeover_steps(spec: Spec, commands: Commands, *, needs_label: bool = False) -> tuple[str, ...]:
    """Return the steps to follow after rendered manifests have replaced handwritten ones.

    `needs_label` means that the pod is known to lack the new labels.
    """
    orphan = commands.kubectl("delete", "statefulset", spec.name, "--cascade=orphan")
    prepare = commands.sturdis("apply", "--prepare")
    verify = commands.sturdis("verify")
    if not commands.context:  # it would check the local server
        verify += ' --context "$(kubectl config current-context)"'
    policy = spec.gitops.sync_policy
    automated = {} if policy is None else policy.get("automated")
    start = "start a sync, and " if automated is None or automated.get("enabled") is False else ""
    condition = "" if needs_label else "if the pod was not labeled, or has been replaced since, "
    return (
        (
            f"{start}wait until the sync fails on the StatefulSet, then delete the StatefulSet:\n"
            f"  {orphan}"
        ),
        f"{condition}label the pod, so that the new StatefulSet adopts it:\n  {prepare}",
        f"if Argo CD has stopped retrying, click Sync, or run:\n  argocd app sync {spec.name}",
        (
            "when the new pod is ready, check that the Services and Prometheus reach it:\n"
            f"  {verify}"
        ),
    )


def format_numbered_steps(steps: Iterable[str]) -> str:
    """Format advice steps as a numbered list."""
    return "\n".join(f"{number}. {capitalize(step)}" for number, step in enumerate(steps, 1))


def sentinel_clients_warning(spec: Spec) -> str:
    """Return the warning for scaling in from three servers to one."""
    return (
        f"port {SENTINEL_PORT} will be closed. Clients that use Sentinel must connect to "
        f"{spec.name}.{spec.namespace}.svc:{REDIS_PORT} instead"
    )


def plain_clients_warning(spec: Spec) -> str:
    """Return the warning for scaling out to three servers without a proxy."""
    return (
        f"{spec.name}.{spec.namespace}.svc:{REDIS_PORT} will be closed, because proxy.image is "
        f"null. Clients must use Sentinel on port {SENTINEL_PORT} instead"
    )
