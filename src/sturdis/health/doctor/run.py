"""`sturdis doctor`: diagnose a server, a Kubernetes deployment or a data directory."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.access.bullmq import pausing
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import connect_resolved, locate
from sturdis.access.local import data_folder
from sturdis.access.redis.histograms import NearlyFullError
from sturdis.errors import TargetError, UsageError
from sturdis.health.doctor import explain, masters, members, unreadable
from sturdis.health.doctor.catalog import CATALOG
from sturdis.health.doctor.conflicts import defer_conflicting_steps
from sturdis.health.doctor.diagnosis import (
    Diagnoses,
    Diagnosis,
    apply_ignore_rules,
    get_ignore_ids,
    rank_diagnoses,
)
from sturdis.health.doctor.facts import NOT_SAMPLED, DeploymentFacts, ServerActivity
from sturdis.health.doctor.observe import files as observe_files
from sturdis.health.doctor.observe import server as observe_server
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.rules.kubernetes import companions, network_policy, nodes
from sturdis.health.doctor.rules.kubernetes import pod as doctor_pod
from sturdis.health.doctor.rules.queues import jobs, queue_rules, timeline, vitals
from sturdis.health.doctor.rules.redis import disk_writes, restarts
from sturdis.health.doctor.rules.redis import server as doctor_server
from sturdis.health.doctor.rules.redis.data import DataFiles
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.health.verify import checks
from sturdis.health.verify.masters import merge_reports
from sturdis.model import ignore as ignoring
from sturdis.model.bullmq import expectations
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.facts import NotVisible, ServerFacts, Unavailable
from sturdis.model.report import Verdict
from sturdis.model.running_command import get_store
from sturdis.model.spec import Spec, has_only_rules
from sturdis.model.target import ClusterRequest, TargetRequest
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from sturdis.access.kubernetes.api import Cluster

logger = Logger(__name__)

SYMPTOM_BY_CAUSE = {name: entry.supersedes for name, entry in CATALOG.items() if entry.supersedes}
"""Maps cause IDs to symptom IDs. The symptom is dropped if both are found."""

FILES_IN_POD = NotVisible("the files are in the pod")


def diagnose_deployment(spec: Spec, deployment: DeploymentFacts) -> Diagnoses:
    """Return a Kubernetes deployment's problems, most severe first."""
    activity = queue_rules.attach_rules(deployment.activity, expectations.parse(spec.expect))
    deployment = replace(deployment, activity=activity)
    objects = (Unavailable(gap.reason, ("cluster",)) for gap in deployment.unseen)
    unavailable = (
        *objects,
        *_iter_unavailable(spec, deployment, is_lost=_is_node_unresponsive(deployment)),
    )
    diagnoses = _rank_findings(
        nodes.blame_hung_clients(_iter_findings(spec, deployment), deployment)
    )
    notes = (
        *network_policy.iter_notes(spec, deployment, diagnoses),
        *doctor_server.collect_activity_notes(deployment.activity, deployment.commands),
    )
    result = Diagnoses(
        deployment.target, diagnoses, _deduplicate_reasons(unavailable)
    ).with_findings(notes=notes)
    return defer_conflicting_steps(
        _add_queue_activity(result, deployment.server, activity, deployment.commands)
    )


def diagnose_server(spec: Spec, deployment: InspectedServer) -> Diagnoses:
    """Return a running server's problems, most severe first."""
    facts = deployment.server
    activity = queue_rules.attach_rules(deployment.activity, expectations.parse(spec.expect))
    diagnoses = (
        *doctor_server.diagnose_files(deployment.files, facts.commands),
        *disk_writes.diagnose_short_writes(facts, deployment.files, deployment.log),
        *doctor_server.diagnose_running(spec, facts, activity),
    )
    unavailable = (
        *doctor_server.iter_unavailable_facts(spec, facts, activity),
        *doctor_server.iter_unread_file_reasons(deployment.files),
    )
    has_workers = isinstance(activity, ServerActivity) and activity.queues_with_workers
    notes = (
        *(() if has_workers else doctor_server.collect_cache_notes(facts)),
        *doctor_server.collect_activity_notes(activity, facts.commands),
    )
    result = Diagnoses(
        deployment.target, _rank_findings(diagnoses), _deduplicate_reasons(unavailable)
    ).with_findings(notes=notes)
    return defer_conflicting_steps(_add_queue_activity(result, facts, activity, facts.commands))


