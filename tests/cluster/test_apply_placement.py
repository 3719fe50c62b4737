"""`apply` with pod placement settings is accepted by the API server and idempotent."""

import uuid
from pathlib import Path

import pytest

from tests.cluster.applying import ApplyRunner, get_changes
from tests.support.tls_servers import Authority

POD = {
    "cpu": 0.05,
    "cpuLimit": 2,
    "nodeSelector": {"kubernetes.io/os": "linux"},
    "tolerations": [{"key": "dedicated", "value": "redis", "effect": "NoSchedule"}],
    "affinity": {
        "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "none", "operator": "DoesNotExist"}]}
                ]
            }
        }
    },
    "priorityClass": "system-cluster-critical",
    "pullSecrets": ["registry"],
}


@pytest.fixture
def applying(cluster, tmp_path):
    """Give a spec whose namespace has a certificate."""
    cert, key = Authority(tmp_path / "tls").certificate("tls", "redis")
    with cluster.namespace(f"sturdis-{uuid.uuid4().hex[:8]}") as name:
        cluster.apply(
            {
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": {"name": "certificate"},
                "type": "kubernetes.io/tls",
                "stringData": {
                    "tls.crt": Path(cert).read_text(),
                    "tls.key": Path(key).read_text(),
                },
            },
            namespace=name,
        )
        yield ApplyRunner(cluster, name, tmp_path)


@pytest.mark.thorough
def test_pod_with_placement_serves_tls_and_uses_existing_claim(applying):
    access = {"open": True, "tlsSecret": "certificate"}
    same = {"access": access, "pod": POD, "labels": {"a": "b"}, "annotations": {"c": "d"}}
    applying.spec(**same)
    assert applying.apply()["serves"]
    assert get_changes(applying.apply()) == {}
    assert applying.redis("--tls", "--insecure", "-p", "6380", "set", "kept", "yes") == "OK"
    applying.spec(**same, storage={"size": "1Gi", "existingClaim": "data-redis-0"})
    assert get_changes(applying.apply()) == {"statefulset/redis": "re-create"}
    assert applying.redis("get", "kept") == "yes"
    assert get_changes(applying.apply()) == {}
