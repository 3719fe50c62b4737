"""The cluster that the tests of this folder run on, and what they do to it and take away again."""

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
from lightkube.resources.core_v1 import Namespace, PersistentVolume

from sturdis.access.kubernetes.kubeconfig import choose
from tests.cluster.machine import places

ASKED_FOR = "STURDIS_TEST_CLUSTER"
"""Set to 1 by `make test-cluster`: without it no cluster of the user's own is touched."""
OWN_LABEL = "sturdis-test"
"""On every namespace that a test made: one without it is never deleted on a user's cluster."""
NODE_SELECTOR = "scheduler.alpha.kubernetes.io/node-selector"
WAIT = "90s"
TURN, GATE = (Path(tempfile.gettempdir(), f"sturdis-cluster.{name}") for name in ("turn", "gate"))


@dataclass(frozen=True)
class Cluster:
    """A cluster that answers, as kubectl reaches it."""

    kubeconfig: Path
    context: str
    program: str
    node_faults: bool
    """Whether its nodes are ours to crash: the one that `make cluster` runs."""
    pool: str = ""
    """Nodes that namespaces of tests keep their pods on; empty: those that no test crashes."""

    def try_kubectl(
        self, *words: str, given: str | None = None, context: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run kubectl and give how it ended."""
        command = (self.program, f"--context={context or self.context}", *words)
        # The option takes one file, the variable a list of them.
        env = os.environ | {"KUBECONFIG": str(self.kubeconfig)}
        # Each test has a new home, where kubectl would ask for all kinds and their schemas again.
        env["KUBECACHEDIR"] = str(places.CACHE / "kubectl")
        return subprocess.run(
            command, input=given, capture_output=True, text=True, check=False, env=env
        )

    def kubectl(self, *words: str, given: str | None = None) -> str:
        """Run kubectl and give what it printed.

        Raises:
            AssertionError: It failed; its words are told.
        """
        done = self.try_kubectl(*words, given=given)
        assert done.returncode == 0, f"kubectl {' '.join(words)}: {done.stderr.strip()}"
        return done.stdout

    def get(self, *words: str) -> Any:
        """Give an object, or a list of them, as it is on the API server."""
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def apply(self, *objects: dict[str, Any], namespace: str = "default") -> None:
        """Create or change objects."""
        listed = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        self.kubectl("apply", "-n", namespace, "-f", "-", given=json.dumps(listed))

    def wait_ready(self, namespace: str, *pods: str, timeout: str = WAIT) -> None:
        """Return when the pods are there and ready."""
        names = [f"pod/{pod}" for pod in pods]
        self.kubectl("wait", "-n", namespace, *names, "--for=create", f"--timeout={timeout}")
        ready = "--for=condition=Ready"
        self.kubectl("wait", "-n", namespace, *names, ready, f"--timeout={timeout}")

    def wait_routed(self, namespace: str, pod: str, host: str) -> None:
        """Return when the Service `host` leads to a server, a moment after that is ready."""
        asked = f"until redis-cli -h {host} ping; do sleep 0.1; done"
        self.kubectl("exec", "-n", namespace, pod, "--", "timeout", "60", "sh", "-c", asked)

    @contextlib.contextmanager
    def namespace(self, name: str, *, create: bool = True) -> Iterator[str]:
        """Have a namespace for one test: not there before, and taken away behind it.

        Raises:
            AssertionError: On a user's cluster there is one of this name that no test made.
        """
        self._wait_until_free(name)
        if create:
            pool = {NODE_SELECTOR: f"{places.POOL}={self.pool}"} if self.pool else None
            meta = ObjectMeta(name=name, labels={OWN_LABEL: "1"}, annotations=pool)
            with self.api() as api:
                api.create(Namespace(metadata=meta))
        try:
            yield name
        finally:
            self._remove(name)

    def api(self) -> Client:
        """Give a client in this process, for what is asked often: kubectl takes 70 ms to start."""
        return Client(choose(self.context))

    def _wait_until_free(self, name: str) -> None:
        with self.api() as api:
            found = [*api.list(Namespace, fields={"metadata.name": name})]
        if not found:
            return
        meta = found[0].to_dict()["metadata"]
        is_ours = self.node_faults or OWN_LABEL in meta.get("labels", {})
        is_ours = is_ours or "deletionTimestamp" in meta
        assert is_ours, f"the namespace {name} is there already, and no test made it"
        self._remove(name)
        self.kubectl("wait", f"namespace/{name}", "--for=delete", "--timeout=120s")

    def _remove(self, name: str) -> None:
        """Delete a namespace and its volumes; that it is gone is awaited by who needs its name."""
        policy = {"spec": {"persistentVolumeReclaimPolicy": "Delete"}}
        with self.api() as api:
            for volume in (one.to_dict() for one in api.list(PersistentVolume)):
                if volume["spec"].get("claimRef", {}).get("namespace") == name:
                    with _unless_gone():
                        api.patch(PersistentVolume, volume["metadata"]["name"], policy)
            # Or its controller would try again and again to replace the pods that go.
            api.deletecollection(StatefulSet, namespace=name)
            with _unless_gone():
                api.delete(Namespace, name)


@contextlib.contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if error.status.code != HTTPStatus.NOT_FOUND:
            raise


@contextlib.contextmanager
def turn(*, alone: bool) -> Iterator[None]:
    """Wait for a test's turn: beside others, or alone if it changes what the whole cluster has."""
    with TURN.open("w") as held, GATE.open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)  # others wait behind the one that waits to be alone
        fcntl.flock(held, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)
        fcntl.flock(gate, fcntl.LOCK_UN)
        yield


