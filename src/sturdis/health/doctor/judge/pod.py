"""Finds what keeps the pod from serving, and why its containers were killed."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from sturdis.access.kubernetes import progress
from sturdis.access.kubernetes import troubles as kubernetes_troubles
from sturdis.access.kubernetes.troubles import Trouble, container_statuses
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DeploymentFacts
from sturdis.model.facts import ServerFacts
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, workload
from sturdis.model.render.objects import CONTAINER
from sturdis.model.report import Severity

RECENT = timedelta(hours=1)
"""Age up to which a kill is reported: Kubernetes keeps events as long by default."""

MEMORY = "The kernel kills a container that reaches its memory limit, whatever it is doing."

KINDS = {
    "pod": ("pod.not_made", "Kubernetes refuses to create the pod, so no server can start."),
    "claim": ("claim.pending", "Without its volume the pod cannot start."),
    "node": ("pod.unscheduled", "No node can take the pod, so no server can start."),
    "volumes": ("pod.volumes", "Without its volume and network the pod cannot start."),
    "restore": ("pod.restoring", "The server starts when it has its data."),
    "archiver": ("pod.archiver", "On an empty volume no server starts until the archiver answers."),
    "image": ("pod.image", "Without the image the container cannot be created."),
    "container": ("pod.container", "The kubelet cannot create the container as it is configured."),
    "memory": ("memory.killed", MEMORY),
    "crash": ("pod.crash", "It keeps exiting, and is restarted after longer and longer delays."),
    "probe": ("pod.unready", "The container runs, but does not pass its probe."),
}
"""Maps the first word of `Trouble.about` to a diagnosis's id and explanation."""


