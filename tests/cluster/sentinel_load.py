"""A deployment with sentinels under a BullMQ load."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import connect
from sturdis.deploy.connect.run import find_login
from sturdis.drill import ledger
from sturdis.drill.cluster.load_pods import LoadPods, PodLoadGenerator
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.journal import Journal
from sturdis.health.verify.cluster_target import ClusterTarget
from sturdis.model.render import metadata
from sturdis.model.target import ClusterRequest
from tests.cluster.deployments import RunningDeployment
from tests.support import loads

PODS = ("redis-0", "redis-1", "redis-2")
FAST_LOAD_OPTIONS = {
    "lock_duration": 5000,
    "stalled_interval": 1000,
    "most_stalls": 100,
    "settle": 60_000,
}
RATE = 20.0


@dataclass(frozen=True)
class LoadedSentinelDeployment:
    """A Sentinel deployment and the log of its workload."""

    deployed: RunningDeployment
    log: Path
    tell: Callable[[str], None]

    def delete(self, *pods: str) -> None:
        self.deployed.kubectl("delete", "pod", *pods, "--wait=false")

    def lose_volume(self, pod: str) -> None:
        """Delete the pod's PVC, so that it restarts with an empty volume."""
        self.deployed.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")

    def restart(self) -> None:
        self.deployed.kubectl("rollout", "restart", "statefulset/redis")
        self.deployed.kubectl("rollout", "status", "statefulset/redis", "--timeout=300s")

    def master(self) -> str:
        """Return the master's pod, as all commands find it."""
        request = ClusterRequest(self.deployed.cluster.context)
        with (
            connect(request, self.deployed.spec) as (cluster, spec),
            ClusterTarget(cluster, spec, read_only=True) as server,
        ):
            return next(name for name in PODS if f"pod/{name} " in f"{server}")

    def spinning(self) -> list[str]:
        """Return the pods whose sentinel is stuck in a busy loop."""
        script = "cat /proc/1/status; sleep 1; cat /proc/1/status"
        where = ("-n", self.deployed.namespace, "exec")
        statuses = {
            pod: self.deployed.cluster.try_kubectl(
                *where, pod, "-c", "sentinel", "--", "sh", "-c", script
            ).stdout
            for pod in PODS
        }
        return [
            pod
            for pod, text in statuses.items()  # output is incomplete during a restart by the probe
            if len({line for line in text.splitlines() if line.startswith("voluntary")}) < 2
        ]

    def wait_served(self) -> None:
        """Wait until all three replicas are available."""
        where = ("statefulset/redis", "--for=jsonpath={.status.availableReplicas}=3")
        self.deployed.kubectl("wait", *where, "--timeout=300s")

    def fails(self, what: str, happen: Callable[[], object]) -> None:
        """Inject a fault and wait until jobs are added and processed again."""
        began = time.monotonic()
        happen()
        for kind in (AddAcknowledged, JobProcessed):
            loads.wait_for_events(self.log, kind, loads.count_events(self.log, kind) + 100)
        self.tell(f"sentinel, {what}: jobs flow {time.monotonic() - began:.0f}s later")


@contextlib.contextmanager
def run_sentinel_load(
    deployed: RunningDeployment,
    folder: Path,
    tell: Callable[[str], None],
    at_rest: Callable[[], object] = lambda: None,
) -> Iterator[LoadedSentinelDeployment]:
    """Run a workload with the printed connection settings, and assert that no job is lost.

    `at_rest` is called after the queue has drained and before the final check.
    """
    request = ClusterRequest(deployed.cluster.context)
    log = folder / "log"
    login = find_login(request, deployed.spec)
    with connect(request, deployed.spec) as (cluster, spec), Journal(folder / "undo") as journal:
        password = kubernetes_pod.read_secret_password(
            cluster, login.secret, spec.namespace, metadata.PASSWORD_KEY
        )
        address = replace(login.address, password=password)
        plan = loads.plan(
            address, log, "node", sentinels=login.sentinels, rate=RATE, **FAST_LOAD_OPTIONS
        )
        images = {"node": "cluster.test/bullmq-node:1"}
        pods = LoadPods(
            cluster=cluster, spec=spec, images=images, journal=journal, name="test", away_from=None
        )
        with pods, PodLoadGenerator(cluster, pods, plan) as load:
            loads.wait_for_events(log, JobProcessed, 100)
            yield LoadedSentinelDeployment(deployed, log, tell)
            load.stop_adding()
            load.wait_until_added(300)
            with ClusterTarget(cluster, spec, read_only=True) as server:
                loads.drain(server.address)
                load.end()
        at_rest()
        with ClusterTarget(cluster, spec, read_only=True) as server:
            account = loads.account(server.address, log)
        tell(f"sentinel: {len(account.entries)} jobs, {len(ledger.find_lost_jobs(account))} lost")
        assert not ledger.find_lost_jobs(account)
