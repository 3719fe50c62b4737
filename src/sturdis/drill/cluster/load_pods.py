"""Pods that run BullMQ producers and workers in the cluster to generate load."""

import io
import socket
import threading
import time
import zipfile
from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from typing import Self

import msgspec

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.streams import STDOUT
from sturdis.drill.cluster import pod_load
from sturdis.drill.journal import Journal
from sturdis.drill.load.log import EVENT_LOG_SUFFIX
from sturdis.drill.load.plan import LoadPlan
from sturdis.drill.load.process import LoadProcess
from sturdis.drill.local.server import CLOCK
from sturdis.drill.undo import DeleteObject
from sturdis.errors import ClusterError, DrillError
from sturdis.health.verify import cluster_target
from sturdis.model.manifests import CONFIG_MAP, POD, Manifest, Ref, get_ref, is_ready
from sturdis.model.render import metadata
from sturdis.model.spec import Spec

PACKAGE_DIR = Path(__file__).parent.parent.parent
"""The root directory of the `sturdis` package."""

PROGRAMS_MOUNT_PATH = "/programs"
"""Mount path of the ConfigMap with the load programs."""

LIBRARY_ZIP_NAME = "library.zip"
"""ConfigMap key of the zip file with the Python load generator's modules."""

NODE_SCRIPT_NAME = "load.mjs"
"""ConfigMap key and file name of the Node.js load generator."""

LIBRARY_FILES = (
    "__init__.py",
    "access/__init__.py",
    "access/local/__init__.py",
    "access/local/files.py",
    "access/redis/__init__.py",
    "access/redis/redis_py.py",
    "access/system.py",
    "drill/__init__.py",
    "drill/events.py",
    "drill/load/__init__.py",
    "drill/load/log.py",
    "drill/load/plan.py",
    "drill/load/python_bullmq.py",
    "errors.py",
    "model/__init__.py",
    "model/address.py",
    "model/bullmq/__init__.py",
    "model/bullmq/connection.py",
    "model/commands.py",
    "model/formats.py",
    "model/pod_caller.py",
    "text/__init__.py",
    "text/invocation.py",
)
"""Modules imported by the Python load generator, whose image may not include Sturdis."""

LOAD_COMMANDS: Mapping[str, Sequence[str]] = {
    "python": (
        "env", f"PYTHONPATH={PROGRAMS_MOUNT_PATH}/{LIBRARY_ZIP_NAME}", "python3", "-m",
        "sturdis.drill.load.python_bullmq",
    ),
    "node": ("node", f"{PROGRAMS_MOUNT_PATH}/{NODE_SCRIPT_NAME}", "/app"),
}  # fmt: skip
"""Load generator command for each language."""

IDLE_COMMANDS: Mapping[str, Sequence[str]] = {
    "python": ("python3", "-c", "import signal; signal.pause()"),
    "node": ("node", "-e", "setInterval(() => {}, 1 << 30)"),
}
"""Per-language command that keeps a load pod alive for `exec`."""

CLOCK_COMMANDS: Mapping[str, Sequence[str]] = {
    "python": ("python3", "-c", "import time; print(time.time_ns() // 10**6)"),
    "node": ("node", "-e", "console.log(Date.now())"),
}
"""Per-language command that prints the pod's Unix time in milliseconds."""

CONNECTED_OUTPUT = b"connected"

_PYTHON_PROBE_SCRIPT = """
import contextlib, socket, sys
host, port, seconds = sys.argv[1:]
with contextlib.suppress(OSError):
    socket.create_connection((host, int(port)), float(seconds)).close()
    print("connected")
"""

_NODE_PROBE_SCRIPT = """
const [host, port, seconds] = process.argv.slice(1);
const one = require("net").connect({host, port: Number(port)});
setTimeout(() => one.destroy(), seconds * 1000).unref();
one.on("error", () => {});
one.on("connect", () => { console.log("connected"); one.destroy(); });
"""

TCP_PROBE_COMMANDS: Mapping[str, Sequence[str]] = {
    "python": ("python3", "-c", _PYTHON_PROBE_SCRIPT),
    "node": ("node", "-e", _NODE_PROBE_SCRIPT),
}
"""Per-language TCP probe command. Takes a host, port and timeout, and prints `CONNECTED_OUTPUT` on
success."""


