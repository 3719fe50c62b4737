"""Tests for the check of Longhorn's pod deletion policy for lost nodes."""

import pytest

from sturdis.health.verify import checks
from sturdis.model.facts import NotVisible, Unavailable
from sturdis.model.render.workload import build_placement
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.model.spec.pod import Pod
from sturdis.model.spec.proxy import Proxy
from tests.support.in_cluster import LIVE_CLAIM, LIVE_POD, copy_and_modify, put, with_cluster

pytestmark = pytest.mark.pure

SPEC = Spec(pod=Pod(lost_node_seconds=5))
PROXIED = Spec(pod=SPEC.pod, proxy=Proxy(every_node=True))
APPLIED = build_placement(SPEC.pod, lost_node_seconds=5)["tolerations"]
BOTH = "delete-both-statefulset-and-deployment-pod"


def make_setting(value):
    return {"metadata": {"namespace": "storage"}, "value": value}


def check_lost_node(policy, driver="driver.longhorn.io", spec=SPEC, tolerations=APPLIED):
    pod = copy_and_modify(LIVE_POD, put("spec", "tolerations", value=tolerations))
    annotations = {"volume.kubernetes.io/storage-provisioner": driver}
    claim = copy_and_modify(LIVE_CLAIM, put("metadata", "annotations", value=annotations))
    findings = checks.check(
        spec, with_cluster(node_down_policy=policy, claim=claim, pod=pod)
    ).findings
    return next((finding for finding in findings if finding.check == "cluster.lost_node"), None)


@pytest.mark.parametrize("value", ["delete-statefulset-pod", BOTH])
def test_passes_if_longhorn_deletes_pods_of_stateful_sets(value):
    finding = check_lost_node(make_setting(value))
    assert finding.verdict is Verdict.PASS
    assert "socketTimeout" in finding.seen


@pytest.mark.parametrize(
    ("value", "advised"),
    [("do-nothing", "delete-statefulset-pod"), ("delete-deployment-pod", BOTH)],
)
def test_advised_policy_includes_the_current_one(value, advised):
    finding = check_lost_node(make_setting(value))
    assert finding.verdict is Verdict.FAIL
    for phrase in ("-n storage patch", f'"value": "{advised}"', "the whole cluster"):
        assert phrase in finding.do


@pytest.mark.parametrize("policy", [Unavailable("forbidden"), NotVisible("no Longhorn")])
def test_policy_that_cannot_be_read_is_unknown(policy):
    finding = check_lost_node(policy)
    assert finding.verdict is Verdict.UNKNOWN
    assert policy.reason in finding.seen


def test_policy_does_not_apply_to_other_drivers():
    assert check_lost_node(make_setting(BOTH), driver="ebs.csi.aws.com").verdict is Verdict.UNKNOWN


def test_lost_node_check_is_listed_only_if_configured():
    assert check_lost_node(make_setting("do-nothing"), spec=Spec()) is None


@pytest.mark.parametrize(("more", "words"), [({"tolerationSeconds": 300}, "300s"), ({}, "never")])
def test_evaluates_the_tolerations_of_the_live_pod(more, words):
    toleration = {"operator": "Exists", "effect": "NoExecute"} | more
    finding = check_lost_node(make_setting(BOTH), tolerations=[toleration])
    assert finding.verdict is Verdict.FAIL
    assert words in finding.seen


def test_clients_need_a_timeout_until_the_proxy_is_in_use():
    assert "socketTimeout" in check_lost_node(make_setting(BOTH), spec=PROXIED).seen
