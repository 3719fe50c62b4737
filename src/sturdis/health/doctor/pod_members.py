"""Inspects the pods of a Sentinel deployment and promotes a chosen pod to master."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError, UsageError
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.members import describe_copy, summarize_members
from sturdis.health.doctor.notes import Note
from sturdis.model.aof import election
from sturdis.model.aof.election import MemberDataState
from sturdis.model.commands import Commands
from sturdis.model.render import metadata, objects, pod_scripts
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import keep_together, make_step

EXEC_TIMEOUT_SECONDS = 15.0
"""Timeout for the pod inspection script."""


@dataclass(frozen=True)
class PodMember:
    """The state of the server in one pod."""

    holding: MemberDataState
    role: str = "none"
    """`master`, `slave`, `waiting` (the start script has not started the server), or `none`."""
    copies: Sequence[str] = ()
    container: str = ""


def inspect_members(cluster: Cluster, spec: Spec) -> dict[str, PodMember]:
    """Return the state of each pod's server, keyed by pod name.

    A pod that cannot be queried gets the state `unseen`.
    """
    pods = {}
    for number in metadata.pod_numbers(spec):
        try:
            member = _run_member_script(cluster, spec, number)
        except ClusterError as error:
            member = PodMember(MemberDataState("unseen", problem=error.why))
        pods[metadata.pod_name(spec, number)] = member
    return pods


def _run_member_script(cluster: Cluster, spec: Spec, number: int, *args: str) -> PodMember:
    deployment = objects.build_cluster_deployment(spec, number)
    command = ["sh", "-c", pod_scripts.render_member_script(), "sh", *args]
    result = streams.exec_in_pod(
        cluster, deployment.pod, deployment.container, command, seconds=EXEC_TIMEOUT_SECONDS
    )
    match result.out.decode(errors="replace").splitlines():
        case [role, data_line, *copies]:
            return PodMember(
                election.parse_member_state(data_line), role, copies, deployment.container
            )
    return PodMember(MemberDataState("unseen", problem=result.err.decode(errors="replace").strip()))


def add_member_findings(
    found: Diagnoses, pods: Mapping[str, PodMember], commands: Commands
) -> Diagnoses:
    """Add notes about pre-resync AOF backups, and a finding if there is no master."""
    copies = []
    for name, pod in pods.items():
        for path in pod.copies:
            folder = f"{name}-copy-{path.rpartition('/')[2]}"
            fetch = commands.kubectl("cp", "-c", pod.container, f"{name}:{path}", folder)
            compare = commands.sturdis("doctor", "--copies", folder)
            copies.append(
                Note.create(
                    f"saved_copy {name}:{path}",
                    summary=describe_copy(f"{name}:{path}"),
                    steps=make_step(
                        "to list those jobs, download the copy and compare it with the master",
                        f"{fetch} && {compare}",
                    ),
                    is_urgent=True,
                )
            )
    candidates = _find_promotable_pods(pods)
    if not candidates or any(pod.role == "master" for pod in pods.values()):
        return found.with_findings(notes=copies)
    best = max(candidates, key=lambda name: pods[name].holding.position)
    why = "The pods are electing a master, which takes up to a minute."
    if election.elect([pod.holding for pod in pods.values()], None) is None:
        why = "A server that is missing or damaged may have had newer data than the others."
    advice = keep_together(
        "wait for the election, or bring the missing pods back",
        make_step(
            f"alternatively, choose a master yourself, such as {best}. The other pods' "
            "data is kept",
            commands.sturdis("doctor", "--promote", best),
        ),
    )
    # A master that is busy, or whose pod cannot be queried, does not report its role.
    has_silent_pod = any(pod.role == "none" for pod in pods.values())
    what = "no server that responds is the master" if has_silent_pod else "no server is the master"
    finding = Diagnosis.create(
        id="member.undecided",
        severity=Severity.CRITICAL,
        title=what,
        summary=summarize_members([pod.holding for pod in pods.values()]),
        listing=_describe(pods).splitlines(),
        impact=why,
        steps=advice,
    )
    return found.with_findings(finding, notes=copies)


def promote(cluster: Cluster, spec: Spec, pod: str, *, dry_run: bool = False) -> None:
    """Promote the server in `pod` when the deployment has no master.

    Raises:
        UsageError: A master already exists, or the pod has no usable data.
        ClusterError: Commands cannot be executed in the pod.
    """
    pods = inspect_members(cluster, spec) if metadata.is_replicated(spec) else {}
    masters = [name for name, member in pods.items() if member.role == "master"]
    if masters or pod not in _find_promotable_pods(pods):
        raise UsageError(
            "usage",
            f"{masters[0]} is already the master"
            if masters
            else f"{pod} has no data, so it cannot be promoted",
            why=_describe(pods) or "sturdis.yaml does not set topology: sentinel",
            do="check whether you need to choose a master:\n"
            f"  {cluster.commands.sturdis('doctor')}",
        )
    if dry_run:
        return
    member = _run_member_script(cluster, spec, list(pods).index(pod), "promote")
    has_script_finished = bool(member.container)
    if not has_script_finished:
        raise ClusterError(
            "cluster.refused",
            f"cannot mark {pod} as the next master",
            why=member.holding.problem or "the command in its pod printed nothing",
            do=f"check the pod, and then try again:\n  {cluster.commands.sturdis('doctor')}",
        )


def _find_promotable_pods(pods: Mapping[str, PodMember]) -> list[str]:
    return [name for name, pod in pods.items() if pod.holding.state in ("whole", "repaired")]


def _describe(pods: Mapping[str, PodMember]) -> str:
    lines = zip(pods, election.describe([pod.holding for pod in pods.values()]), strict=True)
    return "\n".join(f"{name}: {line}" for name, line in lines)
