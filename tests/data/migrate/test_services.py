"""The client Service is routed to another server and then restored exactly."""

import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.migrate import services
from sturdis.data.migrate.services import CLOSED_PORT
from sturdis.errors import ClusterError, FormatError, UsageError
from sturdis.model.manifests import POD, SERVICE, Ref

pytestmark = pytest.mark.pure

WORDS = st.sampled_from(("app", "release", "redis", "queue", "master"))
LABELS = st.dictionaries(WORDS, WORDS, min_size=1)
TARGETS = st.none() | WORDS | st.integers(1, 65535)
REF = Ref(SERVICE, "queue", "shop")


@st.composite
def service_manifests(draw: st.DrawFn) -> dict[str, Any]:
    """Give a Service with port 6379, and perhaps others."""
    ports = [{"port": 6379}, *({"port": port} for port in draw(st.sets(st.integers(1, 999))))]
    for port in ports:
        if (target := draw(TARGETS)) is not None:
            port["targetPort"] = target  # type: ignore[assignment]  # or a name
    spec = {"selector": draw(LABELS), "ports": draw(st.permutations(ports))}
    return {"metadata": {"name": "queue", "namespace": "shop", "uid": "1"}, "spec": spec}


def merge_patch(service: dict[str, Any], change: dict[str, Any] | None) -> dict[str, Any]:
    """Merge a change into a Service as the API server does (RFC 7396)."""
    manifest = copy.deepcopy(service)
    if change is not None:
        selector = manifest["spec"]["selector"] | change["spec"]["selector"]
        kept = {key: value for key, value in selector.items() if value is not None}
        manifest["spec"] |= {"selector": kept, "ports": change["spec"]["ports"]}
    return manifest


@pytest.mark.slow
@given(service_manifests(), LABELS, st.sampled_from(("redis", CLOSED_PORT)))
def test_service_is_redirected_and_restored(service, labels, target):
    before = services.read_original_routing(service, None)
    pod = {"metadata": {"labels": {services.POD_NAME_LABEL: "queue-0"}}, "spec": {"containers": []}}
    keeper = services.build_temp_service(REF, before, pod, 6379)
    desired = services.build_routing(before, labels, 6379, target)
    led = merge_patch(service, services.build_routing_patch(service, desired))
    assert led["spec"]["selector"] == labels
    assert {port["targetPort"] for port in led["spec"]["ports"] if port["port"] == 6379} == {target}
    assert services.build_routing_patch(led, desired) is None
    noted = services.read_original_routing(led, keeper)  # by the next run
    assert merge_patch(led, services.build_routing_patch(led, noted)) == service


@pytest.mark.parametrize(
    ("host", "namespace"),
    [("queue", "here"), ("queue.shop", "shop"), ("queue.shop.svc.cluster.local", "shop")],
)
def test_parses_service_from_host_name(host, namespace):
    assert services.parse_service_host(host, "here") == Ref(SERVICE, "queue", namespace)


def test_rejects_host_that_is_not_a_service():
    with pytest.raises(UsageError):
        services.parse_service_host("redis.example.com", "here")


@pytest.mark.parametrize(
    ("service", "new", "why"),
    [
        ({"selector": {"app": "queue"}}, "other", "only select pods in that namespace"),
        ({}, "shop", "has no selector"),
        ({"selector": {"app": "queue"}, "clusterIP": "None"}, "shop", "is headless"),
    ],
)
def test_rejects_service_that_cannot_be_redirected(service, new, why):
    manifest = {"metadata": {"name": "queue"}, "spec": service}
    with pytest.raises(ClusterError) as exc_info:
        services.require_redirectable(manifest, REF, Ref(POD, "redis-0", new))
    assert why in exc_info.value.why


def test_annotation_is_versioned_and_newer_is_rejected():
    before = services.ServiceRouting({"app": "queue"}, [{"port": 6379}])
    keeper = services.build_temp_service(REF, before, {"metadata": {}}, 6379)
    annotations = keeper["metadata"]["annotations"]
    stored = json.loads(annotations[services.ROUTING_ANNOTATION])
    assert services.read_original_routing({}, keeper) == before

    assert stored.pop("format") == 1
    annotations[services.ROUTING_ANNOTATION] = json.dumps(stored)
    assert services.read_original_routing({}, keeper) == before

    annotations[services.ROUTING_ANNOTATION] = json.dumps({"format": 2, "routes": []})
    with pytest.raises(FormatError, match="Service queue-before-move was written by a newer"):
        services.read_original_routing({}, keeper)
