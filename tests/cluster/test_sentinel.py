"""A Sentinel deployment on Kubernetes recovers from failures without losing jobs."""

import json
import secrets

import pytest

from sturdis.model.render.metadata import RUN_FOLDER
from tests.cluster.applying import ApplyRunner
from tests.cluster.deployments import RunningDeployment
from tests.cluster.diagnosed import doctor
from tests.cluster.sentinel_load import PODS, LoadedSentinelDeployment, run_sentinel_load
from tests.support.running import error_code, sturdis
from tests.support.servers import wait_until


@pytest.fixture
def deployed(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    file = applying.spec(topology="sentinel", access={"networkPolicy": True})
    assert applying.apply()["serves"]
    return RunningDeployment(cluster, namespace, file)


@pytest.mark.sentinels
def test_losing_pods_or_a_volume_loses_no_job(deployed, tmp_path, report_metrics):
    deployed.wait_for_sentinels()
    deployed.assert_passes_verify()

    def lose_all_pods_and_the_masters_volume() -> None:
        redis.lose_volume(redis.master())
        deployed.delete_pods(*PODS)
        deployed.cluster.wait_ready(deployed.namespace, *PODS)

    with run_sentinel_load(
        deployed, tmp_path, report_metrics, lose_all_pods_and_the_masters_volume
    ) as redis:
        master = redis.master()
        redis.fails("the master's pod is deleted", lambda: redis.delete(master))
        redis.fails("all pods are deleted", lambda: redis.delete(*PODS))
        redis.wait_served()
        redis.lose_volume(master := redis.master())
        redis.fails("the master's volume is lost", lambda: redis.delete(master))
        redis.wait_served()
        wait_until(lambda: not redis.spinning(), "no sentinel to spin", seconds=120)


HIDE_MASTER = """
export REDISCLI_AUTH=$STURDIS_PASSWORD
redis-cli --user sturdis -p 26379 sentinel remove "$1"
redis-cli --user sturdis replicaof 127.0.0.1 0
"""
"""Makes a pod's sentinel forget the master named $1, and its server a disconnected replica."""


@pytest.mark.sentinels
def test_replica_is_not_taken_for_the_master_if_no_sentinel_reports_one(deployed):
    deployed.wait_for_sentinels()
    assert "is a replica" not in deployed.sturdis("queues").stderr
    for pod in PODS:
        script = ("sh", "-ec", HIDE_MASTER, "sh", f"{deployed.namespace}.redis")
        deployed.kubectl("exec", pod, "-c", "redis", "--", *script)

    listing = deployed.sturdis("queues")
    target = ("--context", deployed.cluster.context, "--spec", str(deployed.file))
    change = sturdis("queues", "pause", "mails", *target)

    assert "is a replica of 127.0.0.1:0" in listing.stderr
    assert error_code(change) == "target.replica"


UNDO_ROTATION = """
export REDISCLI_AUTH=$STURDIS_PASSWORD
printf %s "$STURDIS_PASSWORD" | redis-cli --user sturdis -x config set masterauth
"""
"""Leaves a server with its old `masterauth`, as an interrupted `apply` does."""


@pytest.mark.sentinels
@pytest.mark.thorough
def test_all_members_get_new_passwords_before_a_restart(deployed):
    """As after a Secret that was lost, and made anew."""
    keys = ("password", "exporter-password", "sturdis-password")
    patch = {"stringData": {key: secrets.token_hex(12) for key in keys}}
    deployed.kubectl("patch", "secret", "redis-passwords", f"--patch={json.dumps(patch)}")
    assert "redis-passwords" in deployed.sturdis("apply", "--yes").stderr
    deployed.kubectl("exec", PODS[2], "-c", "redis", "--", "sh", "-ec", UNDO_ROTATION)
    assert "redis-passwords" in deployed.sturdis("apply", "--yes").stderr
    assert "Nothing to change" in deployed.sturdis("apply", "--yes").stderr
    for pods in (PODS[1:], PODS[:1]):
        deployed.delete_pods(*pods)
        deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")
    where = ("statefulset/redis", "--for=jsonpath={.status.availableReplicas}=3")
    deployed.kubectl("wait", *where, "--timeout=300s")
    deployed.wait_for_sentinels()
    deployed.assert_passes_verify()


CUT = """
REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis config set appendonly no
truncate -s 40 /data/appendonlydir/*.incr.aof
"""
"""Leaves the master's files as a power cut might; it appends nothing to them afterwards."""


@pytest.mark.sentinels
@pytest.mark.thorough
def test_rolling_restart_and_truncated_master_lose_no_job(deployed, tmp_path, report_metrics):
    def cut_the_masters_file_and_lose_all_pods() -> None:
        redis.wait_served()
        deployed.kubectl("exec", redis.master(), "-c", "redis", "--", "sh", "-ec", CUT)
        deployed.delete_pods(*PODS, "--grace-period=1")
        deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")

    with run_sentinel_load(
        deployed, tmp_path, report_metrics, cut_the_masters_file_and_lose_all_pods
    ) as redis:
        redis.fails("a rolling restart", redis.restart)


DAMAGE = """
REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis config set appendonly no
for file in /data/appendonlydir/*.rdb /data/appendonlydir/*.aof; do echo garbage > "$file"; done
"""

HAS_READ_ITS_FILES = f"""
test -s {RUN_FOLDER}/starting ||
  REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis info persistence | grep -q ^loading:0
"""
"""Succeeds once the start script is waiting for a master, or the server has loaded its data."""


@pytest.mark.sentinels
@pytest.mark.thorough
def test_promotes_advised_pod_without_an_intact_majority(deployed, tmp_path, report_metrics):
    redis = LoadedSentinelDeployment(deployed, tmp_path, report_metrics)
    redis.wait_served()
    deployed.sturdis("cli", "set", "job", "kept")
    master = redis.master()
    wiped, intact = (pod for pod in PODS if pod != master)
    deployed.kubectl("exec", master, "-c", "redis", "--", "sh", "-ec", DAMAGE)
    redis.lose_volume(wiped)
    deployed.delete_pods(*PODS, "--grace-period=1")

    def has_read_its_files(pod):
        in_pod = ("-n", deployed.namespace, "exec", pod, "-c", "redis", "--")
        return deployed.cluster.try_kubectl(*in_pod, "sh", "-c", HAS_READ_ITS_FILES).returncode == 0

    wait_until(lambda: all(map(has_read_its_files, PODS)), "the new pods to start", every=1)
    undecided = doctor(deployed).find("member.undecided")
    for state in ("damaged", "empty", "whole"):
        assert state in undecided["seen"]
    assert f"--promote {intact}" in undecided["do"]
    deployed.sturdis("doctor", "--promote", intact)
    deployed.cluster.wait_ready(deployed.namespace, *PODS, timeout="300s")
    assert redis.master() == intact
    assert deployed.sturdis("cli", "get", "job").stdout == "kept\n"
