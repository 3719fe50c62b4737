"""Reads the server pod's events, logs, passwords and system information."""

import base64
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import container_statuses
from sturdis.access.kubernetes.streams import ExecResult
from sturdis.errors import AccessError, ClusterError, suppress_codes
from sturdis.model.commands import Commands
from sturdis.model.facts import (
    HostFacts,
    NotVisible,
    PingFromPod,
    Unavailable,
    compute_commit_headroom,
    meminfo_sum,
)
from sturdis.model.manifests import EVENT, NAMESPACE, POD, SECRET, Manifest, Ref
from sturdis.model.render import metadata
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.render.redis_conf import SECRET_KEY_OWNERS, STURDIS_USER
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.text.units import parse_live_bytes

INSPECT_TIMEOUT_SECONDS = 30.0
"""Timeout for running `INSPECT_SCRIPT` in the pod."""

PING_TIMEOUT_SECONDS = 12
"""Timeout for the script's PING. Allows for dropped DNS packets, which cost 5s each."""

CONNECT_RETRY_SECONDS = 4
"""How long to retry refused connections, since Service routing lags behind pod readiness."""

BYTES_PER_KIB = 1024

UNLIMITED = 2**62
"""Threshold in bytes at which a cgroup v1 memory limit means unlimited."""

PING_SCRIPT = f"""\
cli=$(command -v redis-cli || command -v valkey-cli)
echo "resolved $(getent hosts "$1" 2>/dev/null | head -n 1 | cut -d ' ' -f 1)"
port=${{3:-{REDIS_PORT}}}
left={CONNECT_RETRY_SECONDS}
while
  reply=$(timeout {PING_TIMEOUT_SECONDS} "$cli" -h "$1" -p "$port" ping 2>&1 | head -n 1)
  [ "${{reply%Connection refused}}" != "$reply" ] && [ $((left -= 1)) -ge 0 ]
do sleep 1; done
echo "reply $reply"
"""
"""A script that sends PING to host $1 and port $3 (default 6379), and prints the reply.

redis-cli takes the password from REDISCLI_AUTH.
"""

INSPECT_SCRIPT = (
    """\
read_first() { for file; do if [ -r "$file" ]; then head -n 1 "$file"; return; fi; done; }
echo "limit $(read_first /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes)"
echo "overcommit $(read_first /proc/sys/vm/overcommit_memory)"
echo "huge_pages $(read_first /sys/kernel/mm/transparent_hugepage/enabled)"
echo "disk $(stat -f -c '%a %S' "$2" 2>&1)"
while read -r name number _unit; do echo "memory.${name%:} $number"; done < /proc/meminfo
"""
    + PING_SCRIPT
)
"""A script that prints memory and disk facts, then runs `PING_SCRIPT`. $2 is the data folder."""


@dataclass(frozen=True)
class PodView:
    """Facts gathered inside a pod: its memory and disk, and the result of a PING."""

    machine: HostFacts
    asked: PingFromPod


def inspect_from_pod(
    cluster: Cluster,
    pod: Manifest,
    ref: Ref,
    *,
    container: str,
    folder: str,
    host: str,
    port: int = REDIS_PORT,
) -> PodView | Unavailable:
    """Read memory and disk facts inside a container, and send PING to `host` from there.

    Args:
        cluster: The cluster.
        pod: The pod manifest, used to find the memory limit.
        ref: A reference to the pod.
        container: The container name.
        folder: The server's data directory.
        host: The host that clients connect to.
        port: The port that clients connect to.
    """
    command = ["sh", "-c", INSPECT_SCRIPT, "sh", host, folder, str(port)]
    try:
        result = streams.exec_in_pod(
            cluster, ref, container, command, seconds=INSPECT_TIMEOUT_SECONDS
        )
    except ClusterError as error:
        return errors.to_unavailable(error)
    return parse_inspect_output(result, pod, container)


def parse_inspect_output(ran: ExecResult, pod: Manifest, container: str) -> PodView | Unavailable:
    """Parse the output of `INSPECT_SCRIPT` in a container of `pod`."""
    output = dict(
        line.split(" ", 1) for line in ran.out.decode(errors="replace").splitlines() if " " in line
    )
    if "reply" not in output:
        return Unavailable(
            f"the shell in the container failed: {ran.err.decode(errors='replace').strip()}"
        )
    return PodView(_parse_machine(output, pod, container), parse_ping_output(output))


def parse_ping_output(output: Mapping[str, str]) -> PingFromPod:
    """Parse the output of `PING_SCRIPT`, keyed by the first word of each line."""
    reply = output.get("reply", "").strip() or f"no reply within {PING_TIMEOUT_SECONDS}s"
    return PingFromPod(reply, output.get("resolved", "").strip())


