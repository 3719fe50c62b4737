"""Tests for `verify` on a deployment with `profile: plain`."""

import pytest
from msgspec.structs import replace

from sturdis.model.manifests import SERVICE
from sturdis.model.render.metadata import proxy_selector
from sturdis.model.render.objects import deployment
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import get_check_finding
from tests.support.in_cluster import LIVE_POD, put, with_cluster, with_live

pytestmark = pytest.mark.pure

SPEC = Spec(profile="plain")
RENDERED = deployment(SPEC)
PLAIN_POD = LIVE_POD | {"spec": RENDERED["statefulset.yaml"]["spec"]["template"]["spec"]}


def get_verdict(check, pod):
    facts = replace(with_cluster(wanted=tuple(RENDERED.values()), pod=pod), guarded=False)
    return get_check_finding(facts, check, SPEC).verdict


@pytest.mark.parametrize("check", ["persistence.lasting", "settings.lasting"])
def test_settings_persist_only_if_pod_has_rendered_arguments(check):
    assert get_verdict(check, PLAIN_POD) is Verdict.PASS
    assert get_verdict(check, LIVE_POD) is Verdict.UNKNOWN


def test_does_not_claim_that_the_aof_was_checked_at_startup():
    assert get_verdict("persistence.loaded", PLAIN_POD) is Verdict.NOT_APPLICABLE


def test_service_that_still_leads_to_a_removed_proxy_is_unknown():
    facts = with_live(SERVICE, put("spec", "selector", value=proxy_selector(SPEC)))
    assert get_check_finding(facts, "cluster.service", SPEC).verdict is Verdict.UNKNOWN
