"""Checks for the deployment's Kubernetes objects: pod, PVC, Service and monitoring."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from msgspec import structs

from sturdis.access.kubernetes import owners, placement, pod_problems
from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.health.verify.checks.advice import suggest_redeploy
from sturdis.health.verify.checks.check import (
    NEEDS_WRITE_VARIANT,
    Check,
    CheckResult,
    fail_result,
    not_applicable,
    pass_result,
    require_cluster,
    require_fact,
    require_object,
    unknown_result,
    warn_result,
)
from sturdis.health.verify.checks.monitor import (
    check_service_monitor,
    describe_selector,
    resolve_pod_port,
)
from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    ClusterFacts,
    NotVisible,
    PingFromPod,
    ServerFacts,
    Unavailable,
)
from sturdis.model.manifests import (
    CLAIM,
    NAMESPACE,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
    get_ref,
    is_ready,
    selects_pod,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.proxy import workload_ref
from sturdis.model.report import Severity
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.model.steps import Step, Steps, StepsLike, collect_steps, make_step
from sturdis.text import units

MAX_DIFFERENCES_SHOWN = 3
"""Maximum number of differences to list in a message. The rest are shown as a count."""


def _suggest_describe(cluster: ClusterFacts, subject: str, *args: str) -> Step:
    return make_step(f"inspect the {subject}", cluster.commands.kubectl("describe", *args))


def _check_pod(spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    pod = cluster.pod
    status = cluster.pod.get("status", {})
    name = pod["metadata"]["name"]
    describe = _suggest_describe(cluster, "pod", "pod", name)
    if "deletionTimestamp" in pod["metadata"]:
        return fail_result(
            f"{name} has been terminating since {pod['metadata']['deletionTimestamp']}", describe
        )
    if not is_ready(pod):
        return _diagnose_unready_pod(spec, cluster)
    summary = f"{name} is Running and Ready on {pod['spec'].get('nodeName', 'no node')}"
    if restarted := dict(_describe_restarts(status)):
        logs = cluster.commands.kubectl("logs", name, "-c", next(iter(restarted)), "--previous")
        return warn_result(
            "; ".join(restarted.values()),
            make_step("check the log from before the restart", logs),
            evidence=(summary,),
        )
    if _is_outdated(spec, cluster):
        rollout = cluster.commands.kubectl("rollout", "status", f"statefulset/{spec.name}")
        return warn_result(
            f"{summary}, but a newer revision has not been rolled out yet",
            make_step("check the rollout", rollout),
        )
    return pass_result(f"{summary}, and has never restarted")


def _diagnose_unready_pod(spec: Spec, cluster: ClusterFacts) -> CheckResult:
    pod = cluster.pod
    phase = cluster.pod.get("status", {}).get("phase", "Pending")
    name = pod["metadata"]["name"]
    owner = cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    state = DeploymentState(
        stateful_set=owner if isinstance(owner, dict) else None,
        pod=pod,
        claim=cluster.claim if isinstance(cluster.claim, dict) else None,
        events=cluster.events,
        logs=cluster.logs,
    )
    for problem in pod_problems.find_problems(state, cluster.commands):
        return fail_result(f"{name} is {phase}: {problem.what}: {problem.why}", problem.do)
    waiting = [
        f"container {status['name']}"
        for status in pod_problems.container_statuses(pod)
        if not status.get("ready")
    ]
    summary = f"{name} is {phase}. Not ready: {', '.join(waiting) or 'the pod'}"
    return fail_result(summary, _suggest_describe(cluster, "pod", "pod", name))


def _describe_exit(terminated: Manifest) -> str:
    return f"{terminated.get('reason', 'an exit')} (exit code {terminated.get('exitCode')})"


def _describe_restarts(status: Manifest) -> Iterator[tuple[str, str]]:
    """Yield (name, description) for each restarted container."""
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


def _check_images(_spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    desired = {
        container["name"]: container["image"] for container in _extract_containers(cluster.wanted)
    }
    running = {
        container["name"]: container["image"] for container in cluster.pod["spec"]["containers"]
    }
    mismatched = [
        f"container {name} runs {running.get(name, 'nothing')} instead of {image}"
        for name, image in desired.items()
        if running.get(name) != image
    ]
    unpinned = [
        f"container {name} runs {image}" for name, image in running.items() if not is_pinned(image)
    ]
    apply = cluster.commands.sturdis("apply")
    if unpinned:
        summary = (
            f"{', '.join(unpinned)}, and an image without a tag, or with `latest`, can change "
            "at any time"
        )
        return fail_result(
            summary, make_step("pin a version in sturdis.yaml, then deploy the change", apply)
        )
    if mismatched:
        return fail_result(", ".join(mismatched), suggest_redeploy(cluster))
    return pass_result(", ".join(running.values()))


def _extract_containers(rendered: Sequence[Manifest]) -> list[dict[str, Any]]:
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


def _check_drift(_spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    drifted = []
    unreadable = []
    not_compared = []
    fixes = [suggest_redeploy(cluster)]
    is_chart = any(
        ref.kind == manifests.STATEFUL_SET and objects.is_labeled_for_helm(live)
        for ref, live in cluster.live.items()
        if isinstance(live, dict)
    )
    for manifest in cluster.wanted:
        ref = get_ref(manifest)
        live = cluster.live.get(ref)
        if isinstance(live, Unavailable):
            unreadable.append(f"{ref}: {live.reason}")
        elif isinstance(live, NotVisible):
            not_compared.append(f"{ref}: {live.reason}")
        elif live is None:
            drifted.append(f"{ref} does not exist")
        elif ref.kind == NAMESPACE and not _is_managed_namespace(live):
            not_compared.append(f"{ref}: not created by Sturdis")
        else:
            desired = objects.relabel_for_helm(manifest) if is_chart else manifest
            differences = list(manifests.find_drift(desired, live))
            drifted += [f"{ref}: {difference}" for difference in differences]
            if any(difference.wanted == manifests.ABSENT.value for difference in differences):
                edit = cluster.commands.kubectl("edit", str(ref))
                fixes.append(
                    make_step(
                        "remove the fields that others have added, because a deploy keeps them",
                        edit,
                    )
                )
    if drifted:
        return fail_result(_summarize_drift(drifted), collect_steps(*fixes))
    if unreadable:
        return unknown_result(
            unreadable[0], "ask for permission to read these objects, then run the command again"
        ).revise(listing=unreadable[1:])
    skipped = f". Not compared: {'; '.join(not_compared)}" if not_compared else ""
    for_environment = f" for {cluster.commands.environment}" if cluster.commands.environment else ""
    return pass_result(
        f"{len(cluster.wanted) - len(not_compared)} objects match "
        f"sturdis.yaml{for_environment}{skipped}"
    )


def adapt_for_gitops(do: StepsLike, spec: Spec, facts: ServerFacts) -> Steps:
    """Replace `apply` with `render` in advice if Argo CD or Flux manages the deployment.

    `apply` refuses to change such a deployment.
    """
    if facts.cluster is None:
        return collect_steps(do)
    live = facts.cluster.live.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    if not isinstance(live, dict) or not owners.detect_gitops_tool(live, ()):
        return collect_steps(do)
    commands = facts.cluster.commands
    # The rendered tree covers all environments, so omit the environment option.
    render = replace(commands, environment=None).sturdis("render")
    apply = re.compile(re.escape(commands.sturdis("apply")) + "(?! --prepare)")
    steps = []
    for step in collect_steps(do):
        adapted = tuple(apply.sub(lambda _match: render, command) for command in step.commands)
        steps.append(structs.replace(step, commands=adapted))
        if adapted != step.commands:
            steps.append(make_step("then commit the rendered files", continues_previous=True))
    return tuple(steps)


def _is_managed_namespace(namespace: Manifest) -> bool:
    """Return whether a namespace was created by `apply` or from rendered manifests."""
    labels = namespace["metadata"].get("labels") or {}
    return labels.get(
        metadata.MANAGED_BY_LABEL
    ) == metadata.FIELD_MANAGER or owners.is_managed_by_sturdis(namespace)


def _summarize_drift(drifted: list[str]) -> str:
    """Join the first few differences. Annotations come last, as they derive from other fields."""
    drifted.sort(key=lambda difference: ".annotations" in difference)
    return units.join_with_semicolons(drifted, MAX_DIFFERENCES_SHOWN)


POD_CHECKS = (
    Check(
        "cluster.pod",
        "the pod is running and ready, and has never restarted",
        "A restart causes several seconds of downtime, and may happen again for the same reason.",
        _check_pod,
        problem="the pod is not ready, or was restarted",
    ),
    Check(
        "cluster.image",
        "the images are pinned and match sturdis.yaml",
        (
            "With a floating tag, any restart can pull a different version, which may be "
            "untested or older."
        ),
        _check_images,
        problem="an image is not pinned, or does not match sturdis.yaml",
        fail=Severity.MINOR,
    ),
    Check(
        "cluster.drift",
        "the Kubernetes objects match sturdis.yaml",
        "The next `apply` reverts changes that are not in sturdis.yaml.",
        _check_drift,
        problem="Kubernetes objects differ from sturdis.yaml",
        fail=Severity.MINOR,
    ),
)
"""Checks on the pod and the objects that define it."""


SERVER_REPLY_PREFIXES = ("PONG", "NOAUTH", "LOADING", "MISCONF", "BUSY")
"""Reply prefixes that show the server was reached. Other checks evaluate the reply itself."""


def _check_claim(spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    name = _get_claim_name(spec, cluster)
    next_step = _suggest_describe(cluster, "volume claim", "pvc", name)
    claim = require_object(cluster.claim, Ref(CLAIM, name), next_step)
    phase = claim.get("status", {}).get("phase", "unknown")
    storage_class = manifests.get_storage_class(claim) or "none"
    if phase != "Bound":
        return fail_result(f"{name} is {phase}, with storage class {storage_class}", next_step)
    if storage_class != (desired := specs.storage_class(spec) or storage_class):
        summary = f"{name} has storage class {storage_class} instead of {desired}"
        return fail_result(
            summary,
            (
                f"set `storage.class: {storage_class}` in sturdis.yaml, or move the data to a new "
                "volume"
            ),
        )
    return _check_claim_size(spec, claim, cluster)


def _get_claim_name(spec: Spec, cluster: ClusterFacts) -> str:
    number = cluster.pod["metadata"]["name"].rpartition("-")[2]
    return metadata.claim_name(spec, int(number))


def _check_claim_size(spec: Spec, claim: Manifest, cluster: ClusterFacts) -> CheckResult:
    name = _get_claim_name(spec, cluster)
    desired = specs.storage_size(spec)
    requested = _parse_quantity(claim["spec"]["resources"]["requests"]["storage"])
    size = _parse_quantity(claim["status"].get("capacity", {}).get("storage", "0"))
    storage_class = manifests.get_storage_class(claim) or "none"
    summary = f"{name} is Bound, with {units.human_bytes(size)} of storage class {storage_class}"
    if size < requested:
        conditions = "; ".join(
            f"{condition['type']}: {condition.get('message', '')}".rstrip(": ")
            for condition in claim["status"].get("conditions", ())
        )
        summary += f", and is being resized to {units.human_bytes(requested)}"
        summary += f" ({conditions})" if conditions else ""
        make_result = warn_result if size >= desired else fail_result
        describe = cluster.commands.kubectl("describe", "pvc", name)
        return make_result(summary, make_step("check the progress of the resize", describe))
    if size < desired:
        return fail_result(
            f"{summary}, but sturdis.yaml specifies {units.human_bytes(desired)}",
            make_step("resize the volume", cluster.commands.sturdis("grow")),
        )
    if requested > desired:
        summary += (
            f", but sturdis.yaml specifies {units.human_bytes(desired)}, and a volume claim "
            "cannot shrink"
        )
        return warn_result(
            summary, f"set `storage.size: {units.canonical_bytes(requested)}` in sturdis.yaml"
        )
    return pass_result(summary)


def _parse_quantity(quantity: str) -> int:
    """Convert a Kubernetes quantity to bytes, or return 0 if it cannot be parsed."""
    try:
        return units.parse_live_bytes(quantity)
    except ValueError:
        return 0


def _check_service(spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    ref = Ref(SERVICE, spec.name, spec.namespace)
    apply = suggest_redeploy(cluster)
    service = require_object(cluster.live.get(ref), ref, apply)
    expected_port = objects.get_service_port(spec, service)
    # Until a change of proxy.everyNode is fully applied, the Service keeps its former route.
    is_direct = not metadata.is_replicated(spec) and selects_pod(service, cluster.pod)
    is_proxied = metadata.has_proxy(spec) and expected_port == REDIS_PORT and not is_direct
    if not is_proxied and service["spec"].get("selector") == metadata.proxy_selector(spec):
        return unknown_result(
            f"service {spec.name} routes to a proxy that is not in sturdis.yaml", apply
        )
    proxy = workload_ref(spec)
    backend = require_object(cluster.live.get(proxy), proxy, apply) if is_proxied else cluster.pod
    problem = _find_routing_problem(
        service, backend["spec"].get("template", backend), expected_port
    )
    name = cluster.pod["metadata"]["name"]
    pod_service = cluster.live.get(Ref(SERVICE, name, spec.namespace)) if is_proxied else service
    needs_ready = isinstance(pod_service, dict) and not pod_service["spec"].get(
        "publishNotReadyAddresses"
    )
    if needs_ready and not is_ready(cluster.pod):
        problem = problem or f" has no endpoint for the server, because {name} is not ready"
    if problem:
        return fail_result(f"service {spec.name}{problem}", _suggest_routing_fix(spec, cluster))
    if not is_proxied and (stranded := _find_stranded_services(cluster)):
        show = cluster.commands.kubectl("get", "service", *stranded, "-o", "wide")
        return warn_result(
            f"these Services for port {REDIS_PORT} select no pod: {', '.join(stranded)}",
            make_step("if clients use them, add the labels that they select to pod.labels", show),
            problem="another Redis Service has no endpoint",
        )
    if service["spec"].get("clusterIP") == "None":
        return _warn_about_headless_service(spec, cluster)
    if is_proxied:
        return _check_proxy(spec, backend, _suggest_describe(cluster, "proxy", str(proxy)))
    summary = f"service {spec.name} routes to port {expected_port} of {name}"
    if metadata.has_proxy(spec) and is_direct:
        summary += ", but not yet through the proxy from sturdis.yaml"
    elif metadata.has_proxy(spec):
        return warn_result(
            f"{summary} instead of the master, so clients must support Sentinel", apply
        )
    return pass_result(summary)


def _find_stranded_services(cluster: ClusterFacts) -> list[str]:
    """Return the user's own Redis Services that have lost their pod, as after a takeover."""
    if isinstance(cluster.services, Unavailable) or isinstance(cluster.pods, Unavailable):
        return []
    return [
        service["metadata"]["name"]
        for service in cluster.services
        if service["spec"].get("selector")
        if (service["metadata"].get("labels") or {}).get(metadata.MANAGED_BY_LABEL)
        != metadata.FIELD_MANAGER
        if any(
            REDIS_PORT in (port["port"], port.get("targetPort"))
            for port in service["spec"].get("ports", ())
        )
        if not any(selects_pod(service, pod) for pod in cluster.pods)
    ]