def build_programs_config_map(name: str, namespace: str, labels: Mapping[str, str]) -> Manifest:
    """Return a ConfigMap with the Python and Node load programs."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as library:
        for path in (PACKAGE_DIR / name for name in LIBRARY_FILES):
            entry = zipfile.ZipInfo(str(path.relative_to(PACKAGE_DIR.parent)))  # without a date
            library.writestr(entry, path.read_bytes(), zipfile.ZIP_DEFLATED)
    script = (PACKAGE_DIR / "drill/load" / NODE_SCRIPT_NAME).read_bytes()
    data = {LIBRARY_ZIP_NAME: buffer.getvalue(), NODE_SCRIPT_NAME: script}
    return CONFIG_MAP.build_manifest(
        metadata={"name": name, "namespace": namespace, "labels": dict(labels)},
        immutable=True,
        binaryData={key: b64encode(content).decode() for key, content in data.items()},
    )


READY_TIMEOUT_SECONDS = 180.0
"""How long to wait for the pods to become ready, including image pulls."""

MAX_LIFETIME_SECONDS = 4 * 3600
"""Deadline after which Kubernetes stops a load pod, even if the drill never cleans up."""

MEMORY_LIMIT = "512Mi"
"""Memory limit per pod. A load generator needs about 100 MB."""

EXEC_TIMEOUT_SECONDS = 30.0
"""Timeout for short commands run in a pod."""

LOG_MOUNT_PATH = "/ledger"
"""Mount path of the emptyDir volume for a load pod's event logs."""

CONTAINER_NAME = "load"
COMPONENT = "drill"
HOSTNAME_LABEL = "kubernetes.io/hostname"
CLOCK_SAMPLES = 3


