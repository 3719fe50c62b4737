"""Diagnose why the pod is not ready and why its containers were killed."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from sturdis.access.kubernetes import pod_problems, progress
from sturdis.access.kubernetes.pod_problems import DeploymentProblem, container_statuses
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DeploymentFacts
from sturdis.model import replies
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import ServerFacts
from sturdis.model.manifests import Manifest
from sturdis.model.render import hand_over, metadata, workload
from sturdis.model.render.objects import SERVER_CONTAINER_NAME
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import keep_together, make_step
from sturdis.text.units import human_bytes, pluralize

MAX_KILL_AGE = timedelta(hours=1)
"""Maximum age of a reported kill, matching the default Kubernetes event retention."""

OOM_KILL_MESSAGE = "The kernel kills a container as soon as it exceeds its memory limit."

DIAGNOSES_BY_KIND = {
    "pod": ("pod.not_made", "Kubernetes cannot create the pod, so the server cannot start."),
    "claim": ("claim.pending", "The pod cannot start without its volume."),
    "node": ("pod.unscheduled", "The server cannot start until a node accepts its pod."),
    "volumes": ("pod.volumes", "The pod cannot start until its volume and network are ready."),
    "restore": ("pod.restoring", "The server starts after its data has been restored."),
    "archiver": (
        "pod.archiver",
        "A server with an empty volume does not start until the backup process responds.",
    ),
    "image": ("pod.image", "The container cannot be created without its image."),
    "container": ("pod.container", "The kubelet rejects the container's configuration."),
    "memory": ("memory.killed", OOM_KILL_MESSAGE),
    "crash": (
        "pod.crash",
        "The container keeps exiting, and Kubernetes waits longer before each restart.",
    ),
    "probe": ("pod.unready", "The container is running, but its probe is failing."),
}
"""Maps the first word of `DeploymentProblem.about` to a finding ID and explanation."""


def diagnose_not_ready(
    deployment: DeploymentFacts, spec: Spec | None = None
) -> Iterator[Diagnosis]:
    """Yield the problems that keep the deployment from becoming ready."""
    state = deployment.state
    owner = deployment.state.stateful_set
    if owner is None and deployment.is_set_seen:
        yield _diagnose_no_stateful_set(deployment)
    elif owner is not None and state.pod is None and owner["spec"].get("replicas") == 0:
        yield _diagnose_scaled_down(deployment, owner)
    elif problems := pod_problems.find_problems(state, deployment.commands):
        for problem in problems:
            if spec and deployment.is_takeover_unfinished and "violates PodSecurity" in problem.why:
                yield _diagnose_unfinished_takeover(spec, deployment, problem)
            else:
                yield _diagnose_pod_problem(problem)
    elif owner is not None and not progress.is_serving(state):
        watch_command = deployment.commands.kubectl("get", "pods,events", "-w")
        yield Diagnosis.create(
            id="pod.waiting",
            severity=Severity.CRITICAL,
            title=f"the server is not ready yet: {progress.describe_stage(state)}",
            summary=_format_conditions(state.pod),
            impact="The pod is starting or stopping, or a new revision is being rolled out.",
            steps=(
                make_step("wait a moment, then check again", deployment.commands.sturdis("doctor")),
                make_step("to watch the progress, run", watch_command),
            ),
        )


def diagnose_stopped_archiver(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Diagnose a stopped backup process, unless `diagnose_not_ready` already reports it."""
    state = deployment.state
    if state.pod is not None and pod_problems.is_restoring(state.pod):
        return
    if cause := pod_problems.diagnose_stopped_archiver(state, deployment.commands):
        name, effect = DIAGNOSES_BY_KIND["archiver"]
        summary, *listing = cause.why.split("\n")
        yield Diagnosis.create(
            id=name,
            severity=Severity.SERIOUS,
            title=f"the backup process is not running: {cause.what}",
            summary=summary,
            listing=listing,
            impact=f"New data is not being backed up. {effect}",
            steps=keep_together(cause.do),
        )


