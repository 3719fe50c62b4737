"""Check that the new pod would be admitted and scheduled once the old pod is gone."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from sturdis.deploy.apply import pod_compatibility, takeover
from sturdis.deploy.apply.comparison.difference import Difference, Outcome, Unchecked
from sturdis.deploy.apply.comparison.inventory import Admission, Inventory, format_name, get_labels
from sturdis.deploy.apply.facts import ApplyFacts, PodServerInfo
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import POD, Manifest, get_pod_template, is_ready, matches_selector
from sturdis.model.render import objects
from sturdis.model.spec import Spec
from sturdis.model.spec.rules import MAX_MAXMEMORY_PERCENT
from sturdis.text import units

QUOTA_EXCEEDED = "exceeded quota: "
"""Part of the API server's rejection. Quotas are its last check, and still count the old pod."""

MATCHING_QUOTA_SCOPES = frozenset({"NotTerminating", "NotBestEffort"})

REQUIRED_AFFINITY = "requiredDuringSchedulingIgnoredDuringExecution"

NODE_RESOURCES = ("memory", "cpu")

SUGGESTED_SHARE = 0.75
"""The share of the available memory that is suggested as a limit."""

_FRACTIONS = {"m": 1e-3, "u": 1e-6, "n": 1e-9}


@dataclass(frozen=True)
class Allowance:
    """How much of a resource a quota or node has left for the new pod."""

    id: str
    source: str
    resource: str
    """The resource as a quota names it, such as `requests.memory`."""
    needed: float
    available: float


def parse_quantity(quantity: str) -> float:
    """Convert a Kubernetes quantity to bytes, cores or a count."""
    if quantity[-1] in _FRACTIONS:
        return float(quantity[:-1]) * _FRACTIONS[quantity[-1]]
    return float(quantity) if quantity[-1].isdecimal() else units.parse_bytes(quantity)


def _get_resource(container: Mapping[str, Any], section: str, name: str) -> float:
    return parse_quantity(((container.get("resources") or {}).get(section) or {}).get(name, "0"))


def get_memory_limit(container: Mapping[str, Any]) -> int:
    """Return a container's memory limit in bytes, or 0 if it has none."""
    return int(_get_resource(container, "limits", "memory"))


def compute_usage(pod: Manifest | None, resource: str) -> float:
    """Return how much a pod counts toward a quota resource, such as `limits.cpu` or `pods`."""
    if pod is None:
        return 0
    if resource in ("pods", "count/pods"):
        return 1
    section = "limits" if resource.startswith("limits.") else "requests"
    name = resource.removeprefix(f"{section}.")
    get_amount = partial(_get_resource, section=section, name=name)
    initial = pod["spec"].get("initContainers") or ()
    sidecars = [container for container in initial if container.get("restartPolicy") == "Always"]
    running = sum(map(get_amount, (*pod["spec"]["containers"], *sidecars)))
    return max((running, *map(get_amount, initial)))