class LoadPods(AbstractContextManager["LoadPods"]):
    """One load pod per language, all on the same node so that they share a clock.

    Args:
        cluster: The cluster to run them in.
        spec: The deployment under test. The pods run in its namespace.
        images: The container image for each language.
        journal: Records how to delete each object before it is created.
        name: Distinguishes the pods from those of other drills.
        away_from: A node that the pods must avoid.
    """

    def __init__(
        self,
        cluster: Cluster,
        spec: Spec,
        images: Mapping[str, str],
        journal: Journal,
        name: str,
        *,
        away_from: str | None,
    ) -> None:
        self._cluster = cluster
        self._spec = spec
        self._images = images
        self._journal = journal
        self._name = f"{spec.name}-drill-{name}"
        self._excluded_node = away_from

    def __enter__(self) -> Self:
        """Start the pods, and return when all are ready.

        Raises:
            ClusterError: The API server rejected a pod.
            DrillError: `drill.load_failed` if a pod does not become ready.
        """
        if not self._images:
            return self
        config_map = build_programs_config_map(
            self._name, self._spec.namespace, self._build_labels()
        )
        for manifest in (config_map, *self._build_pod_manifests()):
            ref = get_ref(manifest)
            step = DeleteObject(self._cluster.name, ref.kind.kind, ref.name, ref.namespace)
            self._journal.note(step)
            self._cluster.apply(manifest)
        self._wait_until_ready()
        return self

    def __exit__(self, *_error: object) -> None:
        """Do nothing: the journal deletes the pods at the end of the run."""

    @property
    def languages(self) -> Sequence[str]:
        """The BullMQ client languages used to generate load, with one pod each."""
        return tuple(self._images)

    def get_pod_ref(self, writer: str) -> Ref:
        """Return a reference to the pod for the given language."""
        return Ref(POD, f"{self._name}-{writer}", self._spec.namespace)

    def build_exec_command(self, writer: str) -> Sequence[str]:
        """Return a local command that runs the load generator in its pod via `exec`."""
        argv = LOAD_COMMANDS[writer]
        return pod_load.exec_command(
            self._cluster.name, self.get_pod_ref(writer), CONTAINER_NAME, argv
        )

    def run(self, writer: str, command: Sequence[str]) -> bytes:
        """Run a command in the given language's pod and return its output.

        Raises:
            ClusterError: The command could not be executed.
            DrillError: `drill.load_failed` if the command failed.
        """
        pod = self.get_pod_ref(writer)
        result = streams.exec_in_pod(
            self._cluster, pod, CONTAINER_NAME, command, seconds=EXEC_TIMEOUT_SECONDS
        )
        if result.status:
            why = result.err.decode(errors="replace").strip().splitlines()[-1:]
            raise self._failure(f"{command[0]} exited with code {result.status}", *why)
        return result.out

    def can_connect(self, host: str, port: int, seconds: float) -> bool:
        """Return whether a pod can connect to a server within `seconds`.

        Raises:
            ClusterError: The pod cannot be reached.
            DrillError: `drill.load_failed`.
        """
        writer = next(iter(self._images))
        argv = (*TCP_PROBE_COMMANDS[writer], host, str(port), str(seconds))
        return self.run(writer, argv).strip() == CONNECTED_OUTPUT

    def measure_clock_offset(self) -> int:
        """Return how far the pods' clock is ahead of this machine's, in milliseconds.

        Raises:
            ClusterError: A pod cannot be reached.
            DrillError: `drill.load_failed`.
        """
        return min(self._sample_clock() for _sample in range(CLOCK_SAMPLES))[1]

    def _sample_clock(self) -> tuple[int, int]:
        """Return the round-trip time and the offset of the pods' clock, in milliseconds."""
        writer = next(iter(self._images))
        started_at = CLOCK.now()
        pod_time = int(self.run(writer, CLOCK_COMMANDS[writer]))
        round_trip = CLOCK.now() - started_at
        offset = pod_time - started_at - round_trip // 2
        # An offset smaller than the round-trip time could be measurement error.
        return round_trip, 0 if abs(offset) <= round_trip else offset

    def _build_labels(self) -> Mapping[str, str]:
        """Return pod labels that do not match any of the deployment's Service selectors."""
        name = {"app.kubernetes.io/name": self._name, metadata.COMPONENT_LABEL: COMPONENT}
        return name | metadata.client_label(self._spec)

    def _build_pod_manifests(self) -> Iterator[Manifest]:
        for writer, image in self._images.items():
            mounts = [
                {"name": "programs", "mountPath": PROGRAMS_MOUNT_PATH, "readOnly": True},
                {"name": "ledger", "mountPath": LOG_MOUNT_PATH},
            ]
            container = {
                "name": CONTAINER_NAME,
                "image": image,
                "command": list(IDLE_COMMANDS[writer]),
                "volumeMounts": mounts,
            }
            spec = cluster_target.build_restricted_pod_spec(
                [container], seconds=MAX_LIFETIME_SECONDS, memory=MEMORY_LIMIT
            )
            spec["securityContext"]["fsGroup"] = spec["securityContext"]["runAsGroup"]
            spec["volumes"] = [
                {"name": "programs", "configMap": {"name": self._name}},
                {"name": "ledger", "emptyDir": {}},
            ]
            spec["affinity"] = self._build_affinity(is_first=writer == next(iter(self._images)))
            metadata = {
                "name": self.get_pod_ref(writer).name,
                "namespace": self._spec.namespace,
                "labels": dict(self._build_labels()),
            }
            yield POD.build_manifest(metadata=metadata, spec=spec)

    def _build_affinity(self, *, is_first: bool) -> Manifest:
        affinity: Manifest = {}
        if not is_first:
            same_node_term = {
                "labelSelector": {"matchLabels": self._build_labels()},
                "topologyKey": HOSTNAME_LABEL,
            }
            affinity["podAffinity"] = _build_required_affinity([same_node_term])
        if self._excluded_node:
            excluded_node_term = {
                "key": HOSTNAME_LABEL,
                "operator": "NotIn",
                "values": [self._excluded_node],
            }
            terms = {"nodeSelectorTerms": [{"matchExpressions": [excluded_node_term]}]}
            affinity["nodeAffinity"] = _build_required_affinity(terms)
        return affinity

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_SECONDS
        for writer in self._images:
            ref = self.get_pod_ref(writer)
            pod = {}
            remaining = max(1.0, deadline - time.monotonic())
            for pod in self._cluster.watch(POD, ref.namespace, name=ref.name, seconds=remaining):
                if is_ready(pod) or cluster_target.is_stuck(pod.get("status") or {}):
                    break
            if not is_ready(pod):
                why = cluster_target.describe_pod_status(pod.get("status") or {})
                raise self._failure(f"{ref} with image {self._images[writer]} did not start", why)

    def _failure(self, *why: str) -> DrillError:
        commands = self._cluster.commands
        events = commands.kubectl("get", "events", namespace=self._spec.namespace)
        return DrillError(
            "drill.load_failed",
            "cannot generate load in the cluster",
            why=": ".join(why),
            do="make sure that the image contains BullMQ, and check the events for details:\n"
            f"  {events}",
        )


