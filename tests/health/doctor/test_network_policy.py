"""Which pods the NetworkPolicy admits, and which of them `doctor` takes for clients."""

import pytest

from sturdis.errors import SpecError
from sturdis.health.doctor.rules.kubernetes.network_policy import mentions_service
from sturdis.model.render import network
from sturdis.model.spec import Spec
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

BY_NAMESPACE = "access: {networkPolicy: namespaces}"
BY_POD = "access: {networkPolicy: true, clientNamespaces: [shop]}"
POD_LABEL = {"redis-client": "true"}
NAMESPACE_LABEL = {"redis/redis-client": "true"}


@pytest.mark.parametrize(
    ("config", "namespace", "namespace_labels", "pod_labels", "is_admitted"),
    [
        (BY_NAMESPACE, "redis", {}, {}, True),
        (BY_NAMESPACE, "shop", NAMESPACE_LABEL, {}, True),
        (BY_NAMESPACE, "shop", POD_LABEL, POD_LABEL | NAMESPACE_LABEL, False),
        (f"{BY_NAMESPACE}\nnamespace: stage", "shop", NAMESPACE_LABEL, {}, False),
        (f"{BY_NAMESPACE}\nname: jobs", "shop", NAMESPACE_LABEL, {}, False),
        (BY_POD, "redis", {}, {}, False),
        (BY_POD, "shop", {}, POD_LABEL, True),
        (BY_POD, "blog", NAMESPACE_LABEL, POD_LABEL, False),
    ],
)
def test_admits_only_the_clients_of_this_deployment(
    config, namespace, namespace_labels, pod_labels, is_admitted
):
    pod = {"metadata": {"namespace": namespace, "labels": pod_labels}}
    namespaces = [{"metadata": {"name": namespace, "labels": namespace_labels}}]
    assert network.admits_pod(parse(config, source=""), pod, namespaces) == is_admitted


@pytest.mark.parametrize(
    ("access", "reason"),
    [
        ("networkPolicy: namespace", "expected true, false or namespaces"),
        ("networkPolicy: namespaces, clientNamespaces: [shop]", "without networkPolicy: true"),
    ],
)
def test_rejects_invalid_policy_settings(access, reason):
    with pytest.raises(SpecError) as error:
        parse(f"access: {{{access}}}", source="")
    assert reason in error.value.why


@pytest.mark.parametrize(
    ("value", "is_client"),
    [
        ("redis.redis", True),
        ("redis://redis.redis:6379", True),
        ("redis.redis.svc.cluster.local", True),
        ("redis-1.redis.svc.cluster.local:26379", True),
        ("redis", False),
        ("redis.redis-stage.svc", False),
        ("my-redis.redis.svc", False),
        ("redis-0.redis.other.svc", False),
    ],
)
def test_recognizes_only_the_addresses_of_this_deployment(value, is_client):
    pod = {"spec": {"containers": [{"env": [{"name": "HOST", "value": value}]}]}}
    assert mentions_service(Spec(), pod) == is_client
