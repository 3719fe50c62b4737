"""With sentinels, clients that know only the address of the Service follow the master."""

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from tests.cluster.applying import Applying
from tests.cluster.deployments import Deployed
from tests.cluster.plain_client import PlainClient
from tests.integration.servers import wait_until

PODS = ("redis-0", "redis-1", "redis-2")
SECRET = "redis-passwords"


def deploy(cluster, namespace, folder, **keys):
    applying = Applying(cluster, namespace, folder)
    file = applying.spec(topology="sentinel", **({"access": {"networkPolicy": True}} | keys))
    assert applying.apply()["serves"]
    return Deployed(cluster, namespace, file)


def master(deployed, asking=PODS[0]):
    """Return the master's pod as a sentinel names it, reached at the address of the Service."""
    ask = ("redis-cli", "-h", "redis", "-p", "26379", "sentinel", "get-master-addr-by-name")
    name = f"{deployed.namespace}.redis"
    address = deployed.kubectl("exec", asking, "-c", "redis", "--", *ask, name).split()[0]
    services = deployed.get("services")["items"]
    return next(one["metadata"]["name"] for one in services if one["spec"]["clusterIP"] == address)


def server(deployed, pod):
    """Return the process ID of a pod's server, on our own cluster."""
    statuses = deployed.get("pod", pod)["status"]["containerStatuses"]
    (container,) = (one["containerID"].split("//")[1] for one in statuses if one["name"] == "redis")
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            is_inside = container in (folder / "cgroup").read_text()
            if is_inside and (folder / "comm").read_text() == "redis-server\n":
                return int(folder.name)
    raise AssertionError(f"{pod} runs no server")


def wait_steady(deployed):
    available = "--for=jsonpath={.status.availableReplicas}=3"
    deployed.kubectl("wait", "statefulset/redis", available, "--timeout=300s")


@pytest.fixture(scope="module")
def deployed(cluster, tmp_path_factory):
    with cluster.namespace(f"sturdis-{os.urandom(4).hex()}") as namespace:
        yield deploy(cluster, namespace, tmp_path_factory.mktemp("address"))


@pytest.mark.xdist_group("address")
def test_the_address_follows_the_master_and_no_job_is_lost(deployed, tell):
    client = PlainClient(deployed.cluster, deployed.namespace)
    client.start(SECRET)
    wait_until(lambda: deployed.verify().not_passed == {}, "all is well", seconds=60)

    def delete(pod, _witness):
        deployed.kubectl("delete", "pod", pod)

    def freeze(pod, witness):
        pid = server(deployed, pod)
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_until(lambda: master(deployed, witness) != pod, "a failover")
        finally:
            os.kill(pid, signal.SIGCONT)

    for fault in (freeze, delete) if deployed.cluster.node_faults else (delete,):
        wait_steady(deployed)
        former, began = master(deployed), time.time()
        witness = next(pod for pod in PODS if pod != former)
        fault(former, witness)
        client.wait_flowing(time.time())
        tell(f"plain client, {fault.__name__} the master: {client.longest_pause(began):.1f} s")
        assert master(deployed, witness) != former
        assert not client.lost(master(deployed, witness))
        wait_until(
            lambda: deployed.verify("--read-only").verdict("sentinel.replicas") == "pass",
            "replicas",
        )