def _warn_about_headless_service(spec: Spec, cluster: ClusterFacts) -> CheckResult:
    delete = make_step(
        "to get a stable address, delete the Service and deploy it again. Clients cannot open "
        "new connections in between",
        cluster.commands.kubectl("delete", "service", spec.name),
    )
    return warn_result(
        f"service {spec.name} is headless, so its name resolves to the pod's own IP address",
        collect_steps(delete, "then sync or apply your manifests immediately"),
        problem="the Service has no stable IP address",
    ).revise(impact="After the pod is replaced, clients that cached its address cannot connect.")


def _suggest_routing_fix(spec: Spec, cluster: ClusterFacts) -> Step:
    """Return advice for a Service that does not route to its pod."""
    if metadata.selector(spec).items() <= cluster.pod["metadata"].get("labels", {}).items():
        return suggest_redeploy(cluster)
    prepare = cluster.commands.sturdis("apply", "--prepare")
    return make_step(
        "label the pod, which Sturdis did not deploy. The command prints the next steps", prepare
    )


def _find_routing_problem(service: Manifest, pod: Manifest, expected_port: int) -> str:
    """Return why the Service does not route the port to the pod, or "" if it does.

    The text is meant to be appended to the Service's name.
    """
    if not selects_pod(service, pod):
        selector = describe_selector({"matchLabels": service["spec"].get("selector")})
        return f": its selector {selector} does not match the pod's labels"
    ports = service["spec"].get("ports", ())
    port = next((port for port in ports if port["port"] == expected_port), None)
    if port is None:
        return f" has no port {expected_port}"
    if resolve_pod_port(pod, port.get("targetPort", expected_port)) != expected_port:
        return f": port {expected_port} routes to port {port.get('targetPort')} of the pod"
    return ""


