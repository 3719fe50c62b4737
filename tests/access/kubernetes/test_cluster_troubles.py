"""Diagnosing an unavailable deployment from its Kubernetes objects."""

import json
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.access.kubernetes import progress
from sturdis.access.kubernetes.pod_problems import DeploymentProblem, DeploymentState, find_problems
from sturdis.model.render import pod_scripts
from sturdis.model.spec import Spec
from sturdis.text.pasteable import format_advice_lines
from tests.support.cluster_objects import COMMANDS, make_claim, make_pod
from tests.support.pod_states import container, make_deployment_state

pytestmark = pytest.mark.pure


def event(reason: str, message: str, uid: str = "uid-of-pod", **extra: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": reason, "uid": f"{reason}{extra}"},
        "involvedObject": {"uid": uid, "fieldPath": extra.pop("part", None)},
        "reason": reason,
        "message": message,
        "lastTimestamp": "2026-11-25T12:00:00Z",
    } | extra


def get_only_problem(found: DeploymentState) -> DeploymentProblem:
    (problem,) = find_problems(found, COMMANDS)
    return problem


PENDING = make_claim() | {"status": {"phase": "Pending"}}
UNSCHEDULED = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}


def make_unscheduled_state(message: str, **other: Any) -> DeploymentState:
    state = make_deployment_state(**other)
    assert state.pod is not None
    state.pod["status"]["conditions"] = [UNSCHEDULED | {"message": message}]
    del state.pod["spec"]["nodeName"]
    return state


def test_healthy_deployment_has_no_problems():
    healthy = make_deployment_state(
        container(ready=True, started=True), container("redis-exporter", ready=True)
    )
    assert find_problems(healthy, COMMANDS) == ()


def test_reports_missing_storage_class():
    message = 'storageclass.storage.k8s.io "longhorn-replicated" not found'
    events = [event("ProvisioningFailed", message, "uid-of-claim")]
    problem = get_only_problem(
        make_unscheduled_state("pod has unbound immediate claims", claim=PENDING, events=events)
    )
    assert problem.about == "claim"
    assert problem.why == message
    assert "kubectl --context test get storageclass" in problem.do


def test_reports_storage_class_of_unresponsive_provisioner():
    problem = get_only_problem(make_deployment_state(claim=PENDING))
    assert "longhorn-replicated" in problem.why


def test_claim_waiting_for_its_pod_is_normal():
    events = [event("WaitForFirstConsumer", "waiting for first consumer", "uid-of-claim")]
    assert find_problems(make_deployment_state(claim=PENDING, events=events), COMMANDS) == ()


def test_lost_claim_gets_advice_that_protects_data():
    problem = get_only_problem(
        make_deployment_state(claim=make_claim() | {"status": {"phase": "Lost"}})
    )
    assert "do not delete the PVC" in problem.do


def test_uses_newest_kubernetes_event():
    events = [
        event("ProvisioningFailed", "old", "uid-of-claim"),
        event("ProvisioningFailed", "new", "uid-of-claim", lastTimestamp="2026-11-25T12:00:09Z"),
    ]
    assert get_only_problem(make_deployment_state(claim=PENDING, events=events)).why == "new"


def test_ignores_events_of_a_previous_pod():
    failed = event("FailedMount", "old pod", "uid-of-the-pod-before")
    waiting = container(state={"waiting": {"reason": "ContainerCreating"}})
    assert find_problems(make_deployment_state(waiting, events=[failed]), COMMANDS) == ()


@pytest.mark.parametrize(
    ("words", "do"),
    [
        ("0/3 nodes are available: 3 Insufficient memory.", "memory.limit"),
        ("0/3 nodes are available: 1 node(s) had untolerated taint {x: }", "taints"),
        ("0/3 nodes are available: 3 node(s) had volume node affinity conflict", "volume"),
        ("something new", "describe nodes"),
    ],
)
def test_explains_unschedulable_pod(words, do):
    problem = get_only_problem(make_unscheduled_state(words))
    assert problem.why == words
    assert do in problem.do


@pytest.mark.parametrize("reason", ["ErrImagePull", "ImagePullBackOff", "InvalidImageName"])
def test_reports_image_pull_failure(reason):
    waiting = container(state={"waiting": {"reason": reason, "message": "no such host"}})
    problem = get_only_problem(make_deployment_state(waiting))
    assert "redis:8.2.10" in problem.what
    assert problem.why == "no such host"


def test_prefers_registry_error_to_back_off():
    waiting = container(state={"waiting": {"reason": "ImagePullBackOff", "message": "Back-off"}})
    message = 'Failed to pull image "redis:8.2.10": not found'
    failed = event("Failed", message, part="spec.containers{redis}")
    other = event(
        "Failed",
        "Failed to pull image: of the exporter",
        part="spec.containers{redis-exporter}",
        lastTimestamp="2026-11-25T12:00:09Z",
    )
    assert get_only_problem(make_deployment_state(waiting, events=[failed, other])).why == message


def test_reports_missing_secret():
    message = 'secret "redis-access" not found'
    state = {"waiting": {"reason": "CreateContainerConfigError", "message": message}}
    problem = get_only_problem(make_deployment_state(container(state=state)))
    assert problem.why == message
    assert "access.passwordSecret" in problem.do


def make_crashed_state(
    log: str = "", code: int = 1, reason: str = "Error", restarts: int = 3
) -> DeploymentState:
    status = container(
        state={"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 40s"}},
        lastState={"terminated": {"exitCode": code, "reason": reason}},
        restartCount=restarts,
    )
    return make_deployment_state(status, logs={"redis": log})


