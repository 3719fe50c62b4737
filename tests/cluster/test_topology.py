"""One server becomes three and one again, under load: by apply, and by the runbook for Git."""

import itertools
import json
import re
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from sturdis.access.kubernetes.api import connect
from sturdis.deploy.apply.hand_over import SentinelPodGroup
from sturdis.deploy.apply.members import SentinelPodState
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.load import log as load_log
from sturdis.model.target import ClusterRequest
from tests.cluster import archiving, gitops
from tests.cluster.applying import ApplyRunner, get_changes, run_in_shell
from tests.cluster.deployments import RunningDeployment
from tests.cluster.machine import argocd
from tests.cluster.sentinel_load import run_sentinel_load
from tests.documents import ROOT
from tests.support import loads
from tests.support.servers import wait_until

pytestmark = [pytest.mark.sentinels, pytest.mark.timeout(900)]

CLOSED = {"networkPolicy": True}
WAIT = "600"


def members(deployed: RunningDeployment) -> tuple[SentinelPodState, ...]:
    with connect(ClusterRequest(deployed.cluster.context), deployed.spec) as (cluster, spec):
        return SentinelPodGroup(cluster, spec).inspect_members()


def await_failover_armed(deployed: RunningDeployment) -> None:
    """Wait until all three sentinels answer; then no trace of a hand-over may be left.

    A sentinel can spin when another pod is replaced, until its liveness probe restarts it:
    docs/decisions/sentinel.md#addresses.
    """
    group: list[SentinelPodState] = []

    def all_answer() -> bool:
        group[:] = members(deployed)
        return all(member.sentinel for member in group)

    wait_until(all_answer, "all sentinels answer", seconds=120, every=1)
    assert not [member for member in group if member.is_suspended or member.is_marked]


def make_progress_check(log: Path, tell: Callable[[str], None]) -> Callable[[str], None]:
    """Give a function that waits for more jobs, and tells the longest wait since its last call."""
    since = [0, time.monotonic()]

    def flows(what: str) -> None:
        for kind in (AddAcknowledged, JobProcessed):
            loads.wait_for_events(log, kind, loads.count_events(log, kind) + 20)
        times = sorted(
            event.at for event in load_log.read_events(log) if isinstance(event, AddAcknowledged)
        )
        recent = times[int(since[0]) :]
        longest = max(later - sooner for sooner, later in itertools.pairwise(recent))
        took = time.monotonic() - since[1]
        tell(f"topology, {what}: {took:.0f}s, writes waited {longest / 1000:.1f}s at most")
        since[:] = len(times) - 1, time.monotonic()

    return flows


def follow_advice(applying: ApplyRunner, printed: str) -> None:
    """Type each command with which apply ends."""
    advised = re.findall(r"(?m)^  ((?:sturdis .*|kubectl .* get secret .*))$", printed)
    assert len(advised) >= 2, printed
    for command in advised:
        result = run_in_shell(command, applying.folder)
        assert result.returncode in {0, 1, 3}, (
            command + result.stdout + result.stderr
        )  # verify may warn
        assert result.stdout, command + result.stderr


@pytest.mark.thorough
def test_changes_topology_to_sentinel_and_back(cluster, namespace, tmp_path, report_metrics):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    deployed = RunningDeployment(cluster, namespace, applying.spec(access=CLOSED))

    def apply(topology: str, *args: str) -> subprocess.CompletedProcess[str]:
        applying.spec(topology=topology, access=CLOSED)
        result = applying.run("--yes", *args, wait=WAIT)
        assert result.returncode == 0, result.stdout + result.stderr
        return result

    follow_advice(applying, apply("single").stdout)
    with run_sentinel_load(
        deployed, tmp_path, lambda line: report_metrics(f"topology, {line}")
    ) as redis:
        flows = make_progress_check(redis.log, report_metrics)
        result = apply("sentinel")
        assert "Downtime: writes pause once for about" in result.stderr
        flows("one to three")
        follow_advice(applying, result.stdout)
        assert [member.role for member in members(deployed)].index("master") != 0

        # The way back is interrupted, and taken back.
        applying.spec(access=CLOSED)
        assert "becomes master" in apply("single", "--prepare").stderr
        flows("hand-over")
        assert members(deployed)[0].role == "master"
        assert get_changes(json.loads(apply("sentinel", "--json").stdout)) == {
            "pod/redis-0": "resume"
        }
        await_failover_armed(deployed)

        # It is interrupted again, and repeated.
        applying.spec(access=CLOSED)
        status, output = applying.interrupted("Done: hand over")
        assert status == 130, output
        apply("single")
        flows("three to one")
        assert "Nothing to change" in apply("single").stderr
        left = applying.kubectl("get", "services,deployments,pdb,pvc", "--output=name").split()
        claims = [f"persistentvolumeclaim/data-redis-{number}" for number in range(3)]
        assert left == ["service/redis", "service/redis-headless", *claims]

        # Two whole, stale volumes and a majority of sentinels start while the first pod is gone.
        applying.spec(topology="sentinel", access=CLOSED)
        assert "out of date" in applying.run("--yes", wait="0").stderr
        applying.kubectl("delete", "pod", "redis-0", "--wait=false")
        apply("sentinel")
        flows("one to three, with stale volumes and a restart")
        await_failover_armed(deployed)
        applying.kubectl("exec", "redis-1", "-c", "redis", "--", "ls", "/data/earlier-1")
        apply("single")
        flows("three to one")


