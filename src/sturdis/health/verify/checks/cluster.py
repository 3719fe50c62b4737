"""Checks on the deployment's Kubernetes objects: pod, PVC, Service and monitoring."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from sturdis.access.kubernetes import owners, placement, pod_problems
from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.health.verify.checks.advice import redeploy, step, steps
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
from sturdis.health.verify.checks.monitor import describe_selector, judge_monitor, pod_port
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
    STATEFUL_SET,
    Manifest,
    Ref,
    is_ready,
    ref_of,
    selects,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.proxy import workload_ref
from sturdis.model.report import Severity
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.text import units

SHOWN_DIFFERENCES = 3
"""Maximum number of differences to list in a message. The rest are shown as a count."""


def _describe(cluster: ClusterFacts, subject: str, *args: str) -> str:
    return step(f"inspect the {subject}", cluster.commands.kubectl("describe", *args))


def _pod(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    pod, status = cluster.pod, cluster.pod.get("status", {})
    name = pod["metadata"]["name"]
    describe = _describe(cluster, "pod", "pod", name)
    if "deletionTimestamp" in pod["metadata"]:
        return failed(
            f"{name} has been terminating since {pod['metadata']['deletionTimestamp']}", describe
        )
    if not is_ready(pod):
        return _not_ready(spec, cluster)
    evidence = f"{name} is Running and Ready on {pod['spec'].get('nodeName', 'no node')}"
    if restarted := dict(_restarted(status)):
        logs = cluster.commands.kubectl("logs", name, "-c", next(iter(restarted)), "--previous")
        return warned(
            ". ".join((evidence, *restarted.values())),
            step("check the log from before the restart", logs),
        )
    if _is_outdated(spec, cluster):
        rollout = cluster.commands.kubectl("rollout", "status", f"statefulset/{spec.name}")
        return warned(
            f"{evidence}. A newer revision has not been rolled out yet",
            step("check the rollout", rollout),
        )
    return passed(f"{evidence}, and has never restarted")


def _not_ready(spec: Spec, cluster: ClusterFacts) -> Judgement:
    pod, phase = cluster.pod, cluster.pod.get("status", {}).get("phase", "Pending")
    name = pod["metadata"]["name"]
    owner = cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    state = DeploymentState(
        stateful_set=owner if isinstance(owner, dict) else None,
        pod=pod,
        claim=cluster.claim if isinstance(cluster.claim, dict) else None,
        events=cluster.events,
        logs=cluster.logs,
    )
    for problem in pod_problems.troubles(state, cluster.commands):
        return failed(f"{name} is {phase}: {problem.what}: {problem.why}", problem.do)
    waiting = [
        f"container {status['name']}"
        for status in pod_problems.container_statuses(pod)
        if not status.get("ready")
    ]
    evidence = f"{name} is {phase}. Not ready: {', '.join(waiting) or 'the pod'}"
    return failed(evidence, _describe(cluster, "pod", "pod", name))


def _describe_exit(terminated: Manifest) -> str:
    return f"{terminated.get('reason', 'an exit')} (exit code {terminated.get('exitCode')})"


def _restarted(status: Manifest) -> Iterator[tuple[str, str]]:
    """Yield the name of each container that was restarted, and a sentence about it."""
    for container in status.get("containerStatuses", ()):
        if count := container.get("restartCount", 0):
            last = container.get("lastState", {}).get("terminated", {})
            why = (
                f", most recently after {_describe_exit(last)} at {last.get('finishedAt')}"
                if last
                else ""
            )
            times = "once" if count == 1 else f"{count} times"
            name = container["name"]
            yield name, f"Container {name} was restarted {times}{why}"


def _is_outdated(spec: Spec, cluster: ClusterFacts) -> bool:
    live = cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    if not isinstance(live, dict):
        return False
    running = cluster.pod["metadata"].get("labels", {}).get("controller-revision-hash")
    newest = live.get("status", {}).get("updateRevision")
    return bool(running and newest and running != newest)


def _image(_spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    desired = {container["name"]: container["image"] for container in _containers(cluster.wanted)}
    running = {
        container["name"]: container["image"] for container in cluster.pod["spec"]["containers"]
    }
    mismatched = [
        f"{name} runs {running.get(name, 'nothing')} instead of {image}"
        for name, image in desired.items()
        if running.get(name) != image
    ]
    unpinned = [f"{name} runs {image}" for name, image in running.items() if not is_pinned(image)]
    apply = cluster.commands.sturdis("apply")
    if unpinned:
        evidence = (
            f"{', '.join(unpinned)}. An image without a tag, or with `latest`, can change at any "
            "time"
        )
        return failed(
            evidence, step("pin a version in sturdis.yaml, then deploy the change", apply)
        )
    if mismatched:
        return failed(", ".join(mismatched), redeploy(cluster))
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
    drifted, unreadable, not_compared, fixes = [], [], [], [redeploy(cluster)]
    for manifest in cluster.wanted:
        ref = ref_of(manifest)
        live = cluster.live.get(ref)
        if isinstance(live, Unseen):
            unreadable.append(f"{ref}: {live.reason}")
        elif isinstance(live, NotVisible):
            not_compared.append(f"{ref}: {live.reason}")
        elif live is None:
            drifted.append(f"{ref} does not exist")
        elif ref.kind == NAMESPACE and not _is_ours(live):
            not_compared.append(f"{ref}: not created by Sturdis")
        else:
            desired = objects.for_helm(manifest) if owners.helm_release(live) else manifest
            differences = list(manifests.drift(desired, live))
            drifted += [f"{ref}: {difference}" for difference in differences]
            if any(difference.wanted == manifests.ABSENT.value for difference in differences):
                edit = cluster.commands.kubectl("edit", str(ref))
                fixes.append(
                    step(
                        "remove the fields that others have added, because a deploy keeps them",
                        edit,
                    )
                )
    if drifted:
        return failed(_summarize_drift(drifted), steps(*fixes))
    if unreadable:
        return unknown(
            "\n".join(unreadable),
            "ask for permission to read these objects, then run the command again",
        )
    skipped = f". Not compared: {'; '.join(not_compared)}" if not_compared else ""
    for_environment = f" for {cluster.commands.environment}" if cluster.commands.environment else ""
    return passed(
        f"{len(cluster.wanted) - len(not_compared)} objects match "
        f"sturdis.yaml{for_environment}{skipped}"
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
    # The rendered tree covers all environments, so omit the environment option.
    render = replace(commands, environment=None).sturdis("render", "-o", "DIR")
    apply = re.escape(commands.sturdis("apply")) + "(?! --prepare)(.*)"
    return re.sub(apply, lambda match: f"{render}{match[1]}\nThen commit the rendered files", do)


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
        "the pod is running and ready, and has never restarted",
        "A restart causes several seconds of downtime, and may happen again for the same reason.",
        _pod,
        problem="the pod is not ready, or was restarted",
    ),
    Check(
        "cluster.image",
        "the images are pinned and match sturdis.yaml",
        (
            "With a floating tag, any restart can pull a different version, which may be "
            "untested or older."
        ),
        _image,
        problem="an image is not pinned, or does not match sturdis.yaml",
        fail=Severity.MINOR,
    ),
    Check(
        "cluster.drift",
        "the Kubernetes objects match sturdis.yaml",
        "The next `apply` reverts changes that are not in sturdis.yaml.",
        _drift,
        problem="Kubernetes objects differ from sturdis.yaml",
        fail=Severity.MINOR,
    ),
)
"""Checks on the pod and the objects that define it."""


ANSWERS = ("PONG", "NOAUTH", "LOADING", "MISCONF", "BUSY")
"""Reply prefixes that show the server was reached. Other checks evaluate the reply itself."""


def _claim(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    name = _claim_name(spec, cluster)
    next_step = _describe(cluster, "volume claim", "pvc", name)
    claim = known_object(cluster.claim, Ref(CLAIM, name), next_step)
    phase = claim.get("status", {}).get("phase", "unknown")
    storage_class = manifests.class_of(claim) or "none"
    if phase != "Bound":
        return failed(f"{name} is {phase}, with storage class {storage_class}", next_step)
    if storage_class != (desired := specs.storage_class(spec) or storage_class):
        evidence = f"{name} has storage class {storage_class} instead of {desired}"
        return failed(
            evidence,
            (
                f"set `storage.class: {storage_class}` in sturdis.yaml, or move the data to a new "
                "volume"
            ),
        )
    return _claim_size(spec, claim, cluster)


def _claim_name(spec: Spec, cluster: ClusterFacts) -> str:
    number = cluster.pod["metadata"]["name"].rpartition("-")[2]
    return metadata.claim_name(spec, int(number))


def _claim_size(spec: Spec, claim: Manifest, cluster: ClusterFacts) -> Judgement:
    name, desired = _claim_name(spec, cluster), specs.storage_size(spec)
    requested = _bytes(claim["spec"]["resources"]["requests"]["storage"])
    size = _bytes(claim["status"].get("capacity", {}).get("storage", "0"))
    storage_class = manifests.class_of(claim) or "none"
    evidence = f"{name} is Bound, with {units.human_bytes(size)} of storage class {storage_class}"
    if size < requested:
        conditions = "; ".join(
            f"{condition['type']}: {condition.get('message', '')}".rstrip(": ")
            for condition in claim["status"].get("conditions", ())
        )
        evidence += f". It is being resized to {units.human_bytes(requested)}"
        evidence += f" ({conditions})" if conditions else ""
        make_result = warned if size >= desired else failed
        describe = cluster.commands.kubectl("describe", "pvc", name)
        return make_result(evidence, step("check the progress of the resize", describe))
    if size < desired:
        return failed(
            f"{evidence}, but sturdis.yaml specifies {units.human_bytes(desired)}",
            step("resize the volume", cluster.commands.sturdis("grow")),
        )
    if requested > desired:
        evidence += (
            f", but sturdis.yaml specifies {units.human_bytes(desired)}. A volume claim cannot "
            "shrink"
        )
        return warned(
            evidence, f"set `storage.size: {units.canonical_bytes(requested)}` in sturdis.yaml"
        )
    return passed(evidence)


def _bytes(quantity: str) -> int:
    """Convert a Kubernetes quantity to bytes, or return 0 if it cannot be parsed."""
    try:
        return units.parse_bytes(quantity)
    except ValueError:
        return 0


def _service(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    ref, apply = Ref(SERVICE, spec.name, spec.namespace), redeploy(cluster)
    service = known_object(cluster.live.get(ref), ref, apply)
    expected_port = objects.served_port(spec, service)
    # Until a change of proxy.everyNode is fully applied, the Service keeps its former route.
    is_direct = not metadata.is_replicated(spec) and selects(service, cluster.pod)
    is_proxied = metadata.has_proxy(spec) and expected_port == REDIS_PORT and not is_direct
    if not is_proxied and service["spec"].get("selector") == metadata.proxy_selector(spec):
        return unknown(f"service {spec.name} routes to a proxy that is not in sturdis.yaml", apply)
    proxy = workload_ref(spec)
    backend = known_object(cluster.live.get(proxy), proxy, apply) if is_proxied else cluster.pod
    problem = _misrouting(service, backend["spec"].get("template", backend), expected_port)
    name = cluster.pod["metadata"]["name"]
    pod_service = cluster.live.get(Ref(SERVICE, name, spec.namespace)) if is_proxied else service
    needs_ready = isinstance(pod_service, dict) and not pod_service["spec"].get(
        "publishNotReadyAddresses"
    )
    if needs_ready and not is_ready(cluster.pod):
        problem = problem or f" has no endpoint for the server, because {name} is not ready"
    if problem:
        return failed(f"service {spec.name}{problem}", _to_route(spec, cluster))
    if service["spec"].get("clusterIP") == "None":
        evidence = "is headless, so clients keep using the address of a deleted pod"
        next_step = _describe(cluster, "Service", "service", spec.name)
        return warned(f"service {spec.name} {evidence}", next_step)
    if is_proxied:
        return _proxy(spec, backend, _describe(cluster, "proxy", str(proxy)))
    evidence = f"service {spec.name} routes to port {expected_port} of {name}"
    if metadata.has_proxy(spec) and is_direct:
        evidence += ", but not yet through the proxy from sturdis.yaml"
    elif metadata.has_proxy(spec):
        return warned(f"{evidence} instead of the master, so clients must support Sentinel", apply)
    return passed(evidence)


def _to_route(spec: Spec, cluster: ClusterFacts) -> str:
    """Return advice for a Service that does not route to its pod."""
    if metadata.selector(spec).items() <= cluster.pod["metadata"].get("labels", {}).items():
        return redeploy(cluster)
    prepare = cluster.commands.sturdis("apply", "--prepare")
    return step(
        "label the pod, which Sturdis did not deploy. The command prints the next steps", prepare
    )


def _misrouting(service: Manifest, pod: Manifest, expected_port: int) -> str:
    """Return why the Service does not route the port to the pod, or "" if it does.

    The text is meant to be appended to the Service's name.
    """
    if not selects(service, pod):
        selector = describe_selector({"matchLabels": service["spec"].get("selector")})
        return f": its selector {selector} does not match the pod's labels"
    ports = service["spec"].get("ports", ())
    port = next((port for port in ports if port["port"] == expected_port), None)
    if port is None:
        return f" has no port {expected_port}"
    if pod_port(pod, port.get("targetPort", expected_port)) != expected_port:
        return f": port {expected_port} routes to port {port.get('targetPort')} of the pod"
    return ""


def _proxy(spec: Spec, workload: Manifest, next_step: str) -> Judgement:
    ready, desired = manifests.ready_pods(workload)
    desired = desired if spec.proxy.every_node else spec.proxy.replicas
    evidence = f"service {spec.name} routes to the proxy, which has {ready} of {desired} pods ready"
    if ready == 0:
        return failed(evidence, next_step)
    if ready < desired and spec.proxy.every_node:
        evidence += ". Clients on the other nodes cannot connect"
    return warned(evidence, next_step) if ready < desired else passed(evidence)


def _placement(_spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    inspect_step = step(
        "check which nodes the pods run on", cluster.commands.kubectl("get", "pods", "-o", "wide")
    )
    nodes = known(cluster.nodes, inspect_step)
    if warning := placement.quorum_on_one_node(nodes, cluster.commands):
        return warned(*warning)
    evidence = ", ".join(f"{pod} on {node}" for pod, node in nodes.items())
    if len(nodes) < metadata.SERVERS:
        return unknown(
            f"only {len(nodes)} of {metadata.SERVERS} pods are scheduled on a node", inspect_step
        )
    return passed(evidence)


def _address(spec: Spec, facts: ServerFacts) -> Judgement:
    cluster = in_cluster(facts)
    host, pod = cluster.host, cluster.pod["metadata"]["name"]
    number = objects.served_port(spec, cluster.live.get(Ref(SERVICE, spec.name, spec.namespace)))
    port = () if number == REDIS_PORT else ("-p", str(number))
    ping = cluster.commands.kubectl(
        "exec", pod, "-c", "redis", "--", "redis-cli", "-h", host, *port, "ping"
    )
    next_step = step("test the address from the server's pod", ping)
    peer_ping, local_ping = cluster.from_another_pod, cluster.from_its_own_pod
    if isinstance(peer_ping, Unseen):
        reply = (
            f". From the server's own pod, {host} answers: {local_ping.reply}"
            if isinstance(local_ping, PingFromPod)
            else ""
        )
        if peer_ping != NOT_TRIED:
            return unknown(peer_ping.reason + reply, next_step)
        verify = cluster.commands.sturdis("verify")
        advice = step("run the checks without --read-only, which starts a test pod", verify)
        return not_applicable(peer_ping.reason + reply, advice)
    where = f"{host} ({peer_ping.resolved})" if peer_ping.resolved else host
    if peer_ping.reply.startswith(ANSWERS):
        return passed(f"{where} answers another pod: {peer_ping.reply}")
    return failed(f"PING from another pod to {where}: {peer_ping.reply}", next_step)


PLACEMENT = Check(
    "cluster.placement",
    "no single node runs a majority of the servers and sentinels",
    "Kubernetes only tries to put the pods on separate nodes. It never moves them apart later.",
    _placement,
    problem="one node runs a majority of the servers and sentinels",
    fail=Severity.SERIOUS,
    warn=Severity.SERIOUS,
)
"""The check that applies only in a cluster, with `topology: sentinel`."""

CLUSTER = (
    *POD_CHECKS,
    Check(
        "cluster.claim",
        "the volume is bound, with the storage class and size from sturdis.yaml",
        (
            "The storage class determines how many copies of the data exist. A full volume "
            "stops all writes."
        ),
        _claim,
        problem="the volume claim differs from sturdis.yaml",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "cluster.service",
        "the Service routes to the pod",
        "If the Service selects no pod, clients cannot connect, even if the server is healthy.",
        _service,
        problem="the Service does not route to the pod",
        fail=Severity.CRITICAL,
    ),
    Check(
        "cluster.address",
        "another pod can reach the server at the address that clients use",
        "DNS, the Service or the pod network can fail while the server is healthy.",
        _address,
        problem="another pod cannot reach the server at the address that clients use",
    ),
    Check(
        "cluster.monitor",
        "Prometheus can find the metrics through the ServiceMonitor",
        "A wrong selector or port name causes no error, but your alerts never fire.",
        judge_monitor,
        problem="Prometheus cannot find the metrics",
        fail=Severity.MINOR,
    ),
)
"""The Kubernetes checks, in display order."""
