"""`profile: plain` with a password and TLS: the verbs on it, and both changes of profile."""

import re
import time

import pytest

from tests.cluster.applying import ApplyRunner, get_changes
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.plain_client import PlainClient
from tests.support.tls_servers import Authority

ACCESS = {"tlsSecret": "tls"}


@pytest.mark.thorough
def test_both_changes_of_profile_keep_every_job_under_load(
    cluster, namespace, tmp_path, report_metrics
):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    certificate, key = Authority(tmp_path / "authority").certificate("server", "localhost")
    applying.kubectl("create", "secret", "tls", "tls", f"--cert={certificate}", f"--key={key}")
    deployed = RunningDeployment(cluster, namespace, applying.spec(profile="plain", access=ACCESS))
    applying.apply()
    client = PlainClient(cluster, namespace)
    client.start("redis-passwords")

    for profile, action in (("full", "create"), ("plain", "remove")):
        applying.spec(profile=profile, access=ACCESS)
        steps = get_changes(applying.apply())
        assert steps["configmap/redis-config"] == steps["configmap/redis-dashboard"] == action
        client.wait_flowing(time.time())
        assert client.lost(POD) == set()
    report_metrics(f"plain to full and back: none of {len(client.events('added'))} jobs lost")

    assert get_changes(applying.apply()) == {}
    assert applying.redis("--tls", "--insecure", "-p", "6380", "ping") == "PONG"
    verified = deployed.verify()
    assert verified.status == 0, verified.not_passed
    assert verified.verdict("settings.lasting") == verified.verdict("metrics") == "pass"


@pytest.mark.usefixtures("machine")  # whose namespaces select only two of the four nodes
@pytest.mark.thorough
def test_pending_proxy_is_explained_and_the_server_still_serves(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    deployed = RunningDeployment(cluster, namespace, applying.spec(profile="plain"))
    applying.apply()
    applying.spec(profile="plain", pod={"lostNodeSeconds": 5}, proxy={"everyNode": True})
    blocked = applying.run("--yes", wait="6")
    assert blocked.returncode
    assert re.search(r"(?m)^daemonset/.* \(\d+s\)$", blocked.stderr)
    for phrase in ("after 6s", "cannot schedule pod", "remove proxy.everyNode"):
        assert phrase in blocked.stderr

    verified = deployed.verify("--read-only")
    assert verified.verdict("cluster.service") == "pass"
    assert (
        "after 300s, but sturdis.yaml specifies 5s" in verified.checks["cluster.lost_node"]["seen"]
    )
    for verb in ("doctor", "restore"):
        advised = deployed.sturdis(verb)
        assert "profile: full and archive.store" in advised.stdout + advised.stderr

    applying.spec(profile="plain")
    assert get_changes(applying.apply())["daemonset/redis-proxy"] == "remove"