def _diagnose_pod_problem(problem: DeploymentProblem) -> Diagnosis:
    kind, _, container = problem.about.partition(" ")
    name, cause = DIAGNOSES_BY_KIND[kind]
    severity = Severity.CRITICAL if container in {"", SERVER_CONTAINER_NAME} else Severity.MINOR
    summary, *listing = problem.why.split("\n")
    return Diagnosis.create(
        id=name,
        severity=severity,
        title=problem.what,
        summary=summary,
        listing=listing,
        impact=cause,
        steps=keep_together(problem.do),
    )


def _diagnose_unfinished_takeover(
    spec: Spec, deployment: DeploymentFacts, problem: DeploymentProblem
) -> Diagnosis:
    title = "the takeover is unfinished, and Pod Security rejects the old StatefulSet's pod"
    return _diagnose_pod_problem(replace(problem, what=title)).revise(
        impact="Redis is down until the rendered StatefulSet replaces the old one.",
        steps=tuple(map(keep_together, hand_over.takeover_steps(spec, deployment.commands))),
    )


def _diagnose_no_stateful_set(deployment: DeploymentFacts) -> Diagnosis:
    return Diagnosis.create(
        id="set.missing",
        severity=Severity.CRITICAL,
        title="the StatefulSet does not exist",
        summary="its pod still exists" if deployment.state.pod else "its pod does not exist either",
        impact="Without the StatefulSet, Kubernetes does not recreate the pod.",
        steps=make_step(
            "if Argo CD or Flux manages the deployment, sync it again. Otherwise, "
            "recreate the StatefulSet",
            deployment.commands.sturdis("apply"),
        ),
    )


def _diagnose_scaled_down(deployment: DeploymentFacts, owner: Manifest) -> Diagnosis:
    name = owner["metadata"]["name"]
    containers = owner["spec"]["template"]["spec"]["containers"]
    has_sentinels = any(
        container["name"] == workload.SENTINEL_CONTAINER_NAME for container in containers
    )
    replicas = metadata.SENTINEL_POD_COUNT if has_sentinels else 1
    scale = deployment.commands.kubectl("scale", "statefulset", name, "--replicas", f"{replicas}")
    return Diagnosis.create(
        id="set.scaled_down",
        severity=Severity.CRITICAL,
        title=f"statefulset/{name} has no replicas",
        summary="spec.replicas is 0",
        impact="Someone scaled the StatefulSet down, possibly to do maintenance on its volume.",
        steps=make_step("if no one is working on the volume, scale the StatefulSet back up", scale),
    )


def _format_conditions(pod: Manifest | None) -> str:
    if pod is None:
        return "the pod does not exist"
    status = pod.get("status") or {}
    conditions = ", ".join(
        f"{item['type']}={item['status']}" for item in status.get("conditions") or ()
    )
    return f"the pod's phase is {status.get('phase')}" + (
        f". Conditions: {conditions}" if conditions else ""
    )


