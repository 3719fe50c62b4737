"""Checks that Longhorn moves the pod after it is evicted under `pod.lostNodeSeconds`."""

import json

from sturdis.access.kubernetes import longhorn
from sturdis.health.verify.checks.advice import suggest_redeploy
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    fail_result,
    pass_result,
    require_cluster,
    require_fact,
    unknown_result,
)
from sturdis.model.facts import ClusterFacts, NotVisible, ServerFacts
from sturdis.model.manifests import SERVICE, Manifest, Ref, selects_pod
from sturdis.model.render import metadata, network, workload
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import make_step
from sturdis.text.units import capitalize

MANUAL_MOVE_ADVICE = "if a node fails, move the pod manually (see docs/failures.md#node-failure)"


def _check_lost_node(spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    seconds = _get_eviction_seconds(cluster.pod)
    limit = spec.pod.lost_node_seconds or 0
    eviction_note = f"the pod is evicted from an unreachable node after {seconds}s"
    if seconds is None or seconds > limit:
        actual = (
            "the pod is never evicted from an unreachable node"
            if seconds is None
            else eviction_note
        )
        return fail_result(
            f"{actual}, but sturdis.yaml specifies {limit}s", suggest_redeploy(cluster)
        )
    if reason := _check_longhorn_volume(cluster):
        return unknown_result(
            f"{eviction_note}. Sturdis cannot tell whether it then moves to another node: {reason}",
            MANUAL_MOVE_ADVICE,
        )
    get_command = cluster.commands.kubectl(
        "get", longhorn.RESOURCE, longhorn.POLICY_SETTING_NAME, namespace=longhorn.NAMESPACE
    )
    setting = require_fact(
        cluster.node_down_policy,
        make_step(f"check that the policy is {longhorn.POLICY_DELETE_STATEFULSET}", get_command),
    )
    policy = setting.get("value") or longhorn.POLICY_DO_NOTHING
    summary = f"Longhorn's {longhorn.POLICY_SETTING_NAME} is {policy}"
    if policy in (longhorn.POLICY_DELETE_STATEFULSET, longhorn.POLICY_DELETE_BOTH):
        notes = (f"{eviction_note}, and {summary}", capitalize(_get_client_notice(spec, cluster)))
        return pass_result(". ".join(filter(None, notes)))
    # Keep the policy's effect on Deployments: other workloads may rely on it.
    desired_policy = (
        longhorn.POLICY_DELETE_BOTH
        if policy == longhorn.POLICY_DELETE_DEPLOYMENT
        else longhorn.POLICY_DELETE_STATEFULSET
    )
    patch = cluster.commands.kubectl(
        "patch", longhorn.RESOURCE, longhorn.POLICY_SETTING_NAME, "--type", "merge",
        "--patch", json.dumps({"value": desired_policy}),
        namespace=setting["metadata"]["namespace"],
    )  # fmt: skip
    return fail_result(
        f"{eviction_note}, but is not moved, because {summary}",
        make_step(
            (
                "change the policy. This affects the whole cluster: Longhorn then moves every "
                "StatefulSet pod with a Longhorn volume, even from a node that is only "
                "disconnected and is still writing"
            ),
            patch,
        ),
    )


def _get_eviction_seconds(pod: Manifest) -> int | None:
    """Return how long a pod tolerates an unreachable node, or None if indefinitely."""
    for toleration in pod["spec"].get("tolerations") or ():  # the first match counts
        has_key = toleration.get("key", "") in ("", workload.UNREACHABLE_TAINT)
        has_effect = toleration.get("effect", "") in ("", "NoExecute")
        if has_key and has_effect and not toleration.get("value"):
            seconds: int | None = toleration.get("tolerationSeconds")
            return seconds
    return 0


def _get_client_notice(spec: Spec, cluster: ClusterFacts) -> str:
    """Return advice on how clients can detect a failed node, or "" if proxies handle it."""
    service = cluster.live.get(Ref(SERVICE, spec.name, spec.namespace))
    if metadata.has_proxy(spec) and isinstance(service, dict) and selects_pod(service, cluster.pod):
        return "clients need socketTimeout until the Service routes to the proxy"
    return network.get_node_failure_advice(spec)


def _check_longhorn_volume(cluster: ClusterFacts) -> str:
    """Explain why Longhorn's node-down policy might not apply, or return an empty string."""
    if isinstance(cluster.node_down_policy, NotVisible):
        return cluster.node_down_policy.reason
    if not isinstance(cluster.claim, dict):
        return "its PersistentVolumeClaim could not be read"
    provisioner = longhorn.get_provisioner(cluster.claim)
    if provisioner == longhorn.DRIVER:
        return ""
    return f"the volume's provisioner is {provisioner or 'unknown'}, not {longhorn.DRIVER}"


LOST_NODE_CHECK = Check(
    "cluster.lost_node",
    "the pod automatically moves off a failed node",
    (
        "Kubernetes never replaces a StatefulSet's pod on an unreachable node, so jobs wait until "
        "someone intervenes."
    ),
    _check_lost_node,
    problem="the pod would stay on a failed node",
    fail=Severity.SERIOUS,
)
"""Node failure check. Only applies to Kubernetes deployments with `pod.lostNodeSeconds`."""
