"""A deployment for fault injection tests."""

import contextlib
import json
import os
import secrets
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis.client import RedisConnection
from sturdis.drill.cluster import deployment
from sturdis.drill.events import Event, ServerKilled, ServerRecovered
from sturdis.drill.scenario import Measurements
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Ref
from sturdis.model.render import metadata
from sturdis.model.servers import REDIS_PORT
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import RunningDeployment

NAME = "redis-0"
SECRET = "redis-auth"
ENGINE = 'engine: {image: "redis:8.0.2"}\n'
"""The default engine, used unless a test specifies one."""

PARTIAL_TRANSACTION = b"*1\r\n$5\r\nMULTI\r\n*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n$4\r\ndo"
"""An incomplete transaction left at the end of an AOF by a crash. No server can load it, and some
append to it."""


def now() -> int:
    """Return the time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


@dataclass(frozen=True)
class FaultyDeployment:
    """A running deployment, accessed through a forwarded port."""

    deployed: RunningDeployment
    local: Address
    password: str | None = None

    @property
    def namespace(self) -> str:
        return self.deployed.namespace

    def apply(self, lines: str = "") -> None:
        """Apply the config with extra lines and wait until the server is ready."""
        engine = "" if "engine:" in lines else ENGINE
        self.deployed.file.write_text(f"namespace: {self.namespace}\n{engine}{lines}")
        result = self.deployed.sturdis("apply", "--yes")
        assert result.returncode == 0, result.stdout + result.stderr

    def status(self) -> Any:
        """Return the status of the Redis container."""
        pod = self.deployed.get("pod", NAME)
        (container_status,) = (
            container
            for container in pod["status"]["containerStatuses"]
            if container["name"] == "redis"
        )
        return container_status

    def uid(self) -> str:
        """Return the pod's UID."""
        return str(self.deployed.get("pod", NAME)["metadata"]["uid"])

    def says(self, *args: str) -> str:
        """Send a command from the container itself, whose variables hold the password."""
        command = ("exec", NAME, "-c", "redis", "--", "redis-cli", "--no-auth-warning", *args)
        return self.deployed.kubectl(*command)

    def log(self) -> str:
        """Return the Redis container's log since its last start."""
        return self.deployed.kubectl("logs", NAME, "-c", "redis")


@contextlib.contextmanager
def marked_node(redis: FaultyDeployment) -> Iterator[str]:
    """Label the server's node to allow drills, and yield its name."""
    cluster = redis.deployed.cluster
    node = str(redis.deployed.get("pod", NAME)["spec"]["nodeName"])
    cluster.kubectl(
        "label",
        "node",
        node,
        f"{deployment.DRILLS_LABEL}={deployment.ALLOWED_LABEL_VALUE}",
        "--overwrite",
    )
    try:
        yield node
    finally:
        cluster.kubectl("label", "node", node, f"{deployment.DRILLS_LABEL}-")


class TornWriteFault:
    """A fault that kills a server on the local cluster in the middle of a write.

    Half a transaction is left at the end of its file each time.
    """

    def __init__(self, faulty: FaultyDeployment) -> None:
        self._faulty = faulty
        self._restarts = 0

    def prepare(self) -> None:
        """Count the restarts until now."""
        self._restarts = self._faulty.status()["restartCount"]

    def inject(self, number: int) -> Sequence[Event]:
        """Record the fsync state, append a partial transaction, and kill the server."""
        pid = self._pid()
        info = self._info()
        os.kill(pid, signal.SIGSTOP)
        killed = ServerKilled(
            now(),
            number,
            pid,
            delayed_fsyncs=int(info["aof_delayed_fsync"]),
            fsync_pending=info["aof_pending_bio_fsync"] != "0",
        )
        self._tear()
        os.kill(pid, signal.SIGKILL)
        return (killed,)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Wait until the container has restarted and is ready."""
        restarts = "{.status.containerStatuses[?(@.name=='redis')].restartCount}"
        deployed = self._faulty.deployed
        timeout = f"--timeout={seconds:.0f}s"
        condition = f"--for=jsonpath={restarts}={self._restarts + number}"
        deployed.kubectl("wait", f"pod/{NAME}", condition, timeout)
        deployed.kubectl("wait", f"pod/{NAME}", "--for=condition=Ready", timeout)
        return (ServerRecovered(now(), number, self._pid()),)

    def figures(self) -> Measurements:
        """Return no metrics, since the test makes its own checks."""
        return {}

    def _info(self) -> dict[str, str]:
        with RedisConnection(self._faulty.local) as conn:
            reply = conn.call("INFO", "persistence")
        assert isinstance(reply, bytes)
        return dict(replies.parse(reply.decode()))

    def _tear(self) -> None:
        octal = "".join(f"\\{byte:03o}" for byte in PARTIAL_TRANSACTION)
        script = f"for last in /data/appendonlydir/*.incr.aof; do :; done; printf '{octal}' >>$last"
        self._faulty.deployed.kubectl("exec", NAME, "-c", "redis", "--", "sh", "-c", script)

    def _pid(self) -> int:
        uid = self._faulty.uid()
        (pid,) = (
            pid for pid in _iter_server_pids() if uid in Path(f"/proc/{pid}/cgroup").read_text()
        )
        return pid


def _iter_server_pids() -> Iterator[int]:
    """Yield the PIDs of all local Redis servers, including those in containers."""
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            if (folder / "comm").read_text().strip() == "redis-server":
                yield int(folder.name)


@contextlib.contextmanager
def deploy_for_faults(
    cluster: Cluster,
    folder: Path,
    lines: str = "",
    *,
    password: bool = False,
    namespace: str = "",
) -> Iterator[FaultyDeployment]:
    """Deploy the default config plus `lines`, and remove the deployment on exit."""
    name = namespace or f"sturdis-{secrets.token_hex(4)}"
    with ExitStack() as parts:
        parts.enter_context(cluster.namespace(name))
        cluster.kubectl(
            "label",
            "namespace",
            name,
            f"{deployment.DRILLS_LABEL}={deployment.ALLOWED_LABEL_VALUE}",
        )
        word = _make_secret(cluster, name) if password else None
        access = f"passwordSecret: {SECRET}" if password else "open: true"
        lines += f"access: {{{access}}}\n"
        deployed = RunningDeployment(
            cluster, name, folder / "sturdis.yaml", (word,) if word else ()
        )
        api = parts.enter_context(Api(cluster.context))
        forward = parts.enter_context(PortForward(api, Ref(POD, NAME, name), REDIS_PORT))
        instance = FaultyDeployment(deployed, Address("", path=forward.path, password=word), word)
        instance.apply(lines)
        yield instance


def _make_secret(cluster: Cluster, namespace: str) -> str:
    keys = (metadata.PASSWORD_KEY, metadata.EXPORTER_KEY, metadata.STURDIS_KEY)
    passwords = {key: secrets.token_hex(12) for key in keys}
    meta = {"name": SECRET}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "stringData": passwords}
    cluster.kubectl("create", "-n", namespace, "-f", "-", given=json.dumps(secret))
    return passwords[metadata.PASSWORD_KEY]
