"""Three servers with sentinels in a cluster: what fails costs no job, and jobs flow again."""

import contextlib
import json
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from sturdis.connect.run import find_login
from sturdis.drill import ledger
from sturdis.drill.cluster.load_pods import LoadPods, PodLoad
from sturdis.drill.events import Acknowledged, Done
from sturdis.drill.journal import Journal
from sturdis.kubernetes import pod as kubernetes_pod
from sturdis.kubernetes.api import connect
from sturdis.render import metadata
from sturdis.target import ClusterRequest
from sturdis.verify.cluster_target import ClusterTarget
from tests.cluster.applying import Applying
from tests.cluster.deployments import Deployed
from tests.support import loads
from tests.support.servers import wait_until

PODS = ("redis-0", "redis-1", "redis-2")
SHORT = {"lock_duration": 5000, "stalled_interval": 1000, "most_stalls": 100, "settle": 60_000}
RATE = 20.0


@dataclass(frozen=True)
class Replicated:
    """A deployment with sentinels, and the log of the load on it."""

    deployed: Deployed
    log: Path
    tell: Callable[[str], None]

    def delete(self, *pods: str) -> None:
        self.deployed.kubectl("delete", "pod", *pods, "--wait=false")

    def lose_volume(self, pod: str) -> None:
        """Have the pod's next start find an empty volume."""
        self.deployed.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")

    def restart(self) -> None:
        self.deployed.kubectl("rollout", "restart", "statefulset/redis")
        self.deployed.kubectl("rollout", "status", "statefulset/redis", "--timeout=300s")

    def master(self) -> str:
        """Give the master's pod, as all commands find it."""
        request = ClusterRequest(self.deployed.cluster.context)
        with (
            connect(request, self.deployed.spec) as (cluster, spec),
            ClusterTarget(cluster, spec, read_only=True) as server,
        ):
            return next(name for name in PODS if f"pod/{name} " in f"{server}")

    def spinning(self) -> list[str]:
        """Give the pods whose sentinel has not waited for anything within a second."""
        script = "cat /proc/1/status; sleep 1; cat /proc/1/status"
        where = ("-n", self.deployed.namespace, "exec")
        told = {
            pod: self.deployed.cluster.try_kubectl(
                *where, pod, "-c", "sentinel", "--", "sh", "-c", script
            ).stdout
            for pod in PODS
        }
        return [
            pod
            for pod, text in told.items()  # less is told where its probe restarts it just now
            if len({line for line in text.splitlines() if line.startswith("voluntary")}) < 2
        ]

    def wait_served(self) -> None:
        """Return when all pods have been ready for long enough to fail."""
        where = ("statefulset/redis", "--for=jsonpath={.status.availableReplicas}=3")
        self.deployed.kubectl("wait", *where, "--timeout=300s")

    def fails(self, what: str, happen: Callable[[], object]) -> None:
        """Do something to it, and return when jobs are acknowledged and done again."""
        began = time.monotonic()
        happen()
        for kind in (Acknowledged, Done):
            loads.wait_for_events(self.log, kind, loads.events_in(self.log, kind) + 100)
        self.tell(f"sentinel, {what}: jobs flow {time.monotonic() - began:.0f} s later")


@contextlib.contextmanager
def under_load(
    deployed: Deployed,
    folder: Path,
    tell: Callable[[str], None],
    at_rest: Callable[[], object] = lambda: None,
) -> Iterator[Replicated]:
    """Load a deployment by the connection that is printed; at the end each job is accounted for.

    `at_rest` is done before that, when all jobs are done and nothing is written.
    """
    request, log = ClusterRequest(deployed.cluster.context), folder / "log"
    login = find_login(request, deployed.spec)
    with connect(request, deployed.spec) as (cluster, spec), Journal(folder / "undo") as journal:
        password = kubernetes_pod.secret_password(
            cluster, login.secret, spec.namespace, metadata.PASSWORD_KEY
        )
        address = replace(login.address, password=password)
        plan = loads.plan(address, log, "node", sentinels=login.sentinels, rate=RATE, **SHORT)
        images = {"node": "cluster.test/bullmq-node:1"}
        pods = LoadPods(cluster, spec, images, journal, "test", away_from=None)
        with pods, PodLoad(cluster, pods, plan) as load:
            loads.wait_for_events(log, Done, 100)
            yield Replicated(deployed, log, tell)
            load.stop_adding()
            load.wait_until_added(300)
            with ClusterTarget(cluster, spec, read_only=True) as server:
                loads.drain(server.address)
                load.end()
        at_rest()
        with ClusterTarget(cluster, spec, read_only=True) as server:
            account = loads.account(server.address, log)
        tell(f"sentinel: {len(account.entries)} jobs, {len(ledger.losses(account))} lost")
        assert not ledger.losses(account)


