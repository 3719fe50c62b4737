"""Tests for the proxy manifests and the checks that verify them."""

import copy

import pytest

from sturdis.health.verify import checks
from sturdis.model.manifests import DAEMON_SET, DEPLOYMENT, SERVICE, Ref, get_ref, selects_pod
from sturdis.model.render import network, objects
from sturdis.model.report import Verdict
from sturdis.model.spec import Access, Spec
from sturdis.model.spec.proxy import Proxy
from tests.support.in_cluster import with_cluster

pytestmark = pytest.mark.pure

SENTINEL = Spec(topology="sentinel")
EVERY_NODE = Spec(topology="sentinel", proxy=Proxy(every_node=True))
WITHOUT = Spec(topology="sentinel", proxy=Proxy(image=None))


def get_ports(service):
    return [port["port"] for port in service["spec"]["ports"]]


def test_only_the_client_service_selects_the_proxy():
    manifests = objects.deployment(Spec(topology="sentinel", access=Access(tls_secret="tls")))
    proxy = manifests["proxy-deployment.yaml"]["spec"]["template"]
    services = {
        name: manifest for name, manifest in manifests.items() if manifest["kind"] == "Service"
    }
    assert [name for name, manifest in services.items() if selects_pod(manifest, proxy)] == [
        "service.yaml"
    ]
    assert not selects_pod(
        manifests["service.yaml"], manifests["statefulset.yaml"]["spec"]["template"]
    )
    assert (
        get_ports(manifests["service.yaml"])
        == get_ports(manifests["service-1.yaml"])
        == [6379, 6380, 26379]
    )


def test_network_policies_admit_the_proxy_and_its_clients():
    access = Access(network_policy=True, client_namespaces=("shop",))
    manifests = objects.deployment(Spec(topology="sentinel", access=access))
    rule = manifests["networkpolicy.yaml"]["spec"]["ingress"][0]
    labels = manifests["proxy-deployment.yaml"]["spec"]["template"]["metadata"]["labels"]
    assert rule["from"][0]["podSelector"]["matchLabels"].items() <= labels.items()
    assert manifests["proxy-networkpolicy.yaml"]["spec"]["ingress"] == [rule]


def test_service_without_proxy_includes_unready_sentinels():
    manifests = objects.deployment(WITHOUT)
    assert not [name for name in manifests if name.startswith("proxy")]
    assert get_ports(manifests["service.yaml"]) == [26379]
    assert manifests["service.yaml"]["spec"]["publishNotReadyAddresses"]


def run_check(live, check="cluster.service", spec=SENTINEL, **facts):
    pod = copy.deepcopy(objects.deployment(SENTINEL)["statefulset.yaml"]["spec"]["template"])
    pod["metadata"]["name"] = "redis-0"
    findings = checks.check(spec, with_cluster(live=live, pod=pod, **facts)).findings
    return next(finding for finding in findings if finding.check == check)


@pytest.mark.parametrize(
    ("ready", "verdict"), [(2, Verdict.PASS), (1, Verdict.WARN), (0, Verdict.FAIL)]
)
def test_verify_counts_the_proxys_ready_pods(ready, verdict):
    live = {get_ref(manifest): manifest for manifest in objects.deployment(SENTINEL).values()}
    live[Ref(DEPLOYMENT, "redis-proxy", "redis")]["status"] = {"readyReplicas": ready}
    assert run_check(live).verdict is verdict


def test_legacy_service_warns_and_is_probed_at_the_sentinel_port():
    live = {get_ref(manifest): manifest for manifest in objects.deployment(WITHOUT).values()}
    assert run_check(live).verdict is Verdict.WARN
    assert objects.get_service_port(SENTINEL, live[Ref(SERVICE, "redis", "redis")]) == 26379


def test_clients_use_the_proxy_on_their_own_node():
    manifests = objects.deployment(EVERY_NODE)
    proxy = manifests["proxy-daemonset.yaml"]["spec"]["template"]
    assert selects_pod(manifests["service.yaml"], proxy)
    assert manifests["service.yaml"]["spec"]["internalTrafficPolicy"] == "Local"
    assert proxy["spec"]["tolerations"] == [{"operator": "Exists"}]
    assert not {"proxy-deployment.yaml", "proxy-poddisruptionbudget.yaml"} & set(manifests)
    assert not network.get_node_failure_advice(EVERY_NODE)
    for other in (Spec(), SENTINEL, WITHOUT):
        assert "socketTimeout" in network.get_node_failure_advice(other)


@pytest.mark.parametrize("profile", ["full", "plain"])
def test_per_node_proxy_of_a_single_server_needs_no_secret(profile):
    spec = Spec(profile=profile, proxy=EVERY_NODE.proxy)
    rendered = objects.deployment(spec)
    proxy = rendered["proxy-daemonset.yaml"]["spec"]["template"]
    assert selects_pod(rendered["service.yaml"], proxy)
    assert rendered["service.yaml"]["spec"]["internalTrafficPolicy"] == "Local"
    assert get_ports(rendered["service.yaml"]) == get_ports(rendered["service-0.yaml"]) == [6379]
    assert "secretKeyRef" not in str(proxy)
    assert "poddisruptionbudget.yaml" not in rendered
    assert not network.get_node_failure_advice(spec)


@pytest.mark.parametrize(("ready", "verdict"), [(5, Verdict.PASS), (4, Verdict.WARN)])
def test_verify_requires_proxy_on_each_node(ready, verdict):
    live = {get_ref(manifest): manifest for manifest in objects.deployment(EVERY_NODE).values()}
    status = {"numberReady": ready, "desiredNumberScheduled": 5}
    live[Ref(DAEMON_SET, "redis-proxy", "redis")]["status"] = status
    assert run_check(live, spec=EVERY_NODE).verdict is verdict


@pytest.mark.parametrize(
    ("nodes", "verdict", "expected"),
    [
        ("abc", Verdict.PASS, "redis-2 on c"),
        ("aba", Verdict.WARN, "redis-0 and redis-2 run on node a"),
        ("aaa", Verdict.WARN, "redis-0, redis-1 and redis-2 run on node a"),
        ("ab", Verdict.UNKNOWN, "2 of 3"),
    ],
)
def test_verify_says_where_the_pods_are(nodes, verdict, expected):
    live = {get_ref(manifest): manifest for manifest in objects.deployment(SENTINEL).values()}
    placed = {f"redis-{number}": node for number, node in enumerate(nodes)}
    finding = run_check(live, "cluster.placement", nodes=placed)
    assert finding.verdict is verdict
    assert expected in finding.seen