def runbook() -> dict[str, list[str]]:
    """Give the commands of each part of the runbook, by the comment that begins it."""
    page = (ROOT / "docs/move-or-scale.md").read_text().partition("## With Git and Argo CD")[2]
    blocks = (block.splitlines() for block in re.findall(r"```sh\n# (.*?)```", page, re.DOTALL))
    return {title: commands for title, *commands in blocks}


def follow_steps_to_stop_the_backup(refusal: str, folder: Path) -> str:
    """Run the printed steps that come before the push, and return the command that follows it."""
    pause, delete, prepare, resume = re.findall(r"(?m)^ +((?:kubectl|sturdis) .*)$", refusal)
    for command in (pause, delete, f"{prepare} --yes"):
        result = run_in_shell(command, folder)
        assert result.returncode == 0, command + result.stdout + result.stderr
    return resume


@pytest.mark.tier("s3")
@pytest.mark.tier("gitops")
@pytest.mark.xdist_group("namespace redis or Argo CD")
@pytest.mark.thorough
def test_gitops_runbook_changes_topology_both_ways(cluster, bucket, tmp_path, report_metrics):
    def follow(topology: str, part: str) -> str:
        kept.repository.spec.write_text(kept.text(f"{closed}topology: {topology}\n"))
        printed = ""
        commands = runbook()[part]
        if topology == "sentinel":
            refusal = run_in_shell("sturdis apply --prepare --yes", kept.repository.folder).stderr
            commands.append(follow_steps_to_stop_the_backup(refusal, kept.repository.folder))
        for command in commands:
            result = run_in_shell(command, kept.repository.folder)
            assert result.returncode == 0, command + result.stdout + result.stderr
            printed += result.stderr
        kept.application.settled(kept.repository.git("rev-parse", "HEAD"))
        return printed

    closed = "access: {passwordSecret: redis-auth}\nstorage: {size: 1Gi}\n"
    closed += archiving.SPEC % "topology"
    with (
        argocd.run_argocd(),
        gitops.deploy_with_argocd(
            cluster, folder=tmp_path, environment="base", name="queue", more=closed
        ) as kept,
    ):
        kept.application.until(lambda status: gitops.state(status)[0] == "Synced")
        keys = ("password", "exporter-password", "sturdis-password")
        values = (f"--from-literal={key}={secrets.token_hex(12)}" for key in keys)
        kept.kubectl("create", "secret", "generic", "redis-auth", *values)
        values = (f"--from-literal={name}={value}" for name, value in bucket.environ().items())
        kept.kubectl("create", "secret", "generic", "bucket", *values)
        kept.application.settled(kept.repository.git("rev-parse", "HEAD"))
        with run_sentinel_load(
            kept.deployed, tmp_path, lambda line: report_metrics(f"Git, {line}")
        ) as redis:
            flows = make_progress_check(redis.log, report_metrics)
            assert "replaces one server with three" in follow("sentinel", "change the topology")
            flows("one to three by Git")
            kept.kubectl("rollout", "status", "deployment/queue-archive", "--timeout=120s")
            await_failover_armed(kept.deployed)
            assert "A sync alone" in follow("single", "change the topology")
            flows("three to one by Git")
