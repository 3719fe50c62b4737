"""The Kubernetes deployment under test, and the label that opts it in to drills."""

import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import container_statuses
from sturdis.access.redis.client import RedisConnection
from sturdis.drill.cluster import hooks as cluster_hooks
from sturdis.drill.cluster.hooks import Command, HookContext
from sturdis.drill.cluster.load_pods import LoadPods
from sturdis.drill.journal import (
    Journal,
    describe_command_error,
    run_command,
)
from sturdis.drill.undo import RunHookCommand
from sturdis.errors import ClusterError, DrillError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Manifest, Ref, is_ready
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.replies import Reply, as_text
from sturdis.model.spec import Spec


@dataclass(frozen=True)
class DeploymentUnderTest:
    """The deployment under test, with the connections and tools that cluster faults use."""

    cluster: Cluster
    spec: Spec
    deployment: ClusterDeployment
    address: Address
    """The server's port-forwarded address, with credentials for the `sturdis` ACL user."""
    hooks: cluster_hooks.Hooks
    journal: Journal
    now: Callable[[], int]
    """Returns the current time for the event log, in Unix milliseconds."""
    pods: LoadPods
    """The pods that run the drill's BullMQ producers and workers."""
    prefix: str
    """The BullMQ key prefix of the drill's queues."""
    declare_off: Callable[[str], None]
    """Runs the `doctor` dead node recovery, and blocks until the pod is ready on another node."""

    def get_pod(self) -> Manifest:
        """Return the current manifest of the server's pod.

        Raises:
            ClusterError: `cluster.no_pod`, or the user lacks permission to read the pod.
        """
        return kubernetes_pod.find_pod(self.cluster, self.deployment)

    def get_container_status(self, pod: Manifest) -> Manifest:
        """Return the server container's status, or an empty dict if it is not available yet."""
        statuses = container_statuses(pod)
        return next(
            (status for status in statuses if status["name"] == self.deployment.container), {}
        )

    def server(self, pod: Manifest) -> HookContext:
        """Return the node, pod and container IDs used in hook placeholders."""
        meta = pod["metadata"]
        container = self.get_container_status(pod).get("containerID", "")
        return HookContext(
            node=pod["spec"].get("nodeName", ""),
            namespace=meta["namespace"],
            pod=meta["name"],
            pod_uid=meta["uid"],
            container_id=container.rpartition("/")[2],
        )

    def call(self, *words: str | bytes | int) -> Reply:
        """Send one command to the server and return its reply.

        Raises:
            TargetError: The server is not responding.
            AccessError: Authentication failed.
        """
        with RedisConnection(self.address) as conn:
            return conn.call(*words)

    def info(self) -> dict[str, str]:
        """Return the server's parsed INFO output.

        Raises:
            TargetError: The server is not responding.
            AccessError: Authentication failed.
        """
        return replies.parse(as_text(self.call("INFO")))

    def run(self, command: Command, server: HookContext) -> None:
        """Run a hook.

        Raises:
            DrillError: `drill.hook_failed`.
        """
        argv = cluster_hooks.expand_placeholders(command, server)
        try:
            result = run_command(argv)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise _hook_error(argv, describe_command_error(error)) from error
        if result.returncode:
            why = result.stderr.strip() or f"it exited with code {result.returncode}"
            raise _hook_error(argv, why)

    def run_undoable(
        self,
        command: Command,
        counterpart: Command,
        server: HookContext,
        on_step: Callable[[int], None] = lambda _step: None,
    ) -> int:
        """Record an undo hook in the journal, run `command`, and return the step number.

        `on_step` gets the number first, since a command that fails may still have had an effect.

        Raises:
            DrillError: `drill.hook_failed`, or `drill.log_lost` if the journal write
                failed and the command was not run.
        """
        step = self.journal.note(
            RunHookCommand(cluster_hooks.expand_placeholders(counterpart, server))
        )
        on_step(step)
        self.run(command, server)
        return step

    def wait_until_ready(self, is_another: Callable[[Manifest], bool], seconds: float) -> Manifest:
        """Wait until the pod is ready and satisfies `is_another`, and return it.

        Raises:
            DrillError: `drill.not_served` on timeout.
            ClusterError: The user lacks permission to watch the pod.
        """
        ref = self.deployment.pod
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            for pod in self.cluster.watch(POD, ref.namespace, name=ref.name, seconds=remaining):
                terminating = "deletionTimestamp" in pod["metadata"]
                if is_ready(pod) and not terminating and is_another(pod):
                    return pod
        describe = self.cluster.commands.kubectl("describe", "pod", ref.name)
        raise DrillError(
            "drill.not_served",
            f"{ref} was not ready within {seconds:.0f}s",
            why="the replacement pod or restarted server must become ready after the fault",
            do=f"find out what the pod is waiting for:\n  {describe}",
        )


def _hook_error(argv: Command, why: str) -> DrillError:
    return DrillError(
        "drill.hook_failed",
        f"the hook {argv[0]} failed",
        why=why,
        do="to debug it, run its command from the --hooks file manually",
    )


DRILLS_LABEL = "sturdis/drills"
ALLOWED_LABEL_VALUE = "allowed"


def require_drill_label(cluster: Cluster, ref: Ref) -> None:
    """Check that a namespace or node is labeled to allow drills.

    Raises:
        DrillError: `drill.not_marked` if the label is missing or access is denied.
        ClusterError: The API server is unreachable.
    """
    try:
        manifest = cluster.get(ref)
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        raise _missing_label_error(cluster, ref, f"cannot read its labels: {error.what}") from error
    labels = ((manifest or {}).get("metadata") or {}).get("labels") or {}
    if labels.get(DRILLS_LABEL) != ALLOWED_LABEL_VALUE:
        label = (
            f"{DRILLS_LABEL}={labels[DRILLS_LABEL]}"
            if DRILLS_LABEL in labels
            else f"no {DRILLS_LABEL} label"
        )
        raise _missing_label_error(
            cluster, ref, f"it has {label}, and a drill can destroy its data"
        )


def _missing_label_error(cluster: Cluster, ref: Ref, why: str) -> DrillError:
    kind = ref.kind.kind.lower()
    label = cluster.commands.kubectl(
        "label", kind, ref.name, f"{DRILLS_LABEL}={ALLOWED_LABEL_VALUE}"
    )
    return DrillError(
        "drill.not_marked",
        f"{kind} {ref.name} of {cluster.name} is not marked for drills",
        why=why,
        do=f"if you can afford to lose its jobs, mark it for drills:\n  {label}",
    )
