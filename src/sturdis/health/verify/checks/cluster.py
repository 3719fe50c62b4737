"""Checks on the deployment's Kubernetes objects: pod, PVC, Service and monitoring."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from sturdis.access.kubernetes import owners, placement, troubles
from sturdis.access.kubernetes.troubles import DeploymentState
from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    in_cluster,
    known,
    known_object,
    not_applicable,
    passed,
    unknown,
    warned,
)
from sturdis.health.verify.checks.monitor import describe_selector, judge_selection, matches
from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.facts import (
    NOT_TRIED,
    ClusterFacts,
    NotVisible,
    PingFromPod,
    ServerFacts,
    Unseen,
)
from sturdis.model.manifests import (
    CLAIM,
    NAMESPACE,
    SERVICE,
    SERVICE_MONITOR,
    STATEFUL_SET,
    Manifest,
    Ref,
    is_ready,
    ref_of,
    selects,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.proxy import workload_ref
from sturdis.model.report import Severity, Verdict
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.text import units

SHOWN_DIFFERENCES = 3
"""Maximum number of differences that a message names; the rest are counted."""


def _pod(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    pod, status = cluster.pod, cluster.pod.get("status", {})
    name = pod["metadata"]["name"]
    describe = cluster.commands.kubectl("describe", "pod", name)
    if "deletionTimestamp" in pod["metadata"]:
        return failed(
            f"{name} has been terminating since {pod['metadata']['deletionTimestamp']}", describe
        )
    if not is_ready(pod):
        return _not_ready(spec, cluster)
    evidence = f"{name} is Running and Ready on {pod['spec'].get('nodeName', 'no node')}"
    if restarted := dict(_restarted(status)):
        do = cluster.commands.kubectl("logs", name, "-c", next(iter(restarted)), "--previous")
        return warned("; ".join((evidence, *restarted.values())), do)
    if _is_outdated(spec, cluster):
        do = cluster.commands.kubectl("rollout", "status", f"statefulset/{spec.name}")
        return warned(f"{evidence}; a newer revision has not been rolled out yet", do)
    return passed(f"{evidence}, never restarted")


def _not_ready(spec: Spec, cluster: ClusterFacts) -> Judgement:
    pod, phase = cluster.pod, cluster.pod.get("status", {}).get("phase", "Pending")
    name = pod["metadata"]["name"]
    owner = cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    state = DeploymentState(
        owner if isinstance(owner, dict) else None,
        pod,
        cluster.claim if isinstance(cluster.claim, dict) else None,
        cluster.events,
        cluster.logs,
    )
    for trouble in troubles.troubles(state, cluster.commands):
        return failed(f"{name} is {phase}: {trouble.what}: {trouble.why}", trouble.do)
    waiting = [
        f"container {status['name']}"
        for status in troubles.container_statuses(pod)
        if not status.get("ready")
    ]
    evidence = f"{name} is {phase}; not ready: {', '.join(waiting) or 'the pod'}"
    return failed(evidence, cluster.commands.kubectl("describe", "pod", name))


def _describe_exit(terminated: Manifest) -> str:
    return f"{terminated.get('reason', 'its end')} (status {terminated.get('exitCode')})"


def _restarted(status: Manifest) -> Iterator[tuple[str, str]]:
    """Yield the name of each container that was restarted, and a sentence about it."""
    for container in status.get("containerStatuses", ()):
        if count := container.get("restartCount", 0):
            last = container.get("lastState", {}).get("terminated", {})
            why = f", last after {_describe_exit(last)} at {last.get('finishedAt')}" if last else ""
            times = "once" if count == 1 else f"{count} times"
            name = container["name"]
            yield name, f"container {name} was restarted {times}{why}"


def _is_outdated(spec: Spec, cluster: ClusterFacts) -> bool:
    live = cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    if not isinstance(live, dict):
        return False
    running = cluster.pod["metadata"].get("labels", {}).get("controller-revision-hash")
    newest = live.get("status", {}).get("updateRevision")
    return bool(running and newest and running != newest)


def _image(_spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    wanted = {container["name"]: container["image"] for container in _containers(cluster.wanted)}
    running = {
        container["name"]: container["image"] for container in cluster.pod["spec"]["containers"]
    }
    mismatched = [
        f"{name} runs {running.get(name, 'nothing')}, not {image}"
        for name, image in wanted.items()
        if running.get(name) != image
    ]
    unpinned = [f"{name} runs {image}" for name, image in running.items() if not is_pinned(image)]
    apply = cluster.commands.sturdis("apply")
    if unpinned:
        evidence = f"{'; '.join(unpinned)}: without a tag, or with one that moves"
        return failed(evidence, f"set a release in the spec, then {apply}")
    if mismatched:
        return failed("; ".join(mismatched), apply)
    return passed(", ".join(running.values()))


def _containers(rendered: Sequence[Manifest]) -> list[dict[str, Any]]:
    """Return the containers of a rendered deployment's pod."""
    return [
        container
        for manifest in rendered
        if manifest["kind"] == STATEFUL_SET.kind
        for container in manifest["spec"]["template"]["spec"]["containers"]
    ]