def not_serving(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield what keeps the deployment from serving."""
    state, owner = deployment.state, deployment.state.stateful_set
    if owner is None and deployment.is_set_seen:
        yield _no_set(deployment)
    elif owner is not None and state.pod is None and owner["spec"].get("replicas") == 0:
        yield _scaled_down(deployment, owner)
    elif troubles := kubernetes_troubles.troubles(state, deployment.commands):
        yield from map(_of_trouble, troubles)
    elif owner is not None and not progress.serves(state):
        follow = deployment.commands.kubectl("get", "pods,events", "-w")
        yield Diagnosis(
            "pod.waiting", Severity.CRITICAL, f"it is not serving yet: {progress.stage(state)}",
            _conditions(state.pod),
            "It is starting or stopping, or a newer revision is being rolled out.",
            f"{deployment.commands.sturdis('doctor')}    again in a moment, or {follow}",
        )  # fmt: skip


def not_archived(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield a diagnosis for a stopped archiver, unless `not_serving` already reports it."""
    state = deployment.state
    if state.pod is not None and kubernetes_troubles.is_restoring(state.pod):
        return
    if cause := kubernetes_troubles.stopped_archiver(state, deployment.commands):
        name, effect = KINDS["archiver"]
        yield Diagnosis(
            name, Severity.SERIOUS, f"the archiver does not run: {cause.what}", cause.why,
            f"Nothing is backed up. {effect}", cause.do,
        )  # fmt: skip


def _of_trouble(trouble: Trouble) -> Diagnosis:
    kind, _, container = trouble.about.partition(" ")
    name, cause = KINDS[kind]
    severity = Severity.CRITICAL if container in {"", CONTAINER} else Severity.MINOR
    return Diagnosis(name, severity, trouble.what, trouble.why, cause, trouble.do)


def _no_set(deployment: DeploymentFacts) -> Diagnosis:
    return Diagnosis(
        "set.missing", Severity.CRITICAL, "the StatefulSet does not exist",
        "its pod is still there" if deployment.state.pod else "nor does its pod",
        "Nothing restarts the pod if it ends.",
        f"{deployment.commands.sturdis('apply')}    or, if Argo CD or Flux keeps it, sync again",
    )  # fmt: skip


def _scaled_down(deployment: DeploymentFacts, owner: Manifest) -> Diagnosis:
    name, containers = owner["metadata"]["name"], owner["spec"]["template"]["spec"]["containers"]
    has_sentinels = any(container["name"] == workload.SENTINEL for container in containers)
    wanted = metadata.SERVERS if has_sentinels else 1
    return Diagnosis(
        "set.scaled_down", Severity.CRITICAL, f"statefulset/{name} has no replicas",
        "spec.replicas 0", "Somebody scaled it down, perhaps to work on its volume.",
        deployment.commands.kubectl("scale", "statefulset", name, "--replicas", f"{wanted}"),
    )  # fmt: skip


def _conditions(pod: Manifest | None) -> str:
    if pod is None:
        return "there is no pod"
    status = pod.get("status") or {}
    shown = (f"{item['type']} {item['status']}" for item in status.get("conditions") or ())
    return f"phase {status.get('phase')}; {', '.join(shown)}"


def ended(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield why containers were killed within the last hour, even if they are running again."""
    pod = deployment.state.pod
    for status in container_statuses(pod) if pod else ():
        kills = [*_killed_for_memory(deployment, status)] if status.get("ready") else []
        kills += _killed_by_probe(deployment, status)
        if status["name"] == CONTAINER:
            yield from kills
        else:
            yield from (_of_sidecar(deployment, status["name"], kill) for kill in kills)


def _of_sidecar(deployment: DeploymentFacts, container: str, kill: Diagnosis) -> Diagnosis:
    """Downgrade the diagnosis of a killed container, since a sidecar holds no jobs."""
    pod = deployment.state.pod["metadata"]["name"] if deployment.state.pod else ""
    logs = deployment.commands.kubectl("logs", pod, "-c", container, "--previous")
    return replace(
        kill,
        severity=Severity.MINOR,
        why="It is not the server's container, and holds no jobs.",
        do=f"{logs}    shows its last messages",
    )


def _killed_for_memory(deployment: DeploymentFacts, status: Manifest) -> Iterator[Diagnosis]:
    last = (status.get("lastState") or {}).get("terminated") or {}
    if last.get("reason") != "OOMKilled" or not _is_recent(deployment, last.get("finishedAt")):
        return
    name = status["name"]
    yield Diagnosis(
        "memory.killed",
        Severity.SERIOUS,
        f"container {name} was killed because it ran out of memory",
        f"OOMKilled at {last['finishedAt']}, {status.get('restartCount')} restarts; "
        + _limits(deployment, name),
        MEMORY + " Writes that were not yet on disk were lost, and this will happen again.",
        "raise memory.limit in the spec, and do not set memory.maxmemory, then "
        + deployment.commands.sturdis("apply"),
    )


def _limits(deployment: DeploymentFacts, container: str) -> str:
    containers = deployment.state.pod["spec"]["containers"] if deployment.state.pod else ()
    limits = [
        ((item.get("resources") or {}).get("limits") or {}).get("memory", "none")
        for item in containers
        if item["name"] == container
    ]
    info = deployment.server.info if isinstance(deployment.server, ServerFacts) else None
    memory = f"; maxmemory {info.get('maxmemory', '?')} B" if isinstance(info, Mapping) else ""
    return f"memory limit {', '.join(limits)}{memory if container == CONTAINER else ''}"


def _killed_by_probe(deployment: DeploymentFacts, status: Manifest) -> Iterator[Diagnosis]:
    name, redis = status["name"], deployment.commands.redis
    if kills := _kills(deployment, name, "liveness"):
        yield Diagnosis(
            "probe.liveness", Severity.SERIOUS,
            f"container {name} was killed by its liveness probe", _summary(kills),
            "For 30s no probe got a reply: a command blocked the server, the disk hung, or the "
            "machine was overloaded. Jobs that were interrupted run again.",
            f"{redis('slowlog', 'get', '5')}    shows slow commands; "
            f"{redis('info', 'persistence')}    shows the disk",
        )  # fmt: skip
    if kills := _kills(deployment, name, "startup"):
        owner = deployment.state.stateful_set or {"metadata": {}}
        budget = (owner["metadata"].get("annotations") or {}).get(workload.STARTUP_BUDGET)
        yield Diagnosis(
            "probe.startup", Severity.CRITICAL,
            f"container {name} was killed by its startup probe",
            _summary(kills) + (f"; its start budget is {budget}" if budget else ""),
            "It is restarted again and again, since its data takes longer to load than the start "
            "budget allows, which is derived from maxmemory.",
            "raise memory.limit in the spec, which raises the budget, then "
            f"{deployment.commands.sturdis('apply')}; to help at once, "
            f"{deployment.commands.kubectl('edit', 'statefulset')}    and raise failureThreshold "
            "of the startupProbe",
        )  # fmt: skip


def _kills(deployment: DeploymentFacts, container: str, kind: str) -> Sequence[Manifest]:
    """Return the events of a container that was killed because a probe failed."""
    uid = deployment.state.pod["metadata"].get("uid") if deployment.state.pod else None
    return [
        event
        for event in deployment.state.events
        if event.get("reason") == "Killing"
        and event["involvedObject"].get("uid") == uid
        and f"Container {container} failed {kind} probe" in event.get("message", "")
        and _is_recent(deployment, event.get("lastTimestamp") or event.get("eventTime"))
    ]


def _summary(kills: Sequence[Manifest]) -> str:
    times = sum(kill.get("count") or 1 for kill in kills)
    last = max(str(kill.get("lastTimestamp") or kill.get("eventTime")) for kill in kills)
    return f"{times} times within the last hour, last at {last}"


def _is_recent(deployment: DeploymentFacts, moment: str | None) -> bool:
    return bool(moment) and deployment.now - datetime.fromisoformat(str(moment)) < RECENT