def test_reports_crash_with_status_and_log():
    problem = get_only_problem(make_crashed_state("one\ntwo\n"))
    assert "code 1 (3 restarts so far)" in problem.what
    assert problem.why == "one\ntwo"
    assert "logs redis-0 -c redis --previous" in problem.do


def test_repeated_crash_is_one_problem():
    first = get_only_problem(make_crashed_state("x", restarts=1))
    later = get_only_problem(make_crashed_state("y", restarts=9))
    assert first.about == later.about


def test_quotes_the_start_scripts_refusal():
    log = (
        "starting\nerror[data.corrupt]: the append-only file is damaged\n"
        "why: byte 4711 of appendonly.aof.2.incr.aof\ndo:  sturdis repair\n"
    )
    problem = get_only_problem(make_crashed_state(log))
    assert "is damaged: byte 4711" in problem.why
    assert problem.do == "sturdis repair"


@pytest.mark.parametrize("error", ["Bad file format", "Unexpected end of file"])
@pytest.mark.parametrize("profile", ["plain", "full"])
def test_truncated_aof_suggests_full_profile_only_for_plain_pod(profile, error):
    state = make_crashed_state(
        f"1:M # {error} reading the append only file appendonly.aof.1.incr.aof\n"
    )
    assert state.pod is not None
    state.pod["spec"] = make_pod(Spec(profile=profile))["spec"]
    advice = get_only_problem(state).do
    assert ("`profile: full`" in advice) is (profile == "plain")
    assert "`sturdis repair`" in advice


def test_start_scripts_advice_keeps_its_sentences_and_commands_whole():
    script = pod_scripts.render_start_script(Spec(profile="full"))
    values = dict(re.findall(r"""(?m)^(repair|offline)=['"](.*)['"]$""", script))
    log = (
        "error[data.corrupt]: the file is damaged\nwhy: byte 4711\n"
        f"do:  {values['repair']} shows what of it can be kept: {values['offline']}\n"
    )
    repair, stop, command, mount = format_advice_lines(get_only_problem(make_crashed_state(log)).do)
    assert repair[0].startswith("`sturdis repair` (see docs/repair.md#on-kubernetes) shows what")
    assert command == ("kubectl -n redis scale statefulset redis --replicas 0", True)
    assert [is_command for _text, is_command in (repair, stop, mount)] == [False] * 3
    assert "data-redis-0" in mount[0]


def test_reports_oom_kill():
    problem = get_only_problem(make_crashed_state("x", code=137, reason="OOMKilled"))
    assert "memory.limit" in problem.do


def test_lists_possible_causes_if_killed_pod_has_no_log():
    assert "probe" in get_only_problem(make_crashed_state("", code=137)).why


def test_reports_who_rejected_pod_creation():
    message = 'pods "redis-0" is forbidden: violates PodSecurity "restricted:latest"'
    rejection = event("FailedCreate", message, "uid-of-set")
    state = replace(make_deployment_state(events=[rejection]), pod=None)
    assert get_only_problem(state).why == message


def test_explains_pod_that_cannot_be_adopted():
    message = (
        "update Pod redis-0 in StatefulSet redis failed error: pod updates may not change fields"
    )
    failed = make_deployment_state(events=[event("FailedUpdate", message, "uid-of-set")])
    assert get_only_problem(failed).why == message
    assert "delete pod redis-0" in get_only_problem(failed).do
    assert failed.pod is not None
    failed.pod["metadata"]["ownerReferences"] = [{"uid": "uid-of-set", "controller": True}]
    assert find_problems(failed, COMMANDS) == ()  # that is over


def test_reports_volume_attached_to_another_node():
    waiting = container(state={"waiting": {"reason": "ContainerCreating"}})
    held = event("FailedAttachVolume", "Multi-Attach error for volume pvc-1")
    assert "out-of-service" in get_only_problem(make_deployment_state(waiting, events=[held])).do


def test_unready_server_shows_probe_output():
    running = container(started=True, state={"running": {}})
    message = "Readiness probe failed: NOAUTH Authentication required."
    probe_event = event("Unhealthy", message, part="spec.containers{redis}")
    assert get_only_problem(make_deployment_state(running, events=[probe_event])).why == message


def test_loading_is_reported_as_progress():
    loading = container(started=False, state={"running": {}})
    message = "Startup probe failed: LOADING Redis is loading"
    state = make_deployment_state(
        loading, events=[event("Unhealthy", message, part="spec.containers{redis}")]
    )
    assert find_problems(state, COMMANDS) == ()
    assert "LOADING" in progress.describe_stage(state)


STATES = st.sampled_from(
    [
        {},
        {"waiting": {}},
        {"waiting": {"reason": "ImagePullBackOff"}},
        {"waiting": {"reason": "CreateContainerConfigError"}},
        {"running": {"startedAt": "x"}},
        {"terminated": {}},
        {"terminated": {"exitCode": 1}},
    ]
)
STATUSES = st.builds(
    lambda state, last, started: container(state=state, lastState=last, started=started),
    STATES,
    STATES,
    st.none() | st.booleans(),
)


@pytest.mark.slow
@given(
    statuses=st.lists(STATUSES, max_size=2),
    phase=st.sampled_from(["Pending", "Bound", "Lost"]),
    has_pod=st.booleans(),
    log=st.text(max_size=40),
)
def test_describes_any_pod_state_without_error(statuses, phase, has_pod, log):
    state = make_deployment_state(
        *statuses, claim=make_claim() | {"status": {"phase": phase}}, logs={"redis": log}
    )
    state = state if has_pod else replace(state, pod=None)
    for problem in find_problems(state, COMMANDS):
        assert problem.what
        assert problem.why
        assert problem.do
    assert progress.describe_stage(state)
    assert not progress.is_serving(state)
    json.dumps(progress.describe_stage(state))
