"""Rollout progress and readiness of a deployment."""

import pytest

from sturdis.access.kubernetes import progress
from sturdis.access.kubernetes.troubles import DeploymentState, Trouble
from tests.support.pod_states import container, scene

pytestmark = pytest.mark.pure


def serving() -> DeploymentState:
    found = scene(container(ready=True))
    assert found.pod is not None
    found.pod["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    return found


def test_ready_when_the_latest_pod_is_ready():
    assert progress.serves(serving())


def test_not_ready_before_the_generation_is_observed():
    found = serving()
    assert found.stateful_set is not None
    found.stateful_set["metadata"]["generation"] = 3
    assert not progress.serves(found)


def test_old_pod_does_not_count_as_ready():
    found = serving()
    assert found.pod is not None
    found.pod["metadata"]["labels"]["controller-revision-hash"] = "redis-0"
    assert not progress.serves(found)
    found.pod["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"
    assert "previous" in progress.stage(found)


def test_several_pods_are_waited_for_until_sentinels_know_them():
    found = serving()
    assert found.stateful_set is not None
    found.stateful_set["spec"] = {"replicas": 1}
    assert progress.is_available(found)
    found.stateful_set["spec"] = {"replicas": 3, "minReadySeconds": 12}
    found.stateful_set["status"]["availableReplicas"] = 2
    assert not progress.is_available(found)
    assert "replicas" in progress.stage(found)
    found.stateful_set["status"]["availableReplicas"] = 3
    assert progress.is_available(found)


def test_reports_problem_once_it_persists():
    patience = progress.TroubleTimer()
    one = Trouble("claim", "a", "b", "c")
    assert patience.lasting([one], 0.0) == ()
    assert patience.lasting([], 1.0) == ()
    assert patience.lasting([one], 2.0) == ()
    assert patience.lasting([one], 2.0 + progress.PATIENCE_SECONDS) == (one,)