def _add_queue_activity(
    result: Diagnoses,
    facts: ServerFacts | Unavailable,
    activity: ServerActivity | Unavailable,
    commands: Commands,
) -> Diagnoses:
    """Add queue states, statistics and the timeline to the result."""
    explain.log_queues(activity)
    result = replace(
        result,
        coverage=doctor_server.get_queue_coverage(facts, activity),
        next_steps=jobs.suggest_next_steps(activity, commands),
        commands=commands,
    )
    if isinstance(activity, Unavailable):
        return result
    affected_queues = {
        diagnosis.queue_label for diagnosis in result.found if diagnosis.is_active_problem
    }
    failing = {
        diagnosis.queue_label for diagnosis in result.found if diagnosis.id == "jobs.failing"
    }
    return replace(
        result.with_findings(facts=vitals.iter_unusual_facts(activity, affected_queues, failing)),
        queues=[samples.queue for samples in activity.visible_queues],
        paused_by_restore=pausing.list_restore_pauses(q.after for q in activity.visible_queues),
        states=tuple(vitals.iter_queue_rows(activity)),
        concerns=(*restarts.iter_restart_concerns(activity), *vitals.iter_queue_concerns(activity)),
        doubtful=tuple(vitals.find_possibly_stuck_queues(activity)),
        last_completion=vitals.get_last_completion_age(activity.visible_queues),
        timeline=() if activity.repeats else tuple(timeline.iter_timeline_entries(activity)),
        examined_at=timeline.get_server_time(activity),
    )


def diagnose_files(target: str, files: DataFiles | NotVisible | Unavailable) -> Diagnoses:
    """Return a data directory's problems, most severe first."""
    unavailable = (
        [files] if isinstance(files, NotVisible) else doctor_server.iter_unread_file_reasons(files)
    )
    reasons = tuple(Unavailable(missing.reason, ("files",)) for missing in unavailable)
    notes = files.notes if isinstance(files, DataFiles) else ()
    return Diagnoses(
        target,
        _rank_findings(doctor_server.diagnose_files(files, DEFAULT_COMMANDS)),
        reasons,
    ).with_findings(notes=notes)


def _rank_findings(diagnoses: Sequence[Diagnosis]) -> tuple[Diagnosis, ...]:
    ids = {diagnosis.id for diagnosis in diagnoses}
    redundant = {effect for cause, effect in SYMPTOM_BY_CAUSE.items() if cause in ids}
    for name in redundant & ids:
        logger.debug("%s: not reported, because another finding has its cause", name)
    return rank_diagnoses([diagnosis for diagnosis in diagnoses if diagnosis.id not in redundant])


