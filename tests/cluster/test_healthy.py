"""A healthy deployment raises no finding, whatever its profile and topology, and from wherever."""

import json
from functools import partial

import pytest

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from tests.cluster.applying import ApplyRunner
from tests.cluster.deployments import RunningDeployment
from tests.cluster.diagnosed import SLOW_DISK_FINDINGS, doctor
from tests.cluster.machine.images import STURDIS
from tests.cluster.node_faults import allow_all_nodes
from tests.support.buckets import BUCKET
from tests.support.servers import wait_until

WATCH = "deployment/redis-watch"
WATCHED = {"monitoring": {"watch": {"secret": "urls"}}, "tools": {"image": STURDIS}, "access": {}}
EVERY_NODE = {"proxy": {"everyNode": True}}

DEPLOYMENTS = [
    # It needs every node, so it runs with the Sentinel tests, after the tests that crash nodes.
    pytest.param({"profile": "plain"} | EVERY_NODE, id="plain", marks=pytest.mark.sentinels),
    pytest.param({}, id="full"),
    pytest.param({"topology": "sentinel"} | EVERY_NODE, id="sentinel", marks=pytest.mark.sentinels),
]


def create_secret(applying, name, values):
    literals = (f"--from-literal={key}={value}" for key, value in values.items())
    applying.kubectl("create", "secret", "generic", name, *literals)


@pytest.mark.xdist_group("archive")  # these need the image of Sturdis
@pytest.mark.parametrize("keys", DEPLOYMENTS)
def test_doctor_finds_nothing_from_outside_or_inside(cluster, namespace, tmp_path, keys):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    if "proxy" in keys:  # otherwise two nodes have a pending proxy
        allow_all_nodes(cluster, namespace)
    create_secret(applying, "urls", {"STURDIS_NOTIFY": "http://127.0.0.1:8099/"})
    deployed = RunningDeployment(cluster, namespace, applying.spec(**WATCHED | keys))
    applying.apply()
    deployed.kubectl("rollout", "status", WATCH, "--timeout=180s")

    outside = doctor(deployed)
    assert outside.ids == set(), outside.output
    assert outside.unseen == (), outside.output

    (container,) = deployed.get(WATCH)["spec"]["template"]["spec"]["containers"]
    _verb, target, *_options = container["args"]
    run_inside = partial(cluster.try_kubectl, "-n", namespace, "exec", WATCH, "--", "sturdis")
    # DNS caches that the server's name did not exist when `watch` started.
    wait_until(lambda: run_inside("cli", target, "ping").returncode == 0, "the name resolves")
    inside = run_inside("doctor", "--json", target)
    report = json.loads(inside.stdout)
    assert "error" not in report, inside.stdout
    ids = {finding["id"] for finding in report["findings"]}
    assert ids <= SLOW_DISK_FINDINGS, inside.stdout


@pytest.mark.tier("s3")
@pytest.mark.xdist_group("archive")
@pytest.mark.thorough
def test_apply_runs_one_restore_test_for_new_backup(cluster, bucket, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    store = f"s3://{BUCKET}/{namespace}"
    create_secret(applying, "bucket", bucket.environ())
    file = applying.spec(archive={"store": store, "secret": "bucket"}, tools={"image": STURDIS})
    assert "first restore test" in applying.run("--yes").stdout
    assert "first restore test" not in applying.run("--yes").stdout
    assert doctor(RunningDeployment(cluster, namespace, file)).ids == set()
    wait_until(
        lambda: segments.last_restore_test(open_store(store)), "a proof", seconds=90, every=1
    )
    status = applying.sturdis(
        "archive", "status", "--context", cluster.context, "--spec", str(file)
    )
    assert " ago" in status.stdout.partition("Restore test  passed ")[2].splitlines()[0], (
        status.stdout
    )
