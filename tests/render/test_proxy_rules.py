"""The objects that lead the address of several servers to their master, and their check."""

import copy

import pytest

from sturdis.manifests import DEPLOYMENT, SERVICE, Ref, ref_of, selects
from sturdis.render import objects
from sturdis.report import Verdict
from sturdis.spec import Access, Spec
from sturdis.spec.proxy import Proxy
from sturdis.verify import checks
from tests.support.in_cluster import seen

pytestmark = pytest.mark.pure

SENTINEL = Spec(topology="sentinel")
WITHOUT = Spec(topology="sentinel", proxy=Proxy(image=None))


def ports(service):
    return [port["port"] for port in service["spec"]["ports"]]


def test_only_the_clients_service_selects_the_proxy_and_it_selects_no_server():
    found = objects.deployment(Spec(topology="sentinel", access=Access(tls_secret="tls")))
    proxy = found["proxy-deployment.yaml"]["spec"]["template"]
    services = {name: one for name, one in found.items() if one["kind"] == "Service"}
    assert [name for name, one in services.items() if selects(one, proxy)] == ["service.yaml"]
    assert not selects(found["service.yaml"], found["statefulset.yaml"]["spec"]["template"])
    assert ports(found["service.yaml"]) == ports(found["service-1.yaml"]) == [6379, 6380, 26379]


def test_the_servers_policy_admits_the_proxy_and_the_proxys_admits_the_same_clients():
    access = Access(network_policy=True, client_namespaces=("shop",))
    found = objects.deployment(Spec(topology="sentinel", access=access))
    rule = found["networkpolicy.yaml"]["spec"]["ingress"][0]
    labels = found["proxy-deployment.yaml"]["spec"]["template"]["metadata"]["labels"]
    assert rule["from"][0]["podSelector"]["matchLabels"].items() <= labels.items()
    assert found["proxy-networkpolicy.yaml"]["spec"]["ingress"] == [rule]


def test_without_a_proxy_the_service_leads_to_the_sentinels_even_if_no_pod_is_ready():
    found = objects.deployment(WITHOUT)
    assert not [name for name in found if name.startswith("proxy")]
    assert ports(found["service.yaml"]) == [26379]
    assert found["service.yaml"]["spec"]["publishNotReadyAddresses"]


def judged(live):
    pod = copy.deepcopy(objects.deployment(SENTINEL)["statefulset.yaml"]["spec"]["template"])
    pod["metadata"]["name"] = "redis-0"
    findings = checks.check(SENTINEL, seen(live=live, pod=pod)).findings
    return next(one for one in findings if one.check == "cluster.service")


@pytest.mark.parametrize(
    ("ready", "verdict"), [(2, Verdict.PASS), (1, Verdict.WARN), (0, Verdict.FAIL)]
)
def test_verify_counts_the_proxys_ready_pods(ready, verdict):
    live = {ref_of(one): one for one in objects.deployment(SENTINEL).values()}
    live[Ref(DEPLOYMENT, "redis-proxy", "redis")]["status"] = {"readyReplicas": ready}
    assert judged(live).verdict is verdict


def test_the_service_of_an_earlier_release_is_a_warning_and_is_asked_at_the_sentinels_port():
    live = {ref_of(one): one for one in objects.deployment(WITHOUT).values()}
    assert judged(live).verdict is Verdict.WARN
    assert objects.served_port(SENTINEL, live[Ref(SERVICE, "redis", "redis")]) == 26379
