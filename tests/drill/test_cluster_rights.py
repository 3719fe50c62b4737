"""What a user must be allowed to do before a drill in a cluster begins."""

import msgspec
import pytest

from sturdis.drill.cluster import target
from sturdis.drill.fault_options import KillOptions, NodeCrash, PodDelete
from sturdis.drill.scenario import LoadSpec, Scenario
from sturdis.model.spec import Access, Spec

pytestmark = pytest.mark.pure

SCENARIO = Scenario("a-drill", "It holds.", PodDelete(), "It is undone.", ())
LOOK = {"get pods", "watch pods", "get pods/portforward"}
VERBS = ("create", "patch", "delete")
LOADS = {"get pods/exec", *(f"{verb} {kind}" for verb in VERBS for kind in ("pods", "configmaps"))}


def get_required_permissions(scenario: Scenario, spec: Spec) -> set[str]:
    rights = target.required_permissions(scenario, spec)
    assert len(rights) == len(set(rights))
    return {f"{right.verb} {right.kind.plural}" for right in rights}


@pytest.mark.parametrize(
    ("fault", "load", "more"),
    [
        (KillOptions(), None, set()),
        (KillOptions(), LoadSpec(), LOADS),
        (PodDelete(), None, {"delete pods"}),
        (
            NodeCrash(),
            None,
            {"get nodes", "watch nodes", "patch nodes", "delete pods", "watch statefulsets"},
        ),
    ],
)
def test_each_drill_requests_only_needed_permissions(fault, load, more):
    scenario = msgspec.structs.replace(SCENARIO, fault=fault, load=load)
    assert get_required_permissions(scenario, Spec()) == LOOK | more


def test_requests_secret_permission_only_if_password_is_set():
    spec = Spec(access=Access(password_secret="a-secret"))
    scenario = msgspec.structs.replace(SCENARIO, load=None, fault=KillOptions())
    assert get_required_permissions(scenario, spec) == LOOK | {"get secrets"}
