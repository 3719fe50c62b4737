"""Diagnose supporting pods that cannot start. The backup process has its own rule in `pod`."""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.kubernetes import pod_problems
from sturdis.access.kubernetes.pod_problems import DeploymentProblem
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DeploymentFacts
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest
from sturdis.model.render import board, metadata, watch
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import keep_together


class Companion(Struct, frozen=True):
    """A workload that runs alongside the server."""

    name: str
    image_key: str
    """The key in the config file that sets its image."""
    impact: str
    severity: Severity = Severity.SERIOUS


def iter_companions(spec: Spec) -> Iterator[Companion]:
    """Yield the supporting workloads that the config file enables."""
    if spec.monitoring.watch.secret:
        yield Companion(watch.deployment_name(spec), "tools.image", "Sturdis sends no alerts.")
    if spec.monitoring.board.image:
        impact = "The bull-board dashboard is unavailable."
        yield Companion(board.resource_name(spec), "monitoring.board.image", impact, Severity.MINOR)
    if metadata.has_proxy(spec):
        impact = "Clients can only connect through a running proxy."
        yield Companion(metadata.proxy_name(spec), "proxy.image", impact)
    if spec.archive.store and spec.archive.prove:
        impact = "The restore test does not run."
        yield Companion(metadata.restore_test_name(spec), "engine.image", impact, Severity.MINOR)


def is_down(pod: Manifest) -> bool:
    """Return whether a pod should be running, but has no running container."""
    has_ended = (pod.get("status") or {}).get("phase") in {"Succeeded", "Failed"}
    is_running = any(
        "running" in (status.get("state") or {}) for status in pod_problems.container_statuses(pod)
    )
    return not (has_ended or is_running or pod["metadata"].get("deletionTimestamp"))


def diagnose(spec: Spec, deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield one finding for each supporting workload with a pod that cannot start."""
    for companion in iter_companions(spec):
        if problem := next(_iter_problems(companion, deployment), None):
            summary, *listing = problem.why.split("\n")
            yield Diagnosis.create(
                id="pod.supporting",
                severity=companion.severity,
                title=f"a {companion.name} pod cannot start: {problem.what}",
                summary=summary,
                listing=listing,
                impact=companion.impact,
                steps=keep_together(problem.do),
            )


def _iter_problems(
    companion: Companion, deployment: DeploymentFacts
) -> Iterator[DeploymentProblem]:
    states = deployment.companions.get(companion.name)
    if states is None:
        return
    events = deployment.state.events
    commands = deployment.commands
    for state in states:
        if state.pod and is_down(state.pod):
            for problem in pod_problems.find_problems(replace(state, events=events), commands):
                yield replace(problem, do=_suggest_fix(companion, problem, state.pod, commands))
    for event in () if states else reversed(events):
        owner = event["involvedObject"].get("name", "")
        # The name of a ReplicaSet or Job has a generated suffix.
        is_owned = companion.name in {owner, owner.rpartition("-")[0]}
        if is_owned and event.get("reason") == "FailedCreate":
            advice = "fix the quota, policy or webhook that rejects it"
            yield DeploymentProblem("pod", "Kubernetes rejects it", event["message"], advice)


def _suggest_fix(
    companion: Companion, problem: DeploymentProblem, pod: Manifest, commands: Commands
) -> str:
    """Return advice to replace `problem.do`, which refers to the server's settings."""
    kind = problem.about.partition(" ")[0]
    name = pod["metadata"]["name"]
    if problem.secret_name:
        return (
            f"create the Secret {problem.secret_name} with the required keys. To list the "
            f"existing Secrets, run:\n  {commands.kubectl('get', 'secret')}"
        )
    if kind == "image":
        return (
            f"check {companion.image_key} in sturdis.yaml, push that image, or add the registry's "
            "credentials to pod.pullSecrets"
        )
    if kind == "crash":
        return f"read the pod's log:\n  {commands.kubectl('logs', name)}"
    return f"inspect the pod:\n  {commands.kubectl('describe', 'pod', name)}"