def _iter_findings(spec: Spec, deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    yield from nodes.diagnose(deployment)
    if _is_node_unresponsive(deployment):  # the status of its containers is out of date
        return
    yield from nodes.diagnose_hung_clients(deployment)
    yield from doctor_pod.diagnose_killed_containers(deployment)
    yield from doctor_pod.diagnose_not_ready(deployment, spec)
    yield from doctor_pod.diagnose_stopped_archiver(deployment)
    yield from companions.diagnose(spec, deployment)
    yield from network_policy.diagnose(spec, deployment)
    yield from doctor_server.diagnose_in_cluster(deployment)
    if isinstance(deployment.server, ServerFacts):
        yield from disk_writes.diagnose_short_writes(
            deployment.server, FILES_IN_POD, deployment.log
        )
        yield from doctor_server.diagnose_running(spec, deployment.server, deployment.activity)


def _iter_unavailable(
    spec: Spec, deployment: DeploymentFacts, *, is_lost: bool
) -> Iterator[Unavailable]:
    if isinstance(deployment.node, Unavailable):
        yield Unavailable(deployment.node.reason, ("node",))
    if not is_lost:
        for missing in doctor_server.iter_unavailable_pod_facts(deployment):
            yield Unavailable(missing.reason, ("pod",))
        if isinstance(deployment.server, ServerFacts):
            yield from doctor_server.iter_unavailable_facts(
                spec, deployment.server, deployment.activity
            )


def _deduplicate_reasons(unavailable: Sequence[Unavailable]) -> tuple[Unavailable, ...]:
    """Merge duplicate reasons, such as a denied CONFIG GET reported once per setting."""
    reasons = dict.fromkeys(missing.reason for missing in unavailable)
    distinct = []
    for reason in reasons:
        if not any(other != reason and other in reason for other in reasons):
            ids = (
                name for gap in unavailable if reason in gap.reason for name in get_ignore_ids(gap)
            )
            distinct.append(Unavailable(reason, tuple(dict.fromkeys(ids))))
    return tuple(distinct)


def _is_node_unresponsive(deployment: DeploymentFacts) -> bool:
    node = deployment.node
    return bool(deployment.kubelet_error) or (
        isinstance(node, dict) and nodes.has_stopped_reporting(node)
    )


def doctor(
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    data: Path | None = None,
    store: str | None = None,
    ignore: Sequence[str] = (),
    expect: Sequence[str] = (),
    routine: DoctorSession | None = None,
) -> Diagnoses:
    """Diagnose a deployment without changing it. A Redis Cluster is checked as a whole.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The expected configuration. Defaults to the local server's, or to `load_spec()`
            for a Kubernetes deployment. There is no default for other servers.
        data: A data directory whose append-only file is checked instead of a server.
        store: A backup location to check as well. Defaults to the local server's.
        ignore: Findings to ignore, as `ID[:QUEUE]`, in addition to the config file's rules.
        expect: Per-queue rules, as `QUEUE:KEY=VALUE`, in addition to the config file's rules.
        routine: The state that `watch` keeps between checks, or None for a single run.

    Raises:
        UsageError: An address, namespace or rule is invalid, or `store` was passed
            for a target other than a single server.
        TargetError: The target is missing, ambiguous or not a reachable Redis server.
        AccessError: Authentication failed.
        ClusterError: The cluster does not exist, or the user lacks permission to read
            the pod.
    """
    if store is not None and (data is not None or isinstance(target, ClusterRequest)):
        raise UsageError(
            "usage",
            "--archive requires the address of a single server",
            why="a backup is compared with its server. For a deployment, the backup is checked "
            "automatically",
            do="pass the server's address:\n"
            f"  {DEFAULT_COMMANDS.sturdis('doctor', 'ADDRESS', '--archive', get_store())}",
        )
    rules = ignoring.parse(ignore).with_rules(spec.ignore if spec else ())
    queue_rules = (expect,) if isinstance(expect, str) else tuple(expect)
    expectations.parse(queue_rules)
    routine = routine or DoctorSession(repeats=False)
    result = apply_ignore_rules(
        _diagnose(target, spec, data, store=store, expect=queue_rules, routine=routine), rules
    )
    explain.log_result(result)
    return result


def _diagnose(
    target: TargetRequest | ClusterRequest | str | None,
    spec: Spec | None,
    data: Path | None,
    store: str | None,
    expect: Sequence[str],
    *,
    routine: DoctorSession,
) -> Diagnoses:
    if data is not None:
        if (
            group := data
            if data_folder.is_sentinel_dir(data)
            else data_folder.find_sentinel_dir(data)
        ):
            return members.diagnose_group(group)
        return diagnose_files(str(data), observe_files.inspect_data_dir(data))
    if isinstance(target, ClusterRequest):
        from sturdis.health.doctor.archive import add_backup_pod_findings
        from sturdis.health.doctor.observe.cluster import ClusterObserver
        from sturdis.health.verify.environment import connect_to_closest

        with connect_to_closest(target, spec) as (cluster, resolved_spec, match):
            deployment = ClusterObserver(cluster, resolved_spec, target.password).collect_facts(
                routine
            )
            diagnoses = diagnose_deployment(_add_queue_rules(resolved_spec, expect), deployment)
            diagnoses = _add_passed_checks(diagnoses, resolved_spec, deployment.server)
            if match.notice:
                diagnoses = diagnoses.with_findings(notes=[match.notice])
            # Checking the backup requires the server.
            if isinstance(deployment.server, ServerFacts):
                state = deployment.state
                activity = deployment.activity
                diagnoses = add_backup_pod_findings(
                    found=diagnoses,
                    cluster=cluster,
                    spec=resolved_spec,
                    archiver=state.archiver,
                    stateful_set=state.stateful_set,
                    infos=() if isinstance(activity, Unavailable) else [activity.after],
                )
            return apply_ignore_rules(
                _add_pod_findings(diagnoses, cluster, resolved_spec),
                ignoring.parse(resolved_spec.ignore),
            )
    resolved_target = locate(target, reads_only=True)
    effective_spec = None if spec and has_only_rules(spec) else spec
    local_ignore_rules = ignoring.parse(
        resolved_target.running.spec.ignore if resolved_target.running and not spec else ()
    )
    if spec and not effective_spec:
        expect = (*spec.expect, *expect)
    try:
        return apply_ignore_rules(
            _examine_server(
                server=connect_resolved(resolved_target),
                spec=effective_spec,
                store=store,
                expect=expect,
                routine=routine,
            ),
            local_ignore_rules,
        )
    except NearlyFullError as error:
        if routine.repeats:  # `watch` alerts that it cannot monitor the server
            raise
        return apply_ignore_rules(
            unreadable.diagnose_info(resolved_target, error), local_ignore_rules
        )
    except TargetError as error:
        if refusal := unreadable.diagnose_refusal(resolved_target, error):
            return refusal
        if store and not routine.repeats:
            unreadable.add_restore_advice(resolved_target, error, store)
        raise


def _add_queue_rules(spec: Spec, expect: Sequence[str]) -> Spec:
    return replace(spec, expect=(*spec.expect, *expect))


def _examine_server(
    server: ConnectedServer,
    spec: Spec | None,
    store: str | None,
    expect: Sequence[str],
    routine: DoctorSession,
) -> Diagnoses:
    from sturdis.health.doctor.archive import add_backup_findings

    spec = spec or (server.running.spec if server.running else None)
    if server.kind == "cluster":
        diagnoses = _examine_masters(server, spec, expect, routine)
        return add_backup_findings(
            diagnoses, server, store, expect, repeats=routine.repeats, outage=routine.backup_outage
        )
    server_state = observe_server.inspect_server(
        server, has_spec=spec is not None, routine=routine, spec=spec
    )
    effective_spec = _add_queue_rules(spec or Spec(), expect)
    diagnoses = _add_passed_checks(
        _diagnose_server_and_files(effective_spec, server_state),
        effective_spec,
        server_state.server,
    )
    diagnoses = add_backup_findings(
        diagnoses,
        server,
        store,
        effective_spec.expect,
        repeats=routine.repeats,
        outage=routine.backup_outage,
    )
    group = data_folder.find_sentinel_dir(Path(server.running.at.data)) if server.running else None
    return members.add_runtime_findings(diagnoses, group, server.commands) if group else diagnoses


def _add_pod_findings(diagnoses: Diagnoses, cluster: "Cluster", spec: Spec) -> Diagnoses:
    if spec.topology != "sentinel":
        return diagnoses
    from sturdis.health.doctor import pod_members

    return pod_members.add_member_findings(
        diagnoses, pod_members.inspect_members(cluster, spec), cluster.commands
    )


def _diagnose_server_and_files(spec: Spec, server_state: InspectedServer) -> Diagnoses:
    notes = doctor_server.collect_file_notes(server_state.server, server_state.files)
    return diagnose_server(spec, server_state).with_findings(notes=notes)


def _examine_masters(
    cluster: ConnectedServer, spec: Spec | None, expect: Sequence[str], routine: DoctorSession
) -> Diagnoses:
    nodes, unreached = masters.sample_masters(
        cluster, has_spec=spec is not None, routine=routine, spec=spec
    )
    effective_spec = _add_queue_rules(spec or Spec(), expect)
    diagnoses = [_diagnose_server_and_files(effective_spec, node) for node in nodes]
    reports = [checks.check_and_log(effective_spec, node.server) for node in nodes]
    findings = merge_reports(cluster.name, reports, unreached).findings
    passed = [finding for finding in findings if finding.verdict is Verdict.PASS]
    steps = jobs.suggest_next_steps(NOT_SAMPLED, cluster.commands)
    merged = masters.merge_diagnoses(cluster.name, diagnoses, unreached)
    return replace(merged, passed=passed, next_steps=steps, commands=cluster.commands)


def _add_passed_checks(
    diagnoses: Diagnoses, spec: Spec, server: ServerFacts | Unavailable
) -> Diagnoses:
    if isinstance(server, Unavailable):
        return diagnoses
    findings = checks.check_and_log(spec, server).findings
    passed = [finding for finding in findings if finding.verdict is Verdict.PASS]
    return replace(diagnoses, passed=passed)