@functools.cache
def find() -> Cluster | str:
    """Give the cluster that the tests run on, or say why there is none."""
    named = os.environ.get("KUBECONFIG", "")
    if named and Path(named) != places.KUBECONFIG:
        return _of_the_user(Path(named))
    return _own()


def _own() -> Cluster | str:
    if not places.UP.exists():
        return "no cluster runs here (make cluster)"
    if not os.access(places.KUBECONFIG, os.R_OK):
        return f"{places.KUBECONFIG} is for its owner alone (run as root)"
    kubectl = str(places.COMMANDS / "kubectl")
    return _answering(Cluster(places.KUBECONFIG, places.CONTEXT, kubectl, node_faults=True))


def _of_the_user(kubeconfig: Path) -> Cluster | str:
    if os.environ.get(ASKED_FOR) != "1":
        return "KUBECONFIG names a cluster of yours (make test-cluster runs on it)"
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        return "KUBECONFIG is set and no kubectl is on PATH"
    asked = [kubectl, "config", "current-context"]
    told = subprocess.run(asked, capture_output=True, text=True, check=False)
    if told.returncode:
        return f"{kubeconfig} names no current context"
    return _answering(Cluster(kubeconfig, told.stdout.strip(), kubectl, node_faults=False))


def _answering(cluster: Cluster) -> Cluster | str:
    asked = cluster.try_kubectl("get", "--raw", "/readyz", "--request-timeout=5s")
    if asked.returncode:
        return f"the context {cluster.context} does not answer: {asked.stderr.strip()[-200:]}"
    return cluster


def missing() -> str:
    """Say why there is no cluster; empty: there is one."""
    found = find()
    return found if isinstance(found, str) else ""


class Shell:
    """Runs a command as a person does, with kubectl on PATH and the cluster at hand."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        folder = os.path.dirname(cluster.program)  # noqa: PTH120  joined to PATH
        path = f"{folder}:{os.environ['PATH']}"
        self._environ = {**os.environ, "PATH": path, "KUBECONFIG": str(cluster.kubeconfig)}

    def __call__(self, command: str) -> str:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command], env=self._environ, text=True, timeout=90,
            capture_output=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
