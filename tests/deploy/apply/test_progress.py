"""Rollout progress and readiness of a deployment."""

import pytest

from sturdis.access.kubernetes import progress
from sturdis.access.kubernetes.pod_problems import DeploymentState, Trouble
from tests.support.pod_states import container, scene

pytestmark = pytest.mark.pure


def serving() -> DeploymentState:
    state = scene(container(ready=True))
    assert state.pod is not None
    state.pod["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    return state


def test_ready_when_the_latest_pod_is_ready():
    assert progress.serves(serving())


def test_not_ready_before_the_generation_is_observed():
    state = serving()
    assert state.stateful_set is not None
    state.stateful_set["metadata"]["generation"] = 3
    assert not progress.serves(state)


def test_old_pod_does_not_count_as_ready():
    state = serving()
    assert state.pod is not None
    state.pod["metadata"]["labels"]["controller-revision-hash"] = "redis-0"
    assert not progress.serves(state)
    state.pod["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"
    assert "previous" in progress.stage(state)


def test_several_pods_are_waited_for_until_sentinels_know_them():
    state = serving()
    assert state.stateful_set is not None
    state.stateful_set["spec"] = {"replicas": 1}
    assert progress.is_available(state)
    state.stateful_set["spec"] = {"replicas": 3, "minReadySeconds": 12}
    state.stateful_set["status"]["availableReplicas"] = 2
    assert not progress.is_available(state)
    assert "replicas" in progress.stage(state)
    state.stateful_set["status"]["availableReplicas"] = 3
    assert progress.is_available(state)


def test_reports_problem_once_it_persists():
    patience = progress.TroubleTimer()
    problem = Trouble("claim", "a", "b", "c")
    assert patience.filter_persistent([problem], 0.0) == ()
    assert patience.filter_persistent([], 1.0) == ()
    assert patience.filter_persistent([problem], 2.0) == ()
    assert patience.filter_persistent([problem], 2.0 + progress.PATIENCE_SECONDS) == (problem,)
