"""Checks that Longhorn moves the pod after it is evicted under `pod.lostNodeSeconds`."""

import json

from sturdis.access.kubernetes import longhorn
from sturdis.health.verify.checks.advice import redeploy, step
from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    in_cluster,
    known,
    passed,
    unknown,
)
from sturdis.model.facts import ClusterFacts, NotVisible, ServerFacts
from sturdis.model.manifests import SERVICE, Manifest, Ref, selects
from sturdis.model.render import metadata, network, workload
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.text.units import capitalized

BY_HAND = "if a node fails, move the pod manually (see docs/failures.md#node-failure)"


def _lost_node(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    seconds, limit = _eviction_seconds(cluster.pod), spec.pod.lost_node_seconds or 0
    eviction_note = f"the pod is evicted from an unreachable node after {seconds}s"
    if seconds is None or seconds > limit:
        actual = (
            "the pod is never evicted from an unreachable node"
            if seconds is None
            else eviction_note
        )
        return failed(f"{actual}, but sturdis.yaml specifies {limit}s", redeploy(cluster))
    if reason := _why_not_longhorn(cluster):
        return unknown(
            f"{eviction_note}. Sturdis cannot tell whether it then moves to another node: {reason}",
            BY_HAND,
        )
    get_command = cluster.commands.kubectl(
        "get", longhorn.RESOURCE, longhorn.POLICY, namespace=longhorn.NAMESPACE
    )
    setting = known(
        cluster.node_down_policy,
        step(f"check that the policy is {longhorn.STATEFUL_SETS}", get_command),
    )
    policy = setting.get("value") or longhorn.NOTHING
    evidence = f"Longhorn's {longhorn.POLICY} is {policy}"
    if policy in (longhorn.STATEFUL_SETS, longhorn.BOTH):
        notes = (f"{eviction_note}, and {evidence}", capitalized(_client_notice(spec, cluster)))
        return passed(". ".join(filter(None, notes)))
    # Keep the policy's effect on Deployments: other workloads may rely on it.
    desired_policy = longhorn.BOTH if policy == longhorn.DEPLOYMENTS else longhorn.STATEFUL_SETS
    patch = cluster.commands.kubectl(
        "patch", longhorn.RESOURCE, longhorn.POLICY, "--type", "merge",
        "--patch", json.dumps({"value": desired_policy}), namespace=setting["metadata"]["namespace"],
    )  # fmt: skip
    return failed(
        f"{eviction_note}, but is not moved, because {evidence}",
        step(
            (
                "change the policy. This affects the whole cluster: Longhorn then moves every "
                "StatefulSet pod with a Longhorn volume, even from a node that is only "
                "disconnected and is still writing"
            ),
            patch,
        ),
    )


def _eviction_seconds(pod: Manifest) -> int | None:
    """Return how long a pod tolerates an unreachable node; None if it does so forever."""
    for toleration in pod["spec"].get("tolerations") or ():  # the first match counts
        has_key = toleration.get("key", "") in ("", workload.UNREACHABLE)
        has_effect = toleration.get("effect", "") in ("", "NoExecute")
        if has_key and has_effect and not toleration.get("value"):
            seconds: int | None = toleration.get("tolerationSeconds")
            return seconds
    return 0


def _client_notice(spec: Spec, cluster: ClusterFacts) -> str:
    """Return advice on how clients can detect a failed node, or "" if proxies handle it."""
    service = cluster.live.get(Ref(SERVICE, spec.name, spec.namespace))
    if metadata.has_proxy(spec) and isinstance(service, dict) and selects(service, cluster.pod):
        return "clients need socketTimeout until the Service routes to the proxy"
    return network.lost_node_notice(spec)


def _why_not_longhorn(cluster: ClusterFacts) -> str:
    """Return why Longhorn's node-down policy may not apply to the volume; empty if it does."""
    if isinstance(cluster.node_down_policy, NotVisible):
        return cluster.node_down_policy.reason
    if not isinstance(cluster.claim, dict):
        return "its PersistentVolumeClaim could not be read"
    provisioner = longhorn.provisioner(cluster.claim)
    if provisioner == longhorn.DRIVER:
        return ""
    return f"the volume's provisioner is {provisioner or 'unknown'}, not {longhorn.DRIVER}"


LOST_NODE = Check(
    "cluster.lost_node",
    "the pod automatically moves off a failed node",
    (
        "Kubernetes never replaces a StatefulSet's pod on an unreachable node, so jobs wait until "
        "someone intervenes."
    ),
    _lost_node,
    problem="the pod would stay on a failed node",
    fail=Severity.SERIOUS,
)
"""The check that applies only in a cluster, with `pod.lostNodeSeconds`."""