def _parse_machine(output: Mapping[str, str], pod: Manifest, container: str) -> HostFacts:
    memory = {
        name.removeprefix("memory."): int(number) * BYTES_PER_KIB
        for name, number in output.items()
        if name.startswith("memory.") and number.isdecimal()
    }
    limit, limited_by = _find_memory_limit(output, pod, container, memory)
    return HostFacts(
        memory_limit=limit,
        limited_by=limited_by,
        available=meminfo_sum(memory, "MemAvailable", "SwapFree"),
        commit_room=compute_commit_headroom(memory),
        overcommit=output.get("overcommit", "").strip()
        or Unavailable("cannot read vm.overcommit_memory"),
        huge_pages=_parse_huge_pages(output.get("huge_pages", "")),
        disk_free=_parse_disk_free(output.get("disk", "")),
        old_snapshot=NotVisible("the data directory in the pod was not checked"),
    )


def _find_memory_limit(
    output: Mapping[str, str], pod: Manifest, container: str, memory: Mapping[str, int]
) -> tuple[int | Unavailable, str]:
    """Return the lowest of the node, cgroup and container memory limits."""
    limits: list[tuple[int, str]] = []
    if "MemTotal" in memory:
        limits.append((memory["MemTotal"], "the node's total memory"))
    cgroup = output.get("limit", "").strip()
    if cgroup.isdecimal() and int(cgroup) < UNLIMITED:
        limits.append((int(cgroup), "its cgroup"))
    for candidate in pod["spec"]["containers"]:
        limit = candidate.get("resources", {}).get("limits", {}).get("memory")
        if candidate["name"] == container and limit:
            limits.append((parse_live_bytes(limit), "the container's limit"))
    return min(limits) if limits else (Unavailable("no MemTotal in /proc/meminfo"), "")


def _parse_huge_pages(content: str) -> str | Unavailable | NotVisible:
    if not content.strip():
        return NotVisible("/sys/kernel/mm is not visible in the container")
    return content.partition("[")[2].partition("]")[0] or Unavailable(
        f"unexpected content: {content}"
    )


def _parse_disk_free(output: str) -> int | Unavailable:
    match parse_integers(output):
        case blocks, size:
            return blocks * size
    return Unavailable(f"stat -f: {output.strip()}")


def parse_integers(shown: str) -> Sequence[int]:
    """Parse a line of integers. Return an empty list if it contains anything else."""
    words = shown.split()
    return [int(word) for word in words] if all(word.isdecimal() for word in words) else []


def find_pod(cluster: Cluster, deployment: ClusterDeployment) -> Manifest:
    """Return the deployment's pod.

    Raises:
        ClusterError: The pod is missing (`cluster.no_pod`) or access is denied.
    """
    pod = cluster.get(deployment.pod)
    if pod is not None:
        return pod
    why = f"namespace {deployment.pod.namespace} has no pod with that name"
    try:
        if cluster.get(Ref(NAMESPACE, deployment.pod.namespace)) is None:
            why = f"namespace {deployment.pod.namespace} does not exist"
    except ClusterError:  # the user lacks permission to read namespaces
        pass
    raise ClusterError(
        "cluster.no_pod",
        f"{deployment.pod} does not exist in context {cluster.name}",
        why=why,
        do="pass the deployment's namespace with -n NAMESPACE, or create the deployment:\n"
        f"  {cluster.commands.sturdis('apply')}",
    )


def read_password(cluster: Cluster, spec: Spec, password: str | None) -> str | ClusterError | None:
    """Return the `sturdis` ACL user's password, or None if the deployment has none.

    If the Secret cannot be read, the error is returned instead of raised.

    The password is read through the API server, and kept only in memory.

    Args:
        cluster: The cluster.
        spec: The deployment config, which specifies the Secret.
        password: A user-supplied password that overrides the Secret.
    """
    secret = spec.access.password_secret
    if secret is None or password is not None:
        return password
    try:
        return read_secret_password(cluster, secret, spec.namespace, metadata.STURDIS_KEY)
    except ClusterError as error:
        return error


def read_secret_password(cluster: Cluster, secret: str, namespace: str, key: str) -> str:
    """Read a password from a Secret. `key` is one of `SECRET_KEY_OWNERS`.

    Raises:
        ClusterError: Access is denied, or the Secret or key does not exist
            (`cluster.secret`).
    """
    ref = Ref(SECRET, secret, namespace)
    manifest = cluster.get(ref)
    data = (manifest or {}).get("data") or {}
    if encoded := data.get(key):
        return base64.b64decode(encoded).decode(errors="surrogateescape")
    raise ClusterError(
        "cluster.secret",
        f"{ref} has no password for the user {SECRET_KEY_OWNERS[key].name}",
        why=f"the key {key} is missing" if manifest else "the Secret does not exist",
        do=f"run this command to see how to create it:\n  {cluster.commands.sturdis('apply')}",
    )


