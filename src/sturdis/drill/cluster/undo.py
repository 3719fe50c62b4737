"""Undoes a drill's changes in a cluster, and captures the last INFO of a killed server."""

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Self

from sturdis.access.kubernetes import pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import undo as steps
from sturdis.errors import ClusterError, DrillError, SturdisError, TargetError
from sturdis.health.doctor.observe import cluster as observe_cluster
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.manifests import CONFIG_MAP, NODE, POD, Ref, is_ready
from sturdis.model.render import metadata
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.replies import ErrorReply, as_text
from sturdis.model.servers import REDIS_PORT

KINDS = {kind.kind: kind for kind in (POD, CONFIG_MAP)}
"""The kinds of objects that a drill creates in a cluster."""

NODE_READY_TIMEOUT_SECONDS = 120.0
"""How long to wait for a node to become ready after it is powered on."""


def undo(step: steps.ClusterUndoStep) -> None:
    """Undo a step. Safe to call if there is nothing to undo.

    Raises:
        ClusterError: The cluster is unreachable or rejected the request.
        TargetError: The server is unreachable or rejected the command.
        AccessError: Authentication failed.
    """
    with Cluster(step.context or None) as cluster:
        match step:
            case steps.DeleteObject(kind=kind, name=name, namespace=namespace):
                cluster.delete(Ref(KINDS[kind], name, namespace), at_once=True)
            case steps.RemoveTaint(node=node):
                wait_for_node_ready(cluster, node, NODE_READY_TIMEOUT_SECONDS)
                observe_cluster.remove_taint(cluster, node)
            case steps.SetPodConfiguration():
                _config_set(cluster, step)


def wait_for_node_ready(cluster: Cluster, node: str, seconds: float) -> None:
    """Wait until a node is Ready. Return immediately if the node does not exist.

    Raises:
        ClusterError: `cluster.node` on timeout, or the user lacks permission to watch
            nodes.
    """
    manifest = cluster.get(Ref(NODE, node))
    if manifest is None or is_ready(manifest):
        return
    deadline = time.monotonic() + seconds
    while (remaining := deadline - time.monotonic()) > 0:
        if any(map(is_ready, cluster.watch(NODE, "", name=node, seconds=remaining))):
            return
    raise ClusterError(
        "cluster.node",
        f"node {node} did not come back within {seconds:.0f}s",
        why="the node has not reported that it is ready",
        do="power on the node, then finish the cleanup:\n"
        f"  {DEFAULT_COMMANDS.sturdis('drill undo')}",
    )


def _config_set(cluster: Cluster, step: steps.SetPodConfiguration) -> None:
    password = None
    if step.secret:
        secret_ref = (step.secret, step.namespace, metadata.STURDIS_KEY)
        password = pod.read_secret_password(cluster, *secret_ref)
    user = STURDIS_USER.name if password else None
    with PortForward(cluster, Ref(POD, step.pod, step.namespace), REDIS_PORT) as forward:
        address = Address("", username=user, password=password, path=forward.path)
        with RedisConnection(address) as conn:
            reply = conn.call("CONFIG", "SET", step.name, step.value)
    if isinstance(reply, ErrorReply):
        raise TargetError(
            "target.refused",
            f"cannot set {step.name} to {step.value} on {step.pod}",
            why=reply.text,
            do=f"set it manually with `CONFIG SET {step.name} {step.value}`",
        )


class InfoPoller(AbstractContextManager["InfoPoller"]):
    """Polls INFO in a thread to capture the last reply before the server dies."""

    def __init__(self, address: Address, now: Callable[[], int]) -> None:
        self._address = address
        self._now = now
        self._last: tuple[int, Mapping[str, str]] | None = None
        self._polled = threading.Event()
        self._stopped = threading.Event()
        self._dead = threading.Event()
        self._poller = threading.Thread(target=self._poll, daemon=True)

    def __enter__(self) -> Self:
        """Start polling and wait for the first reply.

        Raises:
            DrillError: `drill.not_served` if the server does not respond.
        """
        self._poller.start()
        self._polled.wait()
        if self._last is None:
            raise DrillError(
                "drill.not_served",
                "the server was not available for the drill",
                why="it did not respond to INFO before it was killed",
                do=f"check the server for problems:\n  {DEFAULT_COMMANDS.sturdis('doctor')}",
            )
        return self

    def __exit__(self, *_error: object) -> None:
        self._stopped.set()
        self._poller.join()

    def wait_for_final_info(self, seconds: float) -> tuple[int, Mapping[str, str]]:
        """Wait until the server is dead, and return the time and fields of its last INFO.

        Raises:
            DrillError: `drill.hook_failed` if the server still responds after `seconds`.
        """
        if not self._dead.wait(seconds) or self._last is None:
            raise DrillError(
                "drill.hook_failed",
                "the `kill` hook succeeded, but the server is still running",
                why=f"it still responds after {seconds:.0f}s",
                do="make the hook send SIGKILL to process 1 of container {container-id} on node "
                "{node}",
            )
        return self._last

    def _poll(self) -> None:
        try:
            with RedisConnection(self._address) as conn:
                while not self._stopped.is_set():
                    info = as_text(conn.call("INFO"))
                    self._last = self._now(), replies.parse(info)
                    self._polled.set()
        except SturdisError:
            self._dead.set()
        finally:
            self._polled.set()
