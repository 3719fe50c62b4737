"""Find the test cluster, run kubectl on it, and manage temporary namespaces."""

import contextlib
import fcntl
import functools
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any

from lightkube import ApiError, Client
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.apps_v1 import StatefulSet
from lightkube.resources.core_v1 import Namespace, PersistentVolume, Pod

from tests.cluster.lightkube_config import load_lightkube_config
from tests.cluster.machine import places
from tests.support.servers import wait_until

OPT_IN_ENV_VAR = "STURDIS_TEST_CLUSTER"
"""Set to 1 by `make test-cluster` to allow tests to use the user's cluster."""
TEST_NAMESPACE_LABEL = "sturdis-test"
"""Marks test namespaces. Unlabeled namespaces are never deleted from a user's cluster."""
NODE_SELECTOR = "scheduler.alpha.kubernetes.io/node-selector"
WAIT_TIMEOUT = "90s"
CLUSTER_LOCK_FILE, GATE_LOCK_FILE = (
    Path(tempfile.gettempdir(), f"sturdis-cluster.{name}") for name in ("turn", "gate")
)


@dataclass(frozen=True)
class Cluster:
    """A running cluster, accessed through kubectl."""

    kubeconfig: Path
    context: str
    program: str
    node_faults: bool
    """Whether tests may crash nodes, which is only true for `make cluster`."""
    pool: str = ""
    """The node pool for test pods. Defaults to the nodes that are never crashed."""

    def try_kubectl(
        self, *args: str, given: str | None = None, context: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run kubectl and return the completed process."""
        command = (self.program, f"--context={context or self.context}", *args)
        # The option takes one file, the variable a list of them.
        env = os.environ | {"KUBECONFIG": str(self.kubeconfig)}
        # Each test has a new home, where kubectl would ask for all kinds and their schemas again.
        env["KUBECACHEDIR"] = str(places.CACHE / "kubectl")
        return subprocess.run(
            command, input=given, capture_output=True, text=True, check=False, env=env
        )

    def kubectl(self, *args: str, given: str | None = None) -> str:
        """Run kubectl and return its output.

        Raises:
            AssertionError: It failed; the message has its output.
        """
        result = self.try_kubectl(*args, given=given)
        assert result.returncode == 0, f"kubectl {' '.join(args)}: {result.stderr.strip()}"
        return result.stdout

    def get(self, *args: str) -> Any:
        """Return an object, or a list of them, as it is on the API server."""
        return json.loads(self.kubectl("get", *args, "--output=json"))

    def apply(self, *objects: dict[str, Any], namespace: str = "default") -> None:
        """Create or change objects."""
        listed = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        # After a new CRD, a busy API server needs longer than kubectl's 32s to build its schema.
        patience = "--request-timeout=100s"
        self.kubectl("apply", patience, "-n", namespace, "-f", "-", given=json.dumps(listed))

    def delete_pods(self, namespace: str, *args: str) -> None:
        """Run `kubectl delete pod`, and wait until each named pod is gone or has been replaced.

        kubectl's own wait can hang on a pod that a StatefulSet has recreated under the same name.
        See https://github.com/kubernetes/kubernetes/issues/135562.
        """
        with self.api() as api:

            def list_uids() -> set[str]:
                listed = (pod.metadata for pod in api.list(Pod, namespace=namespace))
                return {meta.uid for meta in listed if meta.name in args}

            deleted = list_uids()
            self.kubectl("delete", "pod", "-n", namespace, *args, "--wait=false")
            wait_until(
                lambda: deleted.isdisjoint(list_uids()), "the pods are gone", seconds=300, every=0.2
            )

    def wait_ready(self, namespace: str, *pods: str, timeout: str = WAIT_TIMEOUT) -> None:
        """Wait until the pods exist and are ready."""
        names = [f"pod/{pod}" for pod in pods]
        self.kubectl("wait", "-n", namespace, *names, "--for=create", f"--timeout={timeout}")
        ready = "--for=condition=Ready"
        self.kubectl("wait", "-n", namespace, *names, ready, f"--timeout={timeout}")

    def wait_routed(self, namespace: str, pod: str, host: str) -> None:
        """Wait until the Service `host` routes traffic to a server."""
        command = f"until redis-cli -h {host} ping; do sleep 0.1; done"
        self.kubectl("exec", "-n", namespace, pod, "--", "timeout", "60", "sh", "-c", command)

    @contextlib.contextmanager
    def namespace(self, name: str, *, create: bool = True) -> Iterator[str]:
        """Provide a fresh namespace and delete it on exit.

        Raises:
            AssertionError: On a user's cluster there is one of this name that no test made.
        """
        self._wait_until_free(name)
        if create:
            pool = {NODE_SELECTOR: f"{places.POOL_LABEL}={self.pool}"} if self.pool else None
            meta = ObjectMeta(name=name, labels={TEST_NAMESPACE_LABEL: "1"}, annotations=pool)
            with self.api() as api:
                api.create(Namespace(metadata=meta))
        try:
            yield name
        finally:
            self._remove(name)

    def api(self) -> Client:
        """Return an API client, which avoids kubectl's 70 ms startup time."""
        return Client(load_lightkube_config(self.context))

    def _wait_until_free(self, name: str) -> None:
        with self.api() as api:
            namespaces = [*api.list(Namespace, fields={"metadata.name": name})]
        if not namespaces:
            return
        meta = namespaces[0].to_dict()["metadata"]
        is_ours = self.node_faults or TEST_NAMESPACE_LABEL in meta.get("labels", {})
        is_ours = is_ours or "deletionTimestamp" in meta
        assert is_ours, f"the namespace {name} is there already, and no test made it"
        self._remove(name)
        self.kubectl("wait", f"namespace/{name}", "--for=delete", "--timeout=120s")

    def _remove(self, name: str) -> None:
        """Delete a namespace and its volumes without waiting for completion."""
        policy = {"spec": {"persistentVolumeReclaimPolicy": "Delete"}}
        with self.api() as api:
            for volume in (resource.to_dict() for resource in api.list(PersistentVolume)):
                if volume["spec"].get("claimRef", {}).get("namespace") == name:
                    with _ignore_not_found():
                        api.patch(PersistentVolume, volume["metadata"]["name"], policy)
            # Otherwise the controller keeps trying to recreate the deleted pods.
            api.deletecollection(StatefulSet, namespace=name)
            with _ignore_not_found():
                api.delete(Namespace, name)


@contextlib.contextmanager
def _ignore_not_found() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if error.status.code != HTTPStatus.NOT_FOUND:
            raise


@contextlib.contextmanager
def acquire_cluster_lock(*, alone: bool) -> Iterator[None]:
    """Hold a shared lock, or an exclusive lock for tests that change the whole cluster."""
    with CLUSTER_LOCK_FILE.open("w") as held, GATE_LOCK_FILE.open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)  # keeps shared locks from starving an exclusive one
        fcntl.flock(held, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)
        fcntl.flock(gate, fcntl.LOCK_UN)
        yield


