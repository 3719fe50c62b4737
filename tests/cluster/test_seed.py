"""Common kubectl commands work verbatim on a deployment with a password.

test_seed_as_typed.py has them without one.
"""

import secrets
from collections.abc import Iterator

import pytest

from sturdis.model.render import objects, yamltext
from tests.cluster.clusters import Cluster, Shell
from tests.support.spec_text import parse

pytestmark = pytest.mark.xdist_group("namespace redis or Argo CD")

SPEC = """\
access: {passwordSecret: redis-auth}
engine: {image: 'redis:8.0.2'}
memory: {limit: 128Mi}
storage: {size: 1Gi}
"""
KEYS = ("password", "exporter-password", "sturdis-password")
REDIS_CLI = "kubectl exec -n redis redis-0 -c redis -- redis-cli"
WAIT = "kubectl wait --for=condition=ready pod -n redis redis-0 --timeout=60s"


@pytest.fixture(scope="module")
def shell(cluster: Cluster) -> Iterator["Shell"]:
    """Give a shell beside the deployment in the namespace that the commands name."""
    spec = parse(SPEC, source="sturdis.yaml")
    with cluster.namespace("redis"):
        lines = "".join(f"{key}={secrets.token_hex(16)}\n" for key in KEYS)
        make = ("create", "secret", "generic", "redis-auth", "-n", "redis")
        cluster.kubectl(*make, "--from-env-file=/dev/stdin", given=lines)
        text = yamltext.dump_documents(objects.deployment(spec).values())
        server_side = ("--server-side", "--field-manager=sturdis", "--force-conflicts")
        cluster.kubectl("apply", *server_side, "-f", "-", given=text)
        cluster.wait_ready("redis", "redis-0")
        yield Shell(cluster)


def test_ping_is_answered(shell):
    assert shell(f"{REDIS_CLI} ping") == "PONG\n"


def test_writes_can_be_read_back(shell):
    assert shell(f"{REDIS_CLI} SET test hello") == "OK\n"
    assert shell(f"{REDIS_CLI} GET test") == "hello\n"


@pytest.mark.parametrize(
    ("name", "value"), [("appendonly", "yes"), ("maxmemory-policy", "noeviction")]
)
def test_server_has_documented_settings(name, value, shell):
    assert shell(f"{REDIS_CLI} CONFIG GET {name}").split() == [name, value]


def test_metrics_report_redis_up(shell):
    raw = "/api/v1/namespaces/redis/pods/redis-0:9121/proxy/metrics"
    assert shell(f"kubectl get --raw {raw} | grep '^redis_up '") == "redis_up 1\n"


def test_curl_reads_the_metrics_through_a_forwarded_port(shell):
    forwarded = """
        coproc kubectl port-forward -n redis redis-0 :9121
        read -r _ _ address _ <&"${COPROC[0]}"
        curl -s "http://$address/metrics" | grep '^redis_up '
        kill "$COPROC_PID"
    """
    assert shell(forwarded) == "redis_up 1\n"


def test_wget_reads_the_metrics_in_the_exporters_container(shell):
    wget = "kubectl exec -n redis redis-0 -c redis-exporter -- wget -qO- localhost:9121/metrics"
    assert "\nredis_up 1\n" in shell(wget)


def test_data_survives_pod_deletion(shell):
    assert shell(f'{REDIS_CLI} SET persist "test data"') == "OK\n"
    shell("kubectl delete pod -n redis redis-0")
    shell("kubectl wait --for=create pod -n redis redis-0 --timeout=60s")
    shell(WAIT)
    assert shell(f"{REDIS_CLI} GET persist") == "test data\n"


def test_objects_have_the_expected_names(shell):
    assert "redis-0" in shell("kubectl get pods -n redis")
    assert "data-redis-0" in shell("kubectl get pvc -n redis")
    assert "6379/TCP" in shell("kubectl get svc -n redis")


def test_clients_connect_by_service_name(shell):
    name = "redis.redis.svc.cluster.local"
    shell.cluster.wait_routed("redis", "redis-0", name)
    assert shell(f"{REDIS_CLI} -h {name} ping") == "PONG\n"
