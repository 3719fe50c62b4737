"""Safety checks, hook errors and Ctrl-C handling for drills on Kubernetes."""

import json
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from sturdis.drill.cluster import deployment
from sturdis.drill.fault_options import NodeCrash
from sturdis.errors import DrillError
from sturdis.model.report import Verdict
from tests.cluster.drills.faulty import FaultyDeployment, deploy_for_faults
from tests.cluster.drills.scenes import (
    SCENARIO,
    CallbackFault,
    build_drill_args,
    drill,
    list_leftovers,
    make_fault,
    run_under_load,
)
from tests.support.running import STURDIS, sturdis
from tests.support.servers import wait_until

pytestmark = pytest.mark.xdist_group("safety")

UNLOADED = msgspec.structs.replace(SCENARIO, load=None, under_load=(0.0, 0.0), observe=0.0)
CUT = {"partition": ["touch", "cut-{pod-uid}"], "partition-end": ["touch", "joined-{pod-uid}"]}
"""Hooks that are heard of, and drop nothing."""
KILL = {"fault": {"kind": "kill"}, "load": None, "expect": {"figures": {"kills": {"at_least": 1}}}}
STEADY = {"steady": {"acknowledged": 1, "processed": 0}}


@pytest.fixture(scope="module")
def redis(cluster, tmp_path_factory):
    """Give a deployment that stays whole."""
    with deploy_for_faults(cluster, tmp_path_factory.mktemp("safety")) as instance:
        yield instance


@dataclass
class DrillFiles:
    """Files of hooks and drills in a folder."""

    redis: FaultyDeployment
    folder: Path

    def typed(self, hooks, **fields):
        """Give what is typed to run a drill with these hooks and fields."""
        hooks_file = self.folder / "hooks.yaml"
        file = self.folder / "drill.yaml"
        images = {"images": {"python": "cluster.test/bullmq-python:1"}}
        hooks_file.write_text(json.dumps(hooks | images))
        description = {"name": "of-a-test", "hypothesis": "It holds.", "undo": "It is mended."}
        once = {"needs": [], "rounds": 1, "under_load": [0, 0]}
        file.write_text(json.dumps(description | once | fields))
        return (str(file), "--hooks", str(hooks_file))

    def drill(self, hooks, **fields):
        return drill(self.redis, *self.typed(hooks, **fields), hooks=False)


@pytest.fixture
def drill_files(redis, tmp_path):
    return DrillFiles(redis, tmp_path)


def test_injects_no_fault_after_the_label_is_removed(redis, tmp_path):
    cluster = redis.deployed.cluster
    namespace = redis.namespace
    broken = []

    class Unlabelled(CallbackFault):
        def prepare(self):
            cluster.kubectl("label", "namespace", namespace, f"{deployment.DRILLS_LABEL}-")

    unlabelled = Unlabelled(lambda: broken.append(True))
    outcome = run_under_load(redis, tmp_path, lambda _on, _run: unlabelled, UNLOADED)
    cluster.kubectl(
        "label",
        "namespace",
        namespace,
        f"{deployment.DRILLS_LABEL}={deployment.ALLOWED_LABEL_VALUE}",
    )
    assert outcome.verdict == Verdict.UNKNOWN
    assert broken == []
    assert f"namespace {namespace} of" in str(outcome.reasons)
    assert "is not marked for drills" in str(outcome.reasons)


def test_unmarked_node_is_not_powered_off(redis, drill_files, tmp_path):
    crash = {"node-crash": ["touch", "off"], "node-return": ["touch", "on"]}
    result = drill_files.drill(crash, **(KILL | {"fault": {"kind": "node-crash"}}))
    assert result.status == 3
    assert result.run["verdict"] == "unknown"
    assert "is not marked for drills" in result.run["reasons"][0]["what"]
    broken = []
    scenario = msgspec.structs.replace(UNLOADED, fault=NodeCrash())
    with pytest.raises(DrillError) as error:
        run_under_load(redis, tmp_path, make_fault(lambda: broken.append(True)), scenario)
    assert error.value.code == "drill.not_marked"
    assert broken == []
    assert error.value.what.startswith("node ")


@pytest.mark.parametrize(
    ("hook", "expected"),
    [
        (["false", "{pod}"], "the hook false failed: it exited with code 1"),
        (["no-such-program", "{pod}"], "the hook no-such-program failed: "),
        (["true", "{pod}"], "the `kill` hook succeeded, but the server is still running"),
    ],
)
@pytest.mark.thorough
def test_reports_failing_or_ineffective_hook(hook, expected, redis, drill_files):
    before = redis.status()["containerID"]
    drilled = drill_files.drill({"kill": hook}, **KILL)
    assert drilled.status == 3
    assert drilled.run["verdict"] == "unknown"
    assert expected in str(drilled.run["reasons"])
    assert redis.status()["containerID"] == before


@pytest.mark.thorough
def test_graceful_shutdown_does_not_count_as_a_kill(redis, drill_files):
    kubectl = f"{redis.deployed.cluster.program} --context {redis.deployed.cluster.context}"
    command = f"{kubectl} exec -n {{namespace}} {{pod}} -c redis -- redis-cli shutdown || true"
    drilled = drill_files.drill({"kill": ["sh", "-c", command]}, **KILL)
    assert drilled.status == 1, drilled.run["reasons"]
    assert drilled.run["figures"]["kills"] == 0


@pytest.mark.thorough
def test_reports_ineffective_partition(drill_files):
    fault = {"kind": "partition", "seconds": 1}
    expect = {"figures": {"unmet": {"equals": 0}}}
    drilled = drill_files.drill(make_noop_hooks(drill_files), fault=fault, expect=expect, **STEADY)
    assert drilled.status == 3
    assert drilled.run["figures"]["unmet"] == 1


def test_ctrl_c_undoes_the_fault_and_cleans_up(redis, drill_files):
    args = drill_files.typed(
        make_noop_hooks(drill_files), fault={"kind": "partition", "seconds": 600}, **STEADY
    )
    command = [*STURDIS, *build_drill_args(redis, args[0], hooks=False), *args[1:]]
    drilling = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
    wait_until(lambda: any(drill_files.folder.glob("cut-*")), "the fault is injected", seconds=120)
    drilling.send_signal(signal.SIGINT)
    assert drilling.wait() == 130
    assert list(drill_files.folder.glob("joined-*"))
    assert list_leftovers(redis) == []
    undo = sturdis("drill", "undo")
    assert undo.returncode == 0
    assert undo.stdout == "Nothing to undo.\n"


def make_noop_hooks(drill_files):
    """Give the hooks that drop nothing, with their files in the test's folder."""
    return {key: [touch, str(drill_files.folder / name)] for key, (touch, name) in CUT.items()}