def _check_proxy(spec: Spec, workload: Manifest, next_step: Step) -> CheckResult:
    ready, desired = manifests.count_ready_pods(workload)
    desired = desired if spec.proxy.every_node else spec.proxy.replicas
    summary = f"service {spec.name} routes to the proxy, which has {ready} of {desired} pods ready"
    if ready == 0:
        return fail_result(summary, next_step)
    if ready < desired and spec.proxy.every_node:
        summary += ". Clients on the other nodes cannot connect"
    return warn_result(summary, next_step) if ready < desired else pass_result(summary)


def _check_placement(_spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    inspect_step = make_step(
        "check which nodes the pods run on", cluster.commands.kubectl("get", "pods", "-o", "wide")
    )
    nodes = require_fact(cluster.nodes, inspect_step)
    if warning := placement.check_quorum_placement(nodes, cluster.commands):
        return warn_result(*warning)
    summary = ", ".join(f"{pod} on {node}" for pod, node in nodes.items())
    if len(nodes) < metadata.SENTINEL_POD_COUNT:
        return unknown_result(
            f"only {len(nodes)} of {metadata.SENTINEL_POD_COUNT} pods are scheduled on a node",
            inspect_step,
        )
    return pass_result(summary)


def _check_address(spec: Spec, facts: ServerFacts) -> CheckResult:
    cluster = require_cluster(facts)
    host = cluster.host
    pod = cluster.pod["metadata"]["name"]
    number = objects.get_service_port(
        spec, cluster.live.get(Ref(SERVICE, spec.name, spec.namespace))
    )
    port = () if number == REDIS_PORT else ("-p", str(number))
    ping = cluster.commands.kubectl(
        "exec", pod, "-c", "redis", "--", "redis-cli", "-h", host, *port, "ping"
    )
    next_step = make_step("test the address from the server's pod", ping)
    peer_ping = cluster.from_another_pod
    local_ping = cluster.from_its_own_pod
    if isinstance(peer_ping, Unavailable):
        reply = (
            f". From the server's own pod, {host} answers: {local_ping.reply}"
            if isinstance(local_ping, PingFromPod)
            else ""
        )
        if peer_ping != SKIPPED_WRITE_CHECK:
            return unknown_result(peer_ping.reason + reply, next_step)
        verify = cluster.commands.sturdis("verify")
        advice = make_step("run the checks without --read-only, which starts a test pod", verify)
        return not_applicable(peer_ping.reason + reply, advice, variant=NEEDS_WRITE_VARIANT)
    where = f"{host} ({peer_ping.resolved})" if peer_ping.resolved else host
    if peer_ping.reply.startswith(SERVER_REPLY_PREFIXES):
        return pass_result(f"{where} answers another pod: {peer_ping.reply}")
    return fail_result(f"PING from another pod to {where}: {peer_ping.reply}", next_step)


PLACEMENT_CHECK = Check(
    "cluster.placement",
    "no single node runs a majority of the servers and sentinels",
    "Kubernetes only tries to put the pods on separate nodes. It never moves them apart later.",
    _check_placement,
    problem="one node runs a majority of the servers and sentinels",
    fail=Severity.SERIOUS,
    warn=Severity.SERIOUS,
)
"""Pod placement check. Only applies to Kubernetes deployments with `topology: sentinel`."""

KUBERNETES_CHECKS = (
    *POD_CHECKS,
    Check(
        "cluster.claim",
        "the volume is bound, with the storage class and size from sturdis.yaml",
        (
            "The storage class determines how many copies of the data exist. A full volume "
            "stops all writes."
        ),
        _check_claim,
        problem="the volume claim differs from sturdis.yaml",
        fail=Severity.SERIOUS,
        warn=Severity.MINOR,
    ),
    Check(
        "cluster.service",
        "the Service routes to the pod",
        "If the Service selects no pod, clients cannot connect, even if the server is healthy.",
        _check_service,
        problem="the Service does not route to the pod",
        fail=Severity.CRITICAL,
    ),
    Check(
        "cluster.address",
        "another pod can reach the server at the address that clients use",
        "DNS, the Service or the pod network can fail while the server is healthy.",
        _check_address,
        problem="another pod cannot reach the server at the address that clients use",
    ),
    Check(
        "cluster.monitor",
        "Prometheus can find the metrics through the ServiceMonitor",
        "A wrong selector or port name causes no error, but your alerts never fire.",
        check_service_monitor,
        problem="Prometheus cannot find the metrics",
        fail=Severity.MINOR,
    ),
)
"""The Kubernetes checks, in display order."""
