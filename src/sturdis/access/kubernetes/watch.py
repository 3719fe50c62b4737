"""Watches a Kubernetes deployment until it accepts connections."""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster, is_gone
from sturdis.access.kubernetes.pod_problems import (
    DeploymentProblem,
    DeploymentState,
    container_statuses,
    is_restoring,
)
from sturdis.access.kubernetes.progress import ProblemTimer, RolloutProgress, is_serving
from sturdis.errors import ClusterError
from sturdis.model.manifests import CLAIM, EVENT, POD, STATEFUL_SET, Manifest, Ref
from sturdis.model.render import archive, metadata
from sturdis.model.spec import Spec

TICK_SECONDS = 1.0
"""Maximum interval between state updates, even if nothing has changed."""


def wait(
    states: Iterable[DeploymentState],
    is_done: Callable[[DeploymentState], bool],
    explain: Callable[[DeploymentState], tuple[str, tuple[DeploymentProblem, ...]]],
    waiting: Callable[[RolloutProgress], None],
) -> DeploymentState | RolloutProgress:
    """Wait until a deployment reaches a state.

    Args:
        states: Successive deployment states. The wait ends when they run out.
        is_done: Returns whether a state is the desired state.
        explain: Returns a short stage description and the problems for a state.
        waiting: Called with the progress for each intermediate state.

    Returns:
        The desired state, or the latest progress on timeout.
    """
    start = time.monotonic()
    timer = ProblemTimer()
    progress = RolloutProgress(0.0, *explain(DeploymentState()))
    for state in states:
        if is_done(state):
            return state
        progress = RolloutProgress(time.monotonic() - start, *explain(state))
        waiting(
            replace(progress, problems=timer.filter_persistent(progress.problems, progress.seconds))
        )
    return progress


def find_archiver_pod(cluster: Cluster, spec: Spec) -> Manifest | None:
    """Return the newest backup pod that is not terminating, or None.

    Raises:
        ClusterError: Listing pods is forbidden, or the API server does not respond.
    """
    pods = cluster.list(POD, spec.namespace, labels=archive.selector(spec))
    active_pods = (pod for pod in pods if not pod["metadata"].get("deletionTimestamp"))
    return max(active_pods, key=lambda pod: str(pod["metadata"]["creationTimestamp"]), default=None)


@dataclass
class DeploymentWatch:
    """Watches a deployment's objects, using one thread per kind."""

    cluster: Cluster
    spec: Spec
    seconds: float
    member: int | None = None
    """The ordinal of the pod and PVC to watch, or None to watch all of them."""
    _changes: "queue.SimpleQueue[Manifest | ClusterError]" = field(
        default_factory=queue.SimpleQueue, init=False
    )
    _stopped: threading.Event = field(default_factory=threading.Event, init=False)
    _logs: dict[str, tuple[str, str]] = field(default_factory=dict, init=False)
    """Maps each container name to the ID and log tail of its last terminated run."""

    def watch_states(self) -> Iterator[DeploymentState]:
        """Yield the state on every change, and at least once a second, until the timeout.

        Raises:
            ClusterError: Watching the StatefulSet or its pod is forbidden, or the
                connection was lost.
        """
        refs = [Ref(STATEFUL_SET, self.spec.name, self.spec.namespace)]
        for number in self._get_pod_ordinals():
            refs.append(Ref(POD, metadata.pod_name(self.spec, number), self.spec.namespace))
            refs.append(Ref(CLAIM, metadata.claim_name(self.spec, number), self.spec.namespace))
        for ref in (*refs, Ref(EVENT, "", self.spec.namespace)):
            threading.Thread(target=self._watch, args=(ref,), daemon=True).start()
        live = {
            (ref.kind.kind, ref.name): manifest
            for ref in refs
            if (manifest := self.cluster.get(ref)) is not None
        }
        try:
            yield from self._iter_states(live)
        finally:
            self._stopped.set()

    def _get_pod_ordinals(self) -> Sequence[int]:
        return metadata.pod_numbers(self.spec) if self.member is None else (self.member,)

    def _watch(self, ref: Ref) -> None:
        updates = self.cluster.watch(
            ref.kind, ref.namespace, name=ref.name or None, seconds=self.seconds
        )
        try:
            for item in updates:
                if self._stopped.is_set():
                    return
                self._changes.put({"kind": ref.kind.kind} | item)
        except ClusterError as error:
            if ref.kind in {STATEFUL_SET, POD}:  # other kinds are only used for diagnostics
                self._changes.put(error)

    def _iter_states(self, live: dict[tuple[str, str], Manifest]) -> Iterator[DeploymentState]:
        events: dict[str, Manifest] = {}
        end = time.monotonic() + self.seconds
        while (remaining := end - time.monotonic()) > 0:
            for item in self._drain_changes(min(remaining, TICK_SECONDS)):
                if isinstance(item, ClusterError):
                    raise item
                if item["kind"] == EVENT.kind:
                    events[item["metadata"]["uid"]] = item
                elif is_gone(item):
                    live.pop((item["kind"], item["metadata"]["name"]), None)
                else:
                    live[item["kind"], item["metadata"]["name"]] = item
            yield self._build_state(live, tuple(events.values()))

    def _build_state(
        self, live: Mapping[tuple[str, str], Manifest], events: Sequence[Manifest]
    ) -> DeploymentState:
        """Build the deployment state for the highest-numbered pod that is not serving yet."""
        state = DeploymentState()
        for number in reversed(self._get_pod_ordinals()):
            state = DeploymentState(
                live.get((STATEFUL_SET.kind, self.spec.name)),
                live.get((POD.kind, metadata.pod_name(self.spec, number))),
                live.get((CLAIM.kind, metadata.claim_name(self.spec, number))),
                events,
            )
            if not is_serving(state):
                break
        if state.pod is not None and is_restoring(state.pod):
            with contextlib.suppress(ClusterError):  # only used for diagnostics
                state = replace(state, archiver=find_archiver_pod(self.cluster, self.spec))
        return replace(state, logs=self._read_logs(state.pod))

    def _drain_changes(self, seconds: float) -> Iterator[Manifest | ClusterError]:
        """Wait for a change, then yield all pending changes."""
        with contextlib.suppress(queue.Empty):
            yield self._changes.get(timeout=seconds)
            while True:
                yield self._changes.get_nowait()

    def _read_logs(self, pod: Manifest | None) -> dict[str, str]:
        for status in () if pod is None else container_statuses(pod):
            termination = kubernetes_pod.get_last_termination(status)
            cached_id = self._logs.get(status["name"], ("", ""))[0]
            if pod is not None and termination and termination.get("containerID", "?") != cached_id:
                log = kubernetes_pod.read_termination_log(self.cluster, pod, status)
                self._logs[status["name"]] = (termination.get("containerID", "?"), log)
        return {name: text for name, (_run, text) in self._logs.items()}