def _build_required_affinity(terms: object) -> Manifest:
    return {"requiredDuringSchedulingIgnoredDuringExecution": terms}


RECONNECT_DELAY_SECONDS = 0.5
"""Delay before reconnecting to a pod whose log stream broke."""

LOG_FETCH_TIMEOUT_SECONDS = 60.0
"""Timeout for fetching the remainder of a log."""


class PodLogFollower(AbstractContextManager["PodLogFollower"]):
    """A context manager that tails a file in a container into a local file.

    After a broken connection it reconnects and resumes at the same offset.
    """

    def __init__(self, cluster: Cluster, pod: Ref, container: str, there: str, here: Path) -> None:
        self._cluster = cluster
        self._pod = pod
        self._container = container
        self._remote_path = there
        self._local_path = here
        self._size = 0
        self._stdin, self._stdin_peer = socket.socketpair()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Stop tailing and fetch the rest of the log. Call this after the writer has finished.

        Raises:
            ClusterError: The log could not be fetched.
        """
        self._stop()
        command = ["tail", "-c", f"+{self._size + 1}", self._remote_path]
        result = streams.exec_in_pod(
            self._cluster, self._pod, self._container, command, seconds=LOG_FETCH_TIMEOUT_SECONDS
        )
        self._append(STDOUT, result.out)

    def __exit__(self, *_error: object) -> None:
        self._stop()

    def _stop(self) -> None:
        if not self._stopped.is_set():
            self._stopped.set()
            self._stdin_peer.close()
            self._thread.join()
            self._stdin.close()

    def _follow(self) -> None:
        while not self._stopped.is_set():
            command = ["tail", "-c", f"+{self._size + 1}", "-f", self._remote_path]
            with suppress(ClusterError):
                streams.exec_interactive(
                    self._cluster,
                    self._pod,
                    self._container,
                    command,
                    given=self._stdin.fileno(),
                    wrote=self._append,
                )
            self._stopped.wait(RECONNECT_DELAY_SECONDS)

    def _append(self, channel: int, data: bytes) -> None:
        if channel == STDOUT:
            with self._local_path.open("ab") as file:
                file.write(data)
            self._size += len(data)


class PodLoadGenerator(AbstractContextManager["PodLoadGenerator"]):
    """A load generator running in a pod, with its log streamed to a local directory.

    Raises:
        DrillError: `drill.load_failed` if the generator does not become ready.
    """

    def __init__(self, cluster: Cluster, pods: LoadPods, plan: LoadPlan) -> None:
        local_folder = Path(plan.folder)
        pod_folder = f"{LOG_MOUNT_PATH}/{Path(plan.folder).name}"
        name = f"{plan.writer}{EVENT_LOG_SUFFIX}"
        with ExitStack() as stack:
            pod_plan = msgspec.structs.replace(plan, folder=pod_folder)
            process = LoadProcess(
                pods.build_exec_command(plan.writer), pod_plan, errors_in=local_folder
            )
            self._process = stack.enter_context(process)
            follower = PodLogFollower(
                cluster=cluster,
                pod=pods.get_pod_ref(plan.writer),
                container=CONTAINER_NAME,
                there=f"{pod_folder}/{name}",
                here=local_folder / name,
            )
            self._log = stack.enter_context(follower)
            self._exit_stack = stack.pop_all()

    def stop_adding(self) -> None:
        """Stop the producers and leave the workers running."""
        self._process.stop_adding()

    def wait_until_added(self, seconds: float) -> None:
        """Wait until every job submission has a reply or is logged with an unknown outcome.

        Raises:
            DrillError: `drill.load_failed` if the generator exited or timed out.
        """
        self._process.wait_until_added(seconds)

    def end(self) -> None:
        """Let the workers finish their jobs, then fetch the remainder of the log.

        Raises:
            DrillError: `drill.load_failed` if the generator hangs or exits nonzero.
            ClusterError: The rest of the log could not be fetched.
        """
        self._process.end()
        self._log.finish()

    def __exit__(self, *_error: object) -> None:
        self._exit_stack.close()
