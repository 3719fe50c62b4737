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
from sturdis.model.render.task_pod import BackupEndpoints
from sturdis.model.spec import Spec
from sturdis.model.spec.rules import get_enable_backup_advice

START_TIMEOUT_SECONDS = 300.0
"""Pod startup timeout, long enough to start a new node and pull both images."""

POLL_SECONDS = 0.2

LIST_TIMEOUT_SECONDS = 30.0

STARTUP_REASONS = ("ContainerCreating", "PodInitializing")
"""Kubernetes waiting reasons that are normal while a container starts."""


@dataclass(frozen=True)
class TaskPod:
    """A temporary pod that is ready to run a Sturdis command."""

    cluster: Cluster
    pod: Ref
    archived: BackupEndpoints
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

        See `exec_interactive` for the arguments.

        Raises:
            ClusterError: The user lacks exec permission, or the connection was lost.
        """
        return streams.exec_interactive(
            self.cluster,
            self.pod,
            task_pod.CONTAINER_NAME,
            task_pod.build_command(words),
            given=stdin,
            wrote=wrote,
            last=b"",
            terminal=terminal,
        )

    def save_new_ids(self, folder: Path, stdin: int) -> None:
        """Download the lists of reassigned job IDs before the pod is deleted.

        `stdin` is a pipe that is at EOF.

        Raises:
            ClusterError: A list cannot be read, or exec failed (see `run`).
            OSError: A list cannot be written.
        """
        list_command = ["sh", "-c", f"ls {task_pod.NEW_IDS_PATH_PREFIX}*"]
        result = streams.exec_in_pod(
            self.cluster,
            self.pod,
            task_pod.CONTAINER_NAME,
            list_command,
            seconds=LIST_TIMEOUT_SECONDS,
        )
        for path in result.out.decode().split():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._download_file(path, folder / PurePosixPath(path).name, stdin)

    def _download_file(self, path: str, destination: Path, stdin: int) -> None:
        with destination.open("xb") as file:

            def write(channel: int, data: bytes) -> None:
                if channel == streams.STDOUT:
                    file.write(data)

            status = streams.exec_interactive(
                self.cluster,
                self.pod,
                task_pod.CONTAINER_NAME,
                ["cat", path],
                given=stdin,
                wrote=write,
                last=b"",
                terminal=False,
            )
        if status:
            why = f"cannot read {path}"
            raise streams.exec_failed_error(
                self.cluster.commands, self.pod, task_pod.CONTAINER_NAME, why
            )


@contextmanager
def start_task_pod(
    cluster: Cluster,
    spec: Spec,
    build_environ: Callable[[BackupEndpoints], Mapping[str, str]],
    *,
    with_server: bool,
) -> Iterator[TaskPod]:
    """Start a temporary pod based on the backup deployment, and delete it on exit.

    Args:
        cluster: The Kubernetes cluster.
        spec: Identifies the deployment. All other settings are read from the cluster.
        build_environ: Returns the environment variables for the command.
        with_server: Whether to give the pod the server binary and enough memory for the data.

    Raises:
        ArchiveError: `archive.none` if the deployment has no backup process.
        ClusterError: The pod was rejected or failed to start.
    """
    name = pod_scripts.archive_name(spec)
    archiver = cluster.get(Ref(DEPLOYMENT, name, spec.namespace))
    if archiver is None:
        raise _no_backup_error(cluster, spec, f"deployment/{name} does not exist")
    stateful_set = (
        cluster.get(Ref(STATEFUL_SET, spec.name, spec.namespace)) if with_server else None
    )
    if with_server and stateful_set is None:
        raise _no_backup_error(cluster, spec, f"statefulset/{spec.name} does not exist")
    ref = Ref(POD, f"{name}-{secrets.token_hex(3)}", spec.namespace)
    endpoints = task_pod.extract_backup_endpoints(archiver)
    manifest = task_pod.build_pod(ref.name, archiver, stateful_set, build_environ(endpoints))
    try:
        cluster.apply(manifest)
        _await_running(cluster, ref)
        image = manifest["spec"]["containers"][0]["image"]
        yield TaskPod(cluster, ref, endpoints, image)
    finally:
        with (
            signals.suppress_signals(),
            suppress(ClusterError),
        ):  # if this fails, it exits in a few hours
            cluster.delete(ref)


def _await_running(cluster: Cluster, ref: Ref) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while (pod := cluster.get(ref)) is not None and _get_phase(pod) != "Running":
        if why := get_startup_failure(pod):
            raise _pod_start_error(cluster, ref, why)
        if time.monotonic() > deadline:
            conditions = (pod.get("status") or {}).get("conditions") or ()
            messages = (
                condition["message"] for condition in conditions if condition.get("message")
            )
            raise _pod_start_error(
                cluster, ref, next(messages, f"timed out after {START_TIMEOUT_SECONDS:.0f}s")
            )
        clock.sleep(POLL_SECONDS)
    if pod is None:
        raise _pod_start_error(cluster, ref, "the pod was deleted")


def get_startup_failure(pod: Manifest) -> str:
    """Return why a pod failed to start, or an empty string if it has not failed."""
    status = pod.get("status") or {}
    for container in (
        *status.get("initContainerStatuses", ()),
        *status.get("containerStatuses", ()),
    ):
        waiting, terminated = (
            container["state"].get(kind) or {} for kind in ("waiting", "terminated")
        )
        if waiting.get("reason", STARTUP_REASONS[0]) not in STARTUP_REASONS or terminated.get(
            "exitCode"
        ):
            state = waiting or terminated
            return f"{container['name']}: {state.get('reason')}: {state.get('message', '')}".strip(
                ": \n"
            )
    return (
        status.get("message", "it has ended") if _get_phase(pod) in ("Failed", "Succeeded") else ""
    )


def _get_phase(pod: Manifest) -> str:
    return str((pod.get("status") or {}).get("phase", ""))


def _pod_start_error(cluster: Cluster, ref: Ref, why: str) -> ClusterError:
    return ClusterError(
        "cluster.refused",
        f"pod/{ref.name}, which runs this command, did not start, so nothing was changed",
        why=why,
        do=f"check the cluster's events:\n  {cluster.commands.kubectl('get', 'events')}",
    )


def _no_backup_error(cluster: Cluster, spec: Spec, why: str) -> ArchiveError:
    return ArchiveError(
        "archive.none",
        f"there is no deployment with a backup in namespace {spec.namespace} of {cluster.name}",
        why=why,
        do="if it is in another namespace, pass -n NAMESPACE. To set up a backup, "
        f"{get_enable_backup_advice(spec)}, and then run:\n"
        f"  {cluster.commands.sturdis('apply')}",
    )
