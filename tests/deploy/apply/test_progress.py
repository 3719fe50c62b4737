"""Rollout progress and readiness of a deployment."""

import pytest

from sturdis.access.kubernetes import progress
from sturdis.access.kubernetes.pod_problems import DeploymentProblem, DeploymentState
from tests.support.pod_states import container, make_deployment_state

pytestmark = pytest.mark.pure


def make_ready_state() -> DeploymentState:
    state = make_deployment_state(container(ready=True))
    assert state.pod is not None
    state.pod["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
    return state


def test_ready_when_the_latest_pod_is_ready():
    assert progress.is_serving(make_ready_state())


def test_not_ready_before_the_generation_is_observed():
    state = make_ready_state()
    assert state.stateful_set is not None
    state.stateful_set["metadata"]["generation"] = 3
    assert not progress.is_serving(state)


def test_old_pod_does_not_count_as_ready():
    state = make_ready_state()
    assert state.pod is not None
    state.pod["metadata"]["labels"]["controller-revision-hash"] = "redis-0"
    assert not progress.is_serving(state)
    state.pod["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"
    assert "previous" in progress.describe_stage(state)


def test_several_pods_are_waited_for_until_sentinels_know_them():
    state = make_ready_state()
    assert state.stateful_set is not None
    state.stateful_set["spec"] = {"replicas": 1}
    assert progress.is_available(state)
    state.stateful_set["spec"] = {"replicas": 3, "minReadySeconds": 12}
    state.stateful_set["status"]["availableReplicas"] = 2
    assert not progress.is_available(state)
    assert "replicas" in progress.describe_stage(state)
    state.stateful_set["status"]["availableReplicas"] = 3
    assert progress.is_available(state)


def test_reports_problem_once_it_persists():
    patience = progress.ProblemTimer()
    problem = DeploymentProblem("claim", "a", "b", "c")
    assert patience.filter_persistent([problem], 0.0) == ()
    assert patience.filter_persistent([], 1.0) == ()
    assert patience.filter_persistent([problem], 2.0) == ()
    assert patience.filter_persistent([problem], 2.0 + progress.PROBLEM_GRACE_SECONDS) == (problem,)