def diagnose_killed_containers(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Diagnose containers killed in the last hour, even if they have since restarted."""
    pod = deployment.state.pod
    for status in container_statuses(pod) if pod else ():
        kills = [*_diagnose_oom_kill(deployment, status)] if status.get("ready") else []
        kills += _diagnose_probe_kills(deployment, status)
        if status["name"] == SERVER_CONTAINER_NAME:
            yield from kills
        else:
            yield from (_downgrade_for_sidecar(deployment, status["name"], kill) for kill in kills)


def _downgrade_for_sidecar(
    deployment: DeploymentFacts, container: str, kill: Diagnosis
) -> Diagnosis:
    """Downgrade the diagnosis of a killed container, since a sidecar holds no jobs."""
    pod = deployment.state.pod["metadata"]["name"] if deployment.state.pod else ""
    logs = deployment.commands.kubectl("logs", pod, "-c", container, "--previous")
    return replace(kill, severity=Severity.MINOR).revise(
        causes=(),
        impact="This container is a sidecar, so it does not store any jobs.",
        steps=make_step("read its log from before the restart", logs),
    )


def _diagnose_oom_kill(deployment: DeploymentFacts, status: Manifest) -> Iterator[Diagnosis]:
    last = (status.get("lastState") or {}).get("terminated") or {}
    if last.get("reason") != "OOMKilled" or not _is_recent(deployment, last.get("finishedAt")):
        return
    name = status["name"]
    yield Diagnosis.create(
        id="memory.killed",
        severity=Severity.SERIOUS,
        title=f"container {name} was killed because it ran out of memory",
        summary=f"OOMKilled at {last['finishedAt']} "
        f"({pluralize(status.get('restartCount', 0), 'restart')} so far)",
        evidence=[_describe_memory_limits(deployment, name)],
        impact=f"{OOM_KILL_MESSAGE} Writes that had not reached the disk were lost. "
        "This is likely to happen again.",
        steps=make_step(
            "increase memory.limit in sturdis.yaml, and leave memory.maxmemory unset. "
            "Then apply the change",
            deployment.commands.sturdis("apply"),
        ),
    )


def _describe_memory_limits(deployment: DeploymentFacts, container: str) -> str:
    containers = deployment.state.pod["spec"]["containers"] if deployment.state.pod else ()
    limits = [
        ((item.get("resources") or {}).get("limits") or {}).get("memory", "not set")
        for item in containers
        if item["name"] == container
    ]
    info = deployment.server.info if isinstance(deployment.server, ServerFacts) else None
    text = f"the container's memory limit is {', '.join(limits) or 'not set'}"
    if (
        container != SERVER_CONTAINER_NAME
        or not isinstance(info, Mapping)
        or "maxmemory" not in info
    ):
        return text
    maxmemory = replies.get_int_field(info, "maxmemory")
    return f"{text}, and maxmemory is {human_bytes(maxmemory) if maxmemory else 'not set'}"


def _diagnose_probe_kills(deployment: DeploymentFacts, status: Manifest) -> Iterator[Diagnosis]:
    name = status["name"]
    redis = deployment.commands.redis
    if kills := _find_probe_kill_events(deployment, name, "liveness"):
        yield Diagnosis.create(
            id="probe.liveness",
            severity=Severity.SERIOUS,
            title=f"container {name} was killed by its liveness probe",
            summary=_summarize_kills(kills),
            impact="The server did not respond to the probe for 30s. Jobs that were interrupted "
            "will run again.",
            causes=UNCONFIRMED,
            steps=(
                make_step("look for slow commands", redis("slowlog", "get", "5")),
                make_step("check for delayed or failed disk writes", redis("info", "persistence")),
            ),
        )
    if kills := _find_probe_kill_events(deployment, name, "startup"):
        owner = deployment.state.stateful_set or {"metadata": {}}
        budget = (owner["metadata"].get("annotations") or {}).get(
            workload.STARTUP_BUDGET_ANNOTATION
        )
        yield Diagnosis.create(
            id="probe.startup",
            severity=Severity.CRITICAL,
            title=f"container {name} was killed by its startup probe",
            summary=_summarize_kills(kills),
            evidence=[f"the startup time limit is {budget}" if budget else ""],
            impact="The server keeps restarting, "
            "because its data takes longer to load than the startup "
            "probe allows. That time limit is calculated from maxmemory.",
            steps=(
                make_step(
                    "increase memory.limit in sturdis.yaml, which also extends the time limit. "
                    "Then apply the change",
                    deployment.commands.sturdis("apply"),
                ),
                make_step(
                    "for an immediate workaround, increase the startupProbe's failureThreshold",
                    deployment.commands.kubectl("edit", "statefulset"),
                ),
            ),
        )


def _find_probe_kill_events(
    deployment: DeploymentFacts, container: str, kind: str
) -> Sequence[Manifest]:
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


def _summarize_kills(kills: Sequence[Manifest]) -> str:
    times = sum(kill.get("count") or 1 for kill in kills)
    last = max(str(kill.get("lastTimestamp") or kill.get("eventTime")) for kill in kills)
    return f"killed {pluralize(times, 'time')} in the last hour, most recently at {last}"


def _is_recent(deployment: DeploymentFacts, timestamp: str | None) -> bool:
    return (
        bool(timestamp) and deployment.now - datetime.fromisoformat(str(timestamp)) < MAX_KILL_AGE
    )