@functools.cache
def find() -> Cluster | str:
    """Return the test cluster, or the reason why it is unavailable."""
    named = os.environ.get("KUBECONFIG", "")
    if named and Path(named) != places.KUBECONFIG:
        return _find_user_cluster(Path(named))
    return _find_local_cluster()


def _find_local_cluster() -> Cluster | str:
    if not places.READY_MARKER.exists():
        return "no cluster runs here (make cluster)"
    if not os.access(places.KUBECONFIG, os.R_OK):
        return f"{places.KUBECONFIG} is for its owner alone (run as root)"
    kubectl = str(places.COMMANDS / "kubectl")
    return _check_reachable(Cluster(places.KUBECONFIG, places.CONTEXT, kubectl, node_faults=True))


def _find_user_cluster(kubeconfig: Path) -> Cluster | str:
    if os.environ.get(OPT_IN_ENV_VAR) != "1":
        return "KUBECONFIG names a cluster of yours (make test-cluster runs on it)"
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        return "KUBECONFIG is set and no kubectl is on PATH"
    command = [kubectl, "config", "current-context"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        return f"{kubeconfig} names no current context"
    return _check_reachable(Cluster(kubeconfig, result.stdout.strip(), kubectl, node_faults=False))


def _check_reachable(cluster: Cluster) -> Cluster | str:
    result = cluster.try_kubectl("get", "--raw", "/readyz", "--request-timeout=5s")
    if result.returncode:
        return f"the context {cluster.context} does not answer: {result.stderr.strip()[-200:]}"
    return cluster


def get_skip_reason() -> str:
    """Return why no cluster is available, or an empty string if there is one."""
    cluster = find()
    return cluster if isinstance(cluster, str) else ""


class Shell:
    """Runs shell commands with kubectl configured for the test cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        folder = os.path.dirname(cluster.program)  # noqa: PTH120  joined to PATH
        path = f"{folder}:{os.environ['PATH']}"
        self._environ = {**os.environ, "PATH": path, "KUBECONFIG": str(cluster.kubeconfig)}

    def __call__(self, command: str) -> str:
        result = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            env=self._environ,
            text=True,
            timeout=90,
            capture_output=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout
