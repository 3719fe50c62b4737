"""The faults of a deployment in a cluster, and which class injects which."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

from sturdis.doctor.judge import nodes
from sturdis.drill import fault_options
from sturdis.drill.cluster.deployment import BrokenDeployment
from sturdis.drill.cluster.undo import LastInfo, wait_until_back
from sturdis.drill.events import Event, Killed, Served
from sturdis.drill.fault_options import Options
from sturdis.drill.faults.memory import FullMemory
from sturdis.drill.local.server import CLOCK
from sturdis.drill.scenario import Figures
from sturdis.drill.stage import QUEUES
from sturdis.drill.undo import SetPodConfiguration, TakeOffTaint
from sturdis.errors import DrillError
from sturdis.kubernetes.rights import Right
from sturdis.manifests import NODE, POD, Manifest, Ref
from sturdis.servers import REDIS_PORT

DEAD_SECONDS = 10.0
"""Longest wait after the hook until the server's connections break."""

SIGKILLED = 128 + 9
"""The kubelet's status of a container that SIGKILL has ended."""


class ClusterFault:
    """A fault of a deployment in a cluster, for all rounds of a drill.

    Args:
        options: What the drill's file says about the fault; each class names its kind.
        on: The deployment.
    """

    options: Any
    hook: ClassVar[str] = ""
    """The hook that injects it; empty: it needs none."""

    def __init__(self, options: Any, on: BrokenDeployment) -> None:
        self.options = options
        self.on = on
        self.counts: Counter[str] = Counter()

    @staticmethod
    def rights(namespace: str) -> Iterator[Right]:
        """Return what the user must be allowed to do for it, beside what every drill needs."""
        del namespace
        return iter(())

    def prepare(self) -> None:
        """Do what must be done before load starts."""

    def inject(self, number: int) -> Sequence[Event]:
        """Break the deployment in round `number`; return what happened."""
        raise NotImplementedError

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Undo that, and return when the deployment serves again."""
        raise NotImplementedError

    def figures(self) -> Figures:
        """Return what was counted and measured over all rounds."""
        return dict(self.counts)


class PodDeleted(ClusterFault):
    """The server's pod is deleted; the server shuts down, and its StatefulSet makes another."""

    options: fault_options.PodDelete
    _uid = ""
    _began = 0.0
    _longest: float | None = None

    @staticmethod
    def rights(namespace: str) -> Iterator[Right]:
        """Return the right to delete pods."""
        yield Right("delete", POD, namespace)

    def inject(self, number: int) -> Sequence[Event]:
        """Delete the current pod, and no other."""
        del number
        uid = self.on.pod()["metadata"]["uid"]
        self._began = time.monotonic()
        self.on.cluster.delete(self.on.place.pod, uid=uid)
        self._uid = uid
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Return when the next pod is ready."""
        del number
        if self._uid:
            self.on.wait_until_ready(lambda pod: pod["metadata"]["uid"] != self._uid, seconds)
            self._longest = max(self._longest or 0.0, time.monotonic() - self._began)
            self.counts["deleted"] += 1
            self._uid = ""
        return ()

    def figures(self) -> Figures:
        """Return how many pods were deleted, and the longest time without one, in seconds."""
        return {"deleted": self.counts["deleted"], "longest_away": self._longest}


class ContainerKilled(ClusterFault):
    """Process 1 of the server's container is killed with SIGKILL, from its node."""

    options: fault_options.Kill
    hook = "kill"
    _container = ""

    def inject(self, number: int) -> Sequence[Event]:
        """Kill the server; return that with the last INFO before.

        Raises:
            DrillError: `drill.hook_failed`, also if the server lives on.
        """
        pod = self.on.pod()
        container = self.on.container(pod).get("containerID", "")
        with LastInfo(self.on.address, self.on.now) as watch:
            self.on.run(self.on.hooks.kill, self.on.server(pod))
            at, info = watch.last(DEAD_SECONDS)
        self._container = container
        delayed, pending = info.get("aof_delayed_fsync"), info.get("aof_pending_bio_fsync")
        return (
            Killed(
                at, number, int(info.get("process_id", 0)),
                delayed_fsyncs=None if delayed is None else int(delayed),
                fsync_pending=None if pending is None else pending != "0",
            ),
        )  # fmt: skip

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Return when the pod is ready, with another container if the server was killed."""
        pod = self.on.wait_until_ready(self._has_another_container, seconds)
        if not self._container:  # the hook failed, so it may be the same container
            return ()
        last = (self.on.container(pod).get("lastState") or {}).get("terminated") or {}
        self.counts["kills"] += last.get("exitCode") == SIGKILLED
        self._container = ""
        pid = int(self.on.info().get("process_id", 0))
        return (Served(self.on.now(), number, pid),)

    def _has_another_container(self, pod: Manifest) -> bool:
        return bool(self.on.container(pod).get("containerID") not in {None, self._container})

    def figures(self) -> Figures:
        """Return how often SIGKILL ended it, which is zero if it was asked to shut down."""
        return {"kills": self.counts["kills"]}


class NodeCrashed(ClusterFault):
    """The node loses power, is declared off by the drill, and returns."""

    options: fault_options.NodeCrash
    hook = "node_crash"
    _node = ""
    _steps: Sequence[int] = ()
    _longest: float | None = None

    @staticmethod
    def rights(namespace: str) -> Iterator[Right]:
        """Return the rights to watch nodes, and to declare one off."""
        yield from (Right(verb, NODE, "") for verb in ("get", "watch"))
        yield from nodes.rights(namespace)

    def inject(self, number: int) -> Sequence[Event]:
        """Take the node's power, and return when the API server notices.

        Raises:
            DrillError: `drill.hook_failed`, also if the node still reports.
        """
        del number
        server = self.on.server(self.on.pod())
        # undone in reverse: first its power, then its taint
        taint = self.on.journal.note(TakeOffTaint(self.on.cluster.name, server.node))
        self._node, self._steps = server.node, [taint]
        hooks, within = self.on.hooks, self.options.silent_within
        power = self.on.run_undoable(hooks.node_crash, hooks.node_return, server)
        self._steps = [taint, power]
        reports = self.on.cluster.watch(NODE, "", name=server.node, seconds=within)
        if any(map(nodes.is_silent, reports)):
            return ()
        raise DrillError(
            "drill.hook_failed",
            "the hook `node-crash` succeeded, and the node is still on",
            why=f"node {server.node} still reports",
            do="docs/drills.md#in-a-cluster describes what each hook has to do",
        )

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Declare the node off, and then give it power again; the pod stays on another."""
        del number
        if not self._node:
            return ()
        node, self._node = self._node, ""
        found = self.on.cluster.get(Ref(NODE, node))
        if found is not None and nodes.is_silent(found):
            began = time.monotonic()
            self.on.declare_off(node)
            self._longest = max(self._longest or 0.0, time.monotonic() - began)
            self.counts["moved"] += 1
        for step in reversed(self._steps):
            self.on.journal.undo(step)
        served = self.on.wait_until_ready(lambda _pod: True, seconds)
        wait_until_back(self.on.cluster, node, seconds)
        self.counts["returned"] += served["spec"].get("nodeName") != node
        return ()

    def figures(self) -> Figures:
        """Return how often the pod moved, and the longest time that took, in seconds.

        `returned` counts the nodes that came back and left the pod where it was.
        """
        counts = {name: self.counts[name] for name in ("moved", "returned")}
        return {**counts, "longest_move": self._longest}


class MemoryFilled(ClusterFault):
    """`maxmemory` is what is in use already, until cleaning by BullMQ has made room."""

    options: fault_options.MemoryFull
    _memory: FullMemory
    _step: int | None = None
    _restarts = 0

    def prepare(self) -> None:
        """Measure from here on."""
        self._memory = FullMemory(self.on, self.options.room)
        self._restarts = self._restart_count()

    def inject(self, number: int) -> Sequence[Event]:
        """Have writes refused that need memory."""
        del number
        on, limit = self.on, self._memory.limit()
        ref, secret = on.place.pod, on.spec.access.password_secret or ""
        self._step = on.journal.note(
            SetPodConfiguration(
                on.cluster.name, ref.namespace, ref.name, secret, "maxmemory", limit
            )
        )
        self.counts["unmet"] += not self._memory.fill()
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Let BullMQ remove completed jobs until writes go on, and restore the limit."""
        del number
        if self._step is not None:
            self._memory.free([(self.on.prefix, queue) for queue in QUEUES])
            self.on.journal.undone(self._step)
            self._step = None
            self.on.wait_until_ready(lambda _pod: True, seconds)
        return ()

    def figures(self) -> Figures:
        """Return the counts, and how often the server's container was restarted."""
        restarts = self._restart_count() - self._restarts
        return {**self._memory.figures(), "unmet": self.counts["unmet"], "restarts": restarts}

    def _restart_count(self) -> int:
        return int(self.on.container(self.on.pod()).get("restartCount", 0))


class PodPartitioned(ClusterFault):
    """All packets between the server's pod and others are dropped, by its node."""

    options: fault_options.Partition
    hook = "partition"
    _step: int | None = None

    def inject(self, number: int) -> Sequence[Event]:
        """Drop packets for as long as the options say.

        Raises:
            DrillError: `drill.hook_failed`; or `drill.load_failed`: no pod could try to connect.
            ClusterError: A pod of load cannot be reached.
        """
        del number
        pod, hooks = self.on.pod(), self.on.hooks
        server = self.on.server(pod)
        self._step = self.on.run_undoable(hooks.partition, hooks.partition_end, server)
        end = time.monotonic() + self.options.seconds
        if self.on.pods.writers:
            half = self.options.seconds / 2
            self.counts["unmet"] += self.on.pods.connects(pod["status"]["podIP"], REDIS_PORT, half)
        CLOCK.wait(max(0.0, end - time.monotonic()))
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Let packets pass, and return when the pod is ready."""
        del number
        if self._step is not None:
            self.on.journal.undo(self._step)
            self._step = None
            self.on.wait_until_ready(lambda _pod: True, seconds)
        return ()

    def figures(self) -> Figures:
        """Return how often a pod could connect all the same; without load nobody tries."""
        return {"unmet": self.counts["unmet"] if self.on.pods.writers else None}


FAULTS: Mapping[type[Options], type[ClusterFault]] = {
    fault_options.PodDelete: PodDeleted,
    fault_options.Kill: ContainerKilled,
    fault_options.NodeCrash: NodeCrashed,
    fault_options.MemoryFull: MemoryFilled,
    fault_options.Partition: PodPartitioned,
}
"""A cluster has no others."""
