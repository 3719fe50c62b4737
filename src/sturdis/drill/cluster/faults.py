"""Fault injectors for Kubernetes deployments.

A hook is a command from the user's `--hooks` file, such as one that powers a node off. The ledger
is the drill's log of job and server events.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

from sturdis.access.kubernetes.rbac import Permission
from sturdis.drill import fault_options
from sturdis.drill.cluster.deployment import DeploymentUnderTest
from sturdis.drill.cluster.undo import InfoPoller, wait_for_node_ready
from sturdis.drill.events import Event, ServerKilled, ServerRecovered
from sturdis.drill.fault_options import Options
from sturdis.drill.faults.memory import MemoryLimiter
from sturdis.drill.local.server import CLOCK
from sturdis.drill.scenario import Measurements
from sturdis.drill.stage import DRILL_QUEUES
from sturdis.drill.undo import RemoveTaint, SetPodConfiguration
from sturdis.errors import DrillError
from sturdis.health.doctor.rules.kubernetes import nodes
from sturdis.model.manifests import NODE, POD, Manifest, Ref
from sturdis.model.servers import REDIS_PORT

KILL_TIMEOUT_SECONDS = 10.0
"""How long to wait for server connections to drop after the `kill` hook."""

SIGKILL_EXIT_CODE = 128 + 9
"""Exit code of a container that was killed with SIGKILL."""


class ClusterFault:
    """Base class for Kubernetes faults. One instance is used for all rounds of a drill.

    Args:
        options: The fault's options from the drill's file. Subclasses narrow the type.
        on: The deployment.
    """

    options: Any
    hook: ClassVar[str] = ""
    """Name of the hook that injects this fault, or an empty string if none is needed."""

    def __init__(self, options: Any, on: DeploymentUnderTest) -> None:
        self.options = options
        self.on = on
        self.counts: Counter[str] = Counter()

    @staticmethod
    def rights(namespace: str) -> Iterator[Permission]:
        """Return the additional RBAC permissions required by this fault."""
        del namespace
        return iter(())

    def prepare(self) -> None:
        """Set up the fault before the load starts."""

    def inject(self, number: int) -> Sequence[Event]:
        """Inject the fault for round `number` and return the events to log."""
        raise NotImplementedError

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Undo the fault and wait up to `seconds` for the deployment to recover."""
        raise NotImplementedError

    def figures(self) -> Measurements:
        """Return counters and measurements across all rounds."""
        return dict(self.counts)


class PodDeleteFault(ClusterFault):
    """Deletes the server's pod, so that it shuts down and the StatefulSet replaces it."""

    options: fault_options.PodDelete
    _uid = ""
    _started_at = 0.0
    _max_downtime: float | None = None

    @staticmethod
    def rights(namespace: str) -> Iterator[Permission]:
        """Yield the RBAC permission to delete pods."""
        yield Permission("delete", POD, namespace)

    def inject(self, number: int) -> Sequence[Event]:
        """Delete the current pod by its UID, so that a replacement is never deleted."""
        del number
        uid = self.on.get_pod()["metadata"]["uid"]
        self._started_at = time.monotonic()
        self.on.cluster.delete(self.on.deployment.pod, uid=uid)
        self._uid = uid
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Wait until the replacement pod is ready."""
        del number
        if self._uid:
            self.on.wait_until_ready(lambda pod: pod["metadata"]["uid"] != self._uid, seconds)
            self._max_downtime = max(self._max_downtime or 0.0, time.monotonic() - self._started_at)
            self.counts["deleted"] += 1
            self._uid = ""
        return ()

    def figures(self) -> Measurements:
        """Return the number of deleted pods, and the longest downtime in seconds."""
        return {"deleted": self.counts["deleted"], "longest_away": self._max_downtime}


class ContainerKillFault(ClusterFault):
    """Sends SIGKILL to PID 1 of the server's container from the node."""

    options: fault_options.KillOptions
    hook = "kill"
    _container = ""

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server and return a `ServerKilled` event based on its last INFO reply.

        Raises:
            DrillError: `drill.hook_failed` if the hook fails or the server keeps running.
        """
        pod = self.on.get_pod()
        container = self.on.get_container_status(pod).get("containerID", "")
        with InfoPoller(self.on.address, self.on.now) as watch:
            self.on.run(self.on.hooks.kill, self.on.server(pod))
            timestamp, info = watch.wait_for_final_info(KILL_TIMEOUT_SECONDS)
        self._container = container
        delayed = info.get("aof_delayed_fsync")
        pending = info.get("aof_pending_bio_fsync")
        return (
            ServerKilled(
                timestamp,
                number,
                int(info.get("process_id", 0)),
                delayed_fsyncs=None if delayed is None else int(delayed),
                fsync_pending=None if pending is None else pending != "0",
            ),
        )

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Wait until the pod is ready, with a new container if the server was killed."""
        pod = self.on.wait_until_ready(self._has_new_container, seconds)
        if not self._container:  # the hook failed, so it may be the same container
            return ()
        last = (self.on.get_container_status(pod).get("lastState") or {}).get("terminated") or {}
        self.counts["kills"] += last.get("exitCode") == SIGKILL_EXIT_CODE
        self._container = ""
        pid = int(self.on.info().get("process_id", 0))
        return (ServerRecovered(self.on.now(), number, pid),)

    def _has_new_container(self, pod: Manifest) -> bool:
        return bool(
            self.on.get_container_status(pod).get("containerID") not in {None, self._container}
        )

    def figures(self) -> Measurements:
        """Return the number of containers killed by SIGKILL, excluding clean shutdowns."""
        return {"kills": self.counts["kills"]}