@pytest.fixture
def deployed(cluster, namespace, tmp_path):
    applying = Applying(cluster, namespace, tmp_path)
    file = applying.spec(topology="sentinel", access={"networkPolicy": True})
    assert applying.apply()["serves"]
    return Deployed(cluster, namespace, file)


@pytest.mark.sentinels
def test_no_job_is_lost_with_pods_or_with_a_volume(deployed, tmp_path, tell):
    # On a busy machine a sentinel is silent for a moment.
    wait_until(deployed.is_well, "all is well", seconds=60)

    def lose_all_pods_and_the_masters_volume() -> None:
        redis.lose_volume(redis.master())
        deployed.kubectl("delete", "pod", *PODS)
        deployed.cluster.wait_ready(deployed.namespace, *PODS)

    with under_load(deployed, tmp_path, tell, lose_all_pods_and_the_masters_volume) as redis:
        master = redis.master()
        redis.fails("the master's pod is deleted", lambda: redis.delete(master))
        redis.fails("all pods are deleted", lambda: redis.delete(*PODS))
        redis.wait_served()
        redis.lose_volume(master := redis.master())
        redis.fails("the master's volume is lost", lambda: redis.delete(master))
        redis.wait_served()
        wait_until(lambda: not redis.spinning(), "no sentinel to spin", seconds=120)


@pytest.mark.sentinels
def test_all_learn_new_passwords_before_a_pod_is_restarted_with_them(deployed):
    """As after a Secret that was lost, and made anew."""
    keys = ("password", "exporter-password", "sturdis-password")
    patch = {"stringData": {key: secrets.token_hex(12) for key in keys}}
    deployed.kubectl("patch", "secret", "redis-passwords", f"--patch={json.dumps(patch)}")
    assert "redis-passwords" in deployed.sturdis("apply", "--yes").stderr
    assert "nothing to change" in deployed.sturdis("apply", "--yes").stderr
    for pods in (PODS[1:], PODS[:1]):
        deployed.kubectl("delete", "pod", *pods)
        deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")
    where = ("statefulset/redis", "--for=jsonpath={.status.availableReplicas}=3")
    deployed.kubectl("wait", *where, "--timeout=300s")
    wait_until(deployed.is_well, "all is well", seconds=120)


CUT = """
REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis config set appendonly no
truncate -s 40 /data/appendonlydir/*.incr.aof
"""
"""Leaves the master's files as a power cut might; it appends nothing to them afterwards."""


@pytest.mark.sentinels
def test_a_rolling_restart_and_a_cold_start_with_a_cut_master_cost_no_job(deployed, tmp_path, tell):
    def cut_the_masters_file_and_lose_all_pods() -> None:
        redis.wait_served()
        deployed.kubectl("exec", redis.master(), "-c", "redis", "--", "sh", "-ec", CUT)
        deployed.kubectl("delete", "pod", *PODS, "--grace-period=1")
        deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")

    with under_load(deployed, tmp_path, tell, cut_the_masters_file_and_lose_all_pods) as redis:
        redis.fails("a rolling restart", redis.restart)


DAMAGE = """
REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis config set appendonly no
for file in /data/appendonlydir/*.rdb /data/appendonlydir/*.aof; do echo garbage > "$file"; done
"""


@pytest.mark.sentinels
def test_without_a_majority_of_whole_data_the_advised_pod_is_promoted(deployed, tmp_path, tell):
    redis = Replicated(deployed, tmp_path, tell)
    redis.wait_served()
    deployed.sturdis("cli", "set", "job", "kept")
    master = redis.master()
    wiped, whole = (pod for pod in PODS if pod != master)
    deployed.kubectl("exec", master, "-c", "redis", "--", "sh", "-ec", DAMAGE)
    redis.lose_volume(wiped)
    deployed.kubectl("delete", "pod", *PODS, "--grace-period=1")

    def advice():
        ran = deployed.sturdis("doctor", "--json")
        found = {one["id"]: one for one in json.loads(ran.stdout).get("findings", ())}
        undecided = found.get("member.undecided", {"seen": ""})
        is_seen = all(state in undecided["seen"] for state in ("damaged", "empty", "whole"))
        return is_seen and undecided["do"]

    wait_until(advice, "doctor to show what each pod holds", seconds=180)
    assert f"--promote {whole}" in advice()
    deployed.sturdis("doctor", "--promote", whole)
    deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")
    assert redis.master() == whole
    assert deployed.sturdis("cli", "get", "job").stdout == "kept\n"
