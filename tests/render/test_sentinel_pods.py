"""The rendered scripts of three pods together: long scripts, failovers and elections."""

import pytest

from sturdis.render import sentinel_conf
from sturdis.spec import Spec
from sturdis.spec.failover import Failover
from tests.support.pods import running_pods
from tests.support.sentinels import LONG_SCRIPT
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier(name) for name in ("redis-server", "busybox", "dash")]

LONGEST = 600
"""Longer than a test waits: no failover comes unless the probes lower the sentinels' setting."""

SPEC = Spec(topology="sentinel", failover=Failover(LONGEST))


def settled(pods):
    """Return the master, once both replicas may be promoted and all sentinels are patient."""
    found = []

    def is_settled():
        infos, views = [pod.info() for pod in pods], [pod.sentinel_view() for pod in pods]
        found[:] = [pod for pod in pods if {pod.host} == {view.get("ip") for view in views}]
        replicas = [(info.get("master_link_status"), info.get("slave_priority")) for info in infos]
        patient = {str(sentinel_conf.down_after(LONGEST))}
        return (
            found
            and replicas.count(("up", "100")) == 2
            and {view["down-after-milliseconds"] for view in views} == patient
        )

    wait_until(is_settled, "a master with two replicas", every=0.5)
    return found[0]


def test_a_busy_master_stays_and_one_that_has_ended_is_replaced(tmp_path):
    with running_pods(SPEC, tmp_path) as pods:
        master = settled(pods)
        epoch = master.sentinel_view()["config-epoch"]
        assert master.call("EVAL", LONG_SCRIPT, 1, "runs", "3.5") == 1
        wait_until(lambda: all(pod.call("GET", "runs") == b"1" for pod in pods), "the replicas")
        assert (settled(pods), master.sentinel_view()["config-epoch"]) == (master, epoch)
        master.delete()
        others = [pod for pod in pods if pod is not master]
        wait_until(lambda: "master" in [pod.info().get("role") for pod in others], "a failover")


def test_no_replica_copies_a_master_whose_files_changed_after_its_election(tmp_path):
    with running_pods(SPEC, tmp_path) as pods:
        master = settled(pods)
        wait_until(lambda: master.call("SET", "job", "kept") == b"OK", "a write", every=0.5)
        wait_until(lambda: all(pod.call("GET", "job") for pod in pods), "the replicas")
        for pod in (master, *(pod for pod in pods if pod is not master)):
            pod.delete()
        master.before_server.write_text(f"rm -r {master.parts}")
        for pod in pods:
            pod.start()
        wait_until(lambda: not master.before_server.exists(), "its election")
        assert settled(pods) is not master
        assert [pod.call("GET", "job") for pod in pods] == [b"kept"] * 3
