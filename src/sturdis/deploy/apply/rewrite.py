"""Rewrite an AOF that contains an unfinished transaction before its pod is replaced."""

from collections.abc import Iterator

from sturdis.access.kubernetes import open_transaction, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import Action, ApplyStep
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import POD, Manifest, Ref, get_ref
from sturdis.model.render import metadata, workload
from sturdis.model.spec import Spec

REWRITE_TIMEOUT_SECONDS = 600.0
"""Maximum time to wait for an AOF rewrite."""

REWRITE_SCRIPT = f"""{takeover.STDIN_LOGIN_SCRIPT}
"$cli" BGREWRITEAOF 2>&1
while "$cli" INFO persistence | grep -qE '^aof_rewrite_(in_progress|scheduled):1'; do sleep 1; done
"""


def find_open_transaction(cluster: Cluster, pod: Manifest | None) -> str | Unavailable:
    """Return the unfinished transaction in a pod's AOF.

    The result is empty if there is none, or if the pod checks its AOF at startup.
    """
    if pod is not None and workload.has_start_script(pod):
        return ""
    container = None if pod is None else takeover.find_server_container(pod["spec"])
    if pod is None or container is None or takeover.get_running_image(pod) is None:
        return Unavailable("no server is running")
    folder = takeover.get_data_mount_path(container, takeover.find_data_volume(pod["spec"]))
    return open_transaction.find(cluster, get_ref(pod), container["name"], folder)


def plan_steps(spec: Spec, facts: ApplyFacts) -> Iterator[ApplyStep]:
    """Yield a rewrite step if the AOF contains an unfinished transaction."""
    if isinstance(facts.open_transaction, str) and facts.open_transaction:
        note = (
            "the append-only file contains an unfinished transaction, which a restart would replay"
        )
        yield ApplyStep(
            Action.REWRITE, Ref(POD, metadata.pod_name(spec), spec.namespace), note=note
        )


def iter_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield a warning if an at-risk AOF could not be checked for unfinished transactions."""
    live = facts.stateful_set(spec)
    is_unsafe = live is not None and not workload.can_survive_torn_write(live)
    if is_unsafe and isinstance(facts.open_transaction, Unavailable):
        yield (
            "could not check the append-only file for an unfinished transaction: "
            f"{facts.open_transaction.reason} (see docs/failures.md#pod-restart)"
        )


def rewrite_aof(cluster: Cluster, ref: Ref, password: bytes = b"") -> None:
    """Run BGREWRITEAOF in a pod and wait for it to finish.

    `password` is used if the container's environment does not have the server's password.

    Raises:
        ClusterError: `cluster.refused` if the rewrite failed. The AOF may still contain
            the unfinished transaction.
    """
    pod = cluster.get(ref)
    reply = "the pod no longer exists"
    if pod is not None and (container := takeover.find_server_container(pod["spec"])):
        command = ("sh", "-c", REWRITE_SCRIPT)
        result = streams.exec_in_pod(
            cluster, ref, container["name"], command, seconds=REWRITE_TIMEOUT_SECONDS, line=password
        )
        reply = result.out.decode(errors="replace").strip()
    if find_open_transaction(cluster, pod) != "":
        raise ClusterError(
            "cluster.refused",
            f"{ref} did not rewrite its append-only file, so nothing was changed",
            why=f"a restart could run finished jobs again. The reply to BGREWRITEAOF was: {reply}",
            do="keep the pod running, and check its log for the cause, such as a full volume:\n"
            f"  {cluster.commands.kubectl('logs', ref.name)}\n"
            "Fix the cause, then run this command again",
        )
