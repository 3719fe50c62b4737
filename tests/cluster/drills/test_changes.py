"""Operator changes lose no acknowledged jobs of BullMQ clients in other pods."""

import json

import pytest

from tests.cluster.drills.faulty import deploy_for_faults
from tests.cluster.drills.scenes import assert_no_loss, format_outcome, make_fault, run_under_load

REDIS_7 = 'engine: {image: "redis:7.0.15"}\n'
REDIS_8 = 'engine: {image: "redis:8.0.2"}\n'
VALKEY = 'engine: {kind: valkey, image: "valkey/valkey:9.1.2"}\n'


@pytest.mark.parametrize("to", [REDIS_8, VALKEY], ids=["redis-8.0", "valkey-9.1"])
@pytest.mark.thorough
def test_upgrade_of_the_server_loses_no_acknowledged_job(to, cluster, tmp_path, report_metrics):
    with deploy_for_faults(cluster, tmp_path, REDIS_7) as redis:
        before = redis.uid()
        outcome = run_under_load(redis, tmp_path, make_fault(lambda: redis.apply(to)))
        assert redis.uid() != before
        assert "redis_version:7.0.15" not in redis.says("INFO", "server")
    to_what = "Valkey 9.1.2" if to == VALKEY else "8.0.2"
    report_metrics(format_outcome(f"upgrade of Redis 7.0.15 to {to_what}", outcome))
    assert_no_loss(outcome)


@pytest.fixture(scope="module")
def redis(cluster, tmp_path_factory):
    """Give a deployment that is changed twice."""
    with deploy_for_faults(cluster, tmp_path_factory.mktemp("changes")) as instance:
        yield instance


@pytest.mark.thorough
def test_volume_that_grows_loses_no_acknowledged_job(redis, tmp_path, report_metrics):
    before = redis.uid(), redis.status()["containerID"]

    def grow() -> None:
        with redis.deployed.file.open("a") as spec:
            spec.write("storage: {size: 12Gi}\n")
        grown = redis.deployed.sturdis("grow", "--yes")
        assert grown.returncode == 0, grown.stderr

    outcome = run_under_load(redis, tmp_path, make_fault(grow))
    assert (redis.uid(), redis.status()["containerID"]) == before
    claim = redis.deployed.get("pvc", "data-redis-0")
    assert claim["status"]["capacity"]["storage"] == "12Gi"
    report_metrics(format_outcome("volume grown", outcome))
    assert_no_loss(outcome)


@pytest.mark.thorough
def test_verify_restart_does_not_disturb_a_running_load(redis, tmp_path, report_metrics):
    results = []
    before = redis.uid()

    def verify() -> None:
        results.append(redis.deployed.sturdis("verify", "--restart", "--yes", "--json"))

    outcome = run_under_load(redis, tmp_path, make_fault(verify))
    assert redis.uid() != before
    report_metrics(format_outcome("verify --restart", outcome))
    checks = {check["id"]: check for check in json.loads(results[0].stdout)["checks"]}
    restart = checks["persistence.restart"]
    assert restart["verdict"] == "pass", restart
    assert "survived" in restart["seen"]
    assert_no_loss(outcome)