def is_pinned(image: str) -> bool:
    """Return whether an image has a digest, or a tag other than `latest`."""
    name, _at, digest = image.partition("@")
    tag = name.rpartition("/")[2].partition(":")[2]
    return bool(digest) or tag not in ("", "latest")


def _drift(_spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    drifted, unreadable, left_out, steps = [], [], [], [cluster.commands.sturdis("apply")]
    for manifest in cluster.wanted:
        ref = ref_of(manifest)
        live = cluster.live.get(ref)
        if isinstance(live, Unseen):
            unreadable.append(f"{ref}: {live.reason}")
        elif isinstance(live, NotVisible):
            left_out.append(f"{ref}: {live.reason}")
        elif live is None:
            drifted.append(f"{ref} does not exist")
        elif ref.kind == NAMESPACE and not _is_ours(live):
            left_out.append(f"{ref}: not made by Sturdis")
        else:
            wanted = objects.for_helm(manifest) if owners.helm_release(live) else manifest
            differences = list(manifests.drift(wanted, live))
            drifted += [f"{ref}: {difference}" for difference in differences]
            if any(difference.wanted == manifests.ABSENT.value for difference in differences):
                edit = cluster.commands.kubectl("edit", str(ref))
                steps.append(f"{edit}    removes what others have added, which stays otherwise")
    if drifted:
        return failed(_summarize_drift(drifted), "\n".join(steps))
    if unreadable:
        return unknown("; ".join(unreadable), "get permission to read them, then run this again")
    skipped = f"; not compared: {'; '.join(left_out)}" if left_out else ""
    for_environment = f" for {cluster.commands.environment}" if cluster.commands.environment else ""
    return passed(
        f"{len(cluster.wanted) - len(left_out)} objects match the spec{for_environment}{skipped}"
    )


def by_git(do: str, spec: Spec, facts: ServerFacts) -> str:
    """Replace `apply` with `render` in advice if Argo CD or Flux manages the deployment.

    `apply` refuses to change such a deployment.
    """
    if facts.cluster is None:
        return do
    live = facts.cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    if not isinstance(live, dict) or not owners.git_keeper(live, ()):
        return do
    commands = facts.cluster.commands
    # The rendered tree covers all environments, so the command names none.
    render = replace(commands, environment=None).sturdis("render", "-o", "DIR")
    apply = re.escape(commands.sturdis("apply")) + "(?! --prepare)"
    return re.sub(apply, lambda _match: f"{render}    and commit the result", do)


def _is_ours(namespace: Manifest) -> bool:
    """Return whether a namespace was made by `apply`, or from the rendered tree."""
    labels = namespace["metadata"].get("labels") or {}
    return labels.get(metadata.MANAGED_BY) == metadata.MANAGER or owners.is_ours(namespace)


def _summarize_drift(drifted: list[str]) -> str:
    """Join the first few differences. Annotations come last, as they derive from other fields."""
    drifted.sort(key=lambda difference: ".annotations" in difference)
    return units.joined(drifted, SHOWN_DIFFERENCES)


POD_CHECKS = (
    Check(
        "cluster.pod",
        "the pod is running and ready, and was never restarted",
        "A restart means seconds of downtime, and its cause may recur.",
        _pod,
        problem="the pod is not ready, or was restarted",
    ),
    Check(
        "cluster.image",
        "the images match the spec, and are pinned",
        "With a tag that moves, any restart may bring another release, untested or older.",
        _image,
        problem="an image differs from the spec, or is not pinned",
        fail=Severity.MINOR,
    ),
    Check(
        "cluster.drift",
        "the objects in the cluster match the spec",
        "The next apply reverts a change that is not in the spec.",
        _drift,
        problem="objects in the cluster differ from the spec",
        fail=Severity.MINOR,
    ),
)
"""Checks on the pod and the objects that it is made from."""


ANSWERS = ("PONG", "NOAUTH", "LOADING", "MISCONF", "BUSY")
"""Reply prefixes that prove that the server was reached. Other checks judge the reply."""


def _claim(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    name = _claim_name(spec, cluster)
    do = cluster.commands.kubectl("describe", "pvc", name)
    claim = known_object(cluster.claim, Ref(CLAIM, name), do)
    phase = claim.get("status", {}).get("phase", "unknown")
    storage_class = manifests.class_of(claim) or "none"
    if phase != "Bound":
        return failed(f"{name} is {phase}, with class {storage_class}", do)
    if storage_class != (wanted := specs.storage_class(spec) or storage_class):
        evidence = f"{name} has class {storage_class}, not {wanted}"
        return failed(evidence, f"set storage.class: {storage_class} in the spec, or move the data")
    return _claim_size(spec, claim, cluster)


def _claim_name(spec: Spec, cluster: ClusterFacts) -> str:
    number = cluster.pod["metadata"]["name"].rpartition("-")[2]
    return metadata.claim_name(spec, int(number))


def _claim_size(spec: Spec, claim: Manifest, cluster: ClusterFacts) -> Judgement:
    name, wanted = _claim_name(spec, cluster), specs.storage_size(spec)
    requested = _bytes(claim["spec"]["resources"]["requests"]["storage"])
    size = _bytes(claim["status"].get("capacity", {}).get("storage", "0"))
    storage_class = manifests.class_of(claim) or "none"
    evidence = f"{name} is Bound, {units.human_bytes(size)} of class {storage_class}"
    if size < requested:
        conditions = "; ".join(
            f"{condition['type']}: {condition.get('message', '')}".rstrip(": ")
            for condition in claim["status"].get("conditions", ())
        )
        evidence += f"; growing to {units.human_bytes(requested)}"
        evidence += f" ({conditions})" if conditions else ""
        judge = warned if size >= wanted else failed
        describe = cluster.commands.kubectl("describe", "pvc", name)
        return judge(evidence, f"{describe}    shows how far it is")
    if size < wanted:
        return failed(
            f"{evidence}; the spec says {units.human_bytes(wanted)}",
            cluster.commands.sturdis("grow"),
        )
    if requested > wanted:
        evidence += f"; the spec says {units.human_bytes(wanted)}, and a claim cannot shrink"
        return warned(evidence, f"set storage.size: {units.canonical_bytes(requested)} in the spec")
    return passed(evidence)


def _bytes(quantity: str) -> int:
    """Return a Kubernetes quantity in bytes, and 0 if it is in no unit that Sturdis knows."""
    try:
        return units.parse_bytes(quantity)
    except ValueError:
        return 0


def _service(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    ref, apply = Ref(SERVICE, spec.name, spec.namespace), cluster.commands.sturdis("apply")
    service = known_object(cluster.live.get(ref), ref, apply)
    wanted = objects.served_port(spec, service)
    # Until a change of proxy.everyNode is fully applied, the Service keeps its former route.
    is_direct = not metadata.is_replicated(spec) and selects(service, cluster.pod)
    is_proxied = metadata.has_proxy(spec) and wanted == REDIS_PORT and not is_direct
    if not is_proxied and service["spec"].get("selector") == metadata.proxy_selector(spec):
        return unknown(f"service {spec.name} leads to a proxy that the spec does not have", apply)
    proxy = workload_ref(spec)
    backend = known_object(cluster.live.get(proxy), proxy, apply) if is_proxied else cluster.pod
    problem = _misrouting(service, backend["spec"].get("template", backend), wanted)
    name = cluster.pod["metadata"]["name"]
    nearest = cluster.live.get(Ref(SERVICE, name, spec.namespace)) if is_proxied else service
    needs_ready = isinstance(nearest, dict) and not nearest["spec"].get("publishNotReadyAddresses")
    if needs_ready and not is_ready(cluster.pod):
        problem = problem or f" has no endpoint for the server, since {name} is not ready"
    if problem:
        return failed(f"service {spec.name}{problem}", _to_route(spec, cluster))
    if service["spec"].get("clusterIP") == "None":
        evidence = "is headless: clients keep the address of a deleted pod"
        do = cluster.commands.kubectl("describe", "service", spec.name)
        return warned(f"service {spec.name} {evidence}", do)
    if is_proxied:
        return _proxy(spec, backend, cluster.commands.kubectl("describe", str(proxy)))
    evidence = f"service {spec.name} leads to port {wanted} of {name}"
    if metadata.has_proxy(spec) and is_direct:
        evidence += ", not yet through the spec's proxy"
    elif metadata.has_proxy(spec):
        return warned(f"{evidence}, and not to the master: clients must speak Sentinel", apply)
    return passed(evidence)


def _to_route(spec: Spec, cluster: ClusterFacts) -> str:
    """Return the advice for a Service that misses its pod."""
    if metadata.selector(spec).items() <= cluster.pod["metadata"].get("labels", {}).items():
        return cluster.commands.sturdis("apply")
    prepare = cluster.commands.sturdis("apply", "--prepare")
    return f"{prepare}    labels a pod that Sturdis did not deploy, and says how to go on"


def _misrouting(service: Manifest, pod: Manifest, wanted: int) -> str:
    """Return why the Service does not route port `wanted` to the pod; empty if it does.

    The text is meant to be appended to the Service's name.
    """
    if not selects(service, pod):
        selector = describe_selector({"matchLabels": service["spec"].get("selector")})
        return f": its selector {selector} does not match the pod's labels"
    ports = service["spec"].get("ports", ())
    port = next((port for port in ports if port["port"] == wanted), None)
    if port is None:
        return f" has no port {wanted}"
    if _pod_port(pod, port.get("targetPort", wanted)) != wanted:
        return f": port {wanted} leads to port {port.get('targetPort')} of the pod"
    return ""


def _proxy(spec: Spec, workload: Manifest, do: str) -> Judgement:
    ready, wanted = manifests.ready_pods(workload)
    wanted = wanted if spec.proxy.every_node else spec.proxy.replicas
    evidence = f"service {spec.name} leads to the proxy: {ready} of {wanted} pods ready"
    if ready == 0:
        return failed(evidence, do)
    if ready < wanted and spec.proxy.every_node:
        evidence += "; clients on the other nodes cannot connect"
    return warned(evidence, do) if ready < wanted else passed(evidence)


def _placement(_spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    show = cluster.commands.kubectl("get", "pods", "-o", "wide")
    nodes = known(cluster.nodes, show)
    if crowded := placement.quorum_on_one_node(nodes, cluster.commands):
        return warned(*crowded)
    evidence = ", ".join(f"{pod} on {node}" for pod, node in nodes.items())
    if len(nodes) < metadata.SERVERS:
        return unknown(f"only {len(nodes)} of {metadata.SERVERS} pods have a node", show)
    return passed(evidence)


def _pod_port(pod: Manifest, port: int | str) -> int | None:
    """Return the number of the pod's port that a Service names by number or by name."""
    if isinstance(port, int):
        return port
    for container in pod["spec"]["containers"]:
        for exposed in container.get("ports", ()):
            if exposed.get("name") == port:
                return int(exposed["containerPort"])
    return None


def _address(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    host, pod = cluster.host, cluster.pod["metadata"]["name"]
    number = objects.served_port(spec, cluster.live.get(Ref(SERVICE, spec.name, spec.namespace)))
    port = () if number == REDIS_PORT else ("-p", str(number))
    ping = cluster.commands.kubectl(
        "exec", pod, "-c", "redis", "--", "redis-cli", "-h", host, *port, "ping"
    )
    from_other, from_own = cluster.from_another_pod, cluster.from_its_own_pod
    if isinstance(from_other, Unseen):
        reply = (
            f"; {host} answers its own pod: {from_own.reply}"
            if isinstance(from_own, PingFromPod)
            else ""
        )
        if from_other != NOT_TRIED:
            return unknown(from_other.reason + reply, ping)
        verify = cluster.commands.sturdis("verify")
        advice = f"{verify}    without --read-only starts a pod to test it"
        return not_applicable(from_other.reason + reply, advice)
    where = f"{host} ({from_other.resolved})" if from_other.resolved else host
    if from_other.reply.startswith(ANSWERS):
        return passed(f"{where} answers another pod: {from_other.reply}")
    return failed(f"PING from another pod to {where}: {from_other.reply}", ping)


def _monitor(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    enable = "set monitoring.serviceMonitor: true in the spec, then "
    enable += cluster.commands.sturdis("apply")
    if not spec.monitoring.service_monitor:
        return not_applicable("the spec says serviceMonitor: false", enable)
    ref = next((candidate for candidate in cluster.live if candidate.kind == SERVICE_MONITOR), None)
    if ref is None:
        return not_applicable("the spec has no ServiceMonitor", enable)
    live = cluster.live[ref]
    if isinstance(live, NotVisible):
        do = "install the Prometheus operator, then " + cluster.commands.sturdis("apply")
        return warned(f"{live.reason}, so Prometheus does not find the exporter", do)
    monitor = known_object(live, ref, cluster.commands.sturdis("apply"))
    return _follow_monitor(spec, monitor, ref, cluster)


def _follow_monitor(spec: Spec, monitor: Manifest, ref: Ref, cluster: ClusterFacts) -> Judgement:
    """Judge each step from a Prometheus through the monitor and a Service to the pod."""
    services = known(cluster.services, cluster.commands.kubectl("get", "services"))
    apply = cluster.commands.sturdis("apply")
    namespace_selector = monitor["spec"].get("namespaceSelector", {})
    namespaces = namespace_selector.get("matchNames") or [spec.namespace]
    if not namespace_selector.get("any") and spec.namespace not in namespaces:
        evidence = f"{ref} looks only in namespace {', '.join(namespace_selector['matchNames'])}"
        return failed(evidence, apply)
    selector = monitor["spec"].get("selector", {})
    selected = [
        service
        for service in services
        if matches(selector, service["metadata"].get("labels") or {})
    ]
    if not selected:
        labels = describe_selector(selector)
        return failed(f"{ref} selects no Service: none is labelled {labels}", apply)
    ports = _monitored_ports(monitor, selected, ref, cluster)
    if ports.verdict is not Verdict.PASS:
        return ports
    selection = judge_selection(monitor, spec.namespace, cluster)
    return Judgement(selection.verdict, f"{ports.seen}; {selection.seen}", selection.do)


def _monitored_ports(
    monitor: Manifest, services: Sequence[Manifest], ref: Ref, cluster: ClusterFacts
) -> Judgement:
    names = [endpoint.get("port", "") for endpoint in monitor["spec"].get("endpoints", ())]
    for service in services:
        ports: dict[str, Any] = {
            port.get("name", ""): port.get("targetPort", port["port"])
            for port in service["spec"].get("ports", ())
        }
        reachable = [
            name for name in names if _pod_port(cluster.pod, ports.get(name, "")) is not None
        ]
        if reachable and selects(service, cluster.pod):
            monitored = f"{ref} finds port {reachable[0]} of the pod"
            return passed(f"{monitored} through service {service['metadata']['name']}")
    shown = ", ".join(service["metadata"]["name"] for service in services)
    wanted = ", ".join(names) or "(none)"
    evidence = f"{ref} selects service {shown}, where no port {wanted} leads to the pod"
    return failed(evidence, cluster.commands.sturdis("apply"))


PLACEMENT = Check(
    "cluster.placement",
    "no node runs a quorum of the servers and sentinels",
    "Kubernetes only prefers separate nodes, and never moves pods apart again.",
    _placement,
    problem="one node runs a quorum of the servers and sentinels",
    fail=Severity.SERIOUS,
    warn=Severity.SERIOUS,
)
"""The check that applies only in a cluster, with `topology: sentinel`."""

CLUSTER = (
    *POD_CHECKS,
    Check(
        "cluster.claim",
        "the volume is bound, with the spec's class and size",
        "The class decides how many copies of the data exist; a full volume stops all writes.",
        _claim,
        problem="the volume claim differs from the spec",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "cluster.service",
        "the Service leads to the pod",
        "If the Service selects no pod, no client can connect, however healthy the server is.",
        _service,
        problem="the Service does not lead to the pod",
        fail=Severity.CRITICAL,
    ),
    Check(
        "cluster.address",
        "another pod can reach the server at its address for clients",
        "DNS, the Service or the pod network can fail while the server is healthy.",
        _address,
        problem="another pod cannot reach the server at its address for clients",
    ),
    Check(
        "cluster.monitor",
        "the ServiceMonitor leads Prometheus to the metrics",
        "A selector or port name that does not match raises no error: alerts just stay silent.",
        _monitor,
        problem="Prometheus does not find the metrics",
        fail=Severity.MINOR,
    ),
)
"""The Kubernetes checks, in display order."""
