"""The objects of a deployment with sentinels."""

import re

import pytest

from sturdis.errors import SpecError
from sturdis.model.render import objects
from sturdis.model.render.sentinel_conf import KnownMaster, parse_known_master
from sturdis.model.spec import Access, Spec, Storage
from sturdis.model.spec.failover import Failover
from sturdis.model.spec.proxy import Proxy

pytestmark = pytest.mark.pure

SENTINEL = Spec(topology="sentinel")


def get_containers(spec: Spec):
    template = objects.deployment(spec)["statefulset.yaml"]["spec"]["template"]
    return {container["name"]: container for container in template["spec"]["containers"]}


def test_three_pods_have_server_sentinel_and_stable_address():
    manifests = objects.deployment(SENTINEL)
    assert manifests["statefulset.yaml"]["spec"]["replicas"] == 3
    assert {"redis", "sentinel"} < set(get_containers(SENTINEL))
    for number in range(3):
        service = manifests[f"service-{number}.yaml"]["spec"]
        assert service["type"] == "ClusterIP"
        assert "clusterIP" not in service
        assert service["selector"]["statefulset.kubernetes.io/pod-name"] == f"redis-{number}"


@pytest.mark.parametrize("seconds", [0, 10, 24, 600])
def test_timeouts_exceed_the_longest_script_and_proxy_times_out_first(seconds):
    spec = Spec(topology="sentinel", failover=Failover(seconds))
    manifests = objects.deployment(spec)
    files = manifests["configmap.yaml"]["data"] | manifests["proxy-configmap.yaml"]["data"]

    def number(file, before):
        return int(re.search(rf"{before}(\d+)", files[file])[1])

    proxy = number("haproxy.cfg", r"backend master\n  timeout check ")
    sentinels = number("sentinel-0.conf", r"down-after-milliseconds \S+ ")
    assert 1000 * seconds < proxy < sentinels == number("probe.sh", "down_after_busy='")
    assert proxy < number("redis.conf", "\nbusy-reply-threshold ")
    assert sentinels < 1000 * number("redis.conf", "\nrepl-timeout ")
    alive = get_containers(spec)["redis"]["livenessProbe"]
    assert sentinels < 1000 * alive["periodSeconds"] * (alive["failureThreshold"] - 1)


def test_deployments_share_no_master_name_or_secret():
    names = set()
    for spec in (SENTINEL, Spec(topology="sentinel", name="a"), Spec("a", "b", "sentinel")):
        conf = objects.deployment(spec)["configmap.yaml"]["data"]["sentinel-1.conf"]
        name = f"{spec.namespace}.{spec.name}"
        assert parse_known_master(conf, name) == KnownMaster(0, 6379)
        (password,) = (
            variable["valueFrom"]["secretKeyRef"]["name"]
            for variable in get_containers(spec)["sentinel"]["env"]
            if variable["name"] == "REDISCLI_AUTH"
        )
        names |= {name, f"{spec.namespace}/{password}"}
    assert len(names) == 6


@pytest.mark.parametrize(
    ("spec", "key"),
    [
        (Spec(topology="sentinel", access=Access(open=True)), "access.open"),
        (
            Spec(topology="sentinel", access=Access(tls_secret="t"), proxy=Proxy(image=None)),
            "access.tlsSecret",
        ),
        (Spec(topology="sentinel", storage=Storage(existing_claim="c")), "storage.existingClaim"),
    ],
)
def test_rejects_options_unsupported_with_sentinels(spec, key):
    with pytest.raises(SpecError, match=key) as exc_info:
        objects.deployment(spec)
    assert exc_info.value.code == "spec.topology"