def access_denied_error(
    deployment: ClusterDeployment,
    pod: Manifest,
    spec: Spec,
    why: str,
    commands: Commands,
    *,
    given: bool,
) -> AccessError:
    """Build the error for credentials that the pod's server rejected.

    Args:
        deployment: The deployment's object names.
        pod: The pod.
        spec: The deployment config, which specifies the Secret.
        why: The server's reply.
        commands: Builds suggested commands for the deployment.
        given: Whether the password came from the user rather than the Secret.
    """
    secret = spec.access.password_secret
    if given:
        what = (
            f"the server in {deployment.pod} rejected the password for the user {STURDIS_USER.name}"
        )
        advice = (
            f"use the password that the pod was started with, from the key {metadata.STURDIS_KEY} "
            "of its Secret"
        )
    elif secret is None:
        what = (
            f"the server in {deployment.pod} requires a password, but the config file does not "
            "specify a Secret"
        )
        advice = "set access.passwordSecret in sturdis.yaml, or pass --password-file FILE"
    elif not _has_password_env(pod, deployment.container):
        what = f"{deployment.pod} was started without the passwords in secret/{secret}"
        advice = f"restart it with those passwords:\n  {commands.sturdis('apply')}"
    else:
        what = (
            f"{deployment.pod} was started with a different password than the one now in "
            f"secret/{secret}"
        )
        why += f" (user {STURDIS_USER.name}, Secret key {metadata.STURDIS_KEY})"
        delete = commands.kubectl("delete", "pod", deployment.pod.name)
        advice = (
            "when a restart is acceptable, delete the pod so that it restarts with the Secret's "
            "password:\n"
            f"  {delete}"
        )
    return AccessError("access.denied", what, why=why, do=advice)


def _has_password_env(pod: Manifest, container: str) -> bool:
    return any(
        variable["name"] == STURDIS_USER.variable
        for candidate in pod["spec"]["containers"]
        for variable in candidate.get("env") or ()
        if candidate["name"] == container
    )


LOG_RETRY_DELAYS_SECONDS = (0.5, 1.0, 2.0)

LOG_LINES = 20
"""Number of log lines read to explain why a container exited."""

SERVER_LOG_LINES = 2000
"""Number of lines read from a running server's log (about 250 kB)."""


def list_events(cluster: Cluster, namespace: str) -> Sequence[Manifest]:
    """Return a namespace's events, or an empty tuple if access is denied.

    Raises:
        ClusterError: The API server does not respond.
    """
    with suppress_codes("cluster.forbidden"):
        return tuple(cluster.list(EVENT, namespace))
    return ()


def read_termination_logs(cluster: Cluster, pod: Manifest) -> Mapping[str, str]:
    """Return the last log lines of each container's latest terminated run, by container name.

    Raises:
        ClusterError: The API server does not respond.
    """
    return {
        status["name"]: read_termination_log(cluster, pod, status)
        for status in container_statuses(pod)
        if get_last_termination(status) is not None
    }


def get_last_termination(status: Manifest) -> Manifest | None:
    """Return the state of a container's latest terminated run, given the container's status."""
    states = (status.get("state") or {}, status.get("lastState") or {})
    return next((state["terminated"] for state in states if "terminated" in state), None)


def read_termination_log(cluster: Cluster, pod: Manifest, status: Manifest) -> str:
    """Return the last log lines of one container. See `read_termination_logs`."""
    ended_now = "terminated" in (status.get("state") or {})
    log = read_container_log(cluster, pod, status["name"], previous=not ended_now)
    if log or status.get("ready"):
        return log
    return _read_log_after_restart(cluster, pod, status["name"])


def _read_log_after_restart(cluster: Cluster, pod: Manifest, container: str) -> str:
    """Wait briefly for a log. During a restart, the old one is gone and the new one is empty."""
    ref = Ref(POD, pod["metadata"]["name"], pod["metadata"]["namespace"])
    with suppress_codes("cluster.forbidden"):
        for delay_seconds in LOG_RETRY_DELAYS_SECONDS:
            threading.Event().wait(delay_seconds)
            for previous in (False, True):
                if log := cluster.read_log(ref, container, lines=LOG_LINES, previous=previous):
                    return log
    return ""


def read_container_log(
    cluster: Cluster,
    pod: Manifest,
    container: str,
    *,
    previous: bool = False,
    lines: int = LOG_LINES,
) -> str:
    """Return the tail of a container's log, or an empty string if access is denied.

    Raises:
        ClusterError: The API server does not respond.
    """
    ref = Ref(POD, pod["metadata"]["name"], pod["metadata"]["namespace"])
    with suppress_codes("cluster.forbidden"):
        return cluster.read_log(ref, container, lines=lines, previous=previous)
    return ""


def get_server_nodes(cluster: Cluster, spec: Spec) -> dict[str, str]:
    """Map the name of each scheduled server pod to its node.

    Raises:
        ClusterError: Access to the pods is denied, or the API server does not respond.
    """
    nodes = {}
    for number in metadata.pod_numbers(spec):
        name = metadata.pod_name(spec, number)
        pod = cluster.get(Ref(POD, name, spec.namespace))
        if pod is not None and pod["spec"].get("nodeName"):
            nodes[name] = pod["spec"]["nodeName"]
    return nodes
