"""Runs a `restore` or `archive` command in a temporary pod beside a deployment."""

import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.local import clock, signals
from sturdis.errors import ArchiveError, ClusterError
from sturdis.model.manifests import DEPLOYMENT, POD, STATEFUL_SET, Manifest, Ref
from sturdis.model.render import pod_scripts, task_pod
from sturdis.model.render.task_pod import Archived
from sturdis.model.spec import Spec
from sturdis.model.spec.rules import archive_advice

START_SECONDS = 300.0
"""Pod startup timeout, long enough to start a new node and pull both images."""

POLL_SECONDS = 0.2

LIST_SECONDS = 30.0

STARTING = ("ContainerCreating", "PodInitializing")
"""Kubernetes waiting reasons that are normal while a container starts."""


@dataclass(frozen=True)
class Task:
    """A temporary pod that is ready to run a Sturdis command."""

    cluster: Cluster
    pod: Ref
    archived: Archived
    image: str
    """The Sturdis image that the pod runs."""

    def run(
        self,
        words: Sequence[str],
        stdin: int,
        wrote: Callable[[int, bytes], None],
        *,
        terminal: bool,
    ) -> int:
        """Run `sturdis` in the pod and return its exit code.

        See `attach_program` for the arguments.

        Raises:
            ClusterError: The user may not do that, or the connection broke.
        """
        return streams.attach_program(
            self.cluster, self.pod, task_pod.CONTAINER, task_pod.command(words),
            given=stdin, wrote=wrote, last=b"", terminal=terminal,
        )  # fmt: skip

    def save_new_ids(self, folder: Path, stdin: int) -> None:
        """Download the lists of job ids that a restore reassigned, before the pod is deleted.

        `stdin` is a pipe that is at EOF.

        Raises:
            ClusterError: As for `run`, or a list cannot be read.
            OSError: A list cannot be written.
        """
        list_command = ["sh", "-c", f"ls {task_pod.NEW_IDS}*"]
        result = streams.run_program(
            self.cluster, self.pod, task_pod.CONTAINER, list_command, seconds=LIST_SECONDS
        )
        for path in result.out.decode().split():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._download_file(path, folder / PurePosixPath(path).name, stdin)

    def _download_file(self, path: str, destination: Path, stdin: int) -> None:
        with destination.open("xb") as file:

            def write(channel: int, data: bytes) -> None:
                if channel == streams.STDOUT:
                    file.write(data)

            status = streams.attach_program(
                self.cluster, self.pod, task_pod.CONTAINER, ["cat", path],
                given=stdin, wrote=write, last=b"", terminal=False,
            )  # fmt: skip
        if status:
            why = f"cannot read {path}"
            raise streams.exec_failed(self.cluster.commands, self.pod, task_pod.CONTAINER, why)


@contextmanager
def task(
    cluster: Cluster, spec: Spec, environ: Mapping[str, str], *, with_server: bool
) -> Iterator[Task]:
    """Start a temporary pod based on the backup deployment, and delete it on exit.

    Args:
        cluster: The Kubernetes cluster.
        spec: Identifies the deployment. All other settings are read from the cluster.
        environ: Environment variables for the command.
        with_server: Whether to give the pod the server binary and enough memory for the data.

    Raises:
        ArchiveError: `archive.none`: the deployment has no archiver.
        ClusterError: The pod is refused, or does not start.
    """
    name = pod_scripts.archive_name(spec)
    archiver = cluster.get(Ref(DEPLOYMENT, name, spec.namespace))
    if archiver is None:
        raise _not_archived(cluster, spec, f"deployment/{name} does not exist")
    stateful_set = (
        cluster.get(Ref(STATEFUL_SET, spec.name, spec.namespace)) if with_server else None
    )
    if with_server and stateful_set is None:
        raise _not_archived(cluster, spec, f"statefulset/{spec.name} does not exist")
    ref = Ref(POD, f"{name}-{secrets.token_hex(3)}", spec.namespace)
    manifest = task_pod.pod(ref.name, archiver, stateful_set, environ)
    try:
        cluster.apply(manifest)
        _await_running(cluster, ref)
        image = manifest["spec"]["containers"][0]["image"]
        yield Task(cluster, ref, task_pod.archived_by(archiver), image)
    finally:
        with signals.ignored(), suppress(ClusterError):  # if this fails, it exits in a few hours
            cluster.delete(ref)


def _await_running(cluster: Cluster, ref: Ref) -> None:
    deadline = time.monotonic() + START_SECONDS
    while (pod := cluster.get(ref)) is not None and _phase(pod) != "Running":
        if why := failure(pod):
            raise _not_started(cluster, ref, why)
        if time.monotonic() > deadline:
            conditions = (pod.get("status") or {}).get("conditions") or ()
            messages = (
                condition["message"] for condition in conditions if condition.get("message")
            )
            raise _not_started(
                cluster, ref, next(messages, f"timed out after {START_SECONDS:.0f}s")
            )
        clock.sleep(POLL_SECONDS)
    if pod is None:
        raise _not_started(cluster, ref, "the pod was deleted")


def failure(pod: Manifest) -> str:
    """Return why a pod failed to start, or an empty string if it has not failed."""
    status = pod.get("status") or {}
    for container in (
        *status.get("initContainerStatuses", ()),
        *status.get("containerStatuses", ()),
    ):
        waiting, terminated = (
            container["state"].get(kind) or {} for kind in ("waiting", "terminated")
        )
        if waiting.get("reason", STARTING[0]) not in STARTING or terminated.get("exitCode"):
            state = waiting or terminated
            return f"{container['name']}: {state.get('reason')}: {state.get('message', '')}".strip(
                ": \n"
            )
    return status.get("message", "it has ended") if _phase(pod) in ("Failed", "Succeeded") else ""


def _phase(pod: Manifest) -> str:
    return str((pod.get("status") or {}).get("phase", ""))


def _not_started(cluster: Cluster, ref: Ref, why: str) -> ClusterError:
    return ClusterError(
        "cluster.refused",
        f"pod/{ref.name}, which runs this command, did not start, so nothing was changed",
        why=why,
        do=f"check the cluster's events:\n  {cluster.commands.kubectl('get', 'events')}",
    )


def _not_archived(cluster: Cluster, spec: Spec, why: str) -> ArchiveError:
    return ArchiveError(
        "archive.none",
        f"there is no deployment with a backup in namespace {spec.namespace} of {cluster.name}",
        why=why,
        do="if it is in another namespace, pass -n NAMESPACE. To set up a backup, "
        f"{archive_advice(spec)}, and then run:\n"
        f"  {cluster.commands.sturdis('apply')}",
    )