def check_capacity(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Iterator[Outcome]:
    """Yield every reason why the new pod would not be created or would stay pending."""
    inventory = _add_injected_containers(spec, facts, inventory)
    yield from _check_admission(inventory)
    yield from _check_nodes(inventory)
    allowances = [
        *_iter_quota_allowances(spec, facts, inventory),
        *_iter_node_allowances(spec, inventory),
    ]
    spare = (
        item.available - item.needed for item in allowances if item.resource.endswith("memory")
    )
    max_limit = specs.memory_limit(spec) + min(spare, default=math.inf)
    for allowance in allowances:
        if round(allowance.needed - allowance.available, 3) > 0:
            yield _describe_shortage(spec, facts, allowance, max_limit)
    yield from _compare_memory(spec, facts, max_limit)


def _add_injected_containers(spec: Spec, facts: ApplyFacts, inventory: Inventory) -> Inventory:
    """Assume that the new pod gets the old pod's injected sidecars, if the dry run cannot say."""
    if facts.pod is None:
        return inventory
    template = takeover.get_old_template(spec, facts)["spec"]
    pod_spec = dict(inventory.rendered_pod["spec"])
    for field in ("containers", "initContainers"):
        declared = {container["name"] for container in template.get(field) or ()}
        injected = [
            item for item in facts.pod["spec"].get(field) or () if item["name"] not in declared
        ]
        pod_spec[field] = [*pod_spec.get(field, ()), *injected]
    return replace(inventory, rendered_pod=inventory.rendered_pod | {"spec": pod_spec})


def _list_new_companions(spec: Spec, facts: ApplyFacts) -> list[Manifest]:
    """Return the backup, `watch` and proxy pods that would be created along with the server's."""
    existing = {str(ref) for ref, live in facts.live.items() if live}
    return [
        template
        for manifest in objects.deployment(spec).values()
        if manifest["kind"] != "StatefulSet" and format_name(manifest) not in existing
        if (template := get_pod_template(manifest))
        for _replica in range(manifest["spec"].get("replicas", 1))
    ]


def _check_admission(inventory: Inventory) -> Iterator[Outcome]:
    admission = inventory.admission
    if isinstance(admission, Unavailable):
        yield Unchecked("that the API server admits the new pod", admission.reason)
        return
    quotas = inventory.get_objects("ResourceQuota")
    if admission.rejection and not any(_is_exceeded(quota, inventory) for quota in quotas):
        yield Difference(
            "admission",
            f"the API server rejects the new pod: {admission.rejection}",
            advice="change the policy, or the keys that it objects to, such as memory.limit, "
            "pod.cpu, pod.cpuLimit or the images",
        )


def _is_exceeded(quota: Manifest, inventory: Inventory) -> bool:
    rejection = inventory.admission.rejection if isinstance(inventory.admission, Admission) else ""
    return f"{QUOTA_EXCEEDED}{quota['metadata']['name']}," in rejection


def _iter_quota_allowances(
    spec: Spec, facts: ApplyFacts, inventory: Inventory
) -> Iterator[Allowance]:
    others = [pod for pod in inventory.get_objects("Pod") if not takeover.is_server_pod(spec, pod)]
    companions = _list_new_companions(spec, facts)
    for quota in inventory.get_objects("ResourceQuota"):
        scopes = set(quota["spec"].get("scopes") or ())
        applies = scopes <= MATCHING_QUOTA_SCOPES and not quota["spec"].get("scopeSelector")
        if not applies and not _is_exceeded(quota, inventory):
            continue
        used = (quota.get("status") or {}).get("used") or {}
        for resource, hard in (quota["spec"].get("hard") or {}).items():
            by_others = parse_quantity(used.get(resource, "0")) - compute_usage(facts.pod, resource)
            if POD.plural not in inventory.unlisted:
                # Until its next recount, a quota also includes failed attempts to create the pod.
                by_others = min(by_others, sum(compute_usage(pod, resource) for pod in others))
            reserved = sum(compute_usage(pod, resource) for pod in companions)
            if needed := compute_usage(inventory.new_pod, resource):
                yield Allowance(
                    id=f"{format_name(quota)}/{resource}",
                    source="the quota, less Sturdis' other pods," if reserved else "the quota",
                    resource=resource,
                    needed=needed,
                    available=parse_quantity(hard) - max(0, by_others) - reserved,
                )


def _check_nodes(inventory: Inventory) -> Iterator[Outcome]:
    if isinstance(inventory.nodes, Unavailable):
        yield Unchecked("that a node has room for the new pod", inventory.nodes.reason)
        return
    if isinstance(inventory.all_pods, Unavailable):
        yield Unchecked("how full the nodes are", inventory.all_pods.reason)
    if isinstance(inventory.volume, Unavailable):
        yield Unchecked("which nodes can mount the volume", inventory.volume.reason)
    affinity = inventory.new_pod["spec"].get("affinity") or {}
    if any(
        REQUIRED_AFFINITY in affinity.get(key, ()) for key in ("podAffinity", "podAntiAffinity")
    ):
        yield Unchecked("the rules about other pods in pod.affinity", "only the scheduler knows")
    reasons = Counter(_explain_unsuitable(node, inventory) for node in inventory.nodes)
    if reasons and "" not in reasons:
        counts = (f"{reason} ({units.pluralize(n, 'node')})" for reason, n in reasons.items())
        yield Difference(
            "nodes",
            f"no node can run the new pod: {', '.join(counts)}",
            advice="check pod.nodeSelector, pod.tolerations and pod.affinity, and uncordon a node "
            "if necessary",
        )


def _explain_unsuitable(node: Manifest, inventory: Inventory) -> str:
    """Return why a node cannot run the new pod however empty it is, or an empty string."""
    pod = inventory.new_pod["spec"]
    volume = inventory.volume["spec"] if isinstance(inventory.volume, dict) else {}
    node_affinity = (pod.get("affinity") or {}).get("nodeAffinity") or {}
    if not _matches_terms((volume.get("nodeAffinity") or {}).get("required"), node):
        return "cannot mount the volume"
    if not (pod.get("nodeSelector") or {}).items() <= get_labels(node).items():
        return "excluded by the node selector"
    if not _matches_terms(node_affinity.get(REQUIRED_AFFINITY), node):
        return "excluded by the affinity"
    if node["spec"].get("unschedulable") or not is_ready(node):
        return "cordoned or not ready"
    for taint in node["spec"].get("taints") or ():
        is_tolerated = any(_tolerates(item, taint) for item in pod.get("tolerations") or ())
        if taint["effect"] != "PreferNoSchedule" and not is_tolerated:
            return f"tainted with {taint['key']}"
    return ""


def _matches_terms(required: Mapping[str, Any] | None, node: Manifest) -> bool:
    fields = {"metadata.name": node["metadata"]["name"]}
    return not required or any(
        matches_selector(term, get_labels(node))
        and matches_selector({"matchExpressions": term.get("matchFields")}, fields)
        for term in required.get("nodeSelectorTerms") or ()
    )


def _tolerates(toleration: Mapping[str, Any], taint: Mapping[str, Any]) -> bool:
    if any(toleration.get(field) not in (None, "", taint[field]) for field in ("key", "effect")):
        return False
    has_same_value = toleration.get("value", "") == taint.get("value", "")
    return bool(toleration.get("operator") == "Exists" or has_same_value)


def _iter_node_allowances(spec: Spec, inventory: Inventory) -> Iterator[Allowance]:
    """Yield the allowances of the suitable node with the most free memory and enough CPU."""
    nodes = () if isinstance(inventory.nodes, Unavailable) else inventory.nodes
    free = {
        node["metadata"]["name"]: {
            name: parse_quantity(node["status"]["allocatable"][name]) for name in NODE_RESOURCES
        }
        for node in nodes
        if not _explain_unsuitable(node, inventory)
    }
    if not free:
        return
    for pod in inventory.visible_pods:
        if pod["spec"].get("nodeName") in free and not takeover.is_server_pod(spec, pod):
            for name in NODE_RESOURCES:
                free[pod["spec"]["nodeName"]][name] -= compute_usage(pod, name)
    needed = {name: compute_usage(inventory.new_pod, name) for name in NODE_RESOURCES}
    best = max(free, key=lambda node: (free[node]["cpu"] >= needed["cpu"], free[node]["memory"]))
    for name in NODE_RESOURCES:
        yield Allowance(
            id=f"nodes/{name}",
            source=f"the emptiest suitable node ({best})",
            resource=name,
            needed=needed[name],
            available=free[best][name],
        )


def _describe_shortage(
    spec: Spec, facts: ApplyFacts, allowance: Allowance, max_limit: float
) -> Difference:
    is_memory = allowance.resource.endswith("memory")
    needed, available = (
        f"{int(amount) >> 20}Mi" if is_memory else f"{amount:g}"
        for amount in (allowance.needed, max(0, allowance.available))
    )
    text = f"the new pod needs {needed}, but {allowance.source} only has {available} for it"
    if not is_memory:
        alternative = ", or lower pod.cpu and pod.cpuLimit" if "cpu" in allowance.resource else ""
        return Difference(allowance.id, text, advice=f"make more available{alternative}")
    text += ". The pod requests all of memory.limit, plus memory for the exporter"
    used = facts.running.used_memory if isinstance(facts.running, PodServerInfo) else None
    container = takeover.find_server_container(takeover.get_old_template(spec, facts)["spec"])
    if not isinstance(used, int) and not 0 < get_memory_limit(container or {}) <= max_limit:
        advice = "make more memory available, or lower memory.limit if the data still fits"
        return Difference(allowance.id, text, advice=advice)
    minimum = get_memory_limit(container or {})
    if isinstance(used, int):
        minimum = pod_compatibility.compute_limit_for(
            used / pod_compatibility.TARGET_MEMORY_USAGE_RATIO
        )
    if minimum > max_limit:
        advice = (
            "make more memory available, because the data needs a memory.limit of "
            + units.canonical_bytes(minimum)
        )
        return Difference(allowance.id, text, advice=advice)
    # Taking all that is left would block the next rollout of any other workload.
    increment = pod_compatibility.LIMIT_INCREMENT_BYTES
    limit = max(minimum, int(max_limit * SUGGESTED_SHARE) // increment * increment)
    return Difference(allowance.id, text, config=pod_compatibility.build_memory_config(spec, limit))


def _compare_memory(spec: Spec, facts: ApplyFacts, max_limit: float) -> Iterator[Difference]:
    """Describe how much data the server can hold. `pod_compatibility` checks that it fits."""
    container = takeover.find_server_container(takeover.get_old_template(spec, facts)["spec"])
    old_limit = get_memory_limit(container or {})
    server = facts.running
    is_known = isinstance(server, PodServerInfo) and isinstance(server.used_memory, int)
    old_maxmemory = server.maxmemory if isinstance(server, PodServerInfo) else 0
    config: dict[str, Any] = {}
    limit = max(old_limit, specs.memory_limit(spec))
    if old_maxmemory > specs.maxmemory(spec):
        if old_maxmemory * 100 > old_limit * MAX_MAXMEMORY_PERCENT:
            limit = max(limit, pod_compatibility.compute_limit_for(old_maxmemory))
        config = {"memory.maxmemory": units.canonical_bytes(old_maxmemory)}
    if limit > specs.memory_limit(spec):
        config["memory.limit"] = units.canonical_bytes(limit)
    for difference_id, before, after, is_shown in (
        ("setting/maxmemory", old_maxmemory, specs.maxmemory(spec), is_known),
        ("pod/memoryLimit", old_limit, specs.memory_limit(spec), True),
    ):
        if is_shown and before != after:
            old = units.human_bytes(before) if before else "unlimited"
            yield Difference(
                difference_id,
                f"changes from {old} to {units.human_bytes(after)}",
                is_blocking=False,
                config=config if before > after and limit <= max_limit else {},
            )