class NodeCrashFault(ClusterFault):
    """Powers off the node, marks it out of service, and then powers it back on."""

    options: fault_options.NodeCrash
    hook = "node_crash"
    _node = ""
    _steps: Sequence[int] = ()
    _max_move_seconds: float | None = None

    @staticmethod
    def rights(namespace: str) -> Iterator[Permission]:
        """Yield the RBAC permissions to watch nodes, and to mark one as out of service."""
        yield from (Permission(verb, NODE, "") for verb in ("get", "watch"))
        yield from nodes.get_required_permissions(namespace)

    def inject(self, number: int) -> Sequence[Event]:
        """Power the node off, and wait until the API server notices.

        Raises:
            DrillError: `drill.hook_failed` if the hook fails or the node stays online.
        """
        del number
        server = self.on.server(self.on.get_pod())
        # Steps are undone in reverse: the node is powered on before its taint is removed.
        taint = self.on.journal.note(RemoveTaint(self.on.cluster.name, server.node))
        steps = [taint]
        self._node = server.node
        self._steps = steps
        hooks = self.on.hooks
        timeout = self.options.silent_within
        self.on.run_undoable(hooks.node_crash, hooks.node_return, server, steps.append)
        reports = self.on.cluster.watch(NODE, "", name=server.node, seconds=timeout)
        if any(map(nodes.has_stopped_reporting, reports)):
            return ()
        raise DrillError(
            "drill.hook_failed",
            "the `node-crash` hook succeeded, but the node is still running",
            why=f"node {server.node} is still sending heartbeats",
            do="make the hook power off the node. See docs/drills.md#in-a-cluster for what each "
            "hook must do",
        )

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Declare the node out of service so that the pod moves, then power the node on."""
        del number
        if not self._node:
            return ()
        node = self._node
        self._node = ""
        manifest = self.on.cluster.get(Ref(NODE, node))
        if manifest is not None and nodes.has_stopped_reporting(manifest):
            started_at = time.monotonic()
            self.on.declare_off(node)
            self._max_move_seconds = max(
                self._max_move_seconds or 0.0, time.monotonic() - started_at
            )
            self.counts["moved"] += 1
        for step in reversed(self._steps):
            self.on.journal.undo(step)
        ready_pod = self.on.wait_until_ready(lambda _pod: True, seconds)
        wait_for_node_ready(self.on.cluster, node, seconds)
        self.counts["returned"] += ready_pod["spec"].get("nodeName") != node
        return ()

    def figures(self) -> Measurements:
        """Return the number of times the pod was rescheduled and the longest time in seconds.

        `returned` counts the rounds in which the pod stayed on its new node after the old node came
        back.
        """
        counts = {name: self.counts[name] for name in ("moved", "returned")}
        return {**counts, "longest_move": self._max_move_seconds}


class PodMemoryFullFault(ClusterFault):
    """Lowers `maxmemory` to the current usage until BullMQ's `clean` frees memory."""

    options: fault_options.MemoryFull
    _memory: MemoryLimiter
    _step: int | None = None
    _restarts = 0

    def prepare(self) -> None:
        """Record the container's restart count as a baseline."""
        self._memory = MemoryLimiter(self.on, self.options.room)
        self._restarts = self._restart_count()

    def inject(self, number: int) -> Sequence[Event]:
        """Lower `maxmemory`, so that writes fail with OOM."""
        del number
        deployment = self.on
        limit = self._memory.get_maxmemory()
        ref = deployment.deployment.pod
        secret = deployment.spec.access.password_secret or ""
        self._step = deployment.journal.note(
            SetPodConfiguration(
                context=deployment.cluster.name,
                namespace=ref.namespace,
                pod=ref.name,
                secret=secret,
                name="maxmemory",
                value=limit,
            )
        )
        self.counts["unmet"] += not self._memory.fill()
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Remove completed jobs with BullMQ until writes succeed, then restore the limit."""
        del number
        if self._step is not None:
            self._memory.free([(self.on.prefix, queue) for queue in DRILL_QUEUES])
            self.on.journal.undo(self._step)  # fails if the server has refused the old limit
            self._step = None
            self.on.wait_until_ready(lambda _pod: True, seconds)
        return ()

    def figures(self) -> Measurements:
        """Return `MemoryLimiter.get_stats()`, plus `unmet` and `restarts`.

        `unmet` counts rounds where lowering `maxmemory` did not cause an OOM error in time.
        `restarts` counts server container restarts since `prepare`.
        """
        restarts = self._restart_count() - self._restarts
        return {**self._memory.get_stats(), "unmet": self.counts["unmet"], "restarts": restarts}

    def _restart_count(self) -> int:
        return int(self.on.get_container_status(self.on.get_pod()).get("restartCount", 0))


class PodPartitionFault(ClusterFault):
    """Drops all traffic to and from the server's pod at the node level."""

    options: fault_options.Partition
    hook = "partition"
    _step: int | None = None

    def inject(self, number: int) -> Sequence[Event]:
        """Drop packets for the configured duration.

        Raises:
            DrillError: `drill.hook_failed`, or `drill.load_failed` if the connection test
                could not run.
            ClusterError: A load pod is unreachable.
        """
        del number
        pod = self.on.get_pod()
        hooks = self.on.hooks
        server = self.on.server(pod)
        self._step = self.on.run_undoable(hooks.partition, hooks.partition_end, server)
        end = time.monotonic() + self.options.seconds
        if self.on.pods.languages:
            half = self.options.seconds / 2
            self.counts["unmet"] += self.on.pods.can_connect(
                pod["status"]["podIP"], REDIS_PORT, half
            )
        CLOCK.wait(max(0.0, end - time.monotonic()))
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """End the partition and wait until the pod is ready."""
        del number
        if self._step is not None:
            self.on.journal.undo(self._step)
            self._step = None
            self.on.wait_until_ready(lambda _pod: True, seconds)
        return ()

    def figures(self) -> Measurements:
        """Return the number of connections that bypassed the partition (None without load pods)."""
        return {"unmet": self.counts["unmet"] if self.on.pods.languages else None}


FAULTS: Mapping[type[Options], type[ClusterFault]] = {
    fault_options.PodDelete: PodDeleteFault,
    fault_options.KillOptions: ContainerKillFault,
    fault_options.NodeCrash: NodeCrashFault,
    fault_options.MemoryFull: PodMemoryFullFault,
    fault_options.Partition: PodPartitionFault,
}
"""Maps each options class to its fault class. Only these faults can run in a cluster."""
