"""The rendered scripts of three pods together: long scripts, failovers and elections."""

import pytest

from tests.support.pods import SPEC, running_pods, wait_until_settled
from tests.support.sentinels import LONG_SCRIPT
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier(name) for name in ("redis-server", "busybox", "dash")]


@pytest.mark.slow
def test_busy_master_stays_and_dead_master_is_replaced(tmp_path):
    with running_pods(SPEC, tmp_path) as pods:
        master = wait_until_settled(pods)
        epoch = master.sentinel_view()["config-epoch"]
        assert master.call("EVAL", LONG_SCRIPT, 1, "runs", "3.5") == 1
        wait_until(lambda: all(pod.call("GET", "runs") == b"1" for pod in pods), "the replicas")
        assert wait_until_settled(pods) == master
        assert master.sentinel_view()["config-epoch"] == epoch
        master.delete()
        others = [pod for pod in pods if pod is not master]
        wait_until(lambda: "master" in [pod.info().get("role") for pod in others], "a failover")
        for pod in others:  # Each sentinel has rewritten its config, including the password.
            pod.containers["sentinel.sh"].kill()
        master.start()
        wait_until_settled(pods)


@pytest.mark.slow
def test_replicas_do_not_sync_from_a_master_changed_after_election(tmp_path):
    with running_pods(SPEC, tmp_path) as pods:
        master = wait_until_settled(pods)
        wait_until(lambda: master.call("SET", "job", "kept") == b"OK", "a write", every=0.5)
        wait_until(lambda: all(pod.call("GET", "job") for pod in pods), "the replicas")
        for pod in (master, *(pod for pod in pods if pod is not master)):
            pod.delete()
        master.before_server.write_text(f"rm -r {master.parts}")
        for pod in pods:
            pod.start()
        wait_until(lambda: not master.before_server.exists(), "its election")
        assert wait_until_settled(pods) is not master
        assert [pod.call("GET", "job") for pod in pods] == [b"kept"] * 3
